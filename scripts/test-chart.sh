#!/usr/bin/env bash
# Tests the Helm chart (`make chart-test`). The tests are in scripts/test-chart.
#
#   BUILT   the directory with rdb-server and flaredb; default target/debug
#
# The first part needs only Helm. The second runs a Kubernetes control plane and the chart's pods in namespaces of their
# own, and needs root. Each reports SKIPPED if it cannot run. scripts/install.sh fetches the tools.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=test-chart
# shellcheck source=scripts/install.sh
. scripts/install.sh
PATH=$PATH:/usr/sbin:/sbin
export PYTHONDONTWRITEBYTECODE=1

skip() {
  skipped "$1" "$2"
  exit 0
}
isolate=(unshare --mount --propagation private --net --pid --mount-proc --fork --kill-child)
can_isolate() { "${isolate[@]}" true 2>/dev/null; }

want_conda kubernetes-helm=4.2.0 helm
want_unpacked prometheus promtool
if can_isolate; then
  want_conda kubernetes-server=1.34.3 kube-apiserver kube-controller-manager kube-scheduler
  want_unpacked etcd-server etcd
  have ip || want_apt iproute2
  have openssl || want_apt openssl
fi
install_wanted

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
# Helm must not find the user's cluster.
export KUBECONFIG=$work/run/kubeconfig HELM_CACHE_HOME=$work/helm HELM_CONFIG_HOME=$work/helm HELM_DATA_HOME=$work/helm

for tool in helm python3; do
  have $tool || skip "the Helm chart was not tested" "$tool is not installed"
done
have promtool || skipped "the chart's alert rules were not evaluated" "promtool is not installed"
python3 scripts/test-chart/rendering.py

can_isolate || skip "the Helm chart was not installed" "namespaces cannot be created (unshare needs root)"
for tool in kube-apiserver kube-controller-manager kube-scheduler etcd ip openssl; do
  have $tool || skip "the Helm chart was not installed" "$tool is not installed"
done
"${isolate[@]}" sh -c 'ip link add name pods type bridge && ip link add name one type veth peer name other' \
  || skip "the Helm chart was not installed" "the kernel has no bridge or veth devices"
# Chart 0.5.0, the last that was unsecured by default.
mkdir "$work"/{run,0.5.0}
git archive d355e74e deploy/helm deploy/prometheus | tar -x -C "$work/0.5.0" \
  || skip "the Helm chart was not installed" "this clone lacks release 0.5.0 (git fetch --unshallow)"
released=${tools%/*}/released/$(git rev-parse d355e74e)
[[ -x $released/rdb-server ]] || skipped "the chart's upgrade of stores of 0.5.0 was not tested" "run make upgrade-check first"
# Processes, mounts and ports disappear with the namespaces, even after a failure.
"${isolate[@]}" python3 scripts/test-chart/lifecycle.py "$(realpath "${BUILT:-${CARGO_TARGET_DIR:-target}/debug}")" "$work/run" \
  "$work/0.5.0/deploy/helm/flaredb" "$released"
