//! Counts the stores that hold a client's earlier writes, for `WAIT` and `WAITAOF`.
//!
//! # Invariants
//!
//! - A store is counted only on the evidence of a status report that was made after those writes.
//! - After a seal, only its fence shows whether an eventual write was kept. A later epoch or vector does not.

use super::RedisStore;

use futures::stream::{self, BoxStream, SelectAll, Stream, StreamExt};
use rdb_proto::convert;
use rdb_proto::raft::forward::inspect::Subject;
use rdb_proto::raft::{NamespaceReport, NamespaceRow, OriginPosition, RegionReport, VectorPart};
use rdb_redis_server::store::{Copies, WrittenRanges};
use rdb_region::meta::{MetaState, shards};
use rdb_region::state::FENCES_KEPT;
use rdb_request::context::RequestContext;
use rdb_request::positions::Positions;
use rdb_runtime::error::Error;

use rdb_types::{Mode, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// The latest report of each store.
type Reports = BTreeMap<StoreId, Vec<RegionReport>>;

/// A position that a replica of a region must have reached.
#[derive(Debug)]
enum Target {
    Log { region: u64, index: u64 },
    Origin(OriginPosition),
}

fn sequence_of(vector: &[VectorPart], origin: u32) -> u64 {
    vector.iter().find(|part| part.origin == origin).map_or(0, |part| part.sequence)
}

fn home_of(region: &RegionReport) -> u64 {
    if region.home_id == 0 { region.region_id } else { region.home_id }
}

/// The id under which a replica stores a namespace or a shard.
fn stored_id(report: &NamespaceReport) -> u32 {
    if report.shard_id == 0 { report.namespace_id } else { report.shard_id }
}

/// A store's report of the namespace that has a write. A split may have given it to a child of the region since.
fn replica_of<'r>(
    regions: &'r [RegionReport],
    write: &OriginPosition,
) -> Option<&'r NamespaceReport> {
    let regions = regions.iter().filter(|it| home_of(it) == write.home_id);
    regions.flat_map(|it| &it.namespaces).find(|it| stored_id(it) == write.namespace_id)
}

/// What has become of an eventual write for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// Every replica has it from this epoch on.
    Sealed(u64),
    Lost,
}

impl Fate {
    fn of(write: &OriginPosition, report: &NamespaceReport) -> Option<Fate> {
        // Its store crashed before it had synced the write. The last skipped number is that of the filler entry.
        let skipped = convert::skipped(&report.skipped).unwrap_or_default();
        if skipped.iter().any(|(origin, first, last)| {
            u32::from(origin.get()) == write.origin && (first..last).contains(&write.sequence)
        }) {
            return Some(Fate::Lost);
        }
        let at = report.fences.iter().position(|it| it.epoch > write.epoch)?;
        let fence = &report.fences[at];
        // An earlier fence may have been dropped, and this one covers the numbers that a quarantine has skipped.
        let is_certain = at > 0
            || report.fences.len() < FENCES_KEPT
            || report.complete_since.is_some_and(|it| it <= write.epoch);
        let is_kept = is_certain && sequence_of(&fence.vector, write.origin) >= write.sequence;
        Some(if is_kept { Fate::Sealed(fence.epoch) } else { Fate::Lost })
    }

    fn in_any(reports: &Reports, write: &OriginPosition) -> Option<Fate> {
        reports.values().find_map(|it| Fate::of(write, replica_of(it, write)?))
    }
}

impl Target {
    /// The position of a store's replica of a namespace. With `is_placed`, the client's writes may have gone to other
    /// replicas before.
    fn of_replica(
        store: StoreId,
        region: &RegionReport,
        namespace: &NamespaceReport,
        is_placed: bool,
    ) -> Vec<Target> {
        if convert::mode(namespace.mode) != Some(Mode::Eventual) {
            return vec![Target::Log { region: region.region_id, index: region.applied_index }];
        }
        let others = namespace.vector.iter().filter(|_| is_placed).map(|part| part.origin);
        let target = |origin| {
            Target::Origin(OriginPosition {
                home_id: home_of(region),
                namespace_id: stored_id(namespace),
                epoch: namespace.epoch,
                origin,
                sequence: sequence_of(&namespace.written, origin)
                    .max(sequence_of(&namespace.vector, origin)),
            })
        };
        others.chain([u32::from(store.get())]).map(target).collect()
    }

