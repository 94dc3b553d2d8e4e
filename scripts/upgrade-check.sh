#!/usr/bin/env bash
# Tests this build against release 0.1.0 (`make upgrade-check`): the old CLI with new stores, a rolling upgrade under load,
# and leadership transfer in a mixed cluster. The tests are in rdb-server/tests/test_compat.
#
#   scripts/upgrade-check.sh [--build | --write-fixtures] [OLD]
#
#   OLD                directory with the release's rdb-server and flaredb. By default they are built from git history
#                      and cached in the target directory. A clone without that commit reports SKIPPED.
#   --build            only compile
#   --write-fixtures   have the release rewrite the committed data directory fixtures
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=upgrade-check
# shellcheck source=scripts/apt.sh
. scripts/apt.sh

readonly release=98b70f5f1c282b4ae094b77d12c99fd1a80a0707
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# build_release DIRECTORY
build_release() {
  local work=$1/building
  echo "$me: building release 0.1.0"
  rm -rf "$work"
  mkdir -p "$work/source" "$work/target/debug"
  git archive "$release" | tar -x --touch -C "$work/source"
  # In a shared target directory cargo would confuse the crates of the two trees, so copy the compiled dependencies.
  tar -C "$target/debug" --format=posix --exclude='rdb[-_]*' --exclude='librdb_*' --exclude='deps/[!l]*' \
    -c .fingerprint build deps | tar -x -C "$work/target/debug"
  # Reusing them requires the same profiles (the last part of Cargo.toml) and this directory's cargo configuration.
  sed -i '/^\[profile\./,$d' "$work/source/Cargo.toml"
  sed -n '/^\[profile\./,$p' Cargo.toml >>"$work/source/Cargo.toml"
  CARGO_INCREMENTAL=0 cargo build --manifest-path "$work/source/Cargo.toml" --target-dir "$work/target" \
    --workspace --bin rdb-server --bin flaredb --locked
  mv "$work"/target/debug/{flaredb,rdb-server} "$1/"
  rm -rf "$work"
}

filter=upgrade::
case ${1:-} in
  --build) filter='' && shift ;;
  --write-fixtures) filter=data_dirs::write_fixtures && shift ;;
esac
old=${1:-$target/released/$release}
if (($#)); then
  [[ -x $old/rdb-server && -x $old/flaredb ]] || { echo "$me: $old must contain rdb-server and flaredb" >&2; exit 2; }
elif ! git cat-file -e "$release" 2>/dev/null; then
  skipped "the upgrade from release 0.1.0 was not tested" "this clone lacks its commit (git fetch --unshallow)"
  exit 0
fi

tests=(cargo test --workspace --locked --test test_compat)
"${tests[@]}" --no-run
[[ -x $old/rdb-server ]] || build_release "$old"
[[ -z $filter ]] || RELEASED_BIN_DIR=$(realpath "$old") "${tests[@]}" -- --ignored "$filter"
