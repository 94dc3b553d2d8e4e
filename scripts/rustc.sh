#!/usr/bin/env bash
# Runs rustc for .cargo/optimized.toml, without optimizing test binaries. Most would take longer to optimize than to run,
# and a cargo profile cannot tell them from their package's library. The exceptions run exhaustive searches.
# It needs bash, because dash drops variables such as CARGO_BIN_EXE_rdb-sim.
case " $* " in
  *" --crate-name sim "* | *" --crate-name check "*) ;;
  *" --test "*) exec "$@" -C opt-level=0 ;;
esac
exec "$@"
