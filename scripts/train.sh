#!/usr/bin/env bash
# Runs three stores under a mixed workload, so that scripts/tune.sh learns which code is hot.
#
#   scripts/train.sh RDB_SERVER FLAREDB
#
# The workload imitates a web shop, and deliberately differs from those of `make bench`. Code that it never runs is optimized
# for size. FIRST_PORT is the first of 15 free ports on loopback, 24100 by default.
set -euo pipefail
server=$(realpath "$1") cli=$(realpath "$2")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=train
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

first=${FIRST_PORT:-24100}
work=$(mktemp -d)
# The settings of the user's own stores and clients must not apply.
unset "${!FLAREDB_@}" "${!VALKEYCLI_@}" "${!REDISCLI_@}"
BUILT=$(dirname "$server") CLUSTER_DIR=$work FIRST_PORT=$first scripts/cluster.sh >"$work/output" &
cluster=$!
# The stores write their counters when they exit.
trap 'kill $cluster 2>/dev/null; wait $cluster || true; rm -rf "$work"' EXIT
until grep -qs 'stores are ready' "$work/output"; do
  kill -0 $cluster
  sleep 0.2
done

flaredb() { "$cli" --endpoints "127.0.0.1:$first,127.0.0.1:$((first + 1)),127.0.0.1:$((first + 2))" "$@" >/dev/null; }

# redis COMMANDS CONNECTIONS PIPELINE WORD...: sends the commands to each store. @ and % are random numbers, and = is a value.
redis() {
  local port words=("${@:4}")
  words=("${words[@]//@/__rand_1st__}") words=("${words[@]//%/__rand_int__}") words=("${words[@]/#=/__data__}")
  for port in $((first + 6)) $((first + 7)) $((first + 8)); do
    valkey-benchmark -h 127.0.0.1 -p $port -q -n "$1" -c "$2" -P "$3" -r 700 -d 180 -- "${words[@]}" >/dev/null
  done
}

readonly ORDER='local order = {id = ARGV[1], note = ARGV[2], total = redis.call("HINCRBY", KEYS[1], "total", 3)}
redis.call("HSET", KEYS[1], "json", cjson.encode(order), "packed", cmsgpack.pack(order))
local fields = redis.call("HMGET", KEYS[1], "json", "packed")
redis.call("ZADD", KEYS[2], cmsgpack.unpack(fields[2]).total, cjson.decode(fields[1]).id)
return redis.call("ZRANGEBYSCORE", KEYS[2], 0, "+inf", "LIMIT", 0, 3)'

# shop LOAD...: the commands that work in both modes
shop() {
  redis "$@" SET session:@ = EX 40 \; 3 GET session:% \; EXPIRE session:@ 50 \; MGET session:@ session:% \; DEL session:%
  redis "$@" INCR hits:% \; SET page:% = \; 4 GET page:% \; EXISTS page:@ \; TTL page:@
  redis "$@" HSET cart:@ name = item:% 1 \; HINCRBY cart:@ count 1 \; 2 HGETALL cart:% \; HGET cart:% name \; HDEL cart:@ item:%
  redis "$@" SADD tags:@ % % % \; SMEMBERS tags:% \; SISMEMBER tags:% % \; SREM tags:@ % \; ZINCRBY top 1 % \; ZRANGE top -10 -1 WITHSCORES
  redis "$@" EVAL "$ORDER" 2 order:@ orders @ =
}

# queues LOAD...
queues() {
  redis "$@" RPUSH mail = = \; LMOVE mail sending LEFT RIGHT \; LRANGE sending 0 20 \; LREM sending 1 = \; LPOP mail
  redis "$@" XADD events MAXLEN '~' 500 '*' user @ body = \; XREVRANGE events + - COUNT 5 \; PUBLISH news =
  redis "$@" MULTI \; SET lock:@ = NX PX 300 \; ZADD due % @ \; ZPOPMIN due \; EXEC
}

catalog() {
  local members
  mapfile -t members < <(seq -f 'product:%g' 2000)
  redis 24 1 1 SADD catalog:@ "${members[@]}" \; 2 SMEMBERS catalog:@ \; HSET prices:@ "${members[@]}" \; HGETALL prices:@ \; DEL catalog:@
}

# http METHOD BODY
http() (
  exec 3<>"/dev/tcp/127.0.0.1/$((first + 3))"
  printf '%s /v1/kv/default/web HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%s' "$1" ${#2} "$2" >&3
  grep -q '^HTTP/1.. 2' <&3
)

for mode in strong eventual; do
  echo "$me: $mode"
  for load in '600 1 1' '3000 24 1' '3000 4 6'; do
    # shellcheck disable=SC2086 # three numbers
    shop $load
    # shellcheck disable=SC2086
    [[ $mode == eventual ]] || queues $load
  done
  catalog
  for _ in $(seq 100); do http PUT value && http GET '' || exit 1; done
  for workload in d e f; do flaredb bench --mode $mode --workload $workload --callers 20 --keys 3000 --value-size 300B --duration 3s; done
  [[ $mode == eventual ]] || { flaredb ns update default --atomics local && flaredb ns set-mode default eventual; }
done
