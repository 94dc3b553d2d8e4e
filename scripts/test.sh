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

if cargo nextest --version >/dev/null 2>&1; then
  # nextest does not run doctests.
  ((${#only_build[@]})) || cargo test --workspace --doc --quiet
  failed=0
  cargo nextest run "${only_build[@]}" --workspace "${optimized[@]}" "${long[@]/#/--test=}" || failed=$?
  others=$(printf ' & !binary(%s)' "${long[@]}")
  cargo nextest run "${only_build[@]}" --workspace --filterset "all()$others" || failed=$?
  exit "$failed"
fi

# Plain cargo cannot exclude a test binary, so the long tests run unoptimized.
exec cargo test "${only_build[@]}" --workspace
