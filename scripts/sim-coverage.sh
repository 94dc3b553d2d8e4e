#!/usr/bin/env bash
# Measures which lines of the product the simulator runs (`make sim-coverage`).
#
#   scripts/sim-coverage.sh [ARGUMENT...]         runs the seeds 1 to SEEDS=100, and passes the arguments to `rdb-sim run`
#   scripts/sim-coverage.sh --uncovered [PREFIX]  lists the lines that the last run missed, in the paths that start with PREFIX
#
# The results stay in sim-coverage/ under the target directory. If a seed fails, the script exits with 1 after its report.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/.."

me=sim-coverage
# shellcheck source=scripts/install.sh
. scripts/install.sh

target=${CARGO_TARGET_DIR:-target}
work=$target/sim-coverage

# Prints the path, the number and the execution count of each line of the product.
product_lines() {
  awk -F '[:,]' -v root="SF:$PWD/" '
    /^SF:/ { path = index($0, root) == 1 ? substr($0, length(root) + 1) : "" }
    /^DA:/ && path ~ /^(rdb-|internal\/)/ { print path, $2, $3 }' "$work/lcov.info"
}

if [[ ${1:-} == --uncovered ]]; then
  [[ -s $work/lcov.info ]] || { echo "$me: there are no results: run make sim-coverage first" >&2 && exit 1; }
  product_lines | awk -v prefix="${2:-}" '$3 == 0 && substr($1, 1, length(prefix)) == prefix {
    if ($1 != path) { close(path); path = $1; at = 0 }
    while (at < $2 && (getline text <path) > 0) at++
    print path ":" $2 ":" text
  }'
  exit
fi

# The format of profiles changes with LLVM's major version. The names have it too, so that other tools on the PATH are not used.
llvm=$(rustc -vV | sed -n 's/^LLVM version: //p')
cov=llvm-cov-${llvm%%.*} profdata=llvm-profdata-${llvm%%.*}
want_conda "llvm-tools=$llvm" "llvm-cov=$cov" "llvm-profdata=$profdata"
install_wanted
have "$cov" && have "$profdata" || { echo "$me: $cov and $profdata are not installed" >&2 && exit 1; }

cargo build --config .cargo/optimized.toml --config 'build.rustc-workspace-wrapper="scripts/rustc-coverage.sh"' --workspace --bin rdb-sim
rm -rf "$work"
mkdir -p "$work"
# No other target may find the instrumented binary.
mv "$target/debug/rdb-sim" "$work/"

# Each seed has its own process, because threads would race on the counters.
run_seed() {
  LLVM_PROFILE_FILE=$work/%m.profraw "$work/rdb-sim" run --seed "$@" >"$work/seed-$1.log" 2>&1 && return
  echo "$me: seed $1 failed: see $work/seed-$1.log" >&2
  return 1
}
export -f run_seed
export me work
status=0
echo "$me: running ${SEEDS:=100} seeds"
seq "$SEEDS" | xargs -P "$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)" -I '{}' bash -c 'run_seed "$@"' bash '{}' "$@" || status=1

"$profdata" merge --sparse --output "$work/sim.profdata" "$work"/*.profraw
"$cov" export --format lcov --skip-functions --instr-profile "$work/sim.profdata" "$work/rdb-sim" >"$work/lcov.info"

printf '%-26s %8s %8s %8s\n' PART LINES MISSED COVERED
product_lines | awk '
  function count(part) { lines[part]++; missed[part] += ($3 == 0) }
  { count("total"); count(substr($1, 1, index($1, "/src/") - 1)) }
  match($1, /^rdb-server\/src\/(router|region|peer)(\/|\.)/) { count(substr($1, 1, RLENGTH - 1)) }
  END { for (part in lines) printf "%-26s %8d %8d %7.1f%%\n", part, lines[part], missed[part], 100 - 100 * missed[part] / lines[part] }' \
  | LC_ALL=C sort
echo "$me: to list the missed lines: scripts/sim-coverage.sh --uncovered internal/region"
exit "$status"
