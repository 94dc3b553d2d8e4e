#!/usr/bin/env bash
# Runs the workspace's tests (`make test`). Uses cargo-nextest if it is installed, which isolates tests in processes, kills
# hung tests and limits concurrent clusters (.config/nextest.toml).
#
#   scripts/test.sh [--build]     --build: only compile
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me='test'
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

# Simulations and model checking, which are about ten times slower without optimization.
readonly long=(stories runs tonic switch_model)
readonly optimized=(--config .cargo/optimized.toml)

only_build=()
[[ ${1:-} != --build ]] || only_build=(--no-run)

# Cluster tests mostly wait for timers, so more of them run than there are cores.
threads=${NEXTEST_TEST_THREADS:-$((2 * $(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)))}
((threads <= 16)) || threads=16

# Their stores use tmpfs if it has 2 GiB for each test. The storage crate's tests and `make chaos` use the disk.
free_kib=$(df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 { print $4 }') || true
if [[ -z ${TEST_CLUSTER_DIR:-} && -w /dev/shm ]] && ((${free_kib:-0} >= threads * 2 * 1024 * 1024)); then
  TEST_CLUSTER_DIR=$(mktemp -d /dev/shm/flaredb.XXXXXX)
  export TEST_CLUSTER_DIR
  trap 'rm -rf "$TEST_CLUSTER_DIR"' EXIT
fi

if cargo nextest --version >/dev/null 2>&1; then
  # nextest does not run doctests.
  ((${#only_build[@]})) || cargo test --workspace --doc --quiet
  failed=0
  cargo nextest run "${only_build[@]}" --workspace "${optimized[@]}" "${long[@]/#/--test=}" || failed=$?
  others=$(printf ' & !binary(%s)' "${long[@]}")
  NEXTEST_TEST_THREADS=$threads cargo nextest run "${only_build[@]}" --workspace --filterset "all()$others" || failed=$?
  exit "$failed"
fi

# Plain cargo cannot exclude a test binary, so the long tests run unoptimized.
cargo test "${only_build[@]}" --workspace
