//! Reads of single keys, as an operation of the [call](super::call).

use super::Router;
use super::call::{Item, Local, Operation};
use super::forward::Answer;
use crate::region::{Found, Read, Ready, Receipts, Results, Waits, is_stale};
use bytes::Bytes;
use futures::future::BoxFuture;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::kv::{GetRequest, ReadOptions};
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::{self, Request};
use rdb_redis_server::store::unread;
use rdb_region::meta::MetaState;
use rdb_request::admission::AdmissionPermit;
use rdb_request::admitted::Admitted;
use rdb_request::retry::{Effect, Policy};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_runtime::prefetch::{Readers, prefetch};
use rdb_types::{GlobalKey, NamespaceId, Reason, Record};
use std::borrow::Cow;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::{Instant, timeout_at};

/// Limit on the value bytes in one response, exceeded by at most one value. A 1 MB request can name keys that hold 100
/// GB.
const MAX_RESPONSE_VALUE_BYTES: usize = 32 << 20;
/// The same for a caller that asks again for the rest. Callers charge the client budget only after the read, so the others take
/// turns beyond this size.
const EARLY_END_BYTES: usize = 1 << 20;

/// What the caller of a read needs.
#[derive(Clone, Copy)]
pub(crate) struct ReadForm {
    pub(crate) receipts: Receipts,
    /// Whether it asks again for the keys after [`EARLY_END_BYTES`], which are left unread.
    pub(crate) may_end_early: bool,
}

impl Router {
    /// Reads keys, with one barrier per shard. Results are in request order.
    pub(crate) async fn read(
        &self,
        shard: &ShardRef,
        reads: &[Read],
        form: ReadForm,
        admitted: &Admitted,
    ) -> Results<Found> {
        let (tables, policy) = (self.namespaces.tables(), admitted.policy);
        let (_permit, row) =
            match policy.retry(|| self.start_reads(&tables, shard, reads, policy.deadline)).await {
                Ok(started) => started,
                Err(error) => return vec![Err(error); reads.len()],
            };
        let reads = PointReads { router: self, reads, policy, form, bytes: AtomicUsize::new(0) };
        self.call(shard, &row, &reads, policy).await
    }

    async fn start_reads<'t>(
        &self,
        tables: &'t MetaState,
        shard: &ShardRef,
        reads: &[Read],
        deadline: Instant,
    ) -> Result<(AdmissionPermit, Cow<'t, NamespaceRow>), Error> {
        let permit = self.admit_reads(reads)?;
        let mut known = self.known(tables, shard);
        for read in reads.iter().filter(|read| !read.options.session.is_empty()) {
            Box::pin(self.learn_shards(&read.options.session, deadline)).await?;
            known = None;
        }
        let row = match known {
            Some(row) => return Ok((permit, Cow::Borrowed(row))),
            None if reads.iter().all(|read| is_stale(&read.options)) => self.find_local(shard),
            None => Box::pin(self.find(shard, deadline)).await,
        };
        Ok((permit, Cow::Owned(row.map_err(Error::without_outcome)?)))
    }

    /// Counts reads against the store's limit.
    pub(crate) fn admit_reads(&self, reads: &[Read]) -> Result<AdmissionPermit, Error> {
        self.reads.take_reads(reads.len(), reads.iter().map(|read| read.key.len()).sum())
    }

    /// Reads from this store's replicas. `bytes` counts the values of all parts of the request.
    pub(crate) async fn read_here(
        &self,
        row: &NamespaceRow,
        reads: &[&Read],
        policy: Policy,
        ReadForm { receipts, may_end_early }: ReadForm,
        bytes: &AtomicUsize,
    ) -> Results<Found> {
        let key = |read: &&Read| GlobalKey::new(NamespaceId(row.id), &read.key);
        let loaded =
            prefetch(&self.regions.context().engine, &mut reads.iter().map(key), Readers::One);
        loaded.during(Phase::Disk).await;
        let mut waits = Waits::accepting(policy.recency, policy.deadline);
        let (mut answers, mut turn) = (Vec::with_capacity(reads.len()), None);
        let mut ready: Option<(Ready, &ReadOptions)> = None;
        for read in reads {
            let total = bytes.load(Ordering::Relaxed);
            let is_large = total >= EARLY_END_BYTES;
            if is_large && !may_end_early && turn.is_none() {
                let waiting = timeout_at(policy.deadline, self.large_reads.acquire());
                turn = Some(Box::pin(waiting.during(Phase::Admission)).await);
            }
            let answer =
                match total < MAX_RESPONSE_VALUE_BYTES && turn.as_ref().is_none_or(Result::is_ok) {
                    _ if may_end_early && is_large => Err(unread()),
                    true => {
                        let last =
                            ready.take().filter(|it| *it.1 == read.options && it.0.is_current(row));
                        let replica = match last {
                            Some((replica, _)) => Ok(replica),
                            None => match self.regions.holding(row) {
                                Ok(region) => region.ready(row, &read.options, &mut waits).await,
                                Err(error) => Err(error.without_outcome()),
                            },
                        };
                        replica.and_then(|it| {
                            ready.insert((it, &read.options)).0.read(row, &read.key, receipts)
                        })
                    }
                    false if policy.is_persistent => Err(unread()),
                    false => Err(response_too_large()),
                };
            if let Ok(Found { record: Some(record), .. }) = &answer {
                bytes.fetch_add(record.value.len(), Ordering::Relaxed);
            }
            answers.push(answer);
        }
        answers
    }
}

