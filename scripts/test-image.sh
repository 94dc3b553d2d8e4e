#!/usr/bin/env bash
# Tests the tarball, the images and the Compose file (`make image-test`), by running the examples of docs/start/containers.md.
#
#   scripts/test-image.sh BINARIES     the directory with rdb-server and flaredb
#
# Needs root and Linux namespaces; otherwise it reports SKIPPED. Docker Compose drives podman, which runs in its own
# namespaces with its own storage, so the machine's containers, images, ports and firewall are not involved. Nothing is
# pulled: the base image is a few of this machine's programs with their libraries.
set -Eeuo pipefail

ok() { echo "$me: ok: $* ($SECONDS s)"; }
fail() {
  echo "$me: FAILED: $*" >&2
  exit 1
}
skip() {
  skipped "the image and the Compose file were not tested" "$*"
  exit 0
}

# ---- on the host: tools and namespaces --------------------------------------------------------------------------

readonly NAMESPACES=(unshare --mount --pid --net --fork --kill-child --mount-proc)

outside() {
  local program
  [[ $(id -u) -eq 0 ]] || skip "needs root"
  "${NAMESPACES[@]}" true 2>/dev/null || skip "namespaces cannot be created (unshare)"
  for program in podman runc iptables openssl; do have "$program" || want_apt "$program"; done
  for program in netavark aardvark-dns; do has_helper "$program" || want_apt "$program"; done
  have ip || want_apt iproute2
  have curl || want_apt curl
  want_conda docker-compose=5.5.1 docker-compose
  want_conda valkey-server=9.1.0 valkey-server redis-cli
  install_wanted
  for program in podman runc iptables ip curl openssl setpriv docker-compose valkey-server redis-cli; do
    have "$program" || skip "$program is not installed"
  done
  has_helper netavark && has_helper aardvark-dns || skip "netavark or aardvark-dns is not installed"

  work=$(mktemp -d)
  trap 'rm -rf --one-file-system "$work"' EXIT
  # Mounts, processes and ports disappear with the namespaces, even after a failure.
  "${NAMESPACES[@]}" scripts/test-image.sh --inside "$1" "$work" </dev/null
}

has_helper() { [[ -x /usr/lib/podman/$1 || -x /usr/libexec/podman/$1 ]]; }

# ---- the container engine ---------------------------------------------------------------------------------------

