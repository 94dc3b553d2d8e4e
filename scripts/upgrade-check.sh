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
# shellcheck source=scripts/released.sh
. scripts/released.sh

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
[[ -x $dir/rdb-server ]] || { echo "$me: building release $old" && build_release "$commit" "$dir" dev; }
[[ $action == --build ]] || RELEASED_BIN_DIR=$(realpath "$dir") "${tests[@]}" -- --ignored "${filters[@]}"
