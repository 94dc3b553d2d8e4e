//! Scans a namespace whose shards interleave their keys. All are open at once, each on one snapshot, and are merged by key.
//!
//! # Invariants
//!
//! - An entry is sent only when every shard has a later one, or has ended.
//! - An entry that is larger than its shard's share of a page is read only when it is the next to be sent.
//! - A shard's receipt is sent no later than its entries, in a page of its own if need be. Clients keep one token from each page.
//! - The first page, the last, and those with entries have a token that covers all shards, so that a watch can continue from it.

use crate::region::{is_placeholder, placeholder};
use crate::router::pages::interrupted_error;
use crate::router::{PageTimeout, Pages, Router, ScanSpec, give_up};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use futures::stream;
use prost::Message;
use rdb_proto::convert::value_type;
use rdb_proto::kv::{KeyValue, Receipt, ScanResponse};
use rdb_proto::raft::NamespaceRow;
use rdb_region::txn::needs_types;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_storage::KeyRange;
use rdb_types::{SessionToken, WatchCursor, WatchToken};
use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

/// Leaves space in a page for the token of many shards.
const PAGE_BYTES: usize = 512 << 10;

struct Shard {
    /// `None` after the last page.
    pages: Option<Pages>,
    entries: VecDeque<KeyValue>,
    /// That of the last page.
    receipt: Receipt,
    cursor: Option<WatchCursor>,
}

struct MergedScan {
    shards: Vec<Shard>,
    /// The shards whose receipts have not been sent.
    unsent: Vec<usize>,
    entries_left: usize,
    is_reverse: bool,
    accepts_collections: bool,
    has_begun: bool,
}

impl Router {
    pub(super) async fn scan_merged(
        &self,
        root: NamespaceRow,
        spec: ScanSpec,
        deadline: Instant,
    ) -> Result<Pages, Error> {
        let mut rows =
            self.shards_in(&root, &KeyRange { start: spec.start.clone(), end: spec.end.clone() });
        rows.retain(|row| spec.shards.contains(row.shard_number()));
        if let [only] = &rows[..] {
            return self.scan_shard(only, &spec, deadline).await.map_err(give_up);
        }
        let part = ScanSpec {
            parts: rows.len() as u32,
            reader_timeout: PageTimeout::default(),
            knows_types: true,
            ..spec.clone()
        };
        // If the caller left while a part was being opened, no one could close that part.
        let opening = tasks::spawn(self.clone().open_parts(rows, part, deadline));
        let opened = opening.await.map_err(interrupted_error)?;
        let mut scan = MergedScan::new(opened.map_err(give_up)?, &spec);
        scan.refill().await?;
        let is_short =
            scan.shards.iter().all(|it| it.pages.as_ref().is_none_or(Pages::is_finished));
        let pages = stream::try_unfold(scan, |mut scan| async move {
            Ok(scan.next().await?.map(|page| (page, scan)))
        });
        Ok(if is_short { Pages::of(pages) } else { Pages::timed(pages, spec.reader_timeout) })
    }

    async fn open_parts(
        self,
        rows: Vec<NamespaceRow>,
        part: ScanSpec,
        deadline: Instant,
    ) -> Result<Vec<Pages>, Error> {
        let (router, part) = (&self, &part);
        let open = |(at, row)| async move {
            let open = |part| async move { router.scan_shard(row, &part, deadline).await };
            match at {
                0 => open(part.clone()).await,
                _ => router.scan_further(part.clone(), open).await,
            }
        };
        join_all(Vec::from_iter(rows.iter().enumerate().map(open))).await.into_iter().collect()
    }
}

impl Shard {
    fn is_starved(&self) -> bool {
        self.entries.is_empty() && self.pages.is_some()
    }

    /// Returns whether there was another page.
    async fn read(&mut self) -> Result<bool, Error> {
        let Some(pages) = &mut self.pages else { return Ok(false) };
        let Some(page) = pages.next().await.transpose()? else {
            self.pages = None;
            return Ok(false);
        };
        (self.entries, self.receipt) = (page.entries.into(), page.receipt.unwrap_or_default());
        // These outlast the entries, and a slice would keep the whole page in memory.
        self.receipt.session = Bytes::copy_from_slice(&self.receipt.session);
        if let Some(last) = self.entries.back_mut().filter(|it| is_placeholder(it)) {
            *last = placeholder(Bytes::copy_from_slice(&last.key));
        }
        self.cursor = SessionToken::decode(&self.receipt.session).map(WatchCursor::from);
        Ok(true)
    }
}

impl MergedScan {
    fn new(opened: Vec<Pages>, spec: &ScanSpec) -> MergedScan {
        let shard = |pages| Shard {
            pages: Some(pages),
            entries: VecDeque::new(),
            receipt: Receipt::default(),
            cursor: None,
        };
        MergedScan {
            shards: opened.into_iter().map(shard).collect(),
            unsent: Vec::new(),
            entries_left: if spec.limit == 0 { usize::MAX } else { spec.limit },
            is_reverse: spec.reverse,
            accepts_collections: spec.keys_only || spec.knows_types,
            has_begun: false,
        }
    }

