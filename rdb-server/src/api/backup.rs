//! Streams a backup from the stores that hold its namespaces, and records when one was stored.
//!
//! The store that the client calls coordinates. [`plan`] chooses a source for each namespace, and [`start`] has the sources
//! pin their [`views`]. [`source`] is the other end. [`point`] streams the points of an archive through the same sessions.
//!
//! # Invariants
//!
//! - The strong namespaces are read at one point in time, which is after the start of the call.
//! - The backup holds every eventual write that a store not listed as missed had acknowledged before the call.
//! - A stale backup promises neither, and needs no other store.
//! - Every namespace and every key range is in the backup, or named in its header.
//! - The trailer is sent only after everything else.

mod export;
mod local;
mod plan;
mod point;
mod records;
mod report;
mod source;
mod start;
mod views;

pub(super) use export::NamedPage;
pub(super) use local::gap;

pub(super) use source::Sessions;

use super::access::Access;
use super::conflicts::ConflictLogs;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::NamespaceService;
use super::{ApiError, ApiResult, ApiStream};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::router::{PageTimeout, Router};
use crate::store::local::LocalStore;
use crate::stores::Stores;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use prost::Message;
use rdb_proto::SLOTS_FORMAT;
use rdb_proto::backup::{self, Block, block::Kind};
use rdb_proto::raft::{self, NamespaceRow, command, peer_response};
use rdb_region::meta::{MetaState, shards};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::collection::Kind as RecordKind;
use rdb_types::{Reason, RegionId, StoreId};
use report::Report;
use start::Started;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{self, error::SendTimeoutError};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

/// The reader's timeout per block. It is long because the reader may be uploading over a slow link.
pub(super) const READER_TIMEOUT: PageTimeout = PageTimeout(Duration::from_secs(600));
/// The first format that can hold collections.
const COLLECTIONS_FORMAT: u32 = 2;
/// The first format that can hold only a part of a namespace.
const GAPS_FORMAT: u32 = 3;
/// The size at which a block of conflicts is full.
const BLOCK_BYTES: usize = 1 << 20;

/// Streams backups.
pub struct BackupService {
    gate: Arc<Gate>,
    catalog: Arc<NamespaceService>,
    store_id: StoreId,
    router: Router,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    stores: Stores,
    access: Arc<Access>,
    backups: Sessions,
}

/// The call that stands for these namespaces in the audit log. No names means all.
fn call_on((on_all, on_one): (Operation, Operation), names: &[String]) -> Call<'_> {
    names.last().map_or(on_all.into(), |name| on_one.on(name).detail(names.join(" ")))
}

