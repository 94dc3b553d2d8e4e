#!/usr/bin/env bash
# Counts the system calls or the allocations of all stores per operation of one rdb-bench workload. Needs root and perf.
#
#   scripts/measure-calls.sh syscalls|allocations RDB_BENCH RDB_SERVER ARG...
#
# The ARGs go to rdb-bench and must select one workload, such as `--sections eventual --commands set`. The count covers
# the last of three rounds, and the replication that follows it. Allocations, including RocksDB's, are counted with
# uprobes. Those slow the stores down, so batches are larger than usual: compare only counts taken in the same way.
set -euo pipefail
[[ $# -ge 4 && $1 =~ ^(syscalls|allocations)$ ]] || { sed -n '4s/^# */usage: /p' "$0" >&2; exit 2; }
kind=$1 bench=$2 server=$3 seconds=2
shift 3

dir=$(mktemp -d)
group=flaredb_$$
pids=()
cleanup() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  wait
  [[ $kind == syscalls ]] || perf probe --quiet --del "$group:*" || true
  rm -rf "$dir"
}
trap cleanup EXIT

events=raw_syscalls:sys_enter
if [[ $kind == allocations ]]; then
  # Rust calls the first three. RocksDB calls the others, as malloc, calloc and operator new.
  for name in mi_{malloc,zalloc,realloc}_aligned mi_{malloc,calloc,new}; do
    perf probe --quiet --exec "$server" --add "$group:$name=$name" || { echo "cannot probe $name" >&2; exit 1; }
  done
  events="$group:*"
fi

# One descriptor for each thread and event.
ulimit -n "$(ulimit -Hn)"
mkfifo "$dir/lines" "$dir/control"
"$bench" --target flaredb --rdb-server "$server" --rounds 3 --seconds "$seconds" --results "$dir" "$@" >"$dir/lines" &
pids+=($!)
exec 3<>"$dir/control"
samples=0
while read -r line; do
  [[ $line =~ ^round\ .*\ ([0-9]+)\ ops/s ]] || continue
  echo "$line"
  case $((++samples)) in
    1) # Attaching takes a while, so it happens a round early.
      stores=$(pgrep -d, -P "${pids[0]}" -x "$(basename "$server" | cut -c -15)")
      perf stat --event "$events" --pid "$stores" --delay -1 --control "fifo:$dir/control" \
        --field-separator , --output "$dir/counts" 2>"$dir/errors" &
      pids+=($!)
      ;;
    2) echo enable >&3 ;;
    3)
      rate=${BASH_REMATCH[1]}
      kill -INT "${pids[1]}" 2>/dev/null || true
      wait "${pids[1]}" || true
      ;;
  esac
done <"$dir/lines"
wait "${pids[0]}"
((samples == 3)) || { echo "the arguments must select exactly one workload" >&2; exit 2; }

total=$(awk -F, '$1 ~ /^[0-9]+$/ { sum += $1 } END { printf "%.0f", sum }' "$dir/counts")
((total > 0 && rate > 0)) || { echo "nothing was counted: $(<"$dir/errors")" >&2; exit 1; }
awk "BEGIN { printf \"%.2f $kind per operation, on all stores\n\", $total / ($rate * $seconds) }"
