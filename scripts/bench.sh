#!/usr/bin/env bash
# Runs a benchmark command (`make bench`) with etcd, Valkey and Kvrocks on the PATH. See scripts/install.sh.
# rdb-bench names the systems that are still missing, and measures without them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=bench
# shellcheck source=scripts/install.sh
. scripts/install.sh

want_unpacked etcd-server etcd
want_conda valkey-server=9.1.0 valkey-server valkey-benchmark
want_conda kvrocks=2.14.0 kvrocks
install_wanted
# The types section opens thousands of connections.
ulimit -n "$(ulimit -Hn)" 2>/dev/null || true
exec "$@"
