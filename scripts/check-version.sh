#!/usr/bin/env bash
# Fails unless everything that states the version agrees with Cargo.toml (`make verify`).
#
#   scripts/check-version.sh [--tag TAG] [BINARIES]
#
#   --tag      also require a release version, and that TAG is vVERSION
#   BINARIES   also check the rdb-server and flaredb in this directory
set -euo pipefail

tag=
[[ ${1:-} != --tag ]] || { tag=${2:?--tag needs a value} && shift 2; }
binaries=${1:+$(realpath "$1")}
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# first FILE PATTERN: prints the group in the first line that matches
first() { sed -nE "/$2/{s//\1/p;q}" "$1"; }

status=0
# expect WHAT FOUND EXPECTED
expect() {
  [[ $2 == "$3" ]] || { echo "check-version: $1 is \"$2\" instead of \"$3\"" >&2 && status=1; }
}

version=$(first Cargo.toml '^version = "(.*)"$')
chart=deploy/helm/flaredb/Chart.yaml
expect "version in $chart" "$(first $chart '^version: (.*)$')" "$version"
expect "appVersion in $chart" "$(first $chart '^appVersion: (.*)$')" "$version"
expect "the version in openapi.json" "$(first specs/*/contracts/openapi.json '^    "version": "(.*)",?$')" "$version"

section=$version
[[ $version != *-dev ]] || section=Unreleased
expect "the first section of CHANGELOG.md" "$(first CHANGELOG.md '^## (.*)$')" "$section"

if [[ -n $tag ]]; then
  expect "the tag" "$tag" "v$version"
  expect "the version in Cargo.toml" "$version" "${version%-dev}"
fi
for program in ${binaries:+rdb-server flaredb}; do
  read -r _ found _ < <("$binaries/$program" --version) || found=
  expect "the version of $program" "$found" "$version"
done

((status)) || echo "check-version: all say $version"
exit "$status"
