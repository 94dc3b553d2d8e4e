#!/usr/bin/env bash
# Tests this build against the latest release (`make upgrade-check`): its CLI with new stores, upgrades under load, and a rolling
# restart by mistake. The tests are in testing/embedded/tests/compat. Earlier releases only write fixtures.
#
#   scripts/upgrade-check.sh [--build | --write-fixtures | --scale] [OLD]
#
#   OLD                a release's version, or a directory with its rdb-server and flaredb. The default is the latest release.
#                      A release is built from git history and cached in ~/.cache/flaredb. A clone without its
#                      commit reports SKIPPED.
#   --build            only compile
#   --write-fixtures   have the release rewrite its committed fixtures
#   --scale            grow and shrink a cluster under load and with the release's CLI (`make scale-test`)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=upgrade-check
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

commit_of() {
  case $1 in
    0.1.0) echo 98b70f5f1c282b4ae094b77d12c99fd1a80a0707 ;;
    0.2.0) echo fb313a8fb54b115b350f8fb854ce4e443444ecff ;;
    0.3.0) echo 5705a0c11776f3941702edb319520d9685eb37ef ;;
    0.4.0) echo d4d1890f27b2e44a3b7fe5eef4436aa7f239a682 ;;
    0.5.0) echo d355e74e9c2301163640d1811bc2156347de2510 ;;
  esac
}

# build_release COMMIT DIRECTORY
build_release() {
  local work=$target/released programs=(flaredb rdb-server)
  rm -rf "$work"
  mkdir -p "$2" "$work/source" "$work/target/debug"
  git archive "$1" | tar -x --touch -C "$work/source"
  # In a shared target directory cargo would confuse the crates of the two trees, so copy the compiled dependencies.
  tar -C "$target/debug" --format=posix --exclude='build/rdb-*' -c build | tar -x -C "$work/target/debug"
  # Reusing them requires the same versions, where the release allows them, the same profiles (the last part of Cargo.toml)
  # and this directory's cargo configuration. A release pins the libraries that decide its formats.
  cp Cargo.lock "$work/source/"
  sed -i '/^\[profile\./,$d' "$work/source/Cargo.toml"
  sed -n '/^\[profile\./,$p' Cargo.toml >>"$work/source/Cargo.toml"
  RDB_COMMIT=${1:0:12} CARGO_INCREMENTAL=0 cargo build --manifest-path "$work/source/Cargo.toml" --target-dir "$work/target" \
    --workspace "${programs[@]/#/--bin=}"
  # Clones share the cache, which may be on another file system, so each program appears by a rename.
  local program
  for program in "${programs[@]}"; do
    mv "$work/target/debug/$program" "$2/$program.$$"
    mv "$2/$program.$$" "$2/$program"
  done
  rm -rf "$work"
}

action=--test
case ${1:-} in --build | --write-fixtures | --scale) action=$1 && shift ;; esac
old=${1:-0.5.0}

optimized=(--config .cargo/optimized.toml --workspace --locked)
tests=(cargo test "${optimized[@]}" --test embedded) filters=(upgrade::)
[[ $action != --write-fixtures ]] || filters=("write_fixtures_of_${old//./_}")
[[ $action != --scale ]] || tests[-1]=e2e filters=(growth:: --nocapture)

commit=$(commit_of "$old")
if [[ -z $commit ]]; then
  dir=$old
  [[ -x $dir/rdb-server && -x $dir/flaredb ]] || { echo "$me: $old is no release, and no directory with rdb-server and flaredb" >&2; exit 2; }
elif git cat-file -e "$commit" 2>/dev/null; then
  dir=${tools%/*}/released/$commit
else
  skipped "the upgrade from release $old was not tested" "this clone lacks its commit (git fetch --unshallow)"
  exit
fi
cargo build "${optimized[@]}" --bin rdb-server --bin flaredb
"${tests[@]}" --no-run
[[ -x $dir/rdb-server ]] || { echo "$me: building release $old" && build_release "$commit" "$dir"; }
[[ $action == --build ]] || RELEASED_BIN_DIR=$(realpath "$dir") "${tests[@]}" -- --ignored "${filters[@]}"
