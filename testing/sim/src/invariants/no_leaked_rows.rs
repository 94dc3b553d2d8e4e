//! Once the sweeps have ended, a namespace holds one row for each element and no others.

use bytes::Bytes;
use rdb_types::Record;
use rdb_types::collection::{Kind, parse_row_key};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "no leaked rows";

/// Whether the record is the marker of a sweep.
pub fn is_marker(key: &Bytes, record: &Record) -> bool {
    record.kind == Kind::Row && parse_row_key(key).is_none()
}

/// Checks a replica's live records, by user key. Its collections must be hashes, lists or sets.
///
/// # Errors
/// A row belongs to no collection, or a header has the wrong count.
pub fn check(records: &BTreeMap<Bytes, Record>) -> Result<(), String> {
    let mut rows: BTreeMap<Bytes, u64> = BTreeMap::new();
    for (key, row) in records {
        let Some((owner, _)) = parse_row_key(key) else { continue };
        let header = records.get(&owner).and_then(Record::header);
        if header.is_none_or(|header| row.timestamp <= header.cleared_at) {
            return Err(format!("a row of an earlier value of {} remains", owner.escape_ascii()));
        }
        *rows.entry(owner).or_default() += 1;
    }
    for (key, record) in records {
        let found = rows.get(key).copied().unwrap_or(0);
        if let Some(header) = record.header().filter(|header| header.count != found) {
            let (key, count) = (key.escape_ascii(), header.count);
            return Err(format!("{key} has {found} rows, but its header counts {count}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::Timestamp;
    use rdb_types::collection::{Header, row_key};

    #[test]
    fn detects_an_old_orphaned_or_missing_row() {
        let value = Header { cleared_at: Timestamp(4), count: 1, ..Header::default() }.encode();
        let header = (Bytes::from("set"), Record { kind: Kind::Set, value, ..Record::default() });
        let row = |at| {
            let row = Record { kind: Kind::Row, timestamp: Timestamp(at), ..Record::default() };
            (row_key(b"set", b"member"), row)
        };
        check(&[header.clone(), row(5)].into()).unwrap();
        assert!(check(&[header.clone(), row(4)].into()).is_err());
        assert!(check(&[row(5)].into()).is_err());
        assert!(check(&[header].into()).is_err());
    }
}
