#!/usr/bin/env bash
# Builds the files of a release in target/artifacts: the tarball, the Debian package, the images, the chart and their checksums.
# It publishes nothing. docs/internals/releasing.md has the procedure.
#
#   scripts/release.sh TAG
#
#   BUILT    a directory with rdb-server and flaredb, instead of those of `make tuned`
#   ENGINE   docker or podman; by default docker if it works
#   BASE     see scripts/image.sh
set -euo pipefail
tag=${1:?usage: scripts/release.sh TAG}
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=release
# shellcheck source=scripts/install.sh
. scripts/install.sh

scripts/check-version.sh --tag "$tag"
changes=$(git status --porcelain)
[[ -z $changes ]] || { printf '%s: error: the checkout has uncommitted changes:\n%s\n' "$me" "$changes" >&2 && exit 1; }

if [[ -z ${ENGINE:-} ]]; then
  if docker info >/dev/null 2>&1; then ENGINE=docker; else ENGINE=podman; fi
fi
[[ $ENGINE != podman ]] || have podman || want_apt podman runc slirp4netns
have dpkg-gencontrol || want_apt dpkg-dev
install_wanted
have "$ENGINE" || { echo "$me: error: $ENGINE is not installed" >&2 && exit 1; }

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
[[ -n ${BUILT:-} ]] || { make --no-print-directory tuned && BUILT=$target/tuned; }
export BUILT ENGINE
scripts/check-version.sh --tag "$tag" "$BUILT"

version=${tag#v} output=$target/artifacts
rm -rf "$output"
scripts/dist.sh "$BUILT" "$output"
scripts/deb.sh "$output"
scripts/image.sh "$output/flaredb"
for image in "$version" "$version-redis"; do
  "$ENGINE" save "flaredb:$image" | gzip --no-name >"$output/flaredb-image-$image-$(uname -m).tar.gz"
done
tar --create --gzip --directory "$output/flaredb/deploy/helm" --file "$output/flaredb-chart-$version.tgz" flaredb
rm -r "$output/flaredb"
(cd "$output" && sha256sum flaredb* >SHA256SUMS)
echo "$me: the files are in $output"
