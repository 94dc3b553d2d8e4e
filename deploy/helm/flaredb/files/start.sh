# shellcheck shell=sh
# Starts a store with the given flags, unless it was drained.
#
# The kubelet restarts a drained store until the StatefulSet shrinks, and its volume outlives the pod. So the store stays
# down while the release is heading for a size without it. Once it is wanted again, it joins with an empty directory.
#
#   POD_NAME          ends with the pod's ordinal
#   POD_ZONE          the zone in the pod's label; empty without one
#   ZONES             the zone of each ordinal, separated by spaces, for a pod without the label
#   DATA_DIR          the data directory
#   TARGET_REPLICAS   the size of the latest install, upgrade or rollback; unset if Helm ran without hooks
set -eu

if [ -e "$DATA_DIR/DRAINED" ]; then
  if [ "${POD_NAME##*-}" -ge "${TARGET_REPLICAS:-0}" ]; then
    echo "$POD_NAME was drained. Finish the scale-down, or raise replicas with helm upgrade to use it again." >&2
    exit 1
  fi
  echo "$POD_NAME was drained, so the cluster has all of its data. It joins again as a new store." >&2
  # An interrupted removal must not leave part of a data directory.
  mv "$DATA_DIR" "$DATA_DIR.drained"
fi
rm -rf "$DATA_DIR.drained"

ordinal=0
for zone in ${ZONES:-}; do
  if [ "$ordinal" -eq "${POD_NAME##*-}" ]; then POD_ZONE=${POD_ZONE:-$zone}; fi
  ordinal=$((ordinal + 1))
done
if [ -n "${POD_ZONE:-}" ]; then export FLAREDB_STORE__ZONE="${FLAREDB_STORE__ZONE:-$POD_ZONE}"; fi
exec rdb-server --data-dir "$DATA_DIR" "$@"
