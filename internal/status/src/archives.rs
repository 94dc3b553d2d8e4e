//! The lag of continuous backups.

use crate::text::age;
use rdb_proto::archives::Archive;

/// Whether the lag is far above the interval, as in the alert `FlareDBArchiveBehind`.
pub fn is_behind(archive: &Archive) -> bool {
    archive.lag_ms > archive.every_ms.saturating_mul(3).saturating_add(60_000)
}

/// The location, the namespace and the lag, as a clause.
pub fn describe(Archive { archive, namespace, through_ms, lag_ms, .. }: &Archive) -> String {
    let of =
        if namespace.is_empty() { String::new() } else { format!(" of namespace {namespace}") };
    match through_ms {
        0 => format!("archive {archive}{of} has no point after {}", age(*lag_ms)),
        _ => format!("archive {archive}{of} is {} behind", age(*lag_ms)),
    }
}