prepare_engine() {
  local dir
  PATH=$PATH:/usr/sbin:/sbin
  ip link set lo up
  # The machine's name servers are unreachable from here.
  echo 'nameserver 127.0.0.1' >"$work/resolv.conf"
  mount --bind "$work/resolv.conf" /etc/resolv.conf
  # podman keeps state in these, whatever its configuration says.
  for dir in /run /dev/shm /var/lib/containers; do mount --mkdir -t tmpfs tmpfs "$dir"; done
  # The images are large and short-lived.
  mount --mkdir -t tmpfs tmpfs "$work/storage"

  export CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
  export DOCKER_HOST=unix:///run/podman.sock DOCKER_CONFIG=$work/docker COMPOSE_PROGRESS=quiet DISABLE_HC_SYSTEMD=true
  unset DOCKER_CONTEXT CONTAINER_HOST CONTAINER_CONNECTION {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  mkdir "$DOCKER_CONFIG"
  echo '{}' >"$DOCKER_CONFIG/config.json"
  cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$work/storage"
runroot = "/run/storage"
END
  # podman's default limits may be above this process's hard limits.
  cat >"$CONTAINERS_CONF" <<END
[containers]
default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "$work/networks"
END
}

# Imports the image localhost/base, with the programs that the Dockerfile, the images' scripts and the checks use.
assemble_base() {
  local root=$work/base program
  mkdir -p "$root"/{bin,etc}
  mkdir -m 1777 "$root/tmp"
  for program in sh base64 cat chmod chown find head id ln mkdir mv openssl redis-cli rm setpriv sync true; do
    cp "$(type -P "$program")" "$root/bin/"
  done
  ldd "$root"/bin/* "$binaries"/{rdb-server,flaredb} | grep -oP '/\S+(?= \(0x)' | sort -u | xargs cp --parents -t "$root"
  echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
  tar --create --directory "$root" . | podman import --quiet --change ENV=PATH=/usr/local/bin:/bin - localhost/base >/dev/null
}

# podman leaves the scheduling of health checks to systemd, which does not run here.
run_health_checks() {
  local container
  while sleep 0.5; do
    for container in $(podman ps --quiet --filter health=starting); do podman healthcheck run "$container" || true; done
  done
}

# Unless its MAC address is set, a bridge takes that of a port. When that container stops, the others cannot reach podman's
# name server until their ARP entries expire.
pin_bridge_address() {
  local bridge
  bridge=$(podman network inspect --format '{{.NetworkInterface}}' flaredb_default)
  echo 1 >"/proc/sys/net/ipv4/conf/$bridge/arp_notify"
  ip link set "$bridge" address 02:00:00:00:00:01
}

# The examples say `docker`.
docker() {
  if [[ $1 == compose ]]; then timeout 300 docker-compose "${@:2}"; else timeout 300 podman "$@"; fi
}

finish() {
  local status=$? container
  trap - ERR
  if ((status)); then
    for container in $(podman ps --all --format '{{.Names}}'); do
      echo "---- $container"
      podman logs --tail 20 "$container" || true
    done >&2
  fi
  # This also removes the containers' cgroups, which would outlive the namespaces.
  podman rm --all --force --time 0 >/dev/null || true
}

# ---- the checks -------------------------------------------------------------------------------------------------

# example HEADING: runs the shell blocks of a section of the page
example() {
  local commands
  commands=$(awk -v heading="$1" '/^##+ / { sub(/^#+ /, ""); section = $0 }
    /^```/ { open = ($0 == "```sh"); next }
    open && section == heading && !/^make /' "$repository/docs/start/containers.md")
  [[ -n $commands ]] || fail "docs/start/containers.md has no example under \"$1\""
  eval "$commands"
}

# eventually WHAT COMMAND...
eventually() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" >"$work/said" 2>&1; do
    ((SECONDS < deadline)) || fail "$1: not within 120 s: $(<"$work/said")"
    sleep 0.2
  done
}

# prints TEXT COMMAND...
prints() {
  local said
  said=$("${@:2}")
  [[ $said == "$1" ]] || {
    echo "\`${*:2}\` printed \"$said\" instead of \"$1\"" >&2
    return 1
  }
}

redis() { REDISCLI_AUTH=$(<credentials/root.token) redis-cli -e --tls --cacert credentials/ca.crt -p "$@"; }
members() { flaredb member list -o raw | xargs; }
# in_store SERVICE COMMAND...
in_store() { podman exec "flaredb-$1-1" "${@:2}"; }
secrets() { in_store store1 cat /etc/flaredb/{store.pem,credentials/ca.crt,credentials/root.token} | sha256sum; }

# ask HOST:PORT COMMAND: prints the words of the reply. Unlike redis-cli, openssl verifies the host in the certificate.
# The caller's array `client` runs openssl with the CA.
ask() {
  local verify=-verify_hostname
  [[ $1 != [0-9]* ]] || verify=-verify_ip
  printf '%s\r\n' "AUTH $(<credentials/root.token)" "$2" QUIT \
    | timeout 20 "${client[@]}" -quiet -verify_quiet -ignore_unexpected_eof -verify_return_error $verify "${1%:*}" -connect "$1" \
    | tr -d '\r' | sed '1d; $d; /^[*$]/d; s/^[+:]//' | paste -s -d ' '
}

# write_to_primary STORE REDIS SENTINEL CLUSTER: asks the store for the primary on both ports, writes to both answers, and sets `primary`.
# In the addresses, N stands for a store's number.
write_to_primary() {
  local host port
  read -r host port < <(ask "${3/N/$1}" 'SENTINEL GET-MASTER-ADDR-BY-NAME mymaster')
  echo "Sentinel announces $host:$port"
  [[ $host:$port =~ ^${2/N/([123])}$ ]] && primary=${BASH_REMATCH[1]} && prints OK ask "$host:$port" 'SET mode sentinel' || return
  read -r _ _ host port _ < <(ask "${4/N/$1}" 'CLUSTER SLOTS')
  echo "Cluster announces $host:$port"
  [[ $host:$port == "${4/N/$primary}" ]] && prints OK ask "$host:$port" 'SET mode cluster'
}

# lists_sentinels SENTINEL: whether store 1 announces the other two at that address
lists_sentinels() {
  local listed
  listed=$(ask "${1/N/1}" 'SENTINEL SENTINELS mymaster' | grep -oP '\bip \K\S+ port \d+' | sed 's/ port /:/' | sort)
  prints "${1/N/2} ${1/N/3}" xargs <<<"$listed"
}

# fail_over REDIS SENTINEL CLUSTER
fail_over() {
  local primary stopped
  pin_bridge_address
  eventually "the primary accepts writes" write_to_primary 1 "$@"
  eventually "the other Sentinels are listed" lists_sentinels "$2"
  stopped=$primary
  docker compose stop "store$stopped"
  eventually "another primary accepts writes" write_to_primary $((stopped % 3 + 1)) "$@"
  docker compose up --wait --no-deps "store$stopped"
}

check_artifacts() {
  local version
  COMPRESSION=1 make --no-print-directory image BUILT="$binaries" DIST="$work/dist" ENGINE=podman BASE=localhost/base ARGS='--quiet --pull=never --layers=false'
  cd "$work/dist"
  sha256sum --check --quiet SHA256SUMS
  mkdir "$work/unpacked"
  tar --extract --file flaredb-*.tar.gz --directory "$work/unpacked"
  # The remaining checks use only what the tarball contains.
  cd "$work"/unpacked/flaredb-*
  PATH=$PWD/bin:$PATH
  read -r _ version _ < <(bin/rdb-server --version)
  [[ $PWD == */flaredb-$version-linux-$(uname -m) && -s share/man/man1/flaredb.1 && -s LICENSE-MIT ]]
  zgrep -q '^==== librocksdb-sys ' third-party-licences.gz
  prints "$(bin/rdb-server --version)" podman run --rm --network none "flaredb:$version" --version
  prints "$(bin/rdb-server --version)" podman run --rm --network none "flaredb:$version-redis" --version
  ok "the tarball matches its checksum, and the images run"
}

