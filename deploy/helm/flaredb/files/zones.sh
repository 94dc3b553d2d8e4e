# shellcheck shell=sh
# Sets the preferred zones. It retries while the stores start, because a zone is unknown until one of its stores has registered.
#
#   PREFERRED_ZONES  separated by commas
set -eu

deadline=$(($(date +%s) + 240))
until flaredb cluster prefer-zones "$PREFERRED_ZONES"; do
  [ "$(date +%s)" -lt "$deadline" ] || exit 1
  sleep 2
done
