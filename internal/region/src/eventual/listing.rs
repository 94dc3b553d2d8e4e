//! Merges a replica's lists of conflicts and quarantined writes into one listing.
//!
//! Conflicts come from [`super::applier`], and quarantined writes from [`crate::quarantine`].

use super::conflicts::decode;
use crate::layout::eventual as layout;
use rdb_proto::raft::ConflictRow;
use rdb_storage::{Family, Scan, StorageError, View};
use rdb_types::{NamespaceId, RegionId, Timestamp};

/// All rows after `after`, oldest write first. A row in several lists is returned once.
pub fn listed<'v>(
    view: &'v dyn View,
    region: RegionId,
    namespace: NamespaceId,
    after: Option<(Timestamp, &[u8])>,
) -> impl Iterator<Item = Result<ConflictRow, StorageError>> + 'v {
    let mut lists = layout::lists_after(region, namespace, after).map(|range| {
        let rows: Scan<'v> = view.scan(Family::Conflicts, &range, false);
        // Earlier builds stored an unreported write as an empty marker, with its row in the local conflict log.
        rows.filter(|item| !matches!(item, Ok((_, stored)) if stored.is_empty()))
            .map(move |item| decode(region, item?.1))
            .peekable()
    });
    std::iter::from_fn(move || {
        let mut first = None;
        for list in &mut lists {
            match list.peek() {
                Some(Ok(row)) => {
                    let at = (row.timestamp, row.key.clone());
                    first = Some(first.map_or(at.clone(), |first| at.min(first)));
                }
                Some(Err(_)) => return list.next(),
                None => {}
            }
        }
        let (timestamp, key) = first?;
        let is_first = |row: &Result<ConflictRow, _>| matches!(row, Ok(row) if (row.timestamp, &row.key) == (timestamp, &key));
        let mut found = None;
        for list in &mut lists {
            found = found.or(list.next_if(is_first));
        }
        found
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use rdb_storage::{Engine, MemoryEngine, WriteBatch};

    const REGION: RegionId = RegionId(2);
    const NAMESPACE: NamespaceId = NamespaceId(7);

    #[test]
    fn lists_are_merged_in_order_without_duplicates() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
        let mut put =
            |list: fn(RegionId, NamespaceId, Timestamp, &[u8]) -> _, timestamp, reason: &str| {
                let row = ConflictRow {
                    key: "k".into(),
                    timestamp,
                    reason: reason.into(),
                    ..Default::default()
                };
                let at = list(REGION, NAMESPACE, Timestamp(timestamp), b"k");
                batch.put(Family::Conflicts, at, row.encode_to_vec());
            };
        put(layout::conflict, 1, "found");
        put(layout::quarantined, 2, "told");
        put(layout::unreported, 2, "not known to be told yet");
        put(layout::unreported, 3, "untold");
        put(layout::conflict, 4, "of an earlier build");
        put(layout::quarantined, 5, "told");
        let mark = layout::unreported(REGION, NAMESPACE, Timestamp(4), b"k");
        batch.put(Family::Conflicts, mark, Vec::new());
        engine.write(&batch).unwrap();
        let all = |after| {
            let rows = listed(&engine, REGION, NAMESPACE, after);
            let rows = rows.map(|row| row.map(|row| (row.timestamp, row.reason)).unwrap());
            rows.collect::<Vec<_>>()
        };
        let expected =
            [(1, "found"), (2, "told"), (3, "untold"), (4, "of an earlier build"), (5, "told")]
                .map(|(timestamp, reason)| (timestamp, reason.to_owned()));
        assert_eq!(all(None), expected);
        assert_eq!(all(Some((Timestamp(2), b"k"))), expected[2..]);
    }
}
