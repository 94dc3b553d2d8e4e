# shellcheck shell=sh
# Issues a store's certificate for the given hosts, from the CA that the chart generated. Helm cannot add the URI SAN itself.
#
# It runs in an init container, so that the store never sees the CA's key, and every new pod has a new certificate.
set -eu

cd /etc/flaredb/certificate
ln -sf ../authority/ca.crt ../authority/ca.key .
flaredb cert store auto --dir . --ttl 3650d --host "$@"
rm ca.crt ca.key
