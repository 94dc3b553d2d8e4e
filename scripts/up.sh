#!/usr/bin/env bash
# Starts one store in the background (`make up`), with its data in ./data and its log in ./data.log.
#
#   RDB_SERVER                  the binary; default target/debug/rdb-server
#   FLAREDB_STORE__HTTP_ADDR    its HTTP address; default 127.0.0.1:50061
set -euo pipefail

server=${RDB_SERVER:-${CARGO_TARGET_DIR:-target}/debug/rdb-server}
http=${FLAREDB_STORE__HTTP_ADDR:-127.0.0.1:50061}

die() { printf 'up: %s\n' "$@" >&2; exit 1; }

host=${http%:*}
host=${host#[}
host=${host%]}

# Checks /readyz without curl, which may not be installed.
ready() {
  local answer
  { exec 3<>"/dev/tcp/$host/${http##*:}"; } 2>/dev/null || return 1
  printf 'GET /readyz HTTP/1.0\r\nHost: %s\r\n\r\n' "$http" >&3
  read -r -t 5 answer <&3 || answer=
  exec 3>&-
  [[ $answer == *' 200 '* ]]
}

[[ -x $server ]] || die "$server not found: run make up, which builds it, or set RDB_SERVER"
if ready; then
  echo "up: a store is already running at http://$http"
  exit 0
fi
# Append, to keep the log of an earlier store, which may still be running.
nohup "$server" >>data.log 2>&1 </dev/null &
store=$!
for _ in $(seq 300); do
  sleep 0.1
  if ready; then
    echo "up: started a store as process $store: data in ./data, log in ./data.log; stop it with make down"
    exit 0
  fi
  kill -0 "$store" 2>/dev/null || die "the store did not start; the end of data.log:" "$(tail -n 5 data.log)"
done
die "the store is not ready after 30 s; the end of data.log:" "$(tail -n 5 data.log)"
