# shellcheck shell=sh
# Backs up all namespaces and the tokens.
#
#   BACKUP_TO          a directory or s3://BUCKET/PREFIX
#   BACKUP_NAME        the file's name, as a format of date(1)
#   BACKUP_ENCRYPT_TO  public keys of age, separated by commas; optional
set -eu

exec flaredb --timeout 5m backup create --yes --wait 30m ${BACKUP_ENCRYPT_TO:+"--encrypt-to=$BACKUP_ENCRYPT_TO"} "$BACKUP_TO/$(LC_ALL=C date -u "+$BACKUP_NAME")"
