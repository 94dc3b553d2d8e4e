#!/usr/bin/env bash
# Fuzzes the parsers with coverage guidance (`make fuzz-parsers`).
#
#   scripts/fuzz.sh [TARGET...]    runs the targets of testing/fuzz, or all of them, for MINUTES=10 each
#
# The corpus and any failing input stay in fuzz/ under the target directory.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=fuzz
# shellcheck source=scripts/install.sh
. scripts/install.sh

want_crate cargo-fuzz 0.13.2
install_wanted
have cargo-fuzz || { echo "$me: cargo-fuzz is not installed" >&2 && exit 1; }

work=${CARGO_TARGET_DIR:-$PWD/target}/fuzz
targets=("$@")
((${#targets[@]})) || mapfile -t targets < <(cargo fuzz list --fuzz-dir testing/fuzz)
# Starting from the workspace's lock file tests the versions that are shipped.
cp Cargo.lock testing/fuzz/

for target in "${targets[@]}"; do
  mkdir -p "$work/corpus/$target"
  # Without a sanitizer, stable Rust is enough. The parsers have no unsafe code.
  RUSTC_BOOTSTRAP=1 cargo fuzz run --fuzz-dir testing/fuzz --target-dir "$work" --sanitizer none --debug-assertions \
    "$target" "$work/corpus/$target" -- -dict="testing/properties/tokens/$target.dict" -artifact_prefix="$work/$target-" \
    -max_total_time=$((60 * ${MINUTES:-10})) -max_len=2048 -timeout=60 -print_final_stats=1
done
