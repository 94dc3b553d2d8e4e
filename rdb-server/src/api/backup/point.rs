//! Streams a point of an archive: the rows that have changed since the caller's last one.
//!
//! # Invariants
//!
//! - A namespace is read with all of its shards, whose ranges cover its keys once, or it keeps its last state.
//! - A point without a parent has every row of every namespace that it has read.
//! - A point has no write from after its time.
//! - An ordinary point needs no quorum, and pauses no writer.

mod summary;

use super::plan::{Statuses, point_sources};
use super::report::Report;
use super::start::select;
use super::views::Views;
use super::{BackupService, call_on, send};
use crate::api::{ApiError, ApiResult, ApiStream};
use crate::region::Cut;
use crate::stores::{Query, SILENCE};
use futures::StreamExt;
use futures::future::BoxFuture;
use rand::Rng;
use rdb_proto::archive::{self, Catalog, Part, Point, PointRequest, Position, part::Kind};
use rdb_proto::kv;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::backup_step::{Changes, Open, Step};
use rdb_region::meta::MetaState;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Operation, name_of};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use summary::{Pins, Read};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;

/// After this many attempts, a point leaves out the namespaces that it cannot read.
const ATTEMPTS: u32 = 4;
/// It doubles with each attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// How long the sources may take to pin their views.
const PIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The stores list their changes for at least this long after a point, so that a follower can restart.
const MIN_LISTING_MS: u64 = 15 * 60_000;
const MAX_LISTING_MS: u64 = 3 * 24 * 3_600_000;

/// The views of one attempt.
struct Attempt {
    tables: Arc<MetaState>,
    views: Views,
    pins: Pins,
    /// The stores that did not respond.
    missed: BTreeSet<StoreId>,
    /// Those that hold an eventual namespace of the point.
    missed_writers: BTreeSet<u32>,
    /// From just before the views.
    began_ms: u64,
    /// `tables` are at least as new.
    metadata_index: u64,
    is_aligned: bool,
}

/// By shard.
type Failures = BTreeMap<u32, super::plan::Failures>;

