#!/usr/bin/env bash
# Runs the consistency tests on clusters of real processes: strong mode, crashes, eventual mode, mode switches and mode
# mismatches. Prints a line for each test, and the store logs of a test that fails. `make test` includes these tests.
#
#   scripts/verify-raft.sh [ARGUMENT...]     arguments go to the test binary, for example --list or --nocapture
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

scripts/setup.sh
exec cargo test --config .cargo/optimized.toml --workspace --test test_consistency -- "$@"
