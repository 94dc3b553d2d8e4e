#!/usr/bin/env bash
# Builds the Debian package from the release binaries (`make deb`) and prints its path.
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

# Prints the licences and notices of all linked libraries, without repeating a text.
licences() {
  local package licence name version where dir file sum
  local -A first=()
  echo "Third-party libraries in this package and their licences. If a library includes no licence text,"
  echo "see the text of the same licence under another library."
  while IFS='|' read -r package licence; do
    read -r name version where <<<"$package"
    case $name in rdb-*) continue ;; esac
    printf '\n==== %s %s: %s\n' "$name" "${version#v}" "$licence"
    dir=$(sed -n 's/^(\(\/.*\))$/\1/p' <<<"$where")
    [[ -n $dir ]] || dir=$(compgen -G "${CARGO_HOME:-$HOME/.cargo}/registry/src/*/$name-${version#v}") \
      || fail "the source of $name ${version#v} is not in cargo's registry"
    # If several registries have the crate, use the first.
    while IFS= read -r file; do
      sum=$(sha256sum <"$file")
      if [[ -n ${first[$sum]:-} ]]; then
        printf '\n---- %s: as %s\n' "${file##*/}" "${first[$sum]}"
      else
        first[$sum]="${file##*/} of $name"
        printf '\n---- %s\n\n' "${file##*/}"
        cat "$file"
      fi
    done < <(find "${dir%%$'\n'*}" -maxdepth 3 -type f \
      \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' -o -iname 'copyright*' \) | LC_ALL=C sort)
  done < <(cargo tree --locked -p rdb-server -p rdb-cli -e normal --prefix none -f '{p}|{l}' \
    | sed '/^$/d; s/ (\*)$//; s/ (proc-macro)//' | LC_ALL=C sort -u)
  # Lua is compiled from a build dependency, and its notice is in its header.
  read -r name version < <(cargo tree --locked --workspace --invert lua-src --prefix none)
  printf '\n==== Lua 5.1: MIT\n\n'
  sed -n '/^\* Copyright/,/^\*\*\*/p' "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${version#v}"/lua-5.1*/lua.h
}

make --no-print-directory release BUILT=

target=$(realpath "${CARGO_TARGET_DIR:-target}")
package=$target/package
files=$package/release
rm -rf "$package"
mkdir -p "$files/completion"
cp "$target"/release/{rdb-server,flaredb} "$files/"

for shell in bash zsh fish; do
  "$files/flaredb" completion "$shell" >"$files/completion/$shell"
done
"$files/flaredb" man "$files/man"

# The packaged configuration is the example, with data_dir set.
sed 's|^#data_dir = "\./data"$|data_dir = "/var/lib/flaredb"|' deploy/flaredb.example.toml >"$files/flaredb.toml"
grep -q '^data_dir = "/var/lib/flaredb"$' "$files/flaredb.toml" \
  || fail "deploy/flaredb.example.toml has no data_dir line"
"$files/rdb-server" --config "$files/flaredb.toml" --print-config >/dev/null

licences >"$files/third-party-licences"
gzip -9 --no-name "$files"/man/* "$files/third-party-licences"

# Makes the package reproducible.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
# In Debian's order, only a tilde puts 0.3.0~dev before 0.3.0.
read -r _ version _ < <("$files/rdb-server" --version)
# cargo-deb prints the package's path last.
CARGO_TARGET_DIR=$package cargo deb --package rdb-server --no-build --locked --deb-version "${version/-/\~}-1" \
  --output "${1:-$target/debian/}" "${@:2}"
