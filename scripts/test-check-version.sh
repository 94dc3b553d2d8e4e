#!/usr/bin/env bash
# Tests scripts/check-version.sh on a copy of its files, as a release would have them (`make verify`).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
files=(Cargo.toml CHANGELOG.md deploy/helm/flaredb/Chart.yaml specs/*/contracts/openapi.json)
cp --parents scripts/check-version.sh "${files[@]}" "$work"
cd "$work"
version=$(sed -n '/^version = /{s/.*"\(.*\)"/\1/p;q}' Cargo.toml)
sed -i "s/$version/9.8.7/; s/^## Unreleased/## 9.8.7/" "${files[@]}"
for program in rdb-server flaredb; do install <(printf '#!/bin/sh\necho %s 9.8.7 commit\n' $program) $program; done

rejects() { ! scripts/check-version.sh "${@:2}" 2>/dev/null || { echo "test-check-version: FAILED: it accepts $1" >&2 && exit 1; }; }

scripts/check-version.sh --tag v9.8.7 . >/dev/null
rejects "another tag" --tag v9.8.6
for file in "${files[@]}" rdb-server flaredb; do
  sed -i.saved 's/9\.8\.7/9.8.6/' "$file"
  rejects "another version in $file" .
  mv "$file.saved" "$file"
done
sed -i 's/^## 9\.8\.7/## Unreleased/; s/9\.8\.7/&-dev/' "${files[@]}"
scripts/check-version.sh >/dev/null
rejects "a development version as a release" --tag v9.8.7-dev
echo "test-check-version: all passed"
