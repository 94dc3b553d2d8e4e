//! Routes key requests to their regions and combines the results and receipts.
//!
//! A request uses one barrier for all its reads, and one queue entry for all its writes to a region. [`scan`] and
//! [`pages`] serve scans, [`snapshot`] reads of several keys, [`watch`] watches, and [`mod@write`] writes. [`absent`]
//! answers writes that need no namespace. [`shards`] divides a request by key.
//! [`mod@forward`] sends a request to another store if this one has no replica.
//!
//! The router is protocol-neutral and expects decoded, validated requests. It knows a region only through
//! [`crate::region`], which checks modes, epochs and sessions.

mod absent;
mod forward;
mod one_time;
mod pages;
mod scan;
mod shards;
mod snapshot;
mod watch;
mod write;

pub(crate) use pages::{PageTimeout, Pages};
pub(crate) use shards::{give_up, is_divided};

use crate::namespace::Namespaces;
use crate::region::{Found, Read, Region, Regions, Waits, is_stale};
use bytes::Bytes;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::kv;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::{self as wire, Request};
use rdb_request::admission::{AdmissionLimiter, AdmissionPermit};
use rdb_request::locate::{Locate, is_moved};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::prefetch::{Readers, prefetch};
use rdb_types::{GlobalKey, NamespaceId, Reason, Record, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The parameters of a scan. Bounds are user keys.
#[derive(Clone, Debug, Default)]
pub struct ScanSpec {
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
}

/// Routes requests to regions.
#[derive(Clone)]
pub struct Router {
    me: StoreId,
    regions: Regions,
    namespaces: Namespaces,
    scans: Arc<Semaphore>,
    reads: AdmissionLimiter,
    affinities: Arc<forward::Affinities>,
    /// The pending shards that are known to exist.
    born: Arc<parking_lot::Mutex<BTreeSet<u32>>>,
}

/// Limit on the value bytes in one response, exceeded by at most one value. A 1 MB request can name keys that hold 100
/// GB.
const MAX_RESPONSE_VALUE_BYTES: usize = 32 << 20;

/// One request reads this many shards at a time.
const CONCURRENT_READS: usize = 8;

/// Whether the error says that a region has dropped the namespace.
fn is_namespace_dropped(error: &Error) -> bool {
    error.reason == Reason::NamespaceNotFound
}

fn response_too_large() -> Error {
    Error::new(
        Reason::Overloaded,
        format!(
            "the requested values exceed {} MiB in total: request the rest separately",
            MAX_RESPONSE_VALUE_BYTES >> 20
        ),
    )
    .with("limit", MAX_RESPONSE_VALUE_BYTES)
}

impl Router {
    /// Creates a router over a route table.
    pub(crate) fn new(me: StoreId, regions: Regions, namespaces: Namespaces) -> Router {
        Router {
            me,
            reads: AdmissionLimiter::new(regions.context().max_inflight),
            affinities: Arc::new(forward::Affinities::load(regions.context())),
            born: Arc::default(),
            regions,
            namespaces,
            scans: Arc::new(Semaphore::new(scan::MAX_SCANS)),
        }
    }

    /// The namespace catalog.
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// The current time by this store's clock.
    pub fn unix_ms(&self) -> u64 {
        self.regions.context().clock.unix_ms()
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

    fn region_of(&self, row: &NamespaceRow, key: &[u8]) -> Result<Region, Error> {
        let global = GlobalKey::new(NamespaceId(row.id), key);
        let region = self.regions.of_key(global.as_bytes());
        region.ok_or_else(|| self.regions.missing(row))
    }

    /// Reads keys of one namespace, with one barrier per region. Results are in request order.
    pub async fn read(
        &self,
        namespace: &str,
        reads: Vec<Read>,
        deadline: Instant,
    ) -> Vec<Result<Found, Error>> {
        let _read_permit = match self.admit_reads(&reads) {
            Ok(slots) => slots,
            Err(error) => return reads.iter().map(|_| Err(error.clone())).collect(),
        };
        for read in reads.iter().filter(|read| !read.options.session.is_empty()) {
            if let Err(error) = Box::pin(self.learn_shards(&read.options.session, deadline)).await {
                return vec![Err(error); reads.len()];
            }
        }
        let local_only = reads.iter().all(|read| is_stale(&read.options));
        let row = if local_only {
            self.namespaces.find_local(namespace)
        } else {
            self.namespaces.find(namespace, deadline).await
        };
        let row = match row {
            Ok(row) => row,
            Err(error) => {
                let error = Error::without_outcome(error);
                return reads.iter().map(|_| Err(error.clone())).collect();
            }
        };
        let mut answers = match is_divided(namespace, &row) {
            true => Box::pin(self.read_shards(&row, reads, deadline)).await,
            false => self.read_shard(&row, reads, deadline).await,
        };
        answers
            .iter_mut()
            .filter_map(|it| it.as_mut().err())
            .for_each(|it| *it = give_up(it.clone()));
        self.map_recreated_errors(&row, answers, Error::without_outcome, deadline).await
    }

    async fn read_shards(
        &self,
        root: &NamespaceRow,
        reads: Vec<Read>,
        deadline: Instant,
    ) -> Vec<Result<Found, Error>> {
        let bytes = &AtomicUsize::new(0);
        let read = |shard, reads: Vec<Read>| async move {
            if bytes.load(Ordering::Relaxed) >= MAX_RESPONSE_VALUE_BYTES {
                return vec![Err(response_too_large()); reads.len()];
            }
            let answers = self.read_shard(&shard, reads, deadline).await;
            let values = answers.iter().flatten().filter_map(|found| found.record.as_ref());
            bytes.fetch_add(values.map(|record| record.value.len()).sum(), Ordering::Relaxed);
            answers
        };
        let reads = reads.into_iter().map(|read| (read.key.clone(), read)).collect();
        self.divide(root, reads, (CONCURRENT_READS, deadline), read).await
    }

    async fn read_shard(
        &self,
        row: &NamespaceRow,
        reads: Vec<Read>,
        deadline: Instant,
    ) -> Vec<Result<Found, Error>> {
        let is_served = |answers: &Vec<Result<Found, Error>>| {
            !answers.iter().any(|answer| answer.as_ref().is_err_and(is_moved))
        };
        let local = match self.is_local(row) {
            true => Some(self.read_here(row, &reads, deadline).await).filter(is_served),
            false => None,
        };
        match local {
            Some(answers) => answers,
            None => Box::pin(self.forward_reads(row, reads, deadline)).await,
        }
    }

    /// Counts reads against the store's limit.
    pub(crate) fn admit_reads(&self, reads: &[Read]) -> Result<AdmissionPermit, Error> {
        self.reads.take_reads(reads.len(), reads.iter().map(|read| read.key.len()).sum())
    }

    /// Reads from this store's replicas.
    pub(crate) async fn read_here(
        &self,
        row: &NamespaceRow,
        reads: &[Read],
        deadline: Instant,
    ) -> Vec<Result<Found, Error>> {
        let key = |read: &Read| GlobalKey::new(NamespaceId(row.id), &read.key);
        let loaded =
            prefetch(&self.regions.context().engine, &mut reads.iter().map(key), Readers::One);
        loaded.during(Phase::Disk).await;
        let mut waits = Waits::until(deadline);
        let (mut answers, mut bytes) = (Vec::with_capacity(reads.len()), 0);
        for read in reads {
            let answer = match bytes < MAX_RESPONSE_VALUE_BYTES {
                true => match self.region_of(row, &read.key) {
                    Ok(region) => region.read(row, read, &mut waits).await,
                    Err(error) => Err(error.without_outcome()),
                },
                false => Err(response_too_large()),
            };
            if let Ok(Found { record: Some(record), .. }) = &answer {
                bytes += record.value.len();
            }
            answers.push(answer);
        }
        answers
    }

    async fn forward_reads(
        &self,
        row: &NamespaceRow,
        reads: Vec<Read>,
        deadline: Instant,
    ) -> Vec<Result<Found, Error>> {
        let count = reads.len();
        let get = |Read { key, options }| kv::GetRequest {
            key,
            read: Some(options),
            ..Default::default()
        };
        let request = Request::Reads(wire::Reads { reads: reads.into_iter().map(get).collect() });
        let replied = async { self.forward(row, request, deadline).await?.only().await };
        let found = |result: wire::Result| {
            result.error.map_or(Ok(()), |error| Err(Error::from_wire(error)))?;
            let record = (!result.record.is_empty()).then(|| Record::decode(result.record));
            let record =
                record.transpose().map_err(|it| Error::new(Reason::Corruption, it.to_string()))?;
            Ok(Found { record, receipt: result.receipt.unwrap_or_default() })
        };
        match replied.during(Phase::Forward).await {
            Ok(wire::Results { results }) => results.into_iter().map(found).collect(),
            Err(error) => vec![Err(error.without_outcome()); count],
        }
    }

    /// The retryable error that replaces "namespace deleted" if the namespace was recreated without this store's
    /// knowledge. Refreshes the catalog, so a retry finds the new namespace.
    async fn recreated_error(
        &self,
        row: &NamespaceRow,
        is_dropped: bool,
        deadline: Instant,
    ) -> Option<Error> {
        if !is_dropped {
            return None;
        }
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
            .outcome(Outcome::NotApplied)
        })
    }

    /// Replaces "namespace deleted" errors with that of [`Self::recreated_error`], if there is one.
    async fn map_recreated_errors<T>(
        &self,
        row: &NamespaceRow,
        mut answers: Vec<Result<T, Error>>,
        adjust_error: fn(Error) -> Error,
        deadline: Instant,
    ) -> Vec<Result<T, Error>> {
        let mut rejections = answers.iter().filter_map(|answer| answer.as_ref().err());
        let is_dropped = rejections.any(is_namespace_dropped);
        if let Some(recreated) = self.recreated_error(row, is_dropped, deadline).await {
            let rejections = answers.iter_mut().filter_map(|answer| answer.as_mut().err());
            rejections
                .filter(|error| is_namespace_dropped(error))
                .for_each(|error| *error = adjust_error(recreated.clone()));
        }
        answers
    }

    /// Returns the error of [`Self::recreated_error`] if there is one, and otherwise the read's own.
    async fn map_recreated_error(
        &self,
        row: &NamespaceRow,
        error: Error,
        deadline: Instant,
    ) -> Error {
        let recreated = self.recreated_error(row, is_namespace_dropped(&error), deadline).await;
        recreated.map_or(error, Error::without_outcome)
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
        let namespace = &self.address_of(namespace, &Bytes::copy_from_slice(key));
        // The write itself reports the namespace error, or creates the namespace.
        let Ok(row) = self.namespaces.find(namespace, deadline).await else {
            return Ok(());
        };
        let here =
            async { self.region_of(&row, key)?.order_after_session(&row, session, deadline).await };
        let request = || Request::CatchUp(Bytes::copy_from_slice(session));
        self.read_anywhere(namespace, here, request, deadline).await
    }
}
