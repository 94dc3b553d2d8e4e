//! Reads and writes that the router [retries itself](Policy::persistent), for protocols without request ids.
//!
//! A leader change thus shows only as a pause. A namespace that does not exist reads as empty.
//!
//! # Invariants
//!
//! - Every attempt of a write has the same request id, so it is applied at most once.
//! - An eventual namespace does not record the id of a put or a delete, which is therefore not retried once the eventual
//!   writer may have applied it. That writer leaves an outcome unknown only if the deadline passes or the store stops.

use super::KeyService;
use super::group::{OpOutput, Writes};
use super::txn::response_of;
use super::validate::check_key;
use crate::config::LARGEST_KEY;
use crate::region::{Found, Read};
use crate::router::is_unread;
use bytes::Bytes;
use futures::{TryFutureExt, TryStreamExt};
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_diagnostics::usage::Kind as UsageKind;
use rdb_proto::kv;
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_redis::glob::Glob;
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Expiry, Reason, Record, collection};
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// Maximum size of a key listing.
const MAX_LISTED_BYTES: usize = 64 << 20;

/// An operation in a group, or its final result.
pub(super) type Slot<T> = Result<T, Error>;

impl KeyService {
    /// Checks that the caller can use a namespace.
    pub(crate) async fn check_namespace(
        &self,
        context: &RequestContext,
        namespace: &str,
    ) -> Result<(), Error> {
        let (_, deadline) =
            self.gate.admit(context, &Operation::DescribeNamespace.on(namespace))?;
        self.namespaces.find(namespace, deadline).await.map(drop)
    }

    /// Reads keys with one barrier.
    pub(crate) async fn get_all(
        &self,
        context: &RequestContext,
        namespace: &str,
        keys: &[Bytes],
    ) -> Vec<Result<Option<Record>, Error>> {
        let started = Instant::now();
        let results = match self.gate.admit_keys(context, Demand::command(namespace)).await {
            Ok(admitted) => {
                let (mut reads, mut rejected) = (Vec::with_capacity(keys.len()), Vec::new());
                for (at, key) in keys.iter().enumerate() {
                    let call = Operation::Get.on(namespace).prefix(key);
                    let allowed = self.access.check(context, &admitted.caller, &call);
                    match allowed.and_then(|()| check_key(key, LARGEST_KEY.as_bytes())) {
                        Ok(()) => {
                            reads.push(Read { key: key.clone(), options: Default::default() })
                        }
                        Err(error) => rejected.push((at, error)),
                    }
                }
                let excess = self.gate.limit_rate(context, namespace, reads.len());
                let count = excess.as_ref().map_or(reads.len(), |(count, _)| *count);
                let shard = ShardRef::whole(namespace);
                let mut results = self.read_keys(context, &admitted, &shard, &reads[..count]).await;
                // The caller asks again for everything from the first unread key.
                if let Some(read) = results.iter().position(|it| it.as_ref().is_err_and(is_unread))
                {
                    self.gate.refund(context, namespace, count - read);
                }
                if let Some((_, error)) = excess {
                    results.resize(reads.len(), Err(error));
                }
                rejected.into_iter().for_each(|(at, error)| results.insert(at, Err(error)));
                let kinds = results.iter().flatten().map(|_| UsageKind::Read);
                self.gate.count_usage_at(&admitted.caller, namespace, kinds, started);
                results
            }
            Err(error) => vec![Err(error); keys.len()],
        };
        if !context.is_forwarded {
            self.record_results(namespace, keys.iter().map(|_| Operation::Get), &results, started);
        }
        let record = |result: Slot<Found>| match result {
            Err(Error { reason: Reason::NamespaceNotFound, .. }) => Ok(None),
            result => result.map(|found| found.record),
        };
        results.into_iter().map(record).collect()
    }

