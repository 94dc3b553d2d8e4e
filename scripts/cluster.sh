#!/usr/bin/env bash
# Runs three stores on loopback until Ctrl-C, for trying a client (`make cluster`). They have no TLS or auth.
#
#   BUILT         the directory with rdb-server; default target/release
#   CLUSTER_DIR   the directory for data and logs, from which the next run resumes; default .local/cluster
#   FIRST_PORT    the first of 15 consecutive ports to use; by default, the ports are those of compose.yaml
set -euo pipefail

die() { printf 'cluster: %s\n' "$@" >&2; exit 1; }

repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
server=${BUILT:-${CARGO_TARGET_DIR:-$repository/target}/release}/rdb-server
dir=${CLUSTER_DIR:-$repository/.local/cluster}
[[ $dir == /* ]] || dir=$PWD/$dir
host=127.0.0.1
# Store N listens on each of these plus N.
grpc=50050 http=50060 redis=6380 sentinel=26380 cluster=7380
if [[ -n ${FIRST_PORT:-} ]]; then
  [[ $FIRST_PORT =~ ^[1-9][0-9]{0,4}$ ]] && ((FIRST_PORT <= 65521)) || die "FIRST_PORT must be a number from 1 to 65521"
  grpc=$((FIRST_PORT - 1)) http=$((FIRST_PORT + 2)) redis=$((FIRST_PORT + 5)) sentinel=$((FIRST_PORT + 8)) cluster=$((FIRST_PORT + 11))
fi
# A process id for each store id.
pids=()

is_running() { [[ -n ${pids[$1]:-} ]] && kill -0 "${pids[$1]}" 2>/dev/null; }

# replies PORT REQUEST TEXT: whether the first line of the reply contains the text
replies() (
  exec 3<>"/dev/tcp/$host/$1" && printf '%b\r\n' "$2" >&3 && read -r -t 2 line <&3 && [[ $line == *"$3"* ]]
) 2>/dev/null

is_ready() {
  replies $((http + $1)) "GET /readyz HTTP/1.0\r\nHost: $host\r\n" ' 200 ' \
    && replies $((sentinel + $1)) 'SENTINEL GET-MASTER-ADDR-BY-NAME mymaster' '*2'
}

start_missing() {
  local id
  for id in 1 2 3; do
    ! is_running $id || continue
    # By default, each store would take a quarter of the machine's memory.
    FLAREDB_STORAGE__MEMORY=${FLAREDB_STORAGE__MEMORY:-512MiB} "$server" --store-id $id --data-dir "$dir/$id" \
      --peer 1=$host:$((grpc + 1)) --peer 2=$host:$((grpc + 2)) --peer 3=$host:$((grpc + 3)) \
      --addr $host:$((grpc + id)) --http-addr $host:$((http + id)) --resp-addr $host:$((redis + id)) \
      --sentinel-addr $host:$((sentinel + id)) --resp-cluster-addr $host:$((cluster + id)) >>"$dir/$id.log" 2>&1 &
    pids[id]=$!
    # Otherwise the shell prints the command above when the store is killed.
    disown
    echo "cluster: started store $id"
  done
}

stop_all() {
  local id deadline=$((SECONDS + 20))
  trap '' INT TERM HUP USR1
  # A frozen store handles the signal only once it continues.
  for id in "${!pids[@]}"; do kill -CONT "${pids[id]}" && kill "${pids[id]}" || true; done 2>/dev/null
  for id in "${!pids[@]}"; do
    while is_running "$id"; do
      ((SECONDS < deadline)) || kill -KILL "${pids[id]}" || true
      sleep 0.1
    done
  done
}

# each FORMAT BASE: formats the three ports
each() { printf "$1" $(($2 + 1)) $(($2 + 2)) $(($2 + 3)) | sed 's/, *$//'; }

print_instructions() {
  local pid
  pid="\$(cat $(printf %q "$dir")/1/LOCK)"
  cat <<END

Three stores are ready.
  Redis      $(each "$host:%d," $redis)
  Sentinel   $(each "$host:%d," $sentinel) (name: mymaster)
  Cluster    $(each "$host:%d," $cluster)
  gRPC       $(each "$host:%d," $grpc)
  Console    http://$host:$((http + 1))/ui/

With redis-py. The last two survive the loss of a store:
  r = redis.Redis("$host", $((redis + 1)))
  r = redis.Sentinel([("$host", p) for p in ($(each '%d, ' $sentinel))], socket_timeout=1).master_for("mymaster")
  r = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode("$host", p) for p in ($(each '%d, ' $cluster))], socket_timeout=1)

In another terminal, for store 1 (or 2, or 3). The console shows which is the primary:
  kill       kill -KILL $pid
  restart    kill -USR1 $$
  freeze     kill -STOP $pid
  resume     kill -CONT $pid

Ctrl-C stops the stores. Their data and logs stay in $dir.
END
}

[[ -x $server ]] || die "$server not found: run make cluster, which builds it, or set BUILT"
for base in $grpc $http $redis $sentinel $cluster; do
  for port in $((base + 1)) $((base + 2)) $((base + 3)); do
    ! (: <>"/dev/tcp/$host/$port") 2>/dev/null || die "port $port is in use: stop the program that listens on it, or set FIRST_PORT to the first of 15 free ports"
  done
done

mkdir -p "$dir"
trap stop_all EXIT
trap 'exit 0' INT TERM HUP
start_missing
until is_ready 1 && is_ready 2 && is_ready 3; do
  for id in 1 2 3; do
    is_running $id || die "store $id did not start; the end of $dir/$id.log:" "$(tail -n 5 "$dir/$id.log")"
  done
  ((SECONDS < 120)) || die "the stores are not ready after 120 s; see the logs in $dir"
  sleep 0.1
done
trap start_missing USR1
print_instructions

while sleep 0.2; do
  for id in "${!pids[@]}"; do
    ! is_running "$id" || continue
    unset "pids[id]"
    echo "cluster: store $id has exited; restart it with: kill -USR1 $$"
  done
done
