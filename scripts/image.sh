#!/usr/bin/env bash
# Builds the container images (`make image`): flaredb:VERSION, also tagged latest, and flaredb:VERSION-redis, also tagged redis.
#
#   scripts/image.sh FILES [OPTION...]     FILES is the unpacked tarball; options go to the engine's build command
#
#   ENGINE        docker, podman or buildah; by default the first that works
#   BASE          the base image; the Dockerfile has the default
#   REDIS_IMAGE   0 leaves out flaredb:redis
set -euo pipefail
files=$1 options=("${@:2}")

engine=${ENGINE:-}
for candidate in docker podman buildah; do
  [[ -n $engine ]] || ! "$candidate" info >/dev/null 2>&1 || engine=$candidate
done
if [[ -z $engine ]]; then
  echo "image: error: none of docker, podman and buildah works for this user: install one, or see what \`docker info\` says" >&2
  exit 1
fi

read -r _ version _ < <("$files/bin/rdb-server" --version)

# build TAG ALIAS [OPTION...]
build() {
  # The OCI format, which podman and buildah write by default, has no field for a health check.
  BUILDAH_FORMAT=docker "$engine" build --file "$files/deploy/container/Dockerfile" --tag "flaredb:$1" --tag "flaredb:$2" "${@:3}" \
    --build-arg "VERSION=$version" ${BASE:+--build-arg "BASE=$BASE"} "${options[@]}" "$files" \
    && echo "image: built flaredb:$1 with $engine"
}

# The standard image is built last, so that a tag or an output file in the options ends up naming it.
if [[ ${REDIS_IMAGE:-1} != 0 ]] && ! build "$version-redis" redis --target redis; then
  echo "image: error: flaredb:redis could not be built. REDIS_IMAGE=0 builds only the standard image" >&2
  exit 1
fi
build "$version" latest
