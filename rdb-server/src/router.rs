//! Routes key requests to their regions and combines the results and receipts.
//!
//! A request uses one barrier for all its reads, and one queue entry for all its writes to a region. [`call`] takes it
//! to a replica and repeats it, with [`shards`] to find a key's shard and [`mod@forward`] to reach another store.
//! [`mod@read`], [`mod@write`], [`scan`], [`snapshot`] and [`watch`] are the kinds of request. [`pages`] delivers scans,
//! and [`absent`] answers writes that need no namespace.
//!
//! The router is protocol-neutral. A request enters it decoded, validated and [admitted](rdb_request::admitted). The functions
//! that take only a deadline do a part of such a request, such as a replica's. The router knows a region only through
//! [`crate::region`], which checks modes, epochs and sessions.

mod absent;
mod call;
mod forward;
mod pages;
mod read;
mod scan;
mod shards;
mod snapshot;
mod watch;
mod write;

pub(crate) use call::Served;
pub(crate) use forward::effect_of;
pub(crate) use pages::{PageTimeout, Pages};
pub(crate) use read::{ReadForm, is_unread};
pub(crate) use shards::give_up;

use crate::namespace::Namespaces;
use crate::region::Regions;
use bytes::Bytes;
use rdb_proto::kv;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::Request;
use rdb_region::meta::MetaState;
use rdb_request::admission::AdmissionLimiter;
use rdb_request::context::Recency;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::{Reason, ShardSet, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The parameters of a scan. Bounds are user keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanSpec {
    /// Inclusive.
    pub start: Bytes,
    /// Exclusive; `None`: the end of the namespace.
    pub end: Option<Bytes>,
    /// Maximum number of entries, or 0 for no limit.
    pub limit: usize,
    /// Scan in descending key order.
    pub reverse: bool,
    /// Omit the values.
    pub keys_only: bool,
    /// Return collections, which otherwise fail a scan for values.
    pub knows_types: bool,
    /// Consistency and session options.
    pub options: kv::ReadOptions,
    /// The longest time that the reader may go without taking a page.
    pub reader_timeout: PageTimeout,
    /// What this store's own replica may serve.
    pub recency: Recency,
    /// The shards to read.
    pub shards: ShardSet,
    /// The number of scans, this one included, that are merged into one. They share the limits of one scan.
    pub parts: u32,
}

/// A scan's permit and page size are divided among at most this many parts. One with more counts as several.
pub(crate) const MAX_SCAN_PARTS: u32 = 64;

/// The permits that each of this many parts of a scan takes, out of [`MAX_SCAN_PARTS`].
pub(crate) fn scan_weight(parts: u32) -> u32 {
    MAX_SCAN_PARTS / parts.clamp(1, MAX_SCAN_PARTS)
}

/// This many of the largest results fit in the largest client budget twice.
const LARGE_READS: usize = 4;

/// Routes requests to regions.
#[derive(Clone)]
pub struct Router {
    me: StoreId,
    regions: Regions,
    namespaces: Namespaces,
    scans: Arc<Semaphore>,
    /// The turns of point reads with large results.
    large_reads: Arc<Semaphore>,
    reads: AdmissionLimiter,
    affinities: Arc<forward::Affinities>,
    /// The pending shards that are known to exist.
    born: Arc<parking_lot::Mutex<BTreeSet<u32>>>,
}

impl Router {
    /// Creates a router over a route table.
    pub(crate) fn new(me: StoreId, regions: Regions, namespaces: Namespaces) -> Router {
        Router {
            me,
            reads: AdmissionLimiter::new(regions.context().max_inflight),
            affinities: Arc::new(forward::Affinities::load(regions.context())),
            born: Arc::default(),
            large_reads: Arc::new(Semaphore::new(LARGE_READS)),
            regions,
            namespaces,
            scans: Arc::new(Semaphore::new(scan::MAX_SCANS * MAX_SCAN_PARTS as usize)),
        }
    }

    /// The namespace catalog.
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// The wall time. If this store's clock is skewed, it is that of the other stores.
    pub fn unix_ms(&self) -> u64 {
        self.regions.context().clock.corrected_ms()
    }

    /// Cluster time, in which records have their deadlines.
    pub fn cluster_ms(&self) -> u64 {
        self.regions.context().clock.cluster_ms()
    }

    /// Turns wall time into cluster time.
    pub fn clock_lead(&self) -> rdb_types::Shift {
        self.regions.context().clock.lead()
    }

    /// The wall time for the request ids that this store makes.
    pub(crate) fn request_id_ms(&self) -> u64 {
        self.clock_lead().back().unsigned(self.id_clock_ms())
    }

    /// The same in cluster time. A region rejects those that are too old by its own time, so this
    /// is never far behind the hybrid clock. It does not follow that clock's brief leads, which would put later ids in doubt.
    fn id_clock_ms(&self) -> u64 {
        const MAX_LAG_MS: u64 = 10_000;
        let clock = &self.regions.context().clock;
        let now_ms = clock.lead().unsigned(clock.unix_ms());
        let now_ms = now_ms.max(clock.hybrid_ms().saturating_sub(MAX_LAG_MS));
        now_ms.max(self.affinities.first_id_ms)
    }

    /// The deadline of a step that a long request starts now.
    pub(crate) fn default_deadline(&self) -> Instant {
        let timeout = self.regions.context().config.load().consistency.request_timeout;
        Instant::now() + timeout.min(rdb_request::context::MAX_TIMEOUT)
    }

    /// The route table.
    pub(crate) fn regions(&self) -> &Regions {
        &self.regions
    }

    /// The row that [`Router::find`] would copy, if it needs no further check.
    fn known<'t>(&self, tables: &'t MetaState, shard: &ShardRef) -> Option<&'t NamespaceRow> {
        shard.row(tables).filter(|row| shard.is_whole() && !self.regions.has_dropped(row))
    }

    /// Looks up a namespace or a shard. Only an unknown namespace needs the meta region's quorum.
    pub(crate) async fn find(
        &self,
        shard: &ShardRef,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        match shard.is_whole() {
            true => self.namespaces.find(shard.name(), deadline).await,
            false => self.find_local(shard),
        }
    }

    /// Like [`Router::find`], but contacts no other store.
    fn find_local(&self, shard: &ShardRef) -> Result<NamespaceRow, Error> {
        if shard.is_whole() {
            return self.namespaces.find_local(shard.name());
        }
        let tables = self.namespaces.tables();
        shard.check_not_merged(&tables)?;
        let row = shard.row(&tables).cloned();
        row.ok_or_else(|| rdb_region::meta::not_found(shard.name()))
    }

    /// The retryable error that replaces "namespace deleted" if the namespace was recreated without this store's
    /// knowledge. Refreshes the catalog, so a retry finds the new namespace.
    async fn recreated_error(&self, row: &NamespaceRow, deadline: Instant) -> Option<Error> {
        let tables = self.namespaces.refresh(deadline).await.ok()?;
        let now = tables.namespace(&row.name)?;
        (now.id != rdb_region::meta::shards::root_id(row)).then(|| {
            Error::new(
                Reason::NotReady,
                format!(
                    "namespace {:?} was deleted and created again, and this store had not heard of it yet; try again",
                    row.name
                ),
            )
            .with("namespace", &row.name)
        })
    }

    /// Returns the error of [`Self::recreated_error`] if there is one, and otherwise the read's own.
    async fn map_recreated_error(
        &self,
        row: &NamespaceRow,
        error: Error,
        deadline: Instant,
    ) -> Error {
        match error.reason {
            Reason::NamespaceNotFound => self.recreated_error(row, deadline).await.unwrap_or(error),
            _ => error,
        }
    }

    /// Waits, for a bounded time, until a local write to the key would be newer than everything the session has seen.
    /// In a strong namespace the log guarantees this. In an eventual one, quarantined writes are not waited for.
    ///
    /// # Errors
    /// `STALE_REPLICA`: this replica did not catch up in time.
    pub(crate) async fn order_after_session(
        &self,
        namespace: &str,
        key: &[u8],
        session: &[u8],
        deadline: Instant,
    ) -> Result<(), Error> {
        self.learn_shards(session, deadline).await?;
        // The write itself reports the namespace error, or creates the namespace.
        let Ok(row) = self.namespaces.find(namespace, deadline).await else {
            return Ok(());
        };
        let here = |shard| async move {
            let row = self.find(&shard, deadline).await?;
            self.regions.holding(&row)?.order_after_session(&row, session, deadline).await
        };
        let key = Bytes::copy_from_slice(key);
        let request = || Request::CatchUp(Bytes::copy_from_slice(session));
        self.read_anywhere((&row, Some(&key)), here, request, deadline).await?.only().await
    }
}
