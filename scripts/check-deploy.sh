#!/usr/bin/env bash
# Checks deploy/: the alert rules, their tests and the scrape configuration with promtool, and the systemd unit with
# systemd-analyze. Reports SKIPPED if a tool is missing. scripts/verify-setup.sh fetches promtool.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=check-deploy
# shellcheck source=scripts/tools.sh
. scripts/tools.sh
cd deploy

if ! command -v promtool >/dev/null 2>&1; then
  skipped "alert rules and their tests were not run" "promtool is not installed (it comes with Prometheus)"
else
  (
    cd prometheus
    promtool check rules flaredb.rules.yml
    promtool check config --syntax-only prometheus.example.yml
    # Debian builds promtool without Kubernetes service discovery.
    promtool check config --syntax-only <(sed '/kubernetes_sd_configs/,+1d' kubernetes.example.yml)
    promtool test rules flaredb.rules.test.yml
  )
fi

if ! systemd-analyze --version >/dev/null 2>&1; then
  skipped "the systemd unit was not checked" "systemd-analyze is not installed (it comes with systemd)"
else
  unit=$(mktemp -d)
  trap 'rm -rf "$unit"' EXIT
  # systemd-analyze requires the program to exist, and it is not installed here.
  sed 's|/usr/bin/rdb-server|/bin/sh|' systemd/flaredb.service >"$unit/flaredb.service"
  # An unknown key is only a warning, so check the output. Ignore messages about other units.
  said=$(systemd-analyze verify --man=no "$unit/flaredb.service" 2>&1) || true
  if grep 'flaredb\.service' <<<"$said"; then
    echo "deploy/systemd/flaredb.service is invalid: see above"
    exit 1
  fi
  # Exposure ranges from 0 (fully sandboxed) to 10. The threshold is 2.0, which systemd rates "OK".
  systemd-analyze security --offline=yes --threshold=20 "$unit/flaredb.service" | tail -n 1
fi
