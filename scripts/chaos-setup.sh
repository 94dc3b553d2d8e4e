#!/usr/bin/env bash
# Installs the optional tools of `make chaos`: iproute2 (network namespaces), e2fsprogs and mount (small disks), util-linux
# (nsenter, setpriv), libfaketime (clock skew) and etcd-server (the control experiment).
#
# Needs root on Debian or Ubuntu. Otherwise it lists what is missing and succeeds; rdb-chaos then skips the affected faults
# and partitions the network with proxies.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=chaos-setup
# shellcheck source=scripts/apt.sh
. scripts/apt.sh

missing=()
have ip || missing+=(iproute2)
have mkfs.ext4 || missing+=(e2fsprogs)
have mount || missing+=(mount)
{ have nsenter && have setpriv; } || missing+=(util-linux)
has_faketime || missing+=(libfaketime)
have etcd || missing+=(etcd-server)
install "${missing[@]}"
have etcd || skipped "the history checker was not tested against a healthy etcd" "etcd is not installed (Debian: etcd-server)"
