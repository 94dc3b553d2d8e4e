//! Key-value operations.
//!
//! Each operation is admitted by the [gate](super::gate), validated ([`validate`]), passed to the router and counted in the
//! request metrics. A single-key operation runs as a [`group`] of one, so it shares its code with
//! the [`batch`] stream and with [`txn`]. [`retrying`] and [`snapshot`] serve clients that cannot retry safely, and
//! [`plain`] applies the writes of several such clients at once.

mod batch;
mod caches;
pub(super) mod collections;
mod evictor;
mod expiring;
mod folders;
mod group;
mod held;
mod inspect;
mod jobs;
mod large;
mod plain;
mod quota;
mod retrying;
mod snapshot;
mod txn;
mod validate;

pub(super) use collections::export_page;
pub(crate) use folders::FolderRequest;
pub(super) use quota::Quotas;

pub(crate) use snapshot::Snapshot;

use super::access::Access;
use super::backup::BackupService;
use super::bounds::Readable;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::NamespaceService;
use super::{ApiError, ApiResult, ApiStream};
use crate::config::LiveConfig;
use crate::namespace::Namespaces;
use crate::region::{Found, Read, Receipts, Regions, Results};
use crate::router::{ReadForm, Router};
use crate::telemetry::metrics::{Metrics, Streamed, Timed};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use group::{Group, OpOutput, OpResult, Writes, call_of, usage_of};
use rdb_diagnostics::timeline::Timing;
use rdb_diagnostics::usage;
use rdb_diagnostics::usage::Kind;
use rdb_proto::kv::{self, batch_request::Op, batch_response::Result as Response};
use rdb_request::access::Authorize;
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::client_buffers::{Charge, SMALL_BYTES};
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::{Operation, name_of};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::ShardSet;
use rdb_types::{Reason, StoreId, collection};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::Instant;

/// The pages that the router holds for a scan whose reader is slow.
const READ_AHEAD_PAGES: usize = 3;

/// Reads and writes keys.
pub struct KeyService {
    gate: Arc<Gate>,
    catalog: Arc<NamespaceService>,
    backup: Arc<BackupService>,
    store_id: StoreId,
    config: LiveConfig,
    router: Router,
    regions: Regions,
    namespaces: Namespaces,
    metrics: Arc<Metrics>,
    access: Arc<Access>,
    stores: crate::stores::Stores,
    quotas: Quotas,
    caches: caches::Caches,
    expiring: expiring::Counts,
    /// The counter in the request ids that this store makes. It starts at a random number.
    next_request: AtomicU64,
    defers_eagerly: std::sync::atomic::AtomicBool,
}

