#!/usr/bin/env bash
# Tests scripts/cluster.sh by following the instructions that it prints.
#
#   BUILT   the directory with rdb-server; default target/debug
set -Eeuo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=test-cluster
# shellcheck source=scripts/tools.sh
. scripts/tools.sh
if ! have python-redis; then
  skipped "scripts/cluster.sh was not tested" "redis-py is not installed (scripts/test-setup.sh)"
  exit 0
fi

work=$(mktemp -d)
# The ports are below those of the other tests, and below the ephemeral range.
export BUILT=${BUILT:-${CARGO_TARGET_DIR:-target}/debug} CLUSTER_DIR="$work/the data" FIRST_PORT=$((7500 + $$ % 20 * 20))
export FLAREDB_STORAGE__RESERVE=0
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT
trap 'echo "$me: FAILED at line $LINENO: $BASH_COMMAND"; tail -n 25 "$work/output" "$CLUSTER_DIR"/*.log' ERR

eventually() {
  local deadline=$((SECONDS + 120))
  until "$@" 2>"$work/said"; do
    ((SECONDS < deadline)) && kill -0 "$script" || { cat "$work/said"; return 1; }
    sleep 0.1
  done
}

start() {
  : >"$work/output"
  # Without job control, a background job ignores SIGINT.
  set -m
  scripts/cluster.sh >>"$work/output" 2>&1 &
  script=$!
  set +m
  eventually grep -q Ctrl-C "$work/output"
}

# stop SIGNAL TARGET
stop() {
  local id
  kill "-$1" -- "$2"
  wait "$script"
  for id in 1 2 3; do flock --nonblock "$CLUSTER_DIR/$id/LOCK" true; done
}

# follow LABEL: runs the command that is printed after the label
follow() {
  local instruction
  instruction=$(grep -oP "^  $1 +\K.*" "$work/output")
  eval "$instruction"
}

# each_client STATEMENT: runs it after each of the printed lines of Python
each_client() { { echo 'import redis'; sed -n "s/^  \(r = .*\)/\1; $1/p" "$work/output"; } | python-redis -; }

start
[[ $(each_client 'print(r.incr("n"))' | xargs) == '1 2 3' ]]
[[ $(CLUSTER_DIR=$work/second scripts/cluster.sh 2>&1 || echo failed) == *"port $FIRST_PORT is in use"*failed && ! -e $work/second ]]
follow kill
eventually grep -q 'store 1 has exited' "$work/output"
follow restart
eventually each_client 'assert r.get("n") == b"3"'
follow freeze
stop TERM "$script"

start
[[ $(each_client 'print(r.incr("n"))' | xargs) == '4 5 6' ]]
# Ctrl-C signals the process group.
stop INT "-$script"
echo "$me: all checks passed"
