# shellcheck shell=sh
# Backs up all namespaces continuously.
#
#   ARCHIVE_TO         a directory or s3://BUCKET/PREFIX
#   ARCHIVE_EVERY      the interval between points
#   ARCHIVE_KEEP       how long a point is kept
#   ARCHIVE_YES        1 or true: accept an ARCHIVE_KEEP that is shorter than the archive's
#   BACKUP_ENCRYPT_TO  public keys of age, separated by commas; optional
set -eu

case ${ARCHIVE_YES:-} in 1 | true) ;; *) ARCHIVE_YES= ;; esac
exec flaredb backup follow "$ARCHIVE_TO" --every "$ARCHIVE_EVERY" --keep "$ARCHIVE_KEEP" ${ARCHIVE_YES:+--yes} ${BACKUP_ENCRYPT_TO:+"--encrypt-to=$BACKUP_ENCRYPT_TO"}