impl BackupService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        catalog: &Arc<NamespaceService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            catalog: catalog.clone(),
            store_id: handles.store_id,
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            store: handles.store.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
            backups: Sessions::default(),
        })
    }

    /// Serves a step of another store's backup.
    pub(super) fn serve_backup(
        &self,
        from: StoreId,
        step: raft::BackupStep,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        self.backups
            .serve(&self.router, from, step, deadline)
            .map_ok(peer_response::Body::Backup)
            .boxed()
    }

    /// Streams a backup of the named namespaces, or of all if the request names none.
    pub fn create_backup<'a>(
        self: &'a Arc<Self>,
        context: &'a RequestContext,
        request: &'a backup::CreateRequest,
    ) -> BoxFuture<'a, ApiResult<ApiStream<Block>>> {
        Box::pin(async move {
            let names = &request.namespaces;
            let report = &Report::new(self, names);
            let work = |deadline| async move {
                let created_at_ms = self.router.unix_ms();
                let started = self.start_backup(request, None, deadline).await?;
                self.check_functions(context, names, &started.tables)?;
                let header = self.header(request, &started, created_at_ms)?;
                let (blocks, receiver) = mpsc::channel(1);
                let sender =
                    Sender { service: self.clone(), blocks, totals: backup::Trailer::default() };
                tasks::spawn(sender.run(header, started, report.clone()));
                Ok(ReceiverStream::new(receiver).boxed())
            };
            let reported = |deadline| async move {
                let started = work(deadline).await;
                started.inspect_err(|error| report.failed(error))
            };
            let operations = (Operation::CreateBackup, Operation::BackUpNamespace);
            self.stream_as(context, operations, names, reported).await
        })
    }

    /// Starts a stream under the operation on all namespaces, or under that on each of `names`.
    async fn stream_as<T: Send + 'static, F>(
        &self,
        context: &RequestContext,
        operations: (Operation, Operation),
        names: &[String],
        work: impl FnOnce(Instant) -> F + Send,
    ) -> ApiResult<ApiStream<T>>
    where
        F: Future<Output = Result<ApiStream<T>, Error>> + Send,
    {
        let call = call_on(operations, names);
        for other in names.iter().take(names.len().saturating_sub(1)) {
            self.gate.admit(context, &operations.1.on(other)).map_err(ApiError::idempotent)?;
        }
        let operation = call.operation;
        let (caller, items) = self.gate.run_as(context, call, work).await?;
        Ok(self.access.guard(context, (operation, caller), items).boxed())
    }

    /// Checks that the caller may read the functions of the named namespaces. A backup of all needs an administrator anyway.
    fn check_functions(
        &self,
        context: &RequestContext,
        names: &[String],
        tables: &MetaState,
    ) -> Result<(), Error> {
        let mut calls = names.iter().map(|name| Operation::BackUpNamespace.on(name));
        calls.try_for_each(|call| self.access.check_functions(context, &call, tables))
    }

    /// A namespace's settings, without its revision.
    fn settings_of(&self, tables: &MetaState, row: &NamespaceRow) -> backup::Namespace {
        // A load makes an eventual namespace strong for a moment, before and after it is published.
        let is_switching = rdb_region::meta::modes::is_switching(row);
        let mode = tables.loads.values().find_map(|load| match row.id {
            id if id == load.old_id && load.is_unfinished() => Some(load.old_mode),
            id => {
                (is_switching && [load.old_id, load.hidden_id].contains(&id)).then_some(row.target)
            }
        });
        let mode = mode.unwrap_or(row.mode);
        backup::Namespace {
            name: row.name.clone(),
            mode,
            policies: self.catalog.describe(row).policies,
            revision: 0,
            quota: row.quota,
            libraries: tables.libraries_of(&row.name).to_vec(),
            keyspace_events: rdb_types::keyspace::Classes(row.keyspace_events).to_string(),
            replicas: Some(row.replicas),
            sharded: row.shard.is_some(),
            slot_shards: row.sharding().slot_shards(),
        }
    }

    /// The conflicts of a shard, in blocks.
    fn conflicts_of<'a>(
        &self,
        row: &NamespaceRow,
        missed: &'a BTreeSet<StoreId>,
    ) -> BoxStream<'a, Result<backup::Conflicts, Error>> {
        let logs = ConflictLogs::of(row.clone(), &self.namespaces.tables(), &self.regions);
        let blocks = |rows| {
            stream::try_unfold(StreamExt::fuse(rows), async |mut rows| {
                let (mut conflicts, mut bytes) = (Vec::new(), 0);
                while bytes < BLOCK_BYTES
                    && let Some(row) = TryStreamExt::try_next(&mut rows).await?
                {
                    let row: raft::ConflictRow = row;
                    bytes += row.encoded_len();
                    conflicts.push(backup::Conflict {
                        key: row.key,
                        value: row.value,
                        deletion: row.deletion,
                        version: row.timestamp,
                        winner_version: row.winner_timestamp,
                        expires_at_ms: row.expires_at_ms,
                        quarantined: row.quarantined,
                        reason: row.reason,
                        is_field_expiry: row.is_field_expiry,
                    });
                }
                Ok((!conflicts.is_empty()).then_some((backup::Conflicts { conflicts }, rows)))
            })
        };
        logs.rows(missed).map_ok(blocks).try_flatten_stream().boxed()
    }

    /// Checks that the backup is of use to its caller, and describes it.
    fn header(
        &self,
        request: &backup::CreateRequest,
        started: &Started,
        created_at_ms: u64,
    ) -> Result<backup::Header, Error> {
        let Started { tables, namespaces, skipped, .. } = started;
        let namespaces =
            Vec::from_iter(namespaces.iter().filter(|(row, ..)| !skipped.contains(&row.name)));
        // An empty backup could replace a good one.
        if namespaces.is_empty() {
            let text = "every namespace has an unfinished restore, so there is nothing to back up: finish it, or run `flaredb backup restore --abort`";
            return Err(Error::new(Reason::Refused, text));
        }
        let format = if namespaces.iter().any(|(row, ..)| row.sharding().slot_shards() != 0) {
            SLOTS_FORMAT
        } else if !started.gaps.is_empty() {
            GAPS_FORMAT
        } else if namespaces.iter().any(|(.., pinned)| pinned.has_collections) {
            COLLECTIONS_FORMAT
        } else {
            0
        };
        // A caller that drops the fields which it does not know would write a wrong backup.
        if request.max_format < format {
            let text =
                format!("this backup needs a client that writes format {format}: upgrade flaredb");
            return Err(Error::new(Reason::Refused, text));
        }
        let tokens = tables.auth.tokens().filter(|_| request.namespaces.is_empty());
        Ok(backup::Header {
            backup_id: uuid::Uuid::new_v4().to_string(),
            cluster_id: tables.cluster.as_ref().ok_or_else(Error::joining)?.cluster_id.clone(),
            created_at_ms,
            server_version: crate::version::VERSION.to_owned(),
            missed_stores: started.missed.iter().map(|store| u32::from(store.get())).collect(),
            tokens: tokens.map(|token| token.row.clone()).collect(),
            databases: mapped_databases(tables, &request.namespaces),
            skipped_namespaces: started.skipped.clone(),
            stale_store: if request.stale { self.store_id.get().into() } else { 0 },
            format,
            gaps: started.gaps.clone(),
            absent_namespaces: started.absent.clone(),
            spans_times: started.spans_times,
        })
    }

    /// Records that a backup of all namespaces was stored.
    pub(crate) async fn confirm_backup(
        &self,
        context: &RequestContext,
        created_at_ms: u64,
    ) -> ApiResult<()> {
        let work = |deadline| async move {
            // A time in the future would silence the alert.
            let created_at_ms = created_at_ms.min(self.router.unix_ms());
            let confirm = command::Kind::ConfirmBackup(raft::ConfirmBackup { created_at_ms });
            self.regions.require(RegionId::META)?.propose(confirm, deadline).await
        };
        self.gate.run(context, Operation::ConfirmBackup, work).await
    }
}

