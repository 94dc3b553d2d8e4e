# shellcheck shell=sh
# Drains the stores that an upgrade or a rollback is about to delete, and checks that the others can restart.
# A failure stops Helm before it changes anything.
#
# It acts on the cluster's current members, so it can be repeated. It never passes --accept-missing.
#
#   STATEFULSET, DOMAIN   a store's address is STATEFULSET-ORDINAL.DOMAIN:PORT
#   SERVICE               the address of the ready stores, whose lists of members are current
#   CURRENT_REPLICAS      the size before this change
#   TARGET_REPLICAS       the size after it
#   CURRENT_CHECKSUM      of the pod template before this change
#   TARGET_CHECKSUM       the same after it
#   CURRENT_TLS           true, false or generated, before this change
#   TARGET_TLS            the same after it
#   SKIP_QUORUM_CHECK     true or false
#   DRAIN_TIMEOUT         how long a drain may make no progress
set -eu

# templates/checks.yaml cannot see the running release in a rollback, or under a tool that applies the output of `helm template`.
if [ "${CURRENT_TLS:-$TARGET_TLS}" != "$TARGET_TLS" ]; then
  echo "This change turns TLS on or off, or replaces the CA, so restarted stores could not talk to the others. Keep the release's TLS values (insecure=true if it has no TLS), or uninstall it, which keeps the volumes, and install it again." >&2
  exit 1
fi

if ! members=$(flaredb --endpoints "$SERVICE" member list --output table); then
  if [ "$TARGET_REPLICAS" -lt "${CURRENT_REPLICAS:-0}" ]; then
    echo "Cannot scale down, because the members are unknown. Repair the cluster at its current size first." >&2
    exit 1
  fi
  # This change may be the one that repairs the cluster.
  echo "The members are unknown. Continuing, because this is no scale-down." >&2
  exit 0
fi

# Prints "ORDINAL ID STATE" for each member of this StatefulSet. The highest ordinal goes first, as in a rollout.
stores() {
  echo "$members" | while read -r id address _ state _; do
    case $address in "$STATEFULSET"-*".$DOMAIN":*)
      pod=${address%%.*}
      echo "${pod##*-} $id $state"
      ;;
    esac
  done | sort -k1,1nr -k2,2n
}

stores | while read -r ordinal id _; do
  [ "$ordinal" -ge "$TARGET_REPLICAS" ] || continue
  flaredb --timeout "$DRAIN_TIMEOUT" member remove "$id" --yes --output table </dev/null
done

if [ "$SKIP_QUORUM_CHECK" = true ] || [ "${CURRENT_CHECKSUM:-}" = "$TARGET_CHECKSUM" ]; then exit 0; fi

# A rollout goes below a pod only once that is ready. This change may be the one that repairs the pod, so the check ends at
# the lowest one that is down. A pod with a new volume is not down: only its former member is.
lowest=$(stores | {
  down=0
  while read -r ordinal _ state; do
    if [ "$state" = unreachable ]; then down=$ordinal; elif [ "$ordinal" = "$down" ]; then down=0; fi
  done
  echo "$down"
})
stores | while read -r ordinal id _; do
  if [ "$ordinal" -ge "$TARGET_REPLICAS" ] || [ "$ordinal" -lt "$lowest" ]; then continue; fi
  if ! flaredb --endpoints "$SERVICE" member can-stop "$id" --wait --accept-few-replicas --output table </dev/null; then
    echo "Cannot restart $STATEFULSET-$ordinal. Repair the other stores first, or set skipQuorumCheck=true." >&2
    exit 1
  fi
done
