//! Once the sweeps have ended, a namespace holds one row for each element, an index row for each member of a sorted set
//! and each field with a deadline, and no others.

use bytes::Bytes;
use rdb_types::Record;
use rdb_types::collection::{Kind, index_of, is_index, parse_row_key};
use rdb_types::deadlines::Deadlines;
use std::collections::{BTreeMap, BTreeSet};

/// The invariant's name in reports.
pub const NAME: &str = "no leaked rows";

/// Whether the record is the marker of a sweep.
pub fn is_marker(key: &Bytes, record: &Record) -> bool {
    record.kind == Kind::Row && parse_row_key(key).is_none()
}

/// Checks a replica's live records, by user key. It must hold no streams.
///
/// # Errors
/// A row belongs to no collection, a header has the wrong count, or an index does not match its members.
pub fn check(records: &BTreeMap<Bytes, Record>) -> Result<(), String> {
    let mut rows: BTreeMap<Bytes, (u64, Deadlines)> = BTreeMap::new();
    let (mut indexed, mut scored) = (BTreeSet::new(), BTreeSet::new());
    for (key, row) in records {
        let Some((owner, subkey)) = parse_row_key(key) else { continue };
        let header = records.get(&owner).and_then(Record::header);
        if header.is_none_or(|header| row.timestamp <= header.cleared_at) {
            return Err(format!("a row of an earlier value of {} remains", owner.escape_ascii()));
        }
        if is_index(&subkey) {
            indexed.insert((owner, subkey));
            continue;
        }
        scored
            .extend(index_of(&subkey, &row.value, row.expires_at_ms).map(|it| (owner.clone(), it)));
        let (count, deadlines) = rows.entry(owner).or_default();
        *count += 1;
        deadlines.replace(0, row.expires_at_ms);
    }
    if let Some(row) = indexed.symmetric_difference(&scored).next() {
        let (owner, subkey) = (row.0.escape_ascii(), row.1.escape_ascii());
        let state = if indexed.contains(row) { "stale" } else { "missing" };
        return Err(format!("index row {subkey} of {owner} is {state}"));
    }
    for (key, record) in records {
        let (found, deadlines) = rows.get(key).copied().unwrap_or_default();
        if deadlines != record.deadlines() {
            return Err(format!(
                "{} has {deadlines:?}, but its header says {:?}",
                key.escape_ascii(),
                record.deadlines()
            ));
        }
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
    use rdb_types::collection::{
        Header, SORTED_MEMBER, encode_score, index_subkey, member_subkey, row_key,
    };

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

    #[test]
    fn detects_a_stale_or_missing_index_row() {
        let value = Header { count: 1, ..Header::default() }.encode();
        let header =
            (Bytes::from("z"), Record { kind: Kind::SortedSet, value, ..Record::default() });
        let row = |subkey: Bytes, value: &[u8]| {
            let value = Bytes::copy_from_slice(value);
            let row =
                Record { kind: Kind::Row, timestamp: Timestamp(5), value, ..Record::default() };
            (row_key(b"z", &subkey), row)
        };
        let member = row(member_subkey(SORTED_MEMBER, b"m"), &encode_score(2.0));
        let passes = |scores: &[f64]| {
            let index = scores.iter().map(|it| row(index_subkey(&encode_score(*it), b"m"), &[]));
            check(&index.chain([header.clone(), member.clone()]).collect()).is_ok()
        };
        assert!(passes(&[2.0]));
        assert!(!passes(&[]) && !passes(&[1.0]) && !passes(&[1.0, 2.0]));
    }
}
