# shellcheck shell=bash
# Helpers that install optional packages as root on Debian or Ubuntu, and report skipped checks. A failed installation is
# reported but is not an error. Set `me` to the message prefix, then source this file.
: "${me:?}"

have() { command -v "$1" >/dev/null 2>&1 || [[ -x /usr/sbin/$1 || -x /sbin/$1 ]]; }

has_faketime() { compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null \
  || compgen -G '/usr/lib*/faketime/libfaketimeMT.so.1' >/dev/null; }

# install PACKAGE...
install() {
  local package updated=
  (($# > 0)) || return 0
  if [[ $(id -u) -ne 0 ]] || ! have apt-get; then
    echo "$me: not installed: $* (as root on Debian: apt-get install --no-install-recommends $*)"
    return 0
  fi
  for package in "$@"; do
    # The package lists may be stale: refresh them once and retry.
    if ! apt_get "$package"; then
      if [[ -z $updated ]]; then
        updated=1
        echo "$me: apt-get update"
        timeout 120s apt-get update -qq </dev/null >/dev/null 2>&1 || true
      fi
      apt_get "$package" || { echo "$me: cannot install $package"; continue; }
    fi
    echo "$me: installed $package with apt"
  done
}

# Starts no services, and waits for a concurrent apt.
apt_get() {
  RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive timeout 300s \
    apt-get -o DPkg::Lock::Timeout=120 install -y -qq --no-install-recommends "$1" </dev/null >/dev/null 2>&1
}

# skipped WHAT WHY: prints a banner, which .ci/run repeats at the end
skipped() {
  printf '\n%s: ==================== SKIPPED ====================\n%s: %s\n%s: because %s\n%s: =================================================\n\n' \
    "$me" "$me" "$1" "$me" "$2" "$me" >&2
  [[ -z ${FLAREDB_SKIPPED:-} ]] || printf '%s: %s, because %s\n' "$me" "$1" "$2" >>"$FLAREDB_SKIPPED"
}