    async fn refill(&mut self) -> Result<(), Error> {
        let starved = self.shards.iter_mut().enumerate().filter(|(_, it)| it.is_starved());
        let reads = Vec::from_iter(starved.map(|(at, shard)| async move {
            shard.read().await.map(|has_page| has_page.then_some(at))
        }));
        self.unsent.extend(try_join_all(reads).await?.into_iter().flatten());
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<ScanResponse>, Error> {
        let (from, entries) = loop {
            if self.unsent.is_empty() && self.entries_left > 0 {
                self.refill().await?;
            }
            let from = self.unsent.pop();
            let entries = if self.unsent.is_empty() { self.take_entries() } else { Vec::new() };
            if from.is_some() || !entries.is_empty() {
                break (from, entries);
            }
            if self.entries_left == 0 || !self.shards.iter().any(Shard::is_starved) {
                return Ok(None);
            }
        };
        let mut kinds = entries.iter().filter_map(|it| value_type(it.r#type));
        if !self.accepts_collections
            && let Some(kind) = kinds.find(|it| it.is_collection())
        {
            return Err(needs_types(kind));
        }
        let mut receipt = self.shards[from.unwrap_or(0)].receipt.clone();
        if !std::mem::replace(&mut self.has_begun, true) || self.unsent.is_empty() {
            receipt.session =
                WatchToken(self.shards.iter().filter_map(|it| it.cursor.clone()).collect())
                    .encode();
            receipt.staleness_bound_ms =
                self.shards.iter().map(|it| it.receipt.staleness_bound_ms).max().unwrap_or(0);
        }
        Ok(Some(ScanResponse { entries, receipt: Some(receipt) }))
    }

    /// Takes entries until the page is full, or a shard needs its next page.
    fn take_entries(&mut self) -> Vec<KeyValue> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        if self.shards.iter().any(Shard::is_starved) {
            return entries;
        }
        let head = |(at, shard): (usize, &Shard)| Some((shard.entries.front()?.key.clone(), at));
        let mut heads: BTreeMap<Bytes, usize> =
            self.shards.iter().enumerate().filter_map(head).collect();
        while self.entries_left > 0
            && let Some((_, at)) =
                if self.is_reverse { heads.pop_last() } else { heads.pop_first() }
        {
            let shard = &mut self.shards[at];
            bytes += shard.entries.front().map_or(0, Message::encoded_len);
            if bytes > PAGE_BYTES && !entries.is_empty() {
                break;
            }
            if let Some(entry) = shard.entries.pop_front().filter(|it| !is_placeholder(it)) {
                entries.push(entry);
                self.entries_left -= 1;
            }
            shard.pages.take_if(|pages| pages.is_finished());
            if shard.is_starved() {
                break;
            }
            heads.extend(head((at, shard)));
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each shard has pages, and each letter of a page is a key. A capital letter is a placeholder.
    async fn merge(shards: &[&[&str]], spec: ScanSpec) -> (String, Vec<u64>) {
        let open = |(region_id, pages): (u64, &&[&str])| {
            let entry = |key: u8| KeyValue {
                key: vec![key.to_ascii_lowercase()].into(),
                version: key.is_ascii_lowercase().into(),
                ..KeyValue::default()
            };
            let page = |keys: &&str| {
                let receipt = Some(Receipt { region_id, ..Receipt::default() });
                Ok(ScanResponse { entries: keys.bytes().map(entry).collect(), receipt })
            };
            Pages::of(stream::iter(Vec::from_iter(pages.iter().map(page))))
        };
        let mut scan = MergedScan::new((0..).zip(shards).map(open).collect(), &spec);
        let (mut keys, mut regions) = (String::new(), Vec::new());
        while let Some(page) = scan.next().await.unwrap() {
            keys.extend(page.entries.iter().map(|it| char::from(it.key[0])));
            regions.push(page.receipt.unwrap().region_id);
        }
        (keys, regions)
    }

    #[tokio::test]
    async fn keys_come_in_order_across_empty_and_uneven_pages() {
        let shards: &[&[&str]] = &[&["a", "", "", "dz"], &[""], &["bce", "f", ""]];
        let (keys, regions) = merge(shards, ScanSpec::default()).await;
        assert_eq!((&*keys, &regions[..3]), ("abcdefz", &[2, 1, 0][..]));
        assert_eq!(merge(shards, ScanSpec { limit: 4, ..ScanSpec::default() }).await.0, "abcd");
        let reverse = ScanSpec { reverse: true, ..ScanSpec::default() };
        assert_eq!(merge(&[&["z", "b"], &["yc", "a"]], reverse).await.0, "zycba");
    }

    #[tokio::test]
    async fn an_announced_entry_is_read_only_in_its_turn() {
        let shards: &[&[&str]] = &[&["A", "aC", "c"], &["B", "bD", "d"], &["Z", "z"]];
        assert_eq!(merge(shards, ScanSpec::default()).await.0, "abcdz");
        let (keys, regions) = merge(shards, ScanSpec { limit: 3, ..ScanSpec::default() }).await;
        assert_eq!((&*keys, regions), ("abc", vec![2, 1, 0, 0, 1, 0]));
    }
}
