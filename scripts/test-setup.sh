#!/usr/bin/env bash
# Installs the tools of `make test`: curl, jq and kill for the documented examples, and libfaketime for clock skew.
#
# Needs root on Debian or Ubuntu. Otherwise it lists what is missing and succeeds. Only the tests that need libfaketime
# can be skipped.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=test-setup
# shellcheck source=scripts/apt.sh
. scripts/apt.sh

missing=()
have curl || missing+=(curl)
have jq || missing+=(jq)
type -P kill >/dev/null || missing+=(procps)
has_faketime || missing+=(libfaketime)
install "${missing[@]}"
has_faketime || skipped "clock skew is not tested on real stores" \
  "libfaketime is not installed"
