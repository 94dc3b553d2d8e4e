#!/usr/bin/env bash
# Benchmarks the Redis protocol (`make bench-redis`): three stores and, for comparison, one Valkey primary with
# `appendfsync always` and no replica. All run on this machine. valkey-benchmark opens 64 connections to the leader.
# Each round runs every workload once, and every other round reverses their order. Prints the medians of the rounds.
# The goal for INCR on one key is 0.8 times the throughput of strong SET.
#
#   ROUNDS       default 5
#   REQUESTS     per workload and round; default 100000
#   RDB_SERVER   the binary; default target/release/rdb-server
#   TMPDIR       where the data goes; it must be on a disk for the syncs to count
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# shellcheck source=scripts/tools.sh
. scripts/tools.sh

fail() {
  printf 'bench-redis: %s\n' "$@" >&2
  exit 1
}

rounds=${ROUNDS:-5}
requests=${REQUESTS:-100000}
server=${RDB_SERVER:-${CARGO_TARGET_DIR:-target}/release/rdb-server}
readonly connections=64 keys=10000 value_bytes=64

[[ $rounds =~ ^[1-9][0-9]*$ && $requests =~ ^[1-9][0-9]*$ ]] || fail "ROUNDS and REQUESTS must be positive integers"
[[ -x $server ]] || fail "$server not found: run make bench-redis, which builds it, or set RDB_SERVER"
command -v curl >/dev/null || fail "curl is not installed"
from_conda valkey-server valkey-server valkey-cli valkey-benchmark || fail "Valkey is not installed"

dir=$(mktemp -d)
pids=()
cleanup() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  wait 2>/dev/null || true
  rm -rf "$dir"
}
trap cleanup EXIT

# Ten ports that no socket uses, below those of the tests and of outgoing connections.
used=$(cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | awk '{ sub(/.*:/, "", $2); print $2 }' || true)
ports=()
for ((port = 7000 + RANDOM % 4000; ${#ports[@]} < 10; port++)); do
  grep -qx "$(printf '%04X' "$port")" <<<"$used" || ports+=("$port")
done
# Store ID has ports[ID] for gRPC, ports[3 + ID] for HTTP and ports[6 + ID] for the Redis protocol.
valkey=${ports[0]}

peers=()
for id in 1 2 3; do peers+=(--peer "$id=127.0.0.1:${ports[id]}"); done
for id in 1 2 3; do
  "$server" --store-id "$id" --addr "127.0.0.1:${ports[id]}" --http-addr "127.0.0.1:${ports[3 + id]}" \
    --resp-addr "127.0.0.1:${ports[6 + id]}" --namespace-mode cart=eventual --resp-db 1=cart \
    --data-dir "$dir/$id" --log-level warn "${peers[@]}" >"$dir/$id.log" 2>&1 &
  pids+=($!)
done
valkey-server --bind 127.0.0.1 --port "$valkey" --dir "$dir" --save '' --appendonly yes --appendfsync always \
  >"$dir/valkey.log" 2>&1 &
pids+=($!)

# await WHAT COMMAND...
await() {
  for _ in $(seq 300); do
    kill -0 "${pids[@]}" 2>/dev/null || break
    ! "${@:2}" >/dev/null 2>&1 || return 0
    sleep 0.1
  done
  fail "$1 is not ready" "$(tail -n 5 "$dir"/*.log)"
}
http() { curl -sf --noproxy '*' "http://127.0.0.1:${ports[3 + $1]}$2"; }

# Sets `leader` to the Redis port of the data region's leader.
find_leader() {
  local id
  for id in 1 2 3; do
    if grep -q '^flaredb_raft_is_leader{region="2"} 1' <<<"$(http "$id" /metrics)"; then
      leader=${ports[6 + id]}
      return 0
    fi
  done
  return 1
}

for id in 1 2 3; do await "store $id" http "$id" /readyz; done
await Valkey valkey-cli -h 127.0.0.1 -p "$valkey" ping

# measure SYSTEM WORKLOAD: appends the requests per second, p50 and p99 to the file of that pair.
measure() {
  local port=$valkey args output
  if [[ $1 == FlareDB ]]; then
    await "the leader" find_leader
    port=$leader
  fi
  case $2 in
    SET) args=(-t set -r "$keys") ;;
    INCR) args=(-t incr) ;;
    GET) args=(-t get -r "$keys") ;;
    eventual-SET) args=(-t set -r "$keys" --dbnum 1) ;;
  esac
  output=$(valkey-benchmark -h 127.0.0.1 -p "$port" -c "$connections" -n "$requests" -d "$value_bytes" --csv "${args[@]}" 2>&1) \
    && [[ $(wc -l <<<"$output") -eq 2 ]] || fail "$1 $2 failed" "$output"
  tail -n 1 <<<"$output" | tr -d '"' | awk -F, '{ print $2, $5, $7 }' >>"$dir/$1-$2"
}

# median SYSTEM WORKLOAD COLUMN
median() {
  cut -d' ' -f"$3" "$dir/$1-$2" | sort -g | awk '{ v[NR] = $1 } END { print (v[int((NR + 1) / 2)] + v[int(NR / 2) + 1]) / 2 }'
}

export LC_ALL=C
# SET comes first, so that GET finds its keys.
runs=(FlareDB:SET Valkey:SET FlareDB:INCR Valkey:INCR FlareDB:GET Valkey:GET FlareDB:eventual-SET)
for ((round = 1; round <= rounds; round++)); do
  echo "bench-redis: round $round of $rounds" >&2
  for i in "${!runs[@]}"; do
    run=${runs[round % 2 ? i : ${#runs[@]} - 1 - i]}
    measure "${run%:*}" "${run#*:}"
  done
done

echo "Medians of $rounds rounds of $requests requests; $connections connections, $keys keys, $value_bytes-byte values"
echo "$("$server" --version), $(valkey-server --version | cut -d' ' -f1-3), $(nproc) cores, $(stat -f -c %T "$dir")"
printf '\n%-8s %-13s %11s %19s %8s %8s\n' system workload requests/s range 'p50 ms' 'p99 ms'
for run in "${runs[@]}"; do
  set -- "${run%:*}" "${run#*:}"
  range=$(sort -g "$dir/$1-$2" | awk 'NR == 1 { low = $1 } { high = $1 } END { printf "%.0f to %.0f", low, high }')
  printf '%-8s %-13s %11.0f %19s %8.2f %8.2f\n' "$1" "$2" "$(median "$@" 1)" "$range" "$(median "$@" 2)" "$(median "$@" 3)"
done
echo
for system in FlareDB Valkey; do
  awk -v name="$system" -v incr="$(median "$system" INCR 1)" -v set="$(median "$system" SET 1)" \
    'BEGIN { printf "%s INCR/SET: %.2f\n", name, incr / set }'
done
