#!/usr/bin/env bash
# Installs the tools of `make test`: curl, jq and kill for the documented examples, libfaketime for clock skew,
# SeaweedFS for S3, openssl, grpcurl and Python's grpcio for TLS, Valkey, redis-py, Django and ioredis for the Redis
# protocol, and Chromium, Playwright and axe for the web console.
#
# Needs root on Debian or Ubuntu. Otherwise it lists what is missing and succeeds. SeaweedFS, grpcurl, grpcio and
# Valkey come from conda-forge, if micromamba is installed. The other libraries come from PyPI and npm. Only the
# tests that need those or libfaketime can be skipped.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=test-setup
# shellcheck source=scripts/apt.sh
. scripts/apt.sh
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

missing=()
have curl || missing+=(curl)
have openssl || missing+=(openssl)
have jq || missing+=(jq)
type -P kill >/dev/null || missing+=(procps)
has_faketime || missing+=(libfaketime)
install "${missing[@]}"
has_faketime || skipped "clock skew is not tested on real stores" \
  "libfaketime is not installed"

from_conda seaweedfs weed || skipped "backups to S3 are not tested" "SeaweedFS (weed) is not installed"
from_conda grpcurl grpcurl || skipped "grpcurl is not tested" "it is not installed"
from_conda grpcio python=python-grpcio || skipped "Python's grpcio is not tested" "it is not installed"
from_conda valkey-server valkey-server valkey-cli valkey-benchmark redis-cli redis-benchmark \
  || skipped "replies are not compared with Valkey's, and redis-cli and redis-benchmark are not tested" "Valkey is not installed"

# python-redis is a Python that can import redis-py and Django.
python_clients() {
  local dir packages
  mapfile -t packages < <(cat examples/python/requirements.txt rdb-server/tests/test_redis_clients/requirements.txt)
  dir=$(once python-clients from_pypi "${packages[@]}") && launcher python-redis "$dir/bin/python"
}
python_clients || skipped "redis-py, Django, the Python example and failover through redis-py are not tested" \
  "redis-py and Django could not be installed (they need Python 3.10 with venv)"

# node-ioredis is a Node.js that can require ioredis.
node_clients() {
  local dir packages
  need_node && mapfile -t packages < <(node_example_packages) && dir=$(once node-clients from_npm "${packages[@]}") \
    && launcher node-ioredis env "NODE_PATH=$dir/node_modules" node
}
node_clients || skipped "ioredis and the Node example are not tested" "ioredis could not be installed (it needs Node.js 20 and npm)"

# node-playwright is a Node.js that can require Playwright and axe. CHROMIUM names the browser.
browser_tools() {
  local dir browser
  have "${CHROMIUM:-chromium}" || install chromium fonts-dejavu-core
  browser=$(command -v "${CHROMIUM:-chromium}") && need_node && dir=$(once node-browser from_npm playwright-core@1.66.1 axe-core@4.14.1) \
    && launcher node-playwright env "NODE_PATH=$dir/node_modules" "CHROMIUM=$browser" node
}
browser_tools || skipped "the web console is not tested in a browser" "Chromium or Playwright could not be installed (it needs Node.js 20 and npm)"
