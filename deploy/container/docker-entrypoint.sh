#!/bin/sh
# The entry point of flaredb:redis. It has the name of the Redis and Valkey images' own, because commands call it.
#
# Flags or a .conf file are arguments for the server. Any other command runs unchanged.
set -eu

case ${1:--} in
  -* | *.conf) set -- redis-server "$@" ;;
esac
exec "$@"
