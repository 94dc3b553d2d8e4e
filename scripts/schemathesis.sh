#!/usr/bin/env bash
# Fuzzes the HTTP API of a fresh store with valid and invalid requests generated from /openapi.json (`make api-check`).
# Every response must match the specification, and invalid input must not cause a 5xx.
#
#   scripts/schemathesis.sh [ARGUMENT...]     arguments go to Schemathesis, for example --max-examples 500
#
#   RDB_SERVER           the binary; default target/debug/rdb-server
#   API_CHECK_LIMIT      timeout of the run; default 4m
#
# Schemathesis comes from PyPI (scripts/install.sh). If it cannot be installed, the script reports SKIPPED.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=api-check
# shellcheck source=scripts/install.sh
. scripts/install.sh

server=${RDB_SERVER:-${CARGO_TARGET_DIR:-target}/debug/rdb-server}

die() { echo "$me: $*" >&2; exit 1; }

[ -x "$server" ] || die "$server not found: run make api-check, or set RDB_SERVER"

want_pypi python-schemathesis schemathesis==4.32.5
install_wanted
if ! have python-schemathesis; then
  skipped "the HTTP API was not checked against /openapi.json" "Schemathesis is not installed (it needs Python 3.10 with venv)"
  exit 0
fi

# ---- a store -----------------------------------------------------------------------------------

dir=$(mktemp -d)
store=
trap '[ -z "$store" ] || { kill -9 "$store" 2>/dev/null || true; wait "$store" 2>/dev/null || true; }; rm -rf "$dir"' EXIT
trap 'exit 130' INT TERM
port=$(python3 -c 'import socket; s = [socket.socket() for _ in "ab"]; [x.bind(("127.0.0.1", 0)) for x in s]; print(*(x.getsockname()[1] for x in s))')
read -r grpc http <<<"$port"
"$server" --addr "127.0.0.1:$grpc" --http-addr "127.0.0.1:$http" --data-dir "$dir/data" \
  2>"$dir/log" &
store=$!
ready=
for _ in $(seq 150); do
  curl -fs "http://127.0.0.1:$http/readyz" >/dev/null && { ready=1; break; }
  kill -0 "$store" 2>/dev/null || { cat "$dir/log" >&2; die "the store did not start"; }
  sleep 0.2
done
[ -n "$ready" ] || { cat "$dir/log" >&2; die "the store is not ready"; }

# Create an eventual namespace and some keys, so that reads find data.
curl -fsS --json '{"name":"cart","mode":"eventual"}' "http://127.0.0.1:$http/v1/namespaces" >/dev/null
for ns in default cart; do
  curl -fsS -X PUT -d value "http://127.0.0.1:$http/v1/kv/$ns/greeting" >/dev/null
done

# ---- the check ---------------------------------------------------------------------------------

status=0
# Schemathesis writes its findings to the working directory.
root=$PWD
cd "$dir"
SCHEMATHESIS_HOOKS=$root/scripts/schemathesis_hooks.py PYTHONDONTWRITEBYTECODE=1 timeout --kill-after=10s "${API_CHECK_LIMIT:-4m}" \
  "$tools/python-schemathesis/bin/schemathesis" --config-file "$root/scripts/schemathesis.toml" run "http://127.0.0.1:$http/openapi.json" \
  --url "http://127.0.0.1:$http" --max-examples 100 --seed 1 --no-color "$@" </dev/null || status=$?
[ "$status" -ne 124 ] || echo "$me: timed out after ${API_CHECK_LIMIT:-4m}" >&2
kill -0 "$store" 2>/dev/null || { echo "$me: the store exited" >&2; tail -n 20 log >&2; status=1; }
if grep -q panicked "$dir/log"; then
  grep panicked "$dir/log" >&2
  status=1
fi
exit "$status"
