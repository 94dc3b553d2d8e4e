# shellcheck shell=bash
# Finds the optional tools, and reports the checks that must be skipped without them. scripts/install.sh installs them.
# Set `me` to the message prefix, then source this file from the repository root.
: "${me:?}"

# The Makefile computes the same path. Clones share it, so nothing in it refers to a clone.
tools=${XDG_CACHE_HOME:-${HOME:-$PWD/.local}/.cache}/flaredb/tools
# System tools take precedence.
PATH=$PATH:$tools/bin

have() { command -v "$1" >/dev/null 2>&1 || [[ -x /usr/sbin/$1 || -x /sbin/$1 ]]; }

has_faketime() { compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null \
  || compgen -G '/usr/lib*/faketime/libfaketimeMT.so.1' >/dev/null; }

# skipped WHAT WHY: prints a banner, which .ci/run repeats at the end
skipped() {
  printf '\n%s: ==================== SKIPPED ====================\n%s: %s\n%s: because %s\n%s: =================================================\n\n' \
    "$me" "$me" "$1" "$me" "$2" "$me" >&2
  [[ -z ${FLAREDB_SKIPPED:-} ]] || printf '%s: %s, because %s\n' "$me" "$1" "$2" >>"$FLAREDB_SKIPPED"
}