check_one_store() {
  example "One store"
  REDISCLI_AUTH=$FLAREDB_PASSWORD prints hello redis-cli GET greeting
  prints hello flaredb get greeting
  unset FLAREDB_PASSWORD
  [[ $(redis-cli GET greeting) == NOAUTH* ]]
  prints 10001 podman exec flaredb id -u
  podman healthcheck run flaredb
  podman stop flaredb >/dev/null
  prints 0 podman inspect --format '{{.State.ExitCode}}' flaredb
  podman rm flaredb >/dev/null
  ok "one store needs its password, runs without root, is healthy without TLS, and stops cleanly"
}

# start_lone ARGUMENT...: replaces the container `lone` with that of `podman run ARGUMENT...`, and sets `host` to its address
start_lone() {
  podman run --detach --replace --name lone --stop-timeout 0 "$@" >/dev/null
  host=$(podman inspect --format '{{.NetworkSettings.IPAddress}}' lone)
  eventually "the store is ready" podman exec lone flaredb ready
}
at_lone() { timeout 20 redis-cli --no-auth-warning -h "$host" "$@" 2>&1 || true; }
http_status() { curl -s -o /dev/null -w '%{http_code}' "http://$host:50061$1"; }

# Requires that gRPC and HTTP answer another host only on the probes.
serves_only_probes() {
  prints 200 http_status /readyz
  [[ $(http_status /metrics) == 40[13] && $(http_status /v1/kv/default/greeting) == 40[13] ]]
  [[ $(flaredb --endpoints "$host:50051" put greeting hello 2>&1 || true) == *--insecure* ]]
}

check_without_auth() {
  local host
  start_lone flaredb
  podman healthcheck run lone
  podman exec lone flaredb put greeting hello >/dev/null
  [[ $(at_lone GET greeting) == *DENIED* ]]
  serves_only_probes

  start_lone flaredb --insecure
  flaredb --endpoints "$host:50051" put greeting hello >/dev/null
  prints hello at_lone GET greeting
  prints 200 http_status /metrics

  start_lone flaredb:redis --addr 0.0.0.0:50051 --http-addr 0.0.0.0:50061
  prints OK at_lone SET greeting hello
  serves_only_probes
  podman rm --force lone >/dev/null
  ok "without auth, other hosts get only the probes, and the Redis port of flaredb:redis, unless --insecure is given"
}

