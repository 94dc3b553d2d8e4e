#!/usr/bin/env bash
# Installs the tools of `make test`: curl, jq and kill for the documented examples, libfaketime for clock skew,
# SeaweedFS for S3, and openssl, grpcurl and Python's grpcio for TLS.
#
# Needs root on Debian or Ubuntu. Otherwise it lists what is missing and succeeds. SeaweedFS, grpcurl and grpcio come
# from conda-forge, if micromamba is installed. Only the tests that need those or libfaketime can be skipped.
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

# from_conda PACKAGE PROGRAM NAME: installs a package and links its program into the tools directory.
from_conda() {
  if have "$3" || ! have micromamba; then return; fi
  local prefix=${tools%/bin}/$1
  timeout 300s micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1" </dev/null \
    && mkdir -p "$tools" && ln -sf "$prefix/bin/$2" "$tools/$3" || true
}
from_conda seaweedfs weed weed
from_conda grpcurl grpcurl grpcurl
from_conda grpcio python python-grpcio
have weed || skipped "backups to S3 are not tested" "SeaweedFS (weed) is not installed"
have grpcurl || skipped "grpcurl is not tested" "it is not installed"
have python-grpcio || skipped "Python's grpcio is not tested" "it is not installed"
