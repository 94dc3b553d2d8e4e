#!/usr/bin/env bash
# Runs the cpu section of the benchmark with the latest release as its baseline (`make bench-cpu`). That release is built once, and
# cached in ~/.cache/flaredb.
#
#   scripts/bench-cpu.sh RDB_BENCH [ARGUMENT...]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me='bench-cpu'
# shellcheck source=scripts/tools.sh
. scripts/tools.sh
# shellcheck source=scripts/released.sh
. scripts/released.sh

bench=${1:?usage: scripts/bench-cpu.sh RDB_BENCH [ARGUMENT...]}
commit=$(commit_of 0.5.0)
dir=${tools%/*}/released/$commit/release
if [[ ! -x $dir/rdb-server ]]; then
  git cat-file -e "$commit" 2>/dev/null || { echo "$me: this clone lacks release 0.5.0 (git fetch --unshallow)" >&2; exit 1; }
  echo "$me: building release 0.5.0"
  build_release "$commit" "$dir" release
fi
exec scripts/bench.sh "$bench" --sections cpu --baseline "$dir/rdb-server" "${@:2}"
