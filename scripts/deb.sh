#!/usr/bin/env bash
# Builds the Debian package from the release binaries, or from those in $BUILT (`make deb`) and prints its path.
#
#   scripts/deb.sh [DIRECTORY/ [OPTION...]]     default target/debian/; options go to cargo-deb
#
# Needs cargo-deb (cargo install --locked cargo-deb) and dpkg-dev. The binaries and generated files are staged in
# target/package. [package.metadata.deb] in rdb-server/Cargo.toml lists the contents.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() {
  printf 'deb: error: %s\n' "$*" >&2
  exit 1
}

cargo deb --version >/dev/null 2>&1 || fail "cargo-deb is not installed (cargo install --locked cargo-deb)"

make --no-print-directory release

target=$(realpath "${CARGO_TARGET_DIR:-target}")
package=$target/package
files=$package/release
rm -rf "$package"
mkdir -p "$files/completion"
cp "${BUILT:-$target/release}"/{rdb-server,flaredb} "$files/"

for shell in bash zsh fish; do
  "$files/flaredb" completion "$shell" >"$files/completion/$shell"
done
"$files/flaredb" man "$files/man"

# The packaged configuration is the example, with data_dir set.
sed 's|^#data_dir = "\./data"$|data_dir = "/var/lib/flaredb"|' deploy/flaredb.example.toml >"$files/flaredb.toml"
grep -q '^data_dir = "/var/lib/flaredb"$' "$files/flaredb.toml" \
  || fail "deploy/flaredb.example.toml has no data_dir line"
"$files/rdb-server" --config "$files/flaredb.toml" --print-config >/dev/null

scripts/licences.sh >"$files/third-party-licences"
gzip -9 --no-name "$files"/man/* "$files/third-party-licences"

# Makes the package reproducible.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
# In Debian's order, only a tilde puts 0.3.0~dev before 0.3.0.
read -r _ version _ < <("$files/rdb-server" --version)
# cargo-deb prints the package's path last.
CARGO_TARGET_DIR=$package cargo deb --package rdb-server --no-build --locked --deb-version "${version/-/\~}-1" \
  --output "${1:-$target/debian/}" "${@:2}"