impl BackupService {
    /// Streams the next point of an archive.
    pub fn take_point<'a>(
        self: &'a Arc<Self>,
        context: &'a RequestContext,
        request: &'a PointRequest,
    ) -> BoxFuture<'a, ApiResult<ApiStream<Part>>> {
        Box::pin(async move {
            // Auditing every point would flood the log.
            let is_audited = request.last.is_none() || request.is_full;
            let backup = (Operation::CreateBackup, Operation::BackUpNamespace);
            let work = |deadline| async move {
                let attempt = self.pin_point(request, deadline).await?;
                self.check_functions(context, &request.namespaces, &attempt.tables)?;
                let (point, catalog) = self.describe_point(request, &attempt)?;
                // The caller can make up `last`, so what is sent decides.
                let has_tokens = catalog.as_ref().is_some_and(|it| !it.tokens.is_empty());
                if !is_audited && (has_tokens || attempt.pins.has_whole_shard()) {
                    self.access.record(context, &call_on(backup, &request.namespaces));
                }
                let (parts, receiver) = mpsc::channel(1);
                let report = Report::new(self, &request.namespaces);
                let same_shards = summary::with_same_shards(request.last.as_ref(), &point);
                let sender = Sender { service: self.clone(), parts, attempt, same_shards };
                tasks::spawn(sender.run(point, catalog, report));
                Ok(ReceiverStream::new(receiver).boxed())
            };
            let operations = match is_audited {
                true => backup,
                false => (Operation::ArchiveAll, Operation::ArchiveNamespace),
            };
            self.stream_as(context, operations, &request.namespaces, work).await
        })
    }

    async fn pin_point(&self, request: &PointRequest, deadline: Instant) -> Result<Attempt, Error> {
        // A store that is cut off would take the archive back in time.
        if request.last.iter().any(|it| it.metadata_index > self.namespaces.applied_index()) {
            let refreshed = self.namespaces.refresh(deadline.min(Instant::now() + PIN_TIMEOUT / 2));
            let text =
                format!("store {} is behind the last point, and has no quorum", self.store_id);
            refreshed.await.map_err(|_| not_ready(&text).of_this_store())?;
        }
        let (mut failures, mut wait) = (Failures::new(), RETRY_INTERVAL);
        let (mut is_full, mut is_aligned) = (request.is_full, request.is_aligned);
        let mut left = ATTEMPTS + u32::from(is_full) + u32::from(is_aligned);
        loop {
            left -= 1;
            let until = deadline.min(Instant::now() + PIN_TIMEOUT);
            let attempt = self.attempt_point(request, (is_full, is_aligned), &mut failures, until);
            let attempt = attempt.await;
            let is_last = left == 0 || Instant::now() + wait + PIN_TIMEOUT >= deadline;
            match attempt {
                Ok(attempt) if attempt.pins.is_complete() => return Ok(attempt),
                Ok(attempt) if is_last && !(is_full && request.last.is_some()) => {
                    return Ok(attempt);
                }
                Err(error) if is_last || error.reason != Reason::NotReady => return Err(error),
                _ if is_last => return Err(not_ready("a namespace cannot be read")),
                // A full point would lose what the earlier ones have of that namespace.
                Ok(_) => is_full = false,
                Err(_) => {}
            }
            is_aligned = false;
            sleep(wait).await;
            wait *= 2;
        }
    }

    async fn attempt_point(
        &self,
        request: &PointRequest,
        (is_full, is_aligned): (bool, bool),
        failures: &mut Failures,
        deadline: Instant,
    ) -> Result<Attempt, Error> {
        let (tables, began_ms) = (self.namespaces.tables(), self.router.unix_ms());
        let is_heard =
            |store: &StoreId| self.stores.contact_age(*store).is_none_or(|age| age < SILENCE);
        let stores = tables.stores.keys().copied().filter(is_heard);
        let mark_for_ms = request.every_ms.saturating_mul(3).clamp(MIN_LISTING_MS, MAX_LISTING_MS);
        let shared_mark = Views::mark(&self.stores, stores.clone(), mark_for_ms);
        let statuses: Statuses = self.stores.query(stores, &Query::brief()).await;
        let deadline = deadline.max(Instant::now() + PIN_TIMEOUT / 2);

        // A store that does not respond delays the statuses.
        let (metadata_index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
        let roots = roots_of(&tables, request)?.into_iter();
        let rows = Vec::from_iter(roots.flat_map(|root| tables.shards_of(root)));
        let last = request.last.iter().flat_map(|it| &it.namespaces).flat_map(|it| &it.shards);
        let last = BTreeMap::from_iter(last.map(|it| (it.shard_id, *it)));
        let (chosen, leaders) = point_sources(self.store_id, &tables, &rows, &statuses, |row| {
            (last.get(&row.id), failures.get(&row.id).cloned().unwrap_or_default())
        });
        let wants_checksums = request.wants_checksums;
        let reachable = statuses.iter().filter(|(_, status)| status.is_ok());
        let reachable = reachable.map(|(store, _)| store.get().into()).collect();
        let changes =
            Changes { last: Vec::new(), shared_mark, mark_for_ms, wants_checksums, reachable };
        let mut sources = BTreeMap::<StoreId, Open>::new();
        for (row, store) in rows.iter().zip(&chosen) {
            let Some(open) = store.map(|store| sources.entry(store).or_default()) else { continue };
            let last: Option<&Position> = last.get(&row.id).filter(|_| !is_full);
            open.changes.get_or_insert_with(|| changes.clone()).last.extend(last);
            open.namespaces.push((*row).clone());
            open.stale = !is_aligned;
        }

        let strong = rows.iter().filter(|row| row.mode() == kv::Mode::Strong);
        let has_several =
            BTreeSet::from_iter(strong.map(|it| rdb_region::placement::own_region(it))).len() > 1;
        let views = Views::new(self.stores.clone(), sources.keys().copied().collect());
        let pinning = async {
            let open = |store| Step::Open(sources.remove(&store).unwrap_or_default());
            views.step(open, deadline).await?;
            if !(is_aligned && has_several) {
                return Ok(Some(views.step(|_| Step::Pin(true), deadline).await?));
            }
            let _hold = self.regions.hold_writes(leaders).await;
            let pins = views.step(|_| Step::Pin(true), deadline).await?;
            let confirmations = views.step(|_| Step::Confirm(true), deadline).await?;
            Ok(confirmations.values().all(|it| it.is_confirmed).then_some(pins))
        };
        let replies = pinning.await.map_err(|(store, error): (StoreId, Error)| {
            let own = rows.iter().zip(&chosen).filter(|(_, source)| **source == Some(store));
            // A lack of quorum is not that store's fault.
            for (row, _) in own.filter(|_| !is_aligned) {
                *failures.entry(row.id).or_default().entry(store).or_default() += 1;
            }
            not_ready(&format!("store {store} cannot supply its part: {}", error.message))
        })?;
        let mut pins = Pins::new(&rows, replies.ok_or_else(Cut::unconfirmed)?);
        let is_missed = |store: &StoreId| !statuses.get(store).is_some_and(Result::is_ok);
        let mut missed_writers = BTreeSet::new();
        for (row, store, pinned) in pins.eventual() {
            let region = rdb_region::placement::own_region(row);
            let reports = statuses
                .values()
                .flatten()
                .flat_map(|it| &it.regions)
                .filter(|it| it.region_id == region.0);
            pinned.lag_ms = pinned.lag_ms.max(super::plan::lag_ms(store, row, reports));
            // A store that does not respond may have taken writes ever since.
            let silent = Vec::from_iter(tables.holders(region).into_iter().filter(is_missed));
            missed_writers.extend(silent.iter().map(|it| u32::from(it.get())));
            let silences = silent.into_iter().map(|it| self.stores.contact_age(it));
            let silences_ms = silences.map(|age| age.map_or(u64::MAX, |it| it.as_millis() as u64));
            pinned.staleness_ms =
                silences_ms.fold(pinned.staleness_ms.max(pinned.lag_ms), u64::max);
        }
        for (shard, store) in pins.failures() {
            *failures.entry(shard).or_default().entry(store).or_default() += 1;
        }
        let missed = tables.stores.keys().copied().filter(is_missed).collect();
        let is_aligned = is_aligned || !has_several;
        Ok(Attempt {
            tables,
            views,
            pins,
            missed,
            missed_writers,
            began_ms,
            metadata_index,
            is_aligned,
        })
    }

    /// Also returns the catalog, unless the parent has it.
    fn describe_point(
        &self,
        request: &PointRequest,
        attempt: &Attempt,
    ) -> Result<(Point, Option<Catalog>), Error> {
        let tables = &attempt.tables;
        let cluster_id = tables.cluster.as_ref().ok_or_else(Error::joining)?.cluster_id.clone();
        if request.last.as_ref().is_some_and(|last| last.cluster_id != cluster_id) {
            return Err(Error::new(Reason::Refused, "the archive belongs to another cluster"));
        }
        let roots = roots_of(tables, request)?;
        let tokens = tables.auth.tokens().filter(|_| request.namespaces.is_empty());
        let catalog = Catalog {
            namespaces: roots.iter().map(|row| self.settings_of(tables, row)).collect(),
            tokens: tokens.map(|token| token.row.clone()).collect(),
            databases: super::mapped_databases(tables, &request.namespaces),
        };
        let point = Point {
            id: tasks::random().next_u64().max(1),
            cluster_id,
            time_ms: self.router.unix_ms(),
            clock_lead_ms: self.router.clock_lead().0,
            is_aligned: attempt.is_aligned,
            missed_stores: attempt.missed_writers.iter().copied().collect(),
            metadata_index: attempt.metadata_index,
            catalog_hash: rdb_region::archive::hash_of(&catalog),
            ..Point::default()
        };
        let point = attempt.pins.summarize(point, request.last.as_ref(), attempt.began_ms);
        let is_known = |last: &Point| point.parent != 0 && last.catalog_hash == point.catalog_hash;
        let catalog = (!request.last.as_ref().is_some_and(is_known)).then_some(catalog);
        Ok((point, catalog))
    }
}

