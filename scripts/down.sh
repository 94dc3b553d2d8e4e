#!/usr/bin/env bash
# Stops the store that uses a data directory and waits for it to exit (`make down`).
#
#   scripts/down.sh [DIRECTORY]     default ./data
#
# The process is signaled only if the lock is held: after a power loss, the recorded PID may belong to another process.
set -euo pipefail

lock=${1:-data}/LOCK

command -v flock >/dev/null || { echo "down: flock is missing (util-linux): stop the process whose PID is in $lock" >&2; exit 1; }

is_held() {
  local answer=0
  flock --nonblock --conflict-exit-code 75 "$lock" true || answer=$?
  ((answer == 75))
}

if [[ ! -e $lock ]] || ! is_held; then
  echo "down: no store uses ${lock%/LOCK}"
  exit 0
fi
store=$(<"$lock")
kill "$store"
for _ in $(seq 300); do
  if ! is_held; then
    echo "down: stopped the store (process $store)"
    exit 0
  fi
  sleep 0.1
done
echo "down: process $store still holds ${lock%/LOCK} after 30 s; see its log" >&2
exit 1
