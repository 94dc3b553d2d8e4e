#!/usr/bin/env bash
# Runs a benchmark command (`make bench`) with Valkey and Kvrocks on the PATH. They come from conda-forge, if micromamba
# is installed. rdb-bench names the peers that are still missing, and measures without them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# shellcheck source=scripts/tools.sh
. scripts/tools.sh

from_conda valkey-server valkey-server valkey-benchmark || true
from_conda kvrocks kvrocks || true
exec "$@"
