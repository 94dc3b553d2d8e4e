#!/usr/bin/env bash
# Measures every figure of docs/reference/performance.md (`make bench-published`). Nothing else may run on the machine.
#
#   scripts/bench-published.sh RDB_BENCH
set -euo pipefail
bench=${1:?usage: scripts/bench-published.sh RDB_BENCH}
failed=0

measure() {
  printf '\n# rdb-bench %s (at %d s)\n\n' "$*" "$SECONDS"
  "$bench" "$@" || failed=1
}

rounds=(--rounds 3 --seconds 1)
measure "${rounds[@]}"
measure "${rounds[@]}" --sections types --value-bytes 100 --parts commands,bullmq,pubsub,caller,pipelines,cache
measure "${rounds[@]}" --sections types --parts cold
measure eventual "${rounds[@]}" --callers 1,64
measure failover --times 7
measure redis-failover --systems flaredb-sentinel,valkey-sentinel,valkey-min-replicas,flaredb-cluster,valkey-cluster
measure switch --keys 100000
measure sites --samples 100
measure memory --keys 100000,1000000 --seconds 5
measure scale --only work,idle,pauses --stores 3,9 --rounds 1 --seconds 3 --keys 30000 --rate 1000
measure scale --only slots --stores 3,9 --slot-shards 4,18,64 --rounds 3 --seconds 3 --keys 30000 --rate 1000
measure backup --keys 1000000
measure archive --points 10000
measure import --rounds 1
exit "$failed"