    fn is_reached_by(&self, store: StoreId, reports: &Reports) -> bool {
        match *self {
            // A follower can apply an entry before it has synced it. Only the leader knows when it has.
            Target::Log { region, index } => {
                let report_of =
                    |store| reports.get(&store)?.iter().find(|it| it.region_id == region);
                let Some(replica) = report_of(store) else { return false };
                let id = u32::from(store.get());
                let is_acknowledged = |leader: &RegionReport| {
                    let mut lags = leader.namespaces.iter().flat_map(|it| &it.lags);
                    lags.any(|lag| lag.store_id == id && leader.commit_index >= index + lag.writes)
                };
                let leader = StoreId::new(u64::from(replica.leader)).and_then(report_of);
                replica.applied_index >= index
                    && (replica.leader == id || leader.is_some_and(is_acknowledged))
            }
            Target::Origin(position) => {
                let replica = reports.get(&store).and_then(|it| replica_of(it, &position));
                replica.is_some_and(|it| match Fate::in_any(reports, &position) {
                    Some(Fate::Sealed(epoch)) => it.epoch >= epoch,
                    Some(Fate::Lost) => false,
                    None => {
                        it.epoch >= position.epoch
                            && sequence_of(&it.vector, position.origin) >= position.sequence
                    }
                })
            }
        }
    }
}

/// The targets of one namespace, and the store that serves it. For a store without a replica, that one counts as local.
struct Written {
    local: StoreId,
    targets: Vec<Target>,
    /// The number of leading targets that are the connection's own positions. The others include other clients' writes.
    own: usize,
    region: Option<RegionId>,
    is_placed: bool,
}

impl Written {
    /// Removes the connection's positions whose fate is known. The targets of a later `WAIT` cover the sealed ones.
    fn settle(&mut self, reports: &Reports, positions: &Positions) {
        if self.own > 0 {
            let is_lost = |target: &mut Target| matches!(target, Target::Origin(it) if Fate::in_any(reports, it) == Some(Fate::Lost));
            self.targets.extract_if(self.own.., is_lost).for_each(drop);
        }
        for target in &self.targets {
            if let Target::Origin(position) = target
                && let Some(fate) = Fate::in_any(reports, position)
            {
                positions.remove(position, fate == Fate::Lost);
            }
        }
    }

    fn copies(&self, reports: &Reports, tables: &MetaState) -> Copies {
        let has_all = |store: &&StoreId| {
            !reports[*store].is_empty()
                && !self.region.is_some_and(|it| tables.has_no_data(it, **store))
                && self.targets.iter().all(|it| it.is_reached_by(**store, reports))
        };
        let holders = Vec::from_iter(reports.keys().filter(has_all));
        let is_local = holders.contains(&&self.local);
        Copies { is_local, others: holders.len() as u64 - u64::from(is_local), is_lost: false }
    }
}

/// The state of one `WAIT`.
struct Count<'a> {
    store: &'a RedisStore,
    /// Without the first deadline, which the wait may outlast.
    context: RequestContext,
    ranges: &'a WrittenRanges,
    /// The regions from before `written` was read.
    layout: Vec<RegionId>,
    written: Vec<Written>,
    reports: Reports,
    polls: SelectAll<BoxStream<'a, (StoreId, Option<Vec<RegionReport>>)>>,
    polled: BTreeSet<StoreId>,
}

impl Count<'_> {
    async fn next(&mut self) -> Option<(Copies, usize)> {
        // After a split or a merge, other regions have the writes. Until they answer, no copy counts.
        let layout = self.store.layout(self.ranges);
        if layout != self.layout
            && let Ok(written) = self.store.written(&self.context, self.ranges).await
        {
            (self.layout, self.written) = (layout.clone(), written);
        }
        // Replicas can be added or given up during the wait.
        for written in &self.written {
            for store in self.store.holders(written, &self.store.namespaces.tables()) {
                if self.polled.insert(store) {
                    self.polls.push(self.store.poll_reports(store));
                }
            }
        }
        let (store, regions) = self.polls.next().await?;
        let latest = self.reports.entry(store).or_default();
        if let Some(regions) = regions {
            *latest = regions;
        }
        let copies = if layout == self.layout { self.copies() } else { Copies::default() };
        Some((copies, self.polled.len() - self.reports.len()))
    }

    fn copies(&mut self) -> Copies {
        let (reports, positions) = (&self.reports, &self.ranges.positions);
        self.written.iter_mut().for_each(|it| it.settle(reports, positions));
        if positions.is_lost() {
            return Copies { is_lost: true, ..Copies::default() };
        }
        let least = |one: Copies, other: Copies| Copies {
            is_local: one.is_local && other.is_local,
            others: one.others.min(other.others),
            is_lost: false,
        };
        let tables = self.store.namespaces.tables();
        self.written.iter().map(|it| it.copies(reports, &tables)).reduce(least).unwrap_or_default()
    }
}