/// Sends the blocks of one backup.
struct Sender {
    service: Arc<BackupService>,
    blocks: mpsc::Sender<ApiResult<Block>>,
    totals: backup::Trailer,
}

impl Sender {
    async fn run(mut self, header: backup::Header, started: Started, report: Report) {
        let sent = tokio::select! {
            biased;
            sent = self.send_all(header, &started) => sent,
            never = started.views.keep_alive() => match never {},
        };
        let Err(mut error) = sent else {
            return report.sent(&started.missed);
        };
        drop(started);
        report.failed(&error);
        error.message = format!("the backup is incomplete: {}", error.message);
        drop(self.service);
        // This fails only if the reader is gone.
        let _ = self.blocks.send(Err(ApiError::idempotent(error))).await;
    }

    async fn send_all(&mut self, header: backup::Header, started: &Started) -> Result<(), Error> {
        let is_stale = header.stale_store != 0;
        self.send(Kind::Header(header)).await?;
        let mut pages_read = BTreeMap::<StoreId, u64>::new();
        for shards in started.namespaces.chunk_by(|one, other| one.0.name == other.0.name) {
            let row = &shards[0].0;
            let is_skipped = started.skipped.contains(&row.name);
            let namespace = backup::Namespace {
                revision: shards.iter().map(|(.., pinned)| pinned.revision).max().unwrap_or(0),
                ..self.service.settings_of(&started.tables, row)
            };
            if !is_skipped {
                self.totals.namespaces += 1;
                self.send(Kind::Namespace(namespace)).await?;
            }
            for (_, source, _) in shards {
                let (number, mut is_last) = (pages_read.entry(*source).or_default(), false);
                while !is_last {
                    *number += 1;
                    let page = started.views.read(*source, *number).await?;
                    is_last = page.is_last;
                    if !is_skipped {
                        self.send_records(page.records).await?;
                    }
                }
            }
            if is_skipped {
                continue;
            }
            if is_stale {
                for (shard, ..) in shards {
                    self.send_conflicts(shard, &started.missed).await?;
                }
                continue;
            }
            // The namespace may have been moved or split since its views were pinned.
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let shard = self.service.router.shard_at(row, start.clone());
                self.send_conflicts(&shard, &started.missed).await?;
                next = shards::span(&self.service.router.shard_at(row, start.clone()))
                    .end
                    .filter(|end| *end > start);
            }
        }
        self.send(Kind::Trailer(self.totals)).await
    }

    async fn send_records(&mut self, records: Vec<backup::Record>) -> Result<(), Error> {
        let rows =
            records.iter().filter(|record| record.stored_kind() == RecordKind::Row as u32).count();
        self.totals.rows += rows as u64;
        self.totals.records += (records.len() - rows) as u64;
        self.send(Kind::Records(backup::Records { records })).await
    }

    async fn send_conflicts(
        &mut self,
        row: &NamespaceRow,
        missed: &BTreeSet<StoreId>,
    ) -> Result<(), Error> {
        let mut blocks = self.service.conflicts_of(row, missed);
        while let Some(block) = blocks.try_next().await? {
            self.totals.conflicts += block.conflicts.len() as u64;
            self.send(Kind::Conflicts(block)).await?;
        }
        Ok(())
    }

    async fn send(&self, kind: Kind) -> Result<(), Error> {
        send(&self.blocks, Block { kind: Some(kind) }).await
    }
}

async fn send<T>(reader: &mpsc::Sender<ApiResult<T>>, item: T) -> Result<(), Error> {
    reader.send_timeout(Ok(item), READER_TIMEOUT.0).await.map_err(|error| match error {
        SendTimeoutError::Closed(_) => Error::new(Reason::NotReady, "the reader is gone"),
        SendTimeoutError::Timeout(_) => {
            let limit = format!("{}s", READER_TIMEOUT.0.as_secs());
            let text = format!("it was read too slowly: no block was taken for {limit}");
            Error::new(Reason::Overloaded, text).with("limit", limit)
        }
    })
}

/// The Redis databases that do not have their usual namespaces, unless the backup is only of the `selected` ones.
fn mapped_databases(
    tables: &MetaState,
    selected: &[String],
) -> std::collections::BTreeMap<u32, String> {
    let cluster = tables.cluster.iter().filter(|_| selected.is_empty());
    let is_usual = |(number, name): &(u32, String)| match number {
        0 => name == rdb_types::NamespaceName::DEFAULT,
        _ => *name == format!("db{number}"),
    };
    cluster
        .flat_map(rdb_region::meta::databases::namespaces_of)
        .filter(|it| !is_usual(it))
        .collect()
}
