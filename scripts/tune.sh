#!/usr/bin/env bash
# Builds the programs for the tarball, the package and the image (`make tuned`), in target/tuned.
#
# rdb-server is compiled twice with link-time optimization: first with counters, which scripts/train.sh fills, and then
# guided by them. The profile is kept until the first build changes.
#
# That needs valkey-benchmark, and llvm-profdata of rustc's LLVM, which are installed from conda-forge if need be. Without
# them, or with FLAREDB_TUNE=0, the programs are those of `make release`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=tune
# shellcheck source=scripts/install.sh
. scripts/install.sh

scripts/setup.sh
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
host=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: //p')
server=$target/$host/lto/rdb-server

deliver() {
  mkdir -p "$target/tuned"
  cp "$1" "$target/release/flaredb" "$target/tuned/"
}

untuned() {
  make --no-print-directory release
  deliver "$target/release/rdb-server"
  echo "$me: rdb-server is built without LTO and PGO, because $*" >&2
  exit 0
}

# The format of the counters changes between major versions.
find_profdata() {
  local program
  for program in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-${llvm%%.*}" llvm-profdata; do
    [[ $("$program" merge --version 2>/dev/null) != *"version ${llvm%%.*}."* ]] || { echo "$program" && return; }
  done
  return 1
}

# build FLAG: --target keeps the flag away from build scripts. cargo ignores the configured flags if the environment has some.
build() {
  [[ -z ${CARGO_ENCODED_RUSTFLAGS+set} ]] || untuned "CARGO_ENCODED_RUSTFLAGS is set"
  [[ -z ${RUSTFLAGS+set} ]] || local -x RUSTFLAGS="$RUSTFLAGS $1"
  cargo build --locked --profile lto --target "$host" -p rdb-server --bin rdb-server --config "target.'cfg(all())'.rustflags=['$1']"
}

[[ ${FLAREDB_TUNE:-1} != 0 ]] || untuned "FLAREDB_TUNE is 0"
find_profdata >/dev/null || want_conda "llvm-tools=$llvm" "llvm-profdata=llvm-profdata-${llvm%%.*}"
want_conda valkey-server=9.1.0 valkey-benchmark
install_wanted
profdata=$(find_profdata) || untuned "llvm-profdata ${llvm%%.*} is missing (rustup component add llvm-tools)"
[[ $(valkey-benchmark --version 2>/dev/null) =~ \ (9|[1-9][0-9])\. ]] || untuned "valkey-benchmark 9 is missing"
compgen -G "$(rustc --print target-libdir)/libprofiler_builtins-*" >/dev/null || untuned "this rustc has no profiler runtime"

cargo build --release --locked -p rdb-server -p rdb-cli -p rdb-bench --bin flaredb
build -Cprofile-generate
profile=$target/profiles/$(cat "$server" scripts/train.sh | cksum | cut -d' ' -f1).profdata
if [[ ! -e $profile ]]; then
  rm -rf "$target/profiles"
  mkdir -p "$target/profiles"
  LLVM_PROFILE_FILE=$target/profiles/%p.profraw scripts/train.sh "$server" "$target/release/flaredb"
  "$profdata" merge --output "$profile.new" "$target"/profiles/*.profraw
  rm "$target"/profiles/*.profraw
  mv "$profile.new" "$profile"
fi
build "-Cprofile-use=$profile"
deliver "$server"
echo "$me: rdb-server is built with LTO and PGO"