impl KeyService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        catalog: &Arc<NamespaceService>,
        backup: &Arc<BackupService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            catalog: catalog.clone(),
            backup: backup.clone(),
            store_id: handles.store_id,
            config: handles.config.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            metrics: handles.metrics.clone(),
            access: handles.access.clone(),
            stores: handles.stores.clone(),
            quotas: Quotas::default(),
            caches: Default::default(),
            expiring: Default::default(),
            defers_eagerly: false.into(),
            next_request: AtomicU64::new(rand::random()),
        })
    }

    /// Reads a key. A missing key is not an error.
    pub fn get<'a>(
        &'a self,
        context: &'a RequestContext,
        mut request: kv::GetRequest,
    ) -> BoxFuture<'a, ApiResult<kv::GetResponse>> {
        Box::pin(async move {
            inherit_session(context, &mut request.read);
            if context.is_probe
                && let Ok(caller) = self.access.authenticate(context, Operation::Get)
                && let Some(prefix) = caller.readable_prefixes(name_of(&request.namespace)).next()
            {
                request.key = [prefix, b"\0"].concat().into();
            }
            match self.execute_one(context, Op::Get(request)).await? {
                Response::Get(response) => Ok(response),
                _ => unreachable!("a response has the kind of its request"),
            }
        })
    }

    /// Writes a key.
    pub fn put<'a>(
        &'a self,
        context: &'a RequestContext,
        request: kv::PutRequest,
    ) -> BoxFuture<'a, ApiResult<kv::PutResponse>> {
        Box::pin(async move {
            match self.execute_one(context, Op::Put(request)).await? {
                Response::Put(response) => Ok(response),
                _ => unreachable!("a response has the kind of its request"),
            }
        })
    }

    /// Deletes a key. A missing key is not an error.
    pub fn delete<'a>(
        &'a self,
        context: &'a RequestContext,
        request: kv::DeleteRequest,
    ) -> BoxFuture<'a, ApiResult<kv::DeleteResponse>> {
        Box::pin(async move {
            match self.execute_one(context, Op::Delete(request)).await? {
                Response::Delete(response) => Ok(response),
                _ => unreachable!("a response has the kind of its request"),
            }
        })
    }

    /// Writes or deletes a key if it has the expected version. A mismatch is not an error.
    pub fn compare_and_swap<'a>(
        &'a self,
        context: &'a RequestContext,
        request: kv::CompareAndSwapRequest,
    ) -> BoxFuture<'a, ApiResult<kv::CompareAndSwapResponse>> {
        Box::pin(async move {
            match self.execute_one(context, Op::CompareAndSwap(request)).await? {
                Response::CompareAndSwap(response) => Ok(response),
                _ => unreachable!("a response has the kind of its request"),
            }
        })
    }

    /// Writes or deletes a key if `allow` accepts its current version (0 if it does not exist).
    /// Ignores `expected_version`. On success, `current_version` is the version that was replaced.
    ///
    /// The request may have a request id only if `allow` accepts no more than one version, because
    /// each expected version makes it a different write.
    pub(crate) async fn swap_if(
        &self,
        context: &RequestContext,
        mut request: kv::CompareAndSwapRequest,
        allow: impl Fn(u64) -> bool,
    ) -> ApiResult<kv::CompareAndSwapResponse> {
        let mut response = self
            .current_version(context, &request)
            .await
            .map_err(|failed| ApiError::idempotent(failed.error.outcome(Outcome::NotApplied)))?;
        // Each retry means that another write succeeded. The context's deadline ends the loop.
        while !response.success && allow(response.current_version) {
            request.expected_version = response.current_version;
            response = self.compare_and_swap(context, request.clone()).await?;
        }
        if response.success {
            response.current_version = request.expected_version;
        }
        Ok(response)
    }

    /// The response that `request` would get if it lost.
    async fn current_version(
        &self,
        context: &RequestContext,
        request: &kv::CompareAndSwapRequest,
    ) -> ApiResult<kv::CompareAndSwapResponse> {
        let get = kv::GetRequest {
            namespace: request.namespace.clone(),
            key: request.key.clone(),
            read: None,
        };
        let call = Operation::CompareAndSwap.on(&request.namespace).prefix(&request.key);
        self.gate.admit(context, &call).map_err(ApiError::idempotent)?;
        let sessionless = RequestContext { session: Default::default(), ..context.clone() };
        let is_strong = |receipt: &kv::Receipt| receipt.mode == kv::Mode::Strong as i32;
        match self.get(&sessionless, get).await {
            Ok(found) if found.receipt.as_ref().is_some_and(is_strong) => {
                Ok(kv::CompareAndSwapResponse {
                    current_version: found.version,
                    receipt: found.receipt,
                    ..Default::default()
                })
            }
            Err(failed)
                if failed.error.reason != Reason::NamespaceNotFound
                    && failed.error.kind != Some(rdb_runtime::error::Kind::WrongType) =>
            {
                Err(failed)
            }
            // Reads and writes differ for a collection, and in an eventual or unknown namespace. A swap that expects an
            // impossible version gets the answer of a write, and changes nothing.
            _ => {
                let probe = kv::CompareAndSwapRequest {
                    expected_version: u64::MAX,
                    request_id: Default::default(),
                    ..request.clone()
                };
                self.compare_and_swap(context, probe).await
            }
        }
    }

    /// Streams a range of keys in pages. `page_timeout` overrides how long the reader may take to
    /// consume a page before the scan is aborted.
    pub fn scan<'a>(
        &'a self,
        context: &'a RequestContext,
        request: kv::ScanRequest,
        page_timeout: Option<Duration>,
    ) -> BoxFuture<'a, ApiResult<ApiStream<kv::ScanResponse>>> {
        self.scan_shards(context, (request, ShardSet::ALL), page_timeout)
    }

    fn scan_shards<'a>(
        &'a self,
        context: &'a RequestContext,
        (mut request, shards): (kv::ScanRequest, ShardSet),
        page_timeout: Option<Duration>,
    ) -> BoxFuture<'a, ApiResult<ApiStream<kv::ScanResponse>>> {
        Box::pin(async move {
            let (method, started) = (Operation::Scan.name(), Instant::now());
            inherit_session(context, &mut request.read);
            let namespace = std::mem::take(&mut request.namespace);
            let name = namespace.as_str();
            let (start, end, prefix) =
                (request.start.clone(), request.end.clone(), request.prefix.clone());
            let kind = usage::of_read(request.read.as_ref());
            let call = Operation::Scan.on(name).range(&prefix, &start, &end);
            let open = |admitted| async move {
                let mut spec = self.validate_scan(request, page_timeout)?;
                (spec.recency, spec.shards) = (context.recency, shards);
                self.router.scan(name, spec, &admitted).await
            };
            let pages = self.gate.run_timed(context, call, open).await;
            let (caller, pages) = pages.inspect_err(|failed| {
                Timed::since(&self.metrics, method, name, started).done(Some(&failed.error));
            })?;
            self.gate.count_usage(&caller, name, kind);
            let readable = Readable::of(&caller, name);
            let counted = Streamed::begin(self.metrics.clone(), method, namespace, started);
            let charge = context.account.as_ref().map(|account| account.charge(0));
            let pages = stream::unfold((pages, counted, charge), |mut state| async move {
                let (pages, counted, charge) = &mut state;
                let mut page = pages.next().await;
                if let (Some(Ok(read)), Some(charge)) = (&page, charge)
                    && let Err(error) =
                        charge_read_ahead(charge, read.entries.iter().map(entry_bytes).sum())
                {
                    page = Some(Err(error));
                }
                if !matches!(page, Some(Ok(_))) {
                    counted.done(page.as_ref().and_then(|page| page.as_ref().err()));
                }
                Some((page?.map_err(ApiError::idempotent), state))
            });
            let pages = pages.map_ok(move |mut page| {
                readable.redact(page.receipt.as_mut());
                page
            });
            Ok(self.access.guard(context, (Operation::Scan, caller), pages.boxed()).boxed())
        })
    }

    /// Streams changes to a key or prefix, until the context's deadline if it has one.
    pub fn watch<'a>(
        &'a self,
        context: &'a RequestContext,
        mut request: kv::WatchRequest,
    ) -> BoxFuture<'a, ApiResult<ApiStream<kv::WatchResponse>>> {
        Box::pin(async move {
            let namespace = std::mem::take(&mut request.namespace);
            let name = namespace.as_str();
            let timed = Timed::start(&self.metrics, Operation::Watch.name(), name);
            let prefix =
                if request.key.is_empty() { &request.prefix } else { &request.key }.clone();
            let kind = if request.from_revision > 0 { Kind::RevisionWatch } else { Kind::Watch };
            let crosses =
                request.from_revision > 0 && request.key.is_empty() && !prefix.contains(&b'}');
            let open = |admitted| async move {
                let spec = self.validate_watch(request)?;
                self.router.watch(name, spec, &admitted, context.deadline).await
            };
            let watch =
                self.gate.run_timed(context, Operation::Watch.on(name).prefix(&prefix), open).await;
            timed.done(watch.as_ref().err().map(|failed| &failed.error));
            let (caller, watch) = watch?;
            self.gate.count_usage(
                &caller,
                name,
                [kind].into_iter().chain(crosses.then_some(Kind::CrossGroupWatch)),
            );
            let events = stream::unfold(watch, |mut watch| async move {
                Some((watch.next().await?.map_err(ApiError::idempotent), watch))
            });
            Ok(self.access.guard(context, (Operation::Watch, caller), events.boxed()).boxed())
        })
    }

    /// Waits until this replica has seen the session's writes. The last writer wins in an eventual
    /// namespace, so a write needs a later timestamp than those the session made on other stores.
    async fn wait_for_session(
        &self,
        context: &RequestContext,
        op: &Op,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (namespace, key) = match op {
            _ if context.session.is_empty() => return Ok(()),
            Op::Put(put) => (&put.namespace, &put.key),
            Op::Delete(delete) => (&delete.namespace, &delete.key),
            Op::Get(_) | Op::CompareAndSwap(_) => return Ok(()),
        };
        let waited = self.router.order_after_session(namespace, key, &context.session, deadline);
        Box::pin(waited).await.map_err(|error| error.outcome(Outcome::NotApplied))
    }

    async fn execute_one(&self, context: &RequestContext, op: Op) -> ApiResult<Response> {
        let mut timer = self.gate.timer(context, &call_of(&op));
        let result = self.admit_and_execute(context, op).recorded(&mut timer.timeline).await;
        timer.finish(result.as_ref().err().map(|failed| &failed.error));
        result
    }

    async fn admit_and_execute(&self, context: &RequestContext, op: Op) -> ApiResult<Response> {
        let call = call_of(&op);
        let started = Instant::now();
        let timed = Timed::since(&self.metrics, call.operation.name(), call.name(), started);
        let (namespace, kind) = (call.name().to_owned(), usage_of(&op));
        let admitted = self.gate.admit_keys_now(context, &Demand::of(call).counted());
        let prepared = async {
            let admitted = admitted?;
            self.wait_for_session(context, &op, admitted.policy.deadline).await?;
            Ok((self.validate(op)?, admitted))
        };
        let result = match prepared.await {
            Ok((op, admitted)) => {
                match self.execute(context, &admitted, op.into_group()).await.pop() {
                    Some((_, result)) => result.and_then(OpOutput::into_response).inspect(|_| {
                        let kind = kind.filter(|_| !context.is_probe);
                        self.gate.count_usage_at(&admitted.caller, &namespace, kind, started);
                    }),
                    None => Err(ApiError::idempotent(Error::new(Reason::NotReady, "no response"))),
                }
            }
            Err(error) => Err(ApiError::new(error, false)),
        };
        timed.done(result.as_ref().err().map(|failed| &failed.error));
        result
    }

    /// Executes the operations of a group whose keys the caller may use.
    async fn execute(
        &self,
        context: &RequestContext,
        admitted: &Admitted,
        group: Group,
    ) -> Vec<OpResult> {
        match group {
            Group::Reads { shard, ids, reads } => {
                let found = self.read_keys(context, admitted, &shard, &reads).await;
                let outputs = found
                    .into_iter()
                    .map(|it| it.map(OpOutput::Read).map_err(ApiError::idempotent));
                ids.into_iter().zip(outputs).collect()
            }
            Group::Writes(writes) => self.write_keys(context, admitted, writes).await,
        }
    }

    /// Reads keys that the caller may read.
    async fn read_keys(
        &self,
        context: &RequestContext,
        admitted: &Admitted,
        shard: &ShardRef,
        reads: &[Read],
    ) -> Results<Found> {
        if reads.is_empty() {
            return Vec::new();
        }
        let (caller, receipts) = (&admitted.caller, receipts_for(context));
        let form = ReadForm { receipts, may_end_early: admitted.policy.is_persistent };
        self.note_reads(shard.name(), reads.iter().map(|it| &it.key[..]));
        let mut results = self.router.read(shard, reads, form, admitted).await;
        if let Err(error) = self.access.recheck(context, Operation::Get, caller) {
            results.fill(Err(error));
        }
        let readable = (receipts == Receipts::Build).then(|| Readable::of(caller, shard.name()));
        for Found { record, receipt } in results.iter_mut().flatten() {
            record.take_if(|record| record.kind == collection::Kind::Row);
            readable.iter().for_each(|it| it.redact(Some(receipt)));
        }
        results
    }

    /// Writes keys that the caller may write, within their namespace's size quota.
    async fn write_keys(
        &self,
        context: &RequestContext,
        admitted: &Admitted,
        writes: Writes,
    ) -> Vec<OpResult> {
        let (tables, name) = (self.namespaces.tables(), writes.shard.name());
        let (receipts, readable) = (receipts_for(context), Readable::of(&admitted.caller, name));
        let mut results = match tables.namespace(name) {
            Some(row) => self.write_within_quota(row, writes, receipts, admitted).await,
            None => Box::pin(self.write_creating(context, admitted, writes)).await,
        };
        for output in results.iter_mut().flat_map(|(_, result)| result) {
            if let OpOutput::Written(_, written) = output {
                readable.redact(Some(&mut written.receipt));
            }
        }
        results
    }

    /// Writes to a namespace that this store does not know, which may create it.
    async fn write_creating(
        &self,
        context: &RequestContext,
        admitted: &Admitted,
        writes: Writes,
    ) -> Vec<OpResult> {
        let (name, caller, policy) =
            (writes.shard.name().to_owned(), &admitted.caller, admitted.policy);
        let call = Operation::CreateNamespace.on(&name).detail("by its first write".to_owned());
        let receipts = receipts_for(context);
        if caller.may(&call) {
            let results = writes.execute(&self.router, receipts, admitted).await;
            if self.namespaces.tables().namespace(&name).is_some_and(|row| row.from_default) {
                self.access.audit.begin(context, caller.token(), &call).finish(None);
            }
            return results;
        }
        let error = match policy.retry(|| self.namespaces.find(&name, policy.deadline)).await {
            Ok(row) => return self.write_within_quota(&row, writes, receipts, admitted).await,
            Err(error)
                if error.reason == Reason::NamespaceNotFound
                    && self.config.load().consistency.auto_create =>
            {
                let text = format!(
                    "there is no namespace {name}, and creating it needs the grant admin:{name}"
                );
                self.access.deny(context, caller.token(), &call, Error::permission_denied(text))
            }
            Err(error) => error.outcome(Outcome::NotApplied),
        };
        writes.ids.iter().map(|id| (*id, Err(ApiError::new(error.clone(), false)))).collect()
    }
}

/// The Redis protocol has no place for a receipt.
fn receipts_for(context: &RequestContext) -> Receipts {
    if context.caller == Caller::Resp { Receipts::Omit } else { Receipts::Build }
}

fn entry_bytes(entry: &kv::KeyValue) -> usize {
    size_of_val(entry) + entry.key.len() + entry.value.len()
}

/// Charges the pages that a scan reads ahead, taking each to have `page_bytes`. Only the first
/// large page can be rejected, so that other clients do not interrupt a scan that was admitted.
fn charge_read_ahead(charge: &mut Charge, page_bytes: usize) -> Result<(), Error> {
    let bytes = READ_AHEAD_PAGES * page_bytes;
    if charge.bytes() <= SMALL_BYTES {
        return charge.reserve(bytes);
    }
    charge.resize(bytes.max(charge.bytes()));
    Ok(())
}

/// Gives a read the context's session token unless it has its own.
fn inherit_session(context: &RequestContext, options: &mut Option<kv::ReadOptions>) {
    let options = options.get_or_insert_default();
    if options.session.is_empty() {
        options.session = context.session.clone();
    }
}