# needs_password ARGUMENT...: requires that the container of these arguments has the password `secret`
needs_password() {
  start_lone --volume "$work/secrets:/secrets:ro" "$@"
  [[ $(at_lone GET greeting) == NOAUTH* ]] || fail "the store is open with: $*"
  prints OK at_lone -a secret SET greeting hello
}

# stops_with TEXT OPTION...
stops_with() {
  local said
  ! said=$(timeout 60 podman run --rm --volume "$work/secrets:/secrets:ro" "${@:2}" flaredb:redis 2>&1) && [[ $said == *"$1"* ]] \
    || fail "with ${*:2}, the container did not stop with \"$1\": $said"
}

check_variables_of_other_images() {
  local host
  mkdir -m 755 "$work/secrets"
  (umask 077 && printf '\xef\xbb\xbfsecret\r\n' >"$work/secrets/password")
  (umask 022 && echo 'user default on >secret ~* +@all' >"$work/secrets/users.acl" && touch "$work/secrets/empty")
  needs_password --env REDIS_PASSWORD=secret flaredb:redis
  needs_password --env VALKEY_PASSWORD_FILE=/secrets/password flaredb:redis
  needs_password --env REDIS_ACLFILE=/secrets/users.acl flaredb:redis
  needs_password --env 'REDIS_ARGS=--requirepass secret' flaredb:redis
  needs_password --env 'VALKEY_EXTRA_FLAGS=--requirepass secret' flaredb:redis sh -c 'exec valkey-server'
  needs_password --env REDIS_PASSWORD=other flaredb:redis --requirepass secret
  # A user cannot be declared twice, so these flags must not be added again.
  needs_password --env 'REDIS_ARGS=--user app on --requirepass secret' flaredb:redis sh -c 'exec redis-server $REDIS_ARGS'
  stops_with 'cannot read REDIS_PASSWORD_FILE' --env REDIS_PASSWORD_FILE=/secrets/missing
  stops_with 'empty file' --env REDIS_PASSWORD_FILE=/secrets/empty
  stops_with 'set only one' --env REDIS_PASSWORD=one --env VALKEY_PASSWORD=other

  start_lone --env REDIS_HOST_PASSWORD=secret flaredb:redis
  [[ $(at_lone GET greeting) == *DENIED* && $(podman logs lone 2>&1) == *'found REDIS_HOST_PASSWORD'* ]]
  start_lone --env REDIS_PASSWORD= flaredb:redis
  prints OK at_lone SET greeting hello
  podman rm --force lone >/dev/null
  ok "flaredb:redis applies the passwords of other images, stops, or serves no other host"
}

# redis_services VOLUME...: writes a Compose file with the usual services of Redis and Valkey. The first four get these volumes.
redis_services() {
  printf '%s\n' 'port 6390' 'dir ./' 'protected-mode yes' >valkey.conf
  chmod 644 valkey.conf
  cat >compose.yaml <<END
x-service: &service
  image: flaredb:redis
  pull_policy: never
  healthcheck: {test: [CMD, redis-cli, ping], interval: 1s, start_period: 60s}
services:
  redis:
    <<: *service
    command: redis-server --appendonly yes
    volumes: ["$1:/data"]
  plain:
    <<: *service
    volumes: ["$2:/data"]
  file:
    <<: *service
    command: valkey-server /usr/local/etc/valkey/valkey.conf
    volumes: ["$3:/data", "./valkey.conf:/usr/local/etc/valkey/valkey.conf:ro"]
    healthcheck: {test: [CMD, valkey-cli, -p, "6390", ping], interval: 1s, start_period: 60s}
  shell:
    <<: *service
    command: sh -c 'redis-server --port 6391 --requirepass "\$\$PASS"'
    environment: {PASS: two words}
    volumes: ["$4:/data"]
    healthcheck: {test: 'redis-cli -p 6391 -a "\$\$PASS" ping', interval: 1s, start_period: 60s}
    # The shell does not pass SIGTERM on.
    stop_signal: SIGKILL
  flags:
    <<: *service
    command: --requirepass x --save 60 1
    environment: {VALKEY_EXTRA_FLAGS: --timeout 300}
    user: "1234:1234"
    read_only: true
    cap_drop: [ALL]
    volumes: ["own:/data"]
  moved:
    <<: *service
    working_dir: /var/lib/redis
    volumes: ["moved:/var/lib/redis"]
volumes: {first: {}, second: {}, own: {}, moved: {}}
END
}

