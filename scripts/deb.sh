#!/usr/bin/env bash
# Builds the Debian package from the binaries of `make tuned`, or from those in $BUILT (`make deb`), and prints its path.
#
#   scripts/deb.sh [DIRECTORY [OPTION...]]     default target/debian; options go to dpkg-deb
#
# Needs dpkg-dev. The same binaries and commit give the same package.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
umask 022

fail() {
  printf 'deb: error: %s\n' "$*" >&2
  exit 1
}

command -v dpkg-gencontrol >/dev/null || fail "dpkg-dev is not installed (sudo apt install dpkg-dev)"

[[ -n ${BUILT:-} ]] || make --no-print-directory tuned

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
output=$(realpath -m "${1:-$target/debian}")
work=$target/package
root=$work/debian/tmp
bin=$root/usr/bin share=$root/usr/share doc=$root/usr/share/doc/flaredb config=/etc/flaredb/flaredb.toml
rm -rf "$work"
mkdir -p "$output" "$bin" "$doc" "$root"/{DEBIAN,etc/flaredb,usr/lib/systemd/system} \
  "$share"/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}

install -s "${BUILT:-$target/tuned}"/{rdb-server,flaredb} "$bin/"
cp deploy/systemd/flaredb{.service,-archive.service,-backup.*} "$root/usr/lib/systemd/system/"
"$bin/flaredb" completion bash >"$share/bash-completion/completions/flaredb"
"$bin/flaredb" completion zsh >"$share/zsh/vendor-completions/_flaredb"
"$bin/flaredb" completion fish >"$share/fish/vendor_completions.d/flaredb.fish"
"$bin/flaredb" man "$share/man/man1"
scripts/licences.sh >"$doc/third-party-licences"
gzip -9 --no-name "$share"/man/man1/* "$doc/third-party-licences"
cp -R {README,CHANGELOG,ARCHITECTURE,CONTRIBUTING,SECURITY}.md LICENSE-* compose.yaml deploy/debian/copyright deploy docs specs "$doc/"
find rdb-proto/src examples \( -name node_modules -o -name '[._]*' \) -prune -o -type f ! -path 'rdb-proto/*.rs' -exec cp --parents -t "$doc" {} +

# The packaged configuration is the example, with data_dir set.
sed 's|^#data_dir = "\./data"$|data_dir = "/var/lib/flaredb"|' deploy/flaredb.example.toml >"$root$config"
grep -q '^data_dir = "/var/lib/flaredb"$' "$root$config" || fail "deploy/flaredb.example.toml has no data_dir line"
"$bin/rdb-server" --config "$root$config" --print-config >/dev/null
echo "$config" >"$root/DEBIAN/conffiles"
install deploy/debian/{preinst,postinst,postrm,prerm} "$root/DEBIAN/"
chmod -R u=rwX,go=rX,g-s "$root"

SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
# In Debian's order, only a tilde puts 0.3.0~dev before 0.3.0.
read -r _ version _ < <("$bin/rdb-server" --version)
version=${version/-/\~}-1
package=$output/flaredb_${version}_$(dpkg --print-architecture).deb

cp deploy/debian/control "$work/debian/"
cd "$work"
# dpkg-gencontrol reads the version from a changelog, which is not packaged.
printf 'flaredb (%s) unstable; urgency=low\n\n  * See CHANGELOG.md.\n\n -- FlareDB <>  %s\n' "$version" "$(date -R)" >debian/changelog
dpkg-shlibdeps "$bin"/*
dpkg-gencontrol
# The rename keeps an interrupted run from leaving a truncated package.
dpkg-deb --root-owner-group -Zxz "${@:2}" --build "$root" "$package.new" >&2
mv "$package.new" "$package"
echo "$package"
