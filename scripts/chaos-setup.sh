#!/usr/bin/env bash
# Installs the optional tools of `make chaos`: iproute2 (network namespaces), e2fsprogs and mount (small disks), util-linux
# (nsenter, setpriv), libfaketime (clock skew) and etcd (the control experiment). See scripts/install.sh.
#
# Without them, rdb-chaos skips the affected faults and partitions the network with proxies.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=chaos-setup
# shellcheck source=scripts/install.sh
. scripts/install.sh

have ip || want_apt iproute2
have mkfs.ext4 || want_apt e2fsprogs
have mount || want_apt mount
{ have nsenter && have setpriv; } || want_apt util-linux
has_faketime || want_apt libfaketime
want_unpacked etcd-server etcd
install_wanted
have etcd || skipped "the history checker was not tested against a healthy etcd" "etcd is not installed (Debian: etcd-server)"