/// The namespaces of a point. An archive that has begun records the deletion of one, like any other change.
fn roots_of<'t>(
    tables: &'t MetaState,
    request: &PointRequest,
) -> Result<Vec<&'t NamespaceRow>, Error> {
    let mut names = request.namespaces.clone();
    if request.last.is_some() && tables.cluster.is_some() {
        names.retain(|name| tables.namespace(name_of(name)).is_some());
    }
    if names.is_empty() && !request.namespaces.is_empty() {
        Ok(Vec::new())
    } else {
        select(tables, &names)
    }
}

fn not_ready(why: &str) -> Error {
    Error::new(Reason::NotReady, format!("{why}; check `flaredb status`"))
}

/// Sends the parts of one point.
struct Sender {
    service: Arc<BackupService>,
    parts: mpsc::Sender<ApiResult<Part>>,
    attempt: Attempt,
    /// The namespaces whose unchanged shards the parent describes.
    same_shards: BTreeSet<u32>,
}

impl Sender {
    async fn run(self, point: Point, catalog: Option<Catalog>, report: Report) {
        let has_whole_shard = self.attempt.pins.has_whole_shard();
        let sent = tokio::select! {
            biased;
            sent = self.send_all(point, catalog) => sent,
            never = self.attempt.views.keep_alive() => match never {},
        };
        let Sender { parts, attempt, service, .. } = self;
        match sent {
            Ok(()) if has_whole_shard => report.sent(&attempt.missed),
            Ok(()) => {}
            Err(error) => {
                drop((attempt, service));
                // This fails only if the reader is gone.
                let _ = parts.send(Err(ApiError::idempotent(error))).await;
            }
        }
    }

