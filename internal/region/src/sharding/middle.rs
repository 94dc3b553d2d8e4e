//! Chooses the key at which a shard splits in half.

use crate::layout::{global_range, rows, user_ranges};
use crate::sweep::{StoredRecord, stored};
use bytes::Bytes;
use rdb_storage::{KeyRange, StorageError, View};
use rdb_types::collection::parse_row_key;
use rdb_types::{NamespaceId, group};

/// The shortest key that divides a range of `bytes` bytes most evenly, between two groups. `None` if it has only one group.
/// Reads half of the range.
pub fn find(
    view: &dyn View,
    namespace: NamespaceId,
    keys: &KeyRange,
    (bytes, has_rows): (u64, bool),
) -> Result<Option<Bytes>, StorageError> {
    let ranges = user_ranges(namespace, global_range(namespace, keys), has_rows);
    let records = ranges.iter().flat_map(|range| stored(view, range));
    let elements = has_rows.then(|| stored(view, &rows(namespace))).into_iter().flatten();
    let mut elements = elements.filter_map(sized_by_owner).peekable();
    let (mut before, mut last, mut best) = (0, None::<Bytes>, None::<(u64, Bytes)>);
    for found in records {
        let (key, record) = found?;
        if record.tombstone {
            continue;
        }
        if let Some(last) = last.filter(|last| group::of(last) != group::of(&key)) {
            let imbalance = bytes.abs_diff(2 * before);
            if best.as_ref().is_some_and(|(least, _)| *least < imbalance) {
                break;
            }
            let common = last.iter().zip(&key).take_while(|(one, other)| one == other).count();
            best = Some((imbalance, key.slice(..=common)));
        }
        before += record.size_bytes(&key);
        while let Some(row) = elements.next_if(|it| !it.as_ref().is_ok_and(|it| it.0 > key)) {
            before += row?.1;
        }
        last = Some(key);
    }
    Ok(best.map(|(_, key)| Bytes::copy_from_slice(&key)))
}

/// The owner and the size of a live row.
fn sized_by_owner(found: StoredRecord) -> Option<Result<(Bytes, u64), StorageError>> {
    let sized = found.map(|(key, row)| {
        let (owner, _) = parse_row_key(&key).filter(|_| !row.tombstone)?;
        Some((owner, row.size_bytes(&key)))
    });
    sized.transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::{Engine, Family, MemoryEngine, WriteBatch};
    use rdb_types::{GlobalKey, Record};

    fn middle(records: &[(&str, usize)]) -> Option<Bytes> {
        let (engine, mut batch, namespace) =
            (MemoryEngine::new(), WriteBatch::new(), NamespaceId(5));
        for (key, bytes) in records {
            let record = Record { value: vec![0; *bytes].into(), ..Record::default() };
            batch.put(
                Family::Data,
                GlobalKey::new(namespace, key.as_bytes()).as_bytes(),
                record.encode(),
            );
        }
        engine.write(&batch).unwrap();
        let bytes = records.iter().map(|(key, bytes)| (key.len() + bytes) as u64).sum();
        find(&engine, namespace, &KeyRange::all(), (bytes, false)).unwrap()
    }

    #[test]
    fn the_key_halves_the_bytes_and_divides_no_group() {
        assert_eq!(
            middle(&[("apple", 9), ("avocado", 9), ("banana", 9), ("cherry", 9)]).unwrap(),
            "b"
        );
        assert_eq!(middle(&[("apple", 99), ("avocado", 9), ("banana", 9)]).unwrap(), "av");
        assert_eq!(middle(&[("{a}1", 99), ("{a}2", 99), ("{b}1", 1)]).unwrap(), "{b");
        assert_eq!(middle(&[("{a}1", 99), ("{a}2", 99)]), None);
    }
}
