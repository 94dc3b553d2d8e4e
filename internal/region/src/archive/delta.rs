//! Reads the rows of a shard that may have changed since an earlier point. Sending too many is harmless.

use super::change_list::{Listed, Slice};
use super::family;
use crate::layout::{all_chunks, eventual::key_after, global_range};
use crate::live_records::PAGE_BYTES;
use crate::sharding::overlap;
use bytes::Bytes;
use rdb_proto::archive::{Position, Range, Row, Rows, Shard};
use rdb_runtime::tasks::threshold;
use rdb_storage::{KeyRange, StorageError, View};
use rdb_types::{NamespaceId, RegionId};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Yields the pages that bring a copy of a shard up to a view.
pub struct Delta {
    view: Arc<dyn View>,
    shard: NamespaceId,
    /// Those that have keys of the shard, until the first page is read.
    slices: Vec<Arc<Slice>>,
    /// The ranges that the reader has yet to clear, and those whose rows it has yet to get. They do not overlap.
    uncleared: VecDeque<(bool, KeyRange)>,
    unsent: VecDeque<(bool, KeyRange)>,
    keys: VecDeque<(bool, Bytes)>,
    is_whole: bool,
}

impl Delta {
    /// `view` is at `now`, and was taken before `listed`. Without `last`, it sends the whole shard.
    pub fn new(
        view: Arc<dyn View>,
        shard: &Shard,
        listed: &Listed,
        (last, now): (Option<&Position>, &Position),
    ) -> Delta {
        let id = NamespaceId(shard.id);
        let chunks = shard.extents.iter().map(|it| (true, all_chunks(RegionId(it.home_id), id)));
        let whole = Vec::from_iter(chunks.chain([(false, global_range(id, &KeyRange::all()))]));
        let since = last.and_then(|last| listed.since(last, now));
        let ranges = match since {
            None => whole.into(),
            Some(slices) => {
                let deleted = slices.iter().flat_map(|slice| &slice.ranges);
                merged(deleted.flat_map(|(is_chunk, range)| {
                    let same = whole.iter().filter(move |(other, _)| other == is_chunk);
                    same.map(|(is_chunk, all)| (*is_chunk, overlap(all, range)))
                }))
            }
        };
        let has_keys = |it: &&Arc<Slice>| it.keys.range((id, false)..=(id, true)).next().is_some();
        Delta {
            view,
            shard: id,
            slices: since.unwrap_or_default().iter().filter(has_keys).cloned().collect(),
            uncleared: ranges.clone(),
            unsent: ranges,
            keys: VecDeque::new(),
            is_whole: since.is_none(),
        }
    }

    /// Whether it replaces all rows of the shard.
    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// Whether nothing remains to be sent.
    pub fn is_empty(&self) -> bool {
        self.slices.is_empty() && self.unsent.is_empty() && self.keys.is_empty()
    }

    /// The next page. Blocks on disk I/O.
    ///
    /// # Errors
    /// A row is unreadable.
    pub fn next_page(&mut self) -> Result<Rows, StorageError> {
        self.collect_keys();
        let (mut page, mut bytes, max_bytes) = (Rows::default(), 0, threshold(PAGE_BYTES));
        while bytes < max_bytes
            && let Some((is_chunk, KeyRange { start, end })) = self.uncleared.pop_front()
        {
            let end = end.unwrap_or_default();
            bytes += size_of::<Range>() + start.len() + end.len();
            page.cleared.push(Range { start, end, is_chunk });
        }
        let mut push = |is_chunk, key: Bytes, value: Option<Bytes>| {
            let size = size_of::<Row>() + key.len() + value.as_ref().map_or(0, Bytes::len);
            page.rows.push(Row { key, value, is_chunk });
            size
        };
        while bytes < max_bytes
            && let Some((is_chunk, range)) = self.unsent.pop_front()
        {
            for row in self.view.scan_uncached(family(is_chunk), &range, false) {
                let (key, value) = row?;
                bytes += push(is_chunk, key.clone(), Some(value));
                if bytes >= max_bytes {
                    let rest = KeyRange { start: key_after(&key), ..range };
                    self.unsent.push_front((is_chunk, rest));
                    break;
                }
            }
        }
        while bytes < max_bytes
            && let Some((is_chunk, key)) = self.keys.pop_front()
        {
            let value = self.view.get(family(is_chunk), &key)?;
            bytes += push(is_chunk, key, value);
        }
        Ok(page)
    }

    /// Sorts the listed keys, and leaves out those that a range covers.
    fn collect_keys(&mut self) {
        let slices = std::mem::take(&mut self.slices);
        let mut keys = BTreeSet::new();
        for slice in &slices {
            for ((_, is_chunk), set) in slice.keys.range((self.shard, false)..=(self.shard, true)) {
                keys.extend(set.iter().map(|key| (*is_chunk, &key[..])));
            }
        }
        let ranges = &self.unsent;
        keys.retain(|(is_chunk, key)| {
            let after = ranges.partition_point(|(of, it)| (of, &it.start[..]) <= (is_chunk, key));
            after == 0 || ranges[after - 1].0 != *is_chunk || !ranges[after - 1].1.contains(key)
        });
        self.keys.extend(keys.into_iter().map(|(of, key)| (of, Bytes::copy_from_slice(key))));
    }
}

/// Sorts ranges, and joins those that overlap. Each has an end.
fn merged(ranges: impl Iterator<Item = (bool, KeyRange)>) -> VecDeque<(bool, KeyRange)> {
    let mut ranges = Vec::from_iter(ranges.filter(|(_, range)| !range.is_empty()));
    ranges.sort_by_key(|(is_chunk, range)| (*is_chunk, range.start.clone()));
    let mut joined = VecDeque::<(bool, KeyRange)>::new();
    for (is_chunk, range) in ranges {
        match joined.back_mut() {
            Some((of, last)) if *of == is_chunk && last.end.as_ref() >= Some(&range.start) => {
                last.end = last.end.take().max(range.end);
            }
            _ => joined.push_back((is_chunk, range)),
        }
    }
    joined
}
