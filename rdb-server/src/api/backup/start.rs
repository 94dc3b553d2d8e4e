//! Pins the views that a backup is read from, and starts over until they show one point in time.

use super::plan::{Failures, Plan, Statuses};
use super::views::Views;
use super::{BackupService, local};
use crate::api::namespaces::find_row;
use crate::region::Cut;
use crate::router::give_up;
use bytes::Bytes;
use rdb_proto::raft::backup_reply::Pinned;
use rdb_proto::raft::backup_step::{Open, Step};
use rdb_proto::raft::{BackupReply, NamespaceRow};
use rdb_proto::{backup, kv};
use rdb_region::meta::{MetaState, shards};

use rdb_runtime::error::{Error, Kind};
use rdb_storage::KeyRange;
use rdb_types::{Reason, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A store that has failed this many attempts ends the backup. The other holders of its namespaces were tried in between.
const MAX_FAILURES: u32 = 3;
/// How long a backup waits for replicas of eventual namespaces to open. It then counts their stores as missed.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A backup that is ready to be read.
pub(super) struct Started {
    pub(super) tables: Arc<MetaState>,
    pub(super) views: Views,
    /// In the order of their ids, each with the store that supplies it. A sharded one has a row for each shard, in key order.
    pub(super) namespaces: Vec<(NamespaceRow, StoreId, Pinned)>,
    /// The namespaces that are being restored. `namespaces` still has their open shards, whose pages must be read past.
    pub(super) skipped: Vec<String>,
    /// The namespaces that a stale backup's store does not hold.
    pub(super) absent: Vec<String>,
    /// The ranges that it lacks of the others.
    pub(super) gaps: Vec<backup::Gap>,
    pub(super) missed: BTreeSet<StoreId>,
    /// Whether the strong namespaces may be from different times.
    pub(super) spans_times: bool,
}

/// The reason why an attempt failed.
enum Failure {
    Final(Error),
    /// Another store may succeed.
    At(StoreId, Error),
    /// The cluster changed meanwhile. The next attempt must wait this long.
    Raced(Error, Duration),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Final(error)
    }
}

impl From<(StoreId, Error)> for Failure {
    fn from((store, error): (StoreId, Error)) -> Failure {
        match matches!(error.kind, Some(Kind::Moved | Kind::OutOfRange))
            || error.reason == Reason::NamespaceNotFound
        {
            true => Failure::Raced(give_up(error), Duration::ZERO),
            false => Failure::At(store, error),
        }
    }
}