impl RedisStore {
    /// Polls the stores for the writes that this store has acknowledged in these ranges. The stream yields after each
    /// response or failure, with the number of stores that have yet to give their first. It never ends.
    pub(crate) async fn count_copies<'a>(
        &'a self,
        context: &'a RequestContext,
        ranges: &'a WrittenRanges,
    ) -> Result<impl Stream<Item = (Copies, usize)> + Send + 'a, Error> {
        let layout = self.layout(ranges);
        let written = self.written(context, ranges).await?;
        let (reports, polls, polled) = (Reports::new(), SelectAll::new(), BTreeSet::new());
        let context = RequestContext { deadline: None, ..context.clone() };
        let count = Count { store: self, context, ranges, layout, written, reports, polls, polled };
        Ok(stream::unfold(count, |mut count| async move { Some((count.next().await?, count)) }))
    }

    /// The regions that hold these ranges.
    fn layout(&self, ranges: &WrittenRanges) -> Vec<RegionId> {
        let (tables, mut regions) = (self.namespaces.tables(), Vec::new());
        for name in ranges.namespaces() {
            let rows = tables.namespace(name).into_iter().flat_map(|it| tables.shards_of(it));
            let rows = rows.filter(|it| ranges.overlaps(name, it.sharding(), &shards::span(it)));
            regions.extend(rows.map(|it| self.regions.region_of(it)));
        }
        regions
    }

    /// The targets that cover the writes that this store has acknowledged in these ranges.
    async fn written(
        &self,
        context: &RequestContext,
        ranges: &WrittenRanges,
    ) -> Result<Vec<Written>, Error> {
        let (mut written, mut replicas) = (Vec::new(), Vec::new());
        for name in ranges.namespaces() {
            let is_written = |shard: &NamespaceRow| {
                ranges.overlaps(name, shard.sharding(), &shards::span(shard))
            };
            // In a strong namespace, this waits until the replica has applied the writes.
            replicas.extend(
                self.keys.inspect_shards(context, name, Subject::Report, is_written).await?,
            );
        }
        let own_writes = context.positions();
        for (replica, row) in replicas {
            let row = &row;
            let local = StoreId::new(replica.store_id.into()).unwrap_or(self.store_id);
            let own = || self.regions.of_namespace(row).into_iter().map(|it| it.report()).collect();
            let (mut targets, is_placed) = (Vec::new(), row.region_id != 0);
            // That replica may not be the one that accepted the writes, or may have quarantined them.
            targets.extend(
                own_writes
                    .iter()
                    .filter(|it| it.namespace_id == row.id)
                    .copied()
                    .map(Target::Origin),
            );
            let own_count = targets.len();
            for region in replica.report.map_or_else(own, |report| vec![report]) {
                let reports =
                    region.namespaces.iter().filter(|it| it.namespace_id == shards::root_id(row));
                targets.extend(
                    reports.flat_map(|it| Target::of_replica(local, &region, it, is_placed)),
                );
            }
            let region = Some(self.regions.region_of(row));
            written.push(Written { local, targets, own: own_count, region, is_placed });
        }
        if written.is_empty() {
            let (local, targets) = (self.store_id, Vec::new());
            written.push(Written { local, targets, own: 0, region: None, is_placed: false });
        }
        Ok(written)
    }

    /// The stores that may hold these writes.
    fn holders(&self, written: &Written, tables: &MetaState) -> Vec<StoreId> {
        let mut stores = vec![written.local];
        if let Some(region) = written.region.filter(|_| written.is_placed) {
            stores.extend(tables.holders(region));
        } else {
            let everyone = self.store.context().cluster.others().into_iter().chain([self.store_id]);
            let is_given_up =
                |store| written.region.is_some_and(|it| tables.has_no_data(it, store));
            stores.extend(everyone.filter(|it| !is_given_up(*it)));
        }
        stores
    }

    /// Asks a store for its reports, with growing pauses. `None` is a failure.
    fn poll_reports(&self, store: StoreId) -> BoxStream<'_, (StoreId, Option<Vec<RegionReport>>)> {
        Box::pin(stream::unfold(Duration::ZERO, move |pause| async move {
            sleep(pause).await;
            let regions = self.stores.awaited_status(store).await.ok().map(|status| status.regions);
            Some(((store, regions), (2 * pause).clamp(FIRST_PAUSE, LONGEST_PAUSE)))
        }))
    }
}
