//! Scan positions by cursor. Clients parse a cursor as a number, so it cannot hold the key itself.

use bytes::Bytes;
use rdb_proto::raft::ScanCursor;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(15 * 60);
const MAX_BYTES: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Cursors {
    by_id: BTreeMap<u64, (ScanCursor, Instant)>,
    by_age: BTreeSet<(Instant, u64)>,
    bytes: usize,
}

fn size(cursor: &ScanCursor) -> usize {
    3 * size_of::<ScanCursor>() + cursor.namespace.len() + cursor.key.len()
}

impl Cursors {
    pub(super) fn get(&mut self, id: u64, now: Instant) -> Option<ScanCursor> {
        self.evict(now);
        self.by_id.get(&id).map(|(cursor, _)| cursor.clone())
    }

    /// Adds a cursor. A scan keeps only its last two.
    pub(super) fn add(&mut self, mut cursor: ScanCursor, now: Instant) {
        if let Some((used, _)) = self.by_id.get(&cursor.previous) {
            self.remove(used.previous);
        }
        self.remove(cursor.id);
        // A slice would keep its whole buffer in memory.
        cursor.key = Bytes::copy_from_slice(&cursor.key);
        self.bytes += size(&cursor);
        self.by_age.insert((now, cursor.id));
        self.by_id.insert(cursor.id, (cursor, now));
        self.evict(now);
    }

    fn remove(&mut self, id: u64) {
        if let Some((cursor, created)) = self.by_id.remove(&id) {
            self.by_age.remove(&(created, id));
            self.bytes -= size(&cursor);
        }
    }

    fn evict(&mut self, now: Instant) {
        while let Some(&(created, id)) = self.by_age.first()
            && (self.bytes > MAX_BYTES || now > created + TTL)
        {
            self.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_are_bounded_expire_and_survive_a_long_scan() {
        let (mut cursors, now, many) =
            (Cursors::default(), Instant::now(), MAX_BYTES as u64 / 4096);
        let cursor = |id, previous| ScanCursor {
            id,
            previous,
            key: vec![0; 8192].into(),
            ..Default::default()
        };
        cursors.add(cursor(1, 0), now);
        (3..many).for_each(|id| cursors.add(cursor(id, id - 1), now));
        assert!(cursors.by_id.keys().eq(&[1, many - 2, many - 1]));
        (many..=2 * many).for_each(|id| cursors.add(cursor(id, 0), now));
        assert!(cursors.bytes <= MAX_BYTES);
        assert_eq!(cursors.get(1, now), None);
        assert!(cursors.get(2 * many, now).is_some());
        assert_eq!(cursors.get(2 * many, now + 2 * TTL), None);
    }
}