impl BackupService {
    /// With `export_prefix`, the pages are those of an export. A stale one needs no quorum, but reads other stores too.
    pub(super) async fn start_backup(
        &self,
        request: &backup::CreateRequest,
        export_prefix: Option<&Bytes>,
        deadline: Instant,
    ) -> Result<Started, Error> {
        let (mut failures, now) = (Failures::new(), Instant::now());
        let open_by = now + OPEN_TIMEOUT.min(deadline.duration_since(now) / 4);
        let is_local = request.stale && export_prefix.is_none();
        loop {
            let began = Instant::now();
            let attempt = match is_local {
                true => self.attempt_stale(request, deadline).await,
                false => self.attempt((request, export_prefix), &failures, open_by, deadline).await,
            };
            let took = began.elapsed();
            let (error, wait) = match attempt {
                Ok(started) => return Ok(started),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Raced(error, wait)) => (error, wait + RETRY_INTERVAL),
                Err(Failure::At(store, error)) => {
                    let count = failures.entry(store).or_default();
                    *count += 1;
                    if *count >= MAX_FAILURES || is_local {
                        return Err(error);
                    }
                    (error, RETRY_INTERVAL)
                }
            };
            // An attempt that runs into the deadline would hide the cause.
            if Instant::now() + wait + took >= deadline {
                return Err(error);
            }
            sleep(wait).await;
        }
    }

    async fn attempt(
        &self,
        (request, export_prefix): (&backup::CreateRequest, Option<&Bytes>),
        failures: &Failures,
        open_by: Instant,
        deadline: Instant,
    ) -> Result<Started, Failure> {
        let (names, is_stale) = (&request.namespaces, request.stale);
        let tables = match is_stale {
            true => self.namespaces.tables(),
            false => self.namespaces.refresh(deadline).await?,
        };
        let statuses: Statuses = self.stores.statuses(&tables).await;
        // An unreachable store delays the statuses.
        let tables = self.namespaces.tables();
        let roots = select(&tables, names)?.into_iter();
        let mut rows = Vec::from_iter(roots.flat_map(|root| tables.shards_of(root)).cloned());
        let keys = KeyRange::prefix(export_prefix.map_or(&[], |prefix| prefix));
        rows.retain(|row| shards::may_hold(row, &keys));
        let plan = Plan::new(self.store_id, &tables, &rows, &statuses, failures);
        // A region that was just created has no replica yet.
        let mut plan = plan.map_err(|error| Failure::Raced(error, RETRY_INTERVAL * 5))?;
        for open in plan.sources.values_mut() {
            (open.export_prefix, open.stale) = (export_prefix.cloned(), is_stale);
            open.reports.retain(|_| !is_stale);
        }
        if !is_stale && !plan.unopened.is_empty() && Instant::now() < open_by {
            let text = "a replica of an eventual namespace is not open yet; try again";
            return Err(Failure::Raced(Error::new(Reason::NotReady, text), RETRY_INTERVAL * 5));
        }
        let missed = &plan.missed | &plan.unopened;
        let views = self.open(plan.sources, names, deadline).await?;
        let has_several = plan.strong_regions.len() > 1;
        let pin = || views.step(|_| Step::Pin(true), deadline);
        let pins = if has_several && !is_stale {
            let hold = self.regions.hold_writes(plan.leaders).await;
            let pins = pin().await?;
            let confirmations = views.step(|_| Step::Confirm(true), deadline).await?;
            let wait = hold.release();
            if !confirmations.values().all(|reply| reply.is_confirmed) {
                return Err(Failure::Raced(Cut::unconfirmed(), wait));
            }
            pins
        } else {
            pin().await?
        };
        // A write in a namespace that was created meanwhile can precede one in the views.
        if names.is_empty() {
            let now = self.namespaces.refresh(deadline).await?;
            let is_new = |row: &&NamespaceRow| {
                let before = tables.namespace(&row.name).map(|it| it.id);
                !row.deleted && !row.is_hidden() && before != Some(row.id)
            };
            if now.namespaces.values().filter(is_new).any(|row| row.mode() == kv::Mode::Strong) {
                let text = "namespaces were created during every attempt to start the backup; try again, or allow a longer timeout";
                return Err(Failure::Raced(Error::new(Reason::NotReady, text), Duration::ZERO));
            }
        }
        let started = Started::new(tables, views, rows, pins);
        Ok(Started { missed, spans_times: has_several && is_stale, ..started })
    }

    async fn attempt_stale(
        &self,
        request: &backup::CreateRequest,
        deadline: Instant,
    ) -> Result<Started, Failure> {
        let (me, tables) = (self.store_id, self.namespaces.tables());
        let (mut rows, mut absent, mut gaps) = (Vec::new(), Vec::new(), Vec::new());
        for root in select(&tables, &request.namespaces)? {
            let (held, missing) = local::part_of(&self.regions, &tables, root);
            if held.is_empty() {
                absent.push(root.name.clone());
            } else {
                rows.extend(held);
                gaps.extend(missing);
            }
        }
        let may_omit = request.accepts_absent && request.namespaces.is_empty() && !rows.is_empty();
        if let Some(first) = absent.first().filter(|_| !may_omit) {
            let text = format!(
                "a stale backup reads only store {me}, which has no replica of namespace {first}: `flaredb region list` shows the stores of each namespace, and -n selects one"
            );
            return Err(Error::new(Reason::Refused, text).with("namespace", first).into());
        }
        let strong = rows.iter().filter(|row| row.mode() == kv::Mode::Strong);
        let spans_times =
            BTreeSet::from_iter(strong.flat_map(|row| tables.regions_of(row))).len() > 1;
        let open = Open { namespaces: rows.clone(), stale: true, ..Open::default() };
        let views = self.open([(me, open)].into(), &request.namespaces, deadline).await?;
        let pins = views.step(|_| Step::Pin(true), deadline).await?;
        let missed = tables.stores.keys().copied().filter(|store| *store != me).collect();
        let started = Started::new(tables, views, rows, pins);
        gaps.retain(|gap| !started.skipped.contains(&gap.namespace));
        Ok(Started { absent, gaps, missed, spans_times, ..started })
    }

    async fn open(
        &self,
        mut sources: BTreeMap<StoreId, Open>,
        names: &[String],
        deadline: Instant,
    ) -> Result<Views, Failure> {
        let views = Views::new(self.stores.clone(), sources.keys().copied().collect());
        let open = |store| {
            let open = sources.remove(&store).unwrap_or_default();
            Step::Open(Open { skips_restoring: names.is_empty(), ..open })
        };
        views.step(open, deadline).await?;
        Ok(views)
    }
}

impl Started {
    fn new(
        tables: Arc<MetaState>,
        views: Views,
        rows: Vec<NamespaceRow>,
        pins: BTreeMap<StoreId, BackupReply>,
    ) -> Started {
        let mut pinned = BTreeMap::new();
        for (store, reply) in pins {
            pinned.extend(reply.pinned.into_iter().map(|it| (it.namespace_id, (store, it))));
        }
        let (mut namespaces, mut skipped) = (Vec::new(), Vec::new());
        for row in rows {
            match pinned.remove(&row.id) {
                Some((store, pinned)) => namespaces.push((row, store, pinned)),
                None => skipped.push(row.name),
            }
        }
        skipped.dedup();
        let (absent, gaps, missed) = Default::default();
        Started { tables, views, namespaces, skipped, absent, gaps, missed, spans_times: false }
    }
}

/// The named namespaces, or all if there are no names, in the order of their ids.
pub(super) fn select<'t>(
    tables: &'t MetaState,
    names: &[String],
) -> Result<Vec<&'t NamespaceRow>, Error> {
    tables.cluster.as_ref().ok_or_else(Error::joining)?;
    let mut roots = BTreeMap::new();
    for name in names {
        let row = find_row(tables, name)?;
        roots.insert(row.id, row);
    }
    let all = tables
        .namespaces
        .values()
        .filter(|row| names.is_empty() && !row.deleted && !row.is_hidden());
    Ok(all.chain(roots.into_values()).collect())
}