    /// Applies writes in order, but not atomically, and counts no usage. A put or delete reports `existed` as its only
    /// result. A write with an epoch other than 0 is the commit of a job, and gets `MODE_CHANGED` in any other.
    pub(in crate::api) async fn write_in_epochs(
        &self,
        context: &RequestContext,
        shard: &ShardRef,
        writes: Vec<(Write, u64)>,
    ) -> Vec<Result<kv::TxnResponse, Error>> {
        let operations: Vec<_> = writes.iter().map(|(write, _)| write.operation()).collect();
        let (namespace, started) = (shard.name(), Instant::now());
        let mut checked = Vec::with_capacity(writes.len());
        let admitted = self.admit_writes(context, namespace, writes.into_iter(), &mut checked);
        let results = match admitted.await {
            Ok(admitted) => self.execute_checked(context, &admitted, shard, checked).await,
            Err(error) => operations.iter().map(|_| Err(error.clone())).collect(),
        };
        if !context.is_forwarded {
            self.record_results(namespace, operations.iter().copied(), &results, started);
        }
        let response = |done| match done {
            OpOutput::Written(Kind::Txn | Kind::Collections, written) => response_of(written),
            OpOutput::Written(_, written) => Ok(kv::TxnResponse {
                succeeded: true,
                results: vec![kv::TxnResult {
                    existed: written.applied.existed,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            OpOutput::Read(_) => unreachable!("a write has a write's result"),
        };
        results.into_iter().map(|result| result.and_then(response)).collect()
    }

    /// Admits writes, each with its epoch or 0. Then checks each, gives it a request id, and appends it to `checked`.
    pub(super) async fn admit_writes(
        &self,
        context: &RequestContext,
        namespace: &str,
        writes: impl Iterator<Item = (Write, u64)>,
        checked: &mut Vec<Slot<WriteOp>>,
    ) -> Result<Admitted, Error> {
        let admitted = self.gate.admit_keys(context, Demand::command(namespace)).await?;
        let check = |(write, epoch): (Write, u64)| {
            let (skips_id_row, has_ticket) = (write.operation() != Operation::Txn, epoch != 0);
            let op = self.checked_write(context, &admitted.caller, namespace, write)?;
            Ok(WriteOp { epoch, request_id: self.new_request_id(), skips_id_row, has_ticket, ..op })
        };
        let first = checked.len();
        checked.extend(writes.map(check));
        let allowed = checked[first..].iter().flatten().count();
        if let Some((count, error)) = self.gate.limit_rate(context, namespace, allowed) {
            let excess = checked[first..].iter_mut().filter(|it| it.is_ok()).skip(count);
            excess.for_each(|it| *it = Err(error.clone()));
        }
        Ok(admitted)
    }

    pub(super) fn checked_write(
        &self,
        context: &RequestContext,
        caller: &Principal,
        namespace: &str,
        write: Write,
    ) -> Result<WriteOp, Error> {
        let (operation, kind, key, value, expiry) = match write {
            Write::Txn(request) => {
                return self.checked_commit(context, caller, namespace, request, None);
            }
            Write::Collections(request, collections) => {
                return self.checked_commit(context, caller, namespace, request, Some(collections));
            }
            Write::Put(key, value, expiry) => (Operation::Put, Kind::Put, key, value, expiry),
            Write::Delete(key) => {
                (Operation::Delete, Kind::Delete, key, Bytes::new(), Expiry::Default)
            }
        };
        self.access.check(context, caller, &operation.on(namespace).prefix(&key))?;
        let op = |ttl_ms| self.write_op(kind, key, value, ttl_ms, Bytes::new());
        // A negative time to live keeps the router from filling in the default.
        Ok(match expiry {
            Expiry::Default => op(0)?,
            Expiry::After(ttl_ms) => op(ttl_ms)?,
            Expiry::Never => WriteOp { ttl_ms: -1, ..op(0)? },
            Expiry::At(at) => {
                let (expires_at_ms, date_lead_ms) = (at.at_ms, at.date_lead_ms());
                WriteOp { ttl_ms: -1, expires_at_ms, date_lead_ms, ..op(0)? }
            }
        })
    }

    /// A UUIDv7 that holds this store's id and a counter.
    pub(in crate::api) fn new_request_id(&self) -> Bytes {
        let mut unique = [0; 10];
        unique[..2].copy_from_slice(&self.store_id.get().to_be_bytes());
        unique[2..]
            .copy_from_slice(&self.next_request.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        let id = uuid::Builder::from_unix_timestamp_millis(self.router.request_id_ms(), &unique);
        Bytes::copy_from_slice(id.as_uuid().as_bytes())
    }

    /// Counts the results of one request in the request metrics.
    pub(super) fn record_results<T>(
        &self,
        namespace: &str,
        operations: impl Iterator<Item = Operation> + Clone,
        results: &[Slot<T>],
        started: Instant,
    ) {
        for kind in [Operation::Get, Operation::Put, Operation::Delete, Operation::Txn] {
            if operations.clone().any(|it| it == kind) {
                let of_kind = results.iter().zip(operations.clone()).filter(|(_, it)| *it == kind);
                let errors = of_kind.map(|(result, _)| result.as_ref().err());
                let errors = errors.filter(|it| !it.is_some_and(is_unread));
                self.metrics.record_requests(kind.name(), namespace, [started.elapsed()], errors);
            }
        }
    }

    /// Applies the writes that have passed their checks, and returns the results of all.
    pub(super) async fn execute_checked(
        &self,
        context: &RequestContext,
        admitted: &Admitted,
        shard: &ShardRef,
        checked: Vec<Slot<WriteOp>>,
    ) -> Vec<Slot<OpOutput>> {
        let errors = Vec::from_iter(checked.iter().map(|op| op.as_ref().err().cloned()));
        let writes = Writes::of(shard.clone(), checked.into_iter().flatten());
        let results = match writes.ops[..] {
            [] => Vec::new(),
            _ => self.write_keys(context, admitted, writes).await,
        };
        context.record_positions(results.iter().flat_map(|it| &it.1).flat_map(OpOutput::position));
        let mut results = results.into_iter().map(|(_, it)| it.map_err(|failed| failed.error));
        errors.into_iter().filter_map(|error| error.map(Err).or_else(|| results.next())).collect()
    }

    /// Lists the keys of a scan that match `pattern`, with their types. After each page, `reserve` gets their size so far.
    pub(crate) async fn list_keys(
        &self,
        context: &RequestContext,
        (request, shards): (kv::ScanRequest, rdb_types::ShardSet),
        pattern: Option<&Glob>,
        reserve: impl Fn(usize) -> Result<(), Error>,
    ) -> Result<Vec<(Bytes, collection::Kind)>, Error> {
        let request = kv::ScanRequest { keys_only: true, ..request };
        let deadline = context.deadline.unwrap_or_else(|| self.gate.default_deadline());
        let open = || {
            self.scan_shards(context, (request.clone(), shards), None)
                .map_err(|failed| failed.error)
        };
        let mut pages = match Policy::persistent(deadline).retry(open).await {
            Err(error) if error.reason == Reason::NamespaceNotFound => return Ok(Vec::new()),
            pages => pages?,
        };
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while let Some(page) =
            pages.try_next().during(Phase::Execution).await.map_err(|failed| failed.error)?
        {
            let mut entries = page.entries;
            if let Some(pattern) = pattern.cloned() {
                let is_costly = pattern.is_costly(entries.iter().map(|it| it.key.len()).sum());
                let filter =
                    move || entries.into_iter().filter(|it| pattern.matches(&it.key)).collect();
                entries = if is_costly {
                    tasks::costly(self.gate.default_deadline(), filter).await?
                } else {
                    filter()
                };
            }
            for entry in entries {
                bytes += entry.key.len() + size_of::<Bytes>();
                keys.push((
                    entry.key,
                    rdb_proto::convert::value_type(entry.r#type).unwrap_or_default(),
                ));
            }
            if bytes > MAX_LISTED_BYTES {
                let text =
                    format!("the keys exceed {} MiB: list them in pages", MAX_LISTED_BYTES >> 20);
                return Err(Error::invalid("prefix", text).with("limit", MAX_LISTED_BYTES));
            }
            reserve(bytes)?;
        }
        Ok(keys)
    }
}
