#!/bin/sh
# The entry point of flaredb:redis. It has the name of the Redis and Valkey images' own, because commands call it.
#
# Flags or a .conf file are arguments for the server, and VALKEY_EXTRA_FLAGS adds more. Any other command runs unchanged.
set -euf

case ${1:--} in
  -* | *.conf) set -- redis-server "$@" ;;
esac
# shellcheck disable=SC2086 # The variable holds several words.
case ${1##*/} in
  redis-server | valkey-server) set -- "$@" ${VALKEY_EXTRA_FLAGS:-} ;;
esac
exec "$@"