    async fn send_all(&self, point: Point, catalog: Option<Catalog>) -> Result<(), Error> {
        let (is_full, is_unchanged) = (point.parent == 0, point.is_unchanged);
        self.send(Kind::Point(point)).await?;
        if is_unchanged {
            return Ok(());
        }
        if let Some(catalog) = catalog {
            self.send(Kind::Catalog(catalog)).await?;
        }
        let mut pages_read = BTreeMap::<StoreId, u64>::new();
        for (shards, is_sent) in self.attempt.pins.namespaces() {
            for Read { row, source } in shards {
                let Some((store, pinned)) = source else { continue };
                let is_known = !pinned.has_changed && self.same_shards.contains(&shards[0].row.id);
                let shard = pinned.shard.as_ref().filter(|it| !is_known || it.checksum.is_some());
                if is_sent && let Some(shard) = shard {
                    self.send(Kind::Shard(shard.clone())).await?;
                }
                // The pages of a namespace that is left out must be read past.
                let (number, mut is_last) =
                    (pages_read.entry(*store).or_default(), !pinned.has_changed);
                while !is_last {
                    *number += 1;
                    let page = self.attempt.views.read(*store, *number).await?;
                    is_last = page.is_last;
                    if is_sent {
                        self.send(Kind::Rows(page.rows.unwrap_or_default())).await?;
                    }
                }
                if is_sent && is_full {
                    self.send_conflicts(row, shards[0].row.id).await?;
                }
            }
        }
        self.send(Kind::End(archive::End {})).await
    }

    async fn send_conflicts(&self, row: &NamespaceRow, namespace_id: u32) -> Result<(), Error> {
        let mut blocks = self.service.conflicts_of(row, &self.attempt.missed);
        while let Some(block) = blocks.next().await {
            match block.map(Some) {
                Ok(conflicts) => {
                    self.send(Kind::Conflicts(archive::Conflicts { namespace_id, conflicts }))
                        .await?
                }
                // A store that has failed since the views were pinned must not cost the whole point.
                Err(error) => tracing::warn!(%error, row.name, "an archive lacks conflicts"),
            }
        }
        Ok(())
    }

    async fn send(&self, kind: Kind) -> Result<(), Error> {
        send(&self.parts, Part { kind: Some(kind) }).await
    }
}
