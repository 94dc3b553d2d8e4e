//! The CLI's CSV reader, with stand-ins for the few items that it uses. Depending on `rdb-cli` would build RocksDB.

#[path = "../../../rdb-cli/src/records/csv.rs"]
pub(crate) mod csv;
#[path = "../../../rdb-cli/src/records/expiry.rs"]
mod expiry;
#[path = "../../../rdb-cli/src/records/rows.rs"]
mod rows;

use bytes::Bytes;

const MAX_TEXT_BYTES: u64 = 1 << 20;
const BOM: &[u8] = b"\xEF\xBB\xBF";

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) expires_at_ms: u64,
    /// CSV holds no collections.
    pub(crate) part: Option<std::convert::Infallible>,
}

type Parsed = Result<(u64, Record), String>;

fn too_long() -> String {
    "too long".to_owned()
}

fn not_utf8() -> String {
    "not UTF-8".to_owned()
}

/// Stands in for `rdb_status::text`.
pub(crate) mod text {
    use std::time::{Duration, UNIX_EPOCH};

    pub(crate) const LATEST_MS: u64 = 253_402_300_799_999;

    pub(crate) fn utc(unix_ms: u64) -> String {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
    }
}
