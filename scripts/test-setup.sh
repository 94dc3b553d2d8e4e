#!/usr/bin/env bash
# Installs the tools of `make test`: curl, jq and kill for the documented examples, libfaketime for clock skew, and
# SeaweedFS for S3.
#
# Needs root on Debian or Ubuntu. Otherwise it lists what is missing and succeeds. SeaweedFS comes from conda-forge, if
# micromamba is installed. Only the tests that need libfaketime or SeaweedFS can be skipped.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=test-setup
# shellcheck source=scripts/apt.sh
. scripts/apt.sh
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

missing=()
have curl || missing+=(curl)
have jq || missing+=(jq)
type -P kill >/dev/null || missing+=(procps)
has_faketime || missing+=(libfaketime)
install "${missing[@]}"
has_faketime || skipped "clock skew is not tested on real stores" \
  "libfaketime is not installed"

if ! have weed && have micromamba; then
  seaweedfs=${tools%/bin}/seaweedfs
  timeout 300s micromamba create --quiet --yes --prefix "$seaweedfs" --override-channels --channel conda-forge seaweedfs </dev/null \
    && mkdir -p "$tools" && ln -sf "$seaweedfs/bin/weed" "$tools/weed" || true
fi
have weed || skipped "backups to S3 are not tested" "SeaweedFS (weed) is not installed"
