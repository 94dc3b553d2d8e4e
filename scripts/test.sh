#!/usr/bin/env bash
# Runs the workspace's tests (`make test`). Uses cargo-nextest if it is installed, which isolates tests in processes, kills
# hung tests, shares the cores between them (.config/nextest.toml), and records their times in target/nextest/*/junit.xml.
#
#   scripts/test.sh [--build] [--quick | --forwarding] [ARGUMENT...]
#
#   --build       only compile
#   --quick       only the tests that start no process and run no long search, unoptimized (`make quick`)
#   --forwarding  only the Redis and HTTP tests, through a store without a replica (`make test-forwarding`)
#   ARGUMENT      passed to nextest, for example security::tokens or -E 'package(rdb-raft)'
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me='test'
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

only_build=false quick=false arguments=()
for argument; do
  case $argument in
    --build) only_build=true ;;
    --quick) quick=true ;;
    --forwarding)
      export FLAREDB_TEST_FORWARDING=1
      arguments+=(--profile forwarding)
      ;;
    *) arguments+=("$argument") ;;
  esac
done

# Selecting a package with -p would change the dependencies' features and recompile them. --tests leaves out the examples.
optimized=(--config .cargo/optimized.toml --workspace)
targets=("${optimized[@]}" --tests)
if $quick; then
  targets=(--workspace --lib --test={check,e2e,embedded,raft,seeded,storage})
  export NEXTEST_PROFILE=quick
fi
if $only_build; then exec cargo test --timings --no-run "${targets[@]}"; fi

# Too many tests need these to skip them. Without this check, they would fail long after the start.
if ! $quick && ((${#arguments[@]} == 0)); then
  for program in curl jq openssl kill; do
    type -P "$program" >/dev/null && continue
    echo "$me: error: the tests need $program (Debian, Ubuntu: sudo apt-get install curl jq openssl procps)" >&2
    exit 1
  done
fi

# Tests append to the list of skips (testing/skip). A caller that has its own list prints it.
own_list='' own_cluster_dir=''
[[ -n ${FLAREDB_SKIPPED:-} ]] || own_list=$(mktemp)
export FLAREDB_SKIPPED=${FLAREDB_SKIPPED:-$own_list}
finish() {
  if [[ -s $own_list ]]; then
    printf '\n%s: SKIPPED, wholly or in part:\n' "$me"
    sort -u "$own_list" | sed "s/^/$me:   /"
  fi
  rm -rf "$own_list" "$own_cluster_dir"
}
trap finish EXIT

if ! cargo nextest --version >/dev/null 2>&1; then
  # Plain cargo cannot apply the quick profile's filter.
  if $quick; then targets=(--workspace --lib); else targets=("${optimized[@]}"); fi
  cargo test --no-fail-fast "${targets[@]}" -- "${arguments[@]}"
  exit
fi

# Cluster tests mostly wait, so each core has four slots. A slot needs about 1 GiB of memory.
readonly gib_in_kib=$((1024 * 1024))
slots=$((4 * $(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)))
memory_kib=$(awk '/^MemAvailable:/ { print $2 }' /proc/meminfo 2>/dev/null) || true
[[ -z $memory_kib ]] || ((slots * gib_in_kib <= memory_kib)) || slots=$((1 + memory_kib / gib_in_kib))
slots=${NEXTEST_TEST_THREADS:-$slots}

# Stores use tmpfs if it is large enough. The storage crate's tests and `make chaos` use the disk.
free_kib=$(df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 { print $4 }') || true
if [[ -z ${TEST_CLUSTER_DIR:-} && -w /dev/shm ]] && ((${free_kib:-0} >= slots * gib_in_kib)); then
  own_cluster_dir=$(mktemp -d /dev/shm/flaredb.XXXXXX)
  export TEST_CLUSTER_DIR=$own_cluster_dir
fi

NEXTEST_TEST_THREADS=$slots cargo nextest run "${targets[@]}" "${arguments[@]}"
# nextest does not run doctests.
$quick || ((${#arguments[@]})) || cargo test "${optimized[@]}" --doc --quiet