struct PointReads<'a> {
    router: &'a Router,
    reads: &'a [Read],
    policy: Policy,
    form: ReadForm,
    /// The size of the values so far, over all shards.
    bytes: AtomicUsize,
}

impl PointReads<'_> {
    fn check_size(&self) -> Result<(), Error> {
        if self.bytes.load(Ordering::Relaxed) < MAX_RESPONSE_VALUE_BYTES {
            return Ok(());
        }
        Err(if self.policy.is_persistent { unread() } else { response_too_large() })
    }

    fn counted(&self, results: Results<Found>) -> Results<Found> {
        let records = results.iter().flatten().filter_map(|found| found.record.as_ref());
        self.bytes.fetch_add(records.map(|record| record.value.len()).sum(), Ordering::Relaxed);
        results
    }
}

impl Operation for PointReads<'_> {
    type Output = Found;

    fn count(&self) -> usize {
        self.reads.len()
    }

    fn key(&self, at: usize) -> Option<&Bytes> {
        Some(&self.reads[at].key)
    }

    fn effect(&self, _: usize) -> Effect {
        Effect::default()
    }

    fn here<'a>(&'a self, row: &'a NamespaceRow, items: &'a [Item]) -> Option<Local<'a, Found>> {
        let reads = Vec::from_iter(items.iter().map(|item| &self.reads[item.at]));
        Some(Box::pin(async move {
            if let Err(error) = self.check_size() {
                return (vec![Err(error); reads.len()], None);
            }
            let found = self.router.read_here(row, &reads, self.policy, self.form, &self.bytes);
            (found.await, None)
        }))
    }

    fn encode(&self, _: &NamespaceRow, items: &[Item]) -> Result<(Request, usize), Error> {
        self.check_size()?;
        let get = |item: &Item| {
            let Read { key, options } = self.reads[item.at].clone();
            GetRequest { key, read: Some(options), ..Default::default() }
        };
        let reads = items.iter().map(get).collect();
        let reads = forward::Reads { reads, may_end_early: self.form.may_end_early };
        Ok((Request::Reads(reads), items.len()))
    }

    fn decode(&self, answer: Answer) -> BoxFuture<'_, Result<Results<Found>, Error>> {
        let found = |result: forward::Result| {
            result.error.map_or(Ok(()), |error| Err(Error::from_wire(error)))?;
            let record = (!result.record.is_empty()).then(|| Record::decode(result.record));
            let record =
                record.transpose().map_err(|it| Error::new(Reason::Corruption, it.to_string()))?;
            Ok(Found { record, receipt: result.receipt.unwrap_or_default() })
        };
        Box::pin(async move {
            let forward::Results { results } = answer.only().await?;
            Ok(self.counted(results.into_iter().map(found).collect()))
        })
    }
}

/// Whether the caller will ask for the key again, so that this attempt must not count.
pub(crate) fn is_unread(error: &Error) -> bool {
    error.reason == Reason::Refused
        && unread().metadata.keys().all(|it| error.metadata.contains_key(it))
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
