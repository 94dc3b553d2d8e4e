//! Scans a namespace that is sharded by key range: one shard after another, each from a snapshot that is taken when its turn comes.
//!
//! Invariant: a page's session token covers all shards that the scan has read, so that a watch can continue from it.

use crate::router::{Pages, Router, ScanSpec};
use futures::stream;
use rdb_proto::kv::ScanResponse;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::shards;
use rdb_region::sharding::overlap;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{SessionToken, WatchCursor, WatchToken};
use std::ops::Bound;
use tokio::time::Instant;

struct ShardedScan {
    router: Router,
    root: NamespaceRow,
    /// The range after the current shard, and what is left of the limit. `None` if the current shard is the last.
    rest: Option<ScanSpec>,
    pages: Pages,
    /// The tokens of the earlier shards, and of the current one.
    earlier: Vec<WatchCursor>,
    current: Option<WatchCursor>,
}

impl Router {
    pub(super) async fn scan_shards(
        &self,
        root: NamespaceRow,
        spec: ScanSpec,
        deadline: Instant,
    ) -> Result<Pages, Error> {
        let (pages, rest) = self.scan_first_shard(&root, spec, deadline).await?;
        if rest.is_none() {
            return Ok(pages);
        }
        let scan = ShardedScan {
            router: self.clone(),
            root,
            rest,
            pages,
            earlier: Vec::new(),
            current: None,
        };
        Ok(Pages::of(stream::try_unfold(scan, |mut scan| async move {
            Ok(scan.next().await?.map(|page| (page, scan)))
        })))
    }

    /// Opens the shard with which a scan begins. Also returns the rest of the scan.
    async fn scan_first_shard(
        &self,
        root: &NamespaceRow,
        spec: ScanSpec,
        deadline: Instant,
    ) -> Result<(Pages, Option<ScanSpec>), Error> {
        let keys = &KeyRange { start: spec.start.clone(), end: spec.end.clone() };
        let bound = match spec.reverse && !keys.is_empty() {
            true => keys.end.clone().map_or(Bound::Unbounded, Bound::Excluded),
            false => Bound::Included(keys.start.clone()),
        };
        let open = |shard: NamespaceRow| {
            let KeyRange { start, end } = overlap(keys, &shards::range(&shard));
            let part = ScanSpec { start, end, ..spec.clone() };
            async move { self.scan_shard(&shard, &part, deadline).await }
        };
        let (pages, shard) = self.at_shard((root, bound), deadline, open).await?;
        let KeyRange { start, end } = shards::range(&shard);
        let rest = match spec.reverse {
            true => (start > keys.start).then(|| ScanSpec { end: Some(start), ..spec }),
            false => end.filter(|end| keys.contains(end)).map(|start| ScanSpec { start, ..spec }),
        };
        Ok((pages, rest))
    }
}

impl ShardedScan {
    async fn next(&mut self) -> Result<Option<ScanResponse>, Error> {
        let mut page = loop {
            if let Some(page) = self.pages.next().await {
                break page?;
            }
            let Some(rest) = self.rest.take() else { return Ok(None) };
            self.earlier.extend(self.current.take());
            let (router, root, deadline) =
                (&self.router, &self.root, self.router.default_deadline());
            let open = |rest| router.scan_first_shard(root, rest, deadline);
            (self.pages, self.rest) = router.scan_further(rest, open).await?;
        };
        self.rest.take_if(|rest| (1..=page.entries.len()).contains(&rest.limit));
        if let Some(rest) = &mut self.rest {
            rest.limit = rest.limit.saturating_sub(page.entries.len());
        }
        if let Some(receipt) = &mut page.receipt {
            self.current = SessionToken::decode(&receipt.session).map(WatchCursor::from);
            if !self.earlier.is_empty() {
                receipt.session =
                    WatchToken(self.earlier.iter().chain(&self.current).cloned().collect())
                        .encode();
            }
        }
        Ok(Some(page))
    }
}