# remote SERVICE ARGUMENT...: runs redis-cli outside the container, where protected mode applies
remote() {
  local host
  host=$(podman inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "services-$1-1")
  timeout 20 redis-cli --no-auth-warning -h "$host" "${@:2}"
}
in_service() { podman exec "services-$1-1" "${@:2}"; }

check_redis_image() {
  local service
  mkdir -p "$work"/services/{old,new}
  pushd "$work/services" >/dev/null
  # Valkey leaves `old` behind, with dump.rdb and append-only files. `new` belongs to root, as a new bind mount does.
  valkey-server --port 0 --unixsocket "$PWD/socket" --dir old --appendonly yes >/dev/null &
  eventually "Valkey starts" redis-cli -e -s socket SET greeting from-valkey
  redis-cli -s socket SHUTDOWN SAVE
  wait $!
  chown -R 999:999 old
  cp old/dump.rdb original.rdb

  redis_services ./old ./new first second
  [[ $(docker compose run --rm redis 2>&1 || true) == *'append-only files'* ]]
  example "Keeping the data"
  prints from-valkey remote redis GET greeting
  cmp old/dump.rdb original.rdb
  prints OK remote redis SET greeting from-redis
  prints OK remote plain SET greeting from-plain
  prints OK in_service file valkey-cli -p 6390 SET greeting from-file
  prints OK remote shell -p 6391 -a 'two words' SET greeting from-shell
  prints OK remote flags -a x SET greeting from-flags
  prints OK remote moved SAVE
  prints 999 in_service moved find /var/lib/redis/dump.rdb -printf '%U\n'
  prints $'timeout\n300' remote flags -a x CONFIG GET timeout
  [[ $(remote file -p 6390 GET greeting 2>&1) == *DENIED* ]]
  [[ $(remote shell -p 6391 GET greeting) == NOAUTH* && $(remote flags GET greeting) == NOAUTH* ]]
  for service in redis plain file shell; do prints 999 in_service "$service" find /data/flaredb-data -printf '%U\n' -quit; done
  ok "services of Redis and Valkey run on flaredb:redis without root, and load the old dump.rdb"

  # podman gives a container from Compose no time to stop by default.
  podman stop --time 10 services-plain-1 >/dev/null
  prints 0 podman inspect --format '{{.State.ExitCode}}' services-plain-1
  docker compose down
  redis_services second first ./new ./old
  docker compose up --wait
  # A store keeps its password when the command no longer gives one.
  prints from-shell remote redis -a 'two words' GET greeting
  prints from-file remote plain GET greeting
  prints from-plain in_service file redis-cli -p 6390 GET greeting
  prints from-redis remote shell -p 6391 -a 'two words' GET greeting
  prints from-flags remote flags -a x GET greeting
  docker compose down --volumes
  popd >/dev/null
  ok "their volumes keep the data when the command and the port change"
}

check_first_start() {
  local store
  valkey-server --bind 127.0.0.1 --port 6379 --save '' >/dev/null &
  eventually "Valkey starts" redis-cli -e SET greeting from-valkey EX 3600
  redis-cli -e RPUSH jobs a b >/dev/null

  example "Three stores with Compose"
  prints '1 2 3' members
  for store in 1 2 3; do
    prints from-valkey redis "638$store" GET greeting
    curl -fsS --cacert credentials/ca.crt "https://localhost:5006$store/ui/" -o "$work/said"
    grep -q FlareDB "$work/said"
  done
  prints $'a\nb' redis 6381 LRANGE jobs 0 -1
  prints from-valkey docker compose exec store2 flaredb get greeting
  ok "three stores serve the data from Valkey, and the console"

  prints 401 curl -s -o /dev/null -w '%{http_code}' --cacert credentials/ca.crt https://127.0.0.1:50061/v1/kv/default/greeting
  [[ $(redis-cli --tls --cacert credentials/ca.crt -p 6381 GET greeting) == NOAUTH* ]]
  [[ $(redis-cli --tls --cacert credentials/ca.crt -p 26381 SENTINEL MASTERS) == NOAUTH* ]]
  [[ $(redis-cli --tls --cacert credentials/ca.crt -p 7381 CLUSTER SLOTS) == NOAUTH* ]]
  [[ $(redis-cli -p 6381 GET greeting 2>&1) == *TLS* ]]
  prints '15 127.0.0.1' eval "podman port --all | grep -oP '(?<=-> ).*(?=:)' | uniq -c | xargs"
  prints $'ca.crt\nroot.token' ls credentials
  prints 600 stat -c %a credentials/root.token
  prints '/etc/flaredb/credentials /etc/flaredb/store.pem' in_store store1 sh -c 'echo /etc/flaredb/*'
  ok "they need TLS and a token, are published only on loopback, and lack the CA's key"
}

