#!/usr/bin/env bash
# Runs rustc on the workspace's crates for scripts/sim-coverage.sh. Cargo keeps the output of each wrapper apart, and shares the
# dependencies. Build scripts and macros get no counters, because they would leave profiles in the source tree.
case " $* " in
  *" --crate-name build_script_"* | *" --crate-type proc-macro "*) exec "$@" ;;
esac
# The linker would drop a codegen unit that nothing calls, and its lines would be missing from the report.
exec "$@" -C instrument-coverage -C codegen-units=1
