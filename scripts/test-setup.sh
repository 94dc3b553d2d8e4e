#!/usr/bin/env bash
# Installs the tools of `make test`, and reports the tests that will be skipped. See scripts/install.sh.
# With --failover, installs only those of `make bench-failover` and `make bench-sites`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=test-setup
# shellcheck source=scripts/toolchain.sh
. scripts/toolchain.sh

mapfile -t python_clients < <(cat examples/python/requirements.txt testing/e2e/tests/redis_clients/requirements.txt)
mapfile -t node_clients < <(node_example_packages)

want_valkey_and_redis_py() {
  want_conda valkey-server=9.1.0 valkey-server valkey-cli valkey-benchmark redis-cli redis-benchmark
  want_pypi python-redis "${python_clients[@]}"
}

want_haproxy() {
  if can_apt; then
    want "haproxy from Debian's package, in $tools" with_fresh_lists unpack_haproxy
  else
    plan_unavailable+=("haproxy (Debian: haproxy)")
  fi
}

# Unlike want_unpacked, this also extracts the libraries that the system lacks.
unpack_haproxy() (
  dir=$tools/haproxy
  mapfile -t packages < <(apt-get install --no-install-recommends --simulate haproxy | sed -n 's/^Inst \([^ ]*\) (.*/\1/p')
  ((${#packages[@]})) && mkdir -p "$dir" "$tools/bin" && cd "$dir" || exit 1
  timeout --foreground 120s apt-get download -qq "${packages[@]}" >/dev/null || exit 1
  for package in ./*.deb; do dpkg-deb -x "$package" . && rm "$package" || exit 1; done
  libraries=("$dir"/usr/lib/*-linux-*)
  launcher haproxy env "LD_LIBRARY_PATH=${libraries[0]}:$dir/usr/lib" "$dir/usr/sbin/haproxy"
)

if [[ ${1:-} == --failover ]]; then
  want_valkey_and_redis_py
  install_wanted
  exit
fi

want_toolchain
want_conda cargo-nextest=0.9.132 cargo-nextest
# The documented examples.
have curl || want_apt curl
have jq || want_apt jq
type -P kill >/dev/null || want_apt procps
# Clock skew.
has_faketime || want_apt libfaketime
# Backups to S3.
want_conda seaweedfs=4.18 weed
# Encrypted backups.
want_unpacked age age
want_unpacked age age-keygen
# TLS.
have openssl || want_apt openssl
want_conda grpcurl=1.9.3 grpcurl
want_conda grpcio=1.83.1 python=python-grpcio
# The dashboard's queries.
want_unpacked prometheus promtool
# The Redis protocol.
want_valkey_and_redis_py
have haproxy || want_haproxy
want_unpacked prometheus-redis-exporter prometheus-redis-exporter
want_npm node-ioredis "${node_clients[@]}" bullmq@6.9.14 socket.io@4.8.4 socket.io-client@4.8.4 @socket.io/redis-adapter@8.3.0 \
  express-session@1.19.0 connect-redis@11.0.0 redis@6.4.0
# The web console. The headless shell needs less CPU time than the full browser.
have "${CHROMIUM:-chromium-headless-shell}" || want_apt chromium-headless-shell fonts-dejavu-core
want_npm node-browser playwright-core@1.66.1 axe-core@4.14.2
install_wanted

# node-playwright is node-browser with the browser's path in CHROMIUM.
if may_install && have node-browser && browser=$(command -v "${CHROMIUM:-chromium-headless-shell}" || command -v "${CHROMIUM:-chromium}"); then
  launcher node-playwright env "CHROMIUM=$browser" "$tools/bin/node-browser"
fi

has_faketime || skipped "clock skew is not tested on real stores" "libfaketime is not installed"
have weed || skipped "backups to S3 are not tested" "SeaweedFS (weed) is not installed"
have age || skipped "encrypted backups are not tested" "age is not installed"
have grpcurl || skipped "grpcurl is not tested" "it is not installed"
have python-grpcio || skipped "Python's grpcio is not tested" "it is not installed"
have valkey-server && have redis-cli \
  || skipped "replies are not compared with Valkey's, and redis-cli and redis-benchmark are not tested" "Valkey is not installed"
have python-redis || skipped "redis-py, valkey-glide, Django, django-redis, limits, Celery, RQ, the Python examples and failover through redis-py are not tested" \
  "the Python packages are not installed (they need Python 3.10 with venv)"
have node-ioredis || skipped "ioredis, node-redis, BullMQ, socket.io, connect-redis, the Node example and job queues under failover are not tested" \
  "the Node.js packages are not installed (they need Node.js 26 and npm)"
have haproxy || skipped "the HAProxy configuration is not tested" "HAProxy is not installed"
have prometheus-redis-exporter || skipped "redis_exporter is not tested" "it is not installed"
have node-playwright || skipped "the web console is not tested in a browser" \
  "Chromium or Playwright is not installed (Playwright needs Node.js 26 and npm)"