check_discovery_from_host() {
  local client=(openssl s_client -CAfile credentials/ca.crt)
  fail_over 127.0.0.1:638N 127.0.0.1:2638N 127.0.0.1:738N
  ok "a client on the host finds the primary through Sentinel and Cluster, and then its successor"
}

check_lost_volume() {
  example "A lost volume"
  prints '1 2 4' members
  # A stale read is served by the store's own replica.
  eventually "the new store has the data" prints from-valkey in_store store3 flaredb get greeting --stale
  flaredb verify default --timeout 2m >/dev/null
  ok "a store with a new volume joins under a new id, and gets the data"
}

check_restart() {
  local before
  before=$(secrets)
  docker compose down
  example "Clients in containers"
  prints "$before" secrets
  prints '1 2 4' members
  prints from-valkey flaredb get greeting
  ok "new containers keep the data, the certificates and the root token"
}

check_discovery_from_container() {
  local client=(podman exec --interactive client openssl s_client -CAfile /ca.crt)
  podman run --detach --tty --name client --network flaredb_default --volume "$PWD/credentials/ca.crt:/ca.crt:ro" localhost/base cat >/dev/null
  fail_over storeN:6379 storeN:26379 storeN:7379
  ok "with the override file, a client in a container finds the primary and its successor"
}

certificate_at() { curl -sS -o /dev/null -w '%{certs}' --cacert credentials/ca.crt "https://127.0.0.1:$1/livez" | sha256sum; }
has_new_certificate() {
  local now
  now=$(certificate_at 50061) && [[ $now != "$1" ]]
}

check_renewal() {
  local before
  before=$(certificate_at 50061)
  example "Renewing the certificate"
  eventually "the store uses the new certificate" has_new_certificate "$before"
  prints from-valkey flaredb get greeting
  ok "running stores pick up a renewed certificate"
}

# is_unhealthy CONTAINER: whether its check fails, and the engine has recorded the quorum as the reason
is_unhealthy() {
  local state
  ! podman healthcheck run "$1" && state=$(podman inspect --format '{{json .State}}' "$1") && echo "$state" \
    && [[ $state == *'is not ready:\n'*'[-] quorum: '* ]]
}

check_health() {
  docker compose stop store2 store3
  eventually "a store without a quorum fails its health check" is_unhealthy flaredb-store1-1
  ok "the health check fails without a quorum, and says why"
}

inside() {
  binaries=$1 work=$2 repository=$PWD
  local variable
  for variable in "${!FLAREDB_@}"; do [[ $variable == FLAREDB_SKIPPED ]] || unset "$variable"; done
  prepare_engine
  if ! { assemble_base && podman run --rm localhost/base id -u; } >"$work/said" 2>&1; then
    skip "podman cannot run a container here: $(tail -n 1 "$work/said")"
  fi
  trap finish EXIT
  trap 'echo "$me: FAILED at line $LINENO: $BASH_COMMAND" >&2' ERR
  podman system service --time 0 "$DOCKER_HOST" 2>"$work/service.log" &
  eventually "podman serves its API" test -S /run/podman.sock

  check_artifacts
  check_one_store
  check_variables_of_other_images
  check_without_auth
  run_health_checks >/dev/null 2>&1 &
  check_redis_image
  check_first_start
  check_discovery_from_host
  check_lost_volume
  check_restart
  check_discovery_from_container
  check_renewal
  check_health
  echo "$me: all checks passed"
}

# ---- entry point ------------------------------------------------------------------------------------------------

[[ $1 == --inside ]] || set -- "$(realpath "$1")"
cd "$(dirname "${BASH_SOURCE[0]}")/.."
me=test-image
# shellcheck source=scripts/install.sh
. scripts/install.sh
if [[ $1 == --inside ]]; then inside "$2" "$3"; else outside "$1"; fi
