//! Every replica passes the [`audit`] that `flaredb verify --deep` runs.

use bytes::Bytes;
use rdb_region::audit::audit;
use rdb_server::peer::Peer;
use rdb_storage::View;
use rdb_types::collection::{Kind, parse_row_key};
use rdb_types::{NamespaceId, Record};

/// The invariant's name in reports.
pub const NAME: &str = "stored rows agree with each other";

/// Whether the record is the marker of a sweep.
pub fn is_marker(key: &Bytes, record: &Record) -> bool {
    record.kind == Kind::Row && parse_row_key(key).is_none()
}

/// Audits a replica's part of a namespace. Returns whether all rows were checked, which a sweep prevents.
///
/// # Errors
/// The first finding, or a failed read.
pub fn check(peer: &Peer, namespace: NamespaceId, disk: &dyn View) -> Result<bool, String> {
    let report = audit(disk, peer.descriptor(), namespace).map_err(|error| error.to_string())?;
    match report.findings.first() {
        Some(found) => Err(format!("key \"{}\": {}", found.key.escape_ascii(), found.problem)),
        None => Ok(!report.is_partial),
    }
}
