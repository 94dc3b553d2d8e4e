//! Read-only observer of mode switches on all stores' disks, and the final checks on them.
//!
//! An engine wrapper sees every batch before it is written. It thus observes each switch step as it takes effect,
//! together with the replica's data at that point.

use crate::crash_trigger::CrashTrigger;
use crate::invariants::merging::Seal;
use crate::invariants::sealed_alike::{self, Sealed};
use crate::invariants::{Findings, convergence, done_or_undone, one_mode};
use crate::invariants::{old_times, promises_bind, sealed_linearizable, survives_seals};
use crate::plan::Step;
use crate::process::Process;
use crate::store::EngineObserver;
use crate::trace::Trace;
use crate::workload::requests::number_of;
use crate::workload::switched::{SWITCHED, SwitchedLedger};
use crate::write_observer::replica_row;
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::convert;
use rdb_proto::raft::{InstallMark, OriginEntry, RegionDescriptor, RegionNamespaceRow, RegionRow};
use rdb_region::eventual::EventualState;
use rdb_region::layout;
use rdb_region::layout::eventual as eventual_layout;
use rdb_region::meta::{MetaState, shards};
use rdb_region::modes::RegionView;
use rdb_region::state::NamespaceState;
use rdb_server::peer::Peer;
use rdb_storage::{
    Engine, EngineStats, Family, KeyRange, Op, Scan, StorageError, View, WriteBatch,
};
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Record, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Counts of what the switch observer checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Switches {
    /// Regions that became eventual.
    pub opened: u64,
    /// Regions that became strong.
    pub sealed: u64,
    /// Seals for a removal.
    pub fenced: u64,
    /// Aborted seals.
    pub aborted: u64,
    /// Calls checked between a seal and the next eventual period.
    pub checked_calls: u64,

    /// Time from healing to the end of the last switch, in milliseconds.
    pub settled_ms: u64,
}

#[derive(Default)]
struct Observations {
    /// The key range of each region.
    regions: BTreeMap<RegionId, RegionDescriptor>,
    /// The shards that the switched namespace has had, by home region.
    shards: BTreeMap<RegionId, rdb_proto::raft::NamespaceRow>,
    modes: one_mode::Modes,
    sealed: BTreeMap<one_mode::EpochKey, Sealed>,
    corrupted: BTreeSet<StoreId>,
    /// For each region, the index of its last membership and the number of its retired stores.
    members: BTreeMap<RegionId, (u64, usize)>,
    count: Switches,
}

impl Observations {
    /// The id under which a region stores its rows and appears in receipts. Epochs are recorded under it.
    fn home(&self, region: RegionId) -> RegionId {
        self.regions
            .get(&region)
            .filter(|it| it.home_id != 0)
            .map_or(region, |it| RegionId(it.home_id))
    }
}

/// Observes the mode switches of one cluster.
#[derive(Clone)]
pub struct SwitchObserver {
    findings: Findings,
    trace: Trace,
    trigger: Arc<CrashTrigger>,
    observations: Arc<Mutex<Observations>>,
}

impl EngineObserver for SwitchObserver {
    fn engine(&self, store: StoreId, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        Arc::new(ObservedEngine { store, inner, observer: self.clone() })
    }
}

impl SwitchObserver {
    /// Creates an observer that reports violations to `findings` and switch steps to `trigger`.
    pub fn new(findings: Findings, trace: Trace, trigger: Arc<CrashTrigger>) -> SwitchObserver {
        SwitchObserver { findings, trace, trigger, observations: Arc::default() }
    }

    /// Records the descriptors of a store's regions.
    pub fn observe(&self, process: &Process) {
        let mut observations = self.observations.lock();
        for peer in process.core.manager().data_peers() {
            let regions = &mut observations.regions;
            regions.entry(peer.id()).or_insert_with(|| peer.descriptor().clone());
        }
        let tables = process.core.namespaces().tables();
        let rows = tables.namespace(SWITCHED).into_iter().flat_map(|root| tables.shards_of(root));
        for row in rows.filter(|row| shards::root_id(row) != row.id) {
            let home = observations.home(RegionId(row.region_id));
            let known = observations.shards.entry(home).or_insert_with(|| row.clone());
            // A shard only shrinks, and this store's tables may lag.
            if shards::range(row).end.is_some_and(|end| shards::range(known).contains(&end)) {
                known.clone_from(row);
            }
        }
    }

    /// Records that a store's disk is corrupted, so it may be unable to keep its promises.
    pub fn corrupted(&self, store: StoreId) {
        self.observations.lock().corrupted.insert(store);
    }

    /// Records that the corrupted disk was replaced.
    pub fn repaired(&self, store: StoreId) {
        self.observations.lock().corrupted.remove(&store);
    }

    /// Checks a replica that is about to install a snapshot. `before` is its current state.
    fn replaced(&self, store: StoreId, region: RegionId, before: &dyn View) -> Option<()> {
        let observations = self.observations.lock();
        if observations.corrupted.contains(&store) {
            return None;
        }
        let rows = KeyRange::prefix(&layout::region(region));
        for (key, row) in before.scan(Family::Region, &rows, false).flatten() {
            let (Some(namespace), Some(state)) = (layout::namespace_of(&key), decode_state(row))
            else {
                continue;
            };
            let region = observations.home(region);
            let scope = (region, namespace, state.epoch.0 + 1);
            let (Some(sealing), Some(sealed)) = (&state.sealing, observations.sealed.get(&scope))
            else {
                continue;
            };
            if sealing.participants.contains(&store) {
                let held = EventualState::load(region, namespace, before).ok()?;
                let at = (region, namespace);
                let verdict = promises_bind::check(store, at, &held.vector, &sealed.fence);
                self.findings.check(promises_bind::NAME, verdict);
            }
        }
        Some(())
    }

    /// Checks an entry that is about to be appended to an origin log. `before` is the replica's current state.
    fn entry(&self, store: StoreId, before: &dyn View, key: &[u8], value: &[u8]) -> Option<()> {
        let (region, namespace, dot) = eventual_layout::entry_of(key)?;
        let entry = OriginEntry::decode(value).ok()?;
        if entry.filler_from > 0 {
            return Some(());
        }
        let row = layout::region_namespace(region, namespace);
        let state = decode_state(before.get(Family::Region, &row).ok()??)?;
        let (epoch, sealed) = (Epoch(entry.epoch), state.last_seal());
        let verdict = old_times::check(store, (region, namespace), dot, epoch, sealed);
        self.findings.check(old_times::NAME, verdict);
        Some(())
    }

    /// Detects a membership change in a region row that is about to be written.
    fn members(&self, region: RegionId, row: &[u8]) -> Option<()> {
        let row = RegionRow::decode(row).ok()?;
        let now = (row.membership?.log_id?.index, row.retired.len());
        let mut observations = self.observations.lock();
        let known = observations.members.entry(region).or_insert(now);
        if now > *known {
            *known = now;
            self.trigger.stepped(Step::MembersChanged, region);
        }
        Some(())
    }

    /// Returns counts of what has been checked.
    pub fn switches(&self) -> Switches {
        self.observations.lock().count
    }

    /// Returns each region's seals of a namespace, in order.
    pub fn seals(&self, namespace: NamespaceId) -> BTreeMap<RegionId, Vec<Seal>> {
        let mut seals: BTreeMap<RegionId, Vec<Seal>> = BTreeMap::new();
        let observations = self.observations.lock();
        for ((region, sealed_namespace, _), sealed) in &observations.sealed {
            if *sealed_namespace == namespace {
                seals.entry(*region).or_default().push((sealed.at_ms, sealed.participants.clone()));
            }
        }
        seals
    }

    /// Checks a namespace row that is about to be written. `before` is the replica's current state, including the old
    /// row.
    fn step(
        &self,
        store: StoreId,
        (region, namespace): (RegionId, NamespaceId),
        before: &dyn View,
        row: &[u8],
    ) -> Result<(), StorageError> {
        let Some(new) = decode_state(row) else {
            return Ok(());
        };
        let key = layout::region_namespace(region, namespace);
        let old = before.get(Family::Region, &key)?.and_then(decode_state);
        if old.as_ref().is_some_and(|old| old.epoch == new.epoch) {
            return Ok(());
        }
        let home = self.observations.lock().home(region);
        let scope = (home, namespace, new.epoch.0);
        let epoch_mode = one_mode::EpochMode { mode: new.mode, sealing: new.sealing.is_some() };
        let mut observations = self.observations.lock();
        let first = match observations.modes.record(scope, epoch_mode, store) {
            Ok(first) => first,
            Err(why) => {
                self.findings.report(one_mode::NAME, why);
                return Ok(());
            }
        };
        let Some(old) = old else { return Ok(()) };
        // A seal that reopens the namespace takes two epochs.
        let is_seal = new.last_seal().0 == old.epoch.0 + 1;
        let is_reopened = is_seal && new.epoch.0 == old.epoch.0 + 2;
        if old.epoch.0 + 1 != new.epoch.0 && !is_reopened {
            return Ok(());
        }
        if first {
            let count = &mut observations.count;
            let step = match (old.mode, new.mode, &old.sealing) {
                _ if is_reopened => {
                    count.fenced += 1;
                    Step::Sealed
                }
                (Mode::Strong, Mode::Eventual, _) => {
                    count.opened += 1;
                    Step::Opened
                }
                (_, Mode::Strong, _) => {
                    count.sealed += 1;
                    Step::Sealed
                }
                (_, _, Some(_)) => {
                    count.aborted += 1;
                    Step::Aborted
                }
                (_, _, None) => Step::Begun,
            };
            self.trigger.stepped(step, region);
            self.trace.record(format_args!(
                "store {store}: region {region}, namespace {namespace}: epoch {}, {}{}",
                new.epoch,
                new.mode,
                if epoch_mode.sealing { ", sealing" } else { "" }
            ));
        }
        if is_seal && let Some(sealing) = &old.sealing {
            let held = EventualState::load(home, namespace, before)?;
            let Some(descriptor) = observations.regions.get(&region) else {
                return Ok(());
            };
            let records =
                in_range(before, &held_range(descriptor, namespace), |record| new.counts(record))?;
            let records = convergence::comparable(records, old.last_seal());
            let fence = new.fences.last().map(|fence| fence.vector.clone());
            let scope = (home, namespace, new.last_seal().0);
            let sealed = observations.sealed.entry(scope).or_insert_with(|| Sealed {
                by: store,
                fence: fence.unwrap_or_default(),
                participants: sealing.participants.clone(),
                records: records.clone(),
                at_ms: self.trace.now_ms(),
            });
            let verdict = sealed_alike::check(store, &held.vector, &records, sealed);
            self.findings.check(sealed_alike::NAME, verdict);
        }
        Ok(())
    }

    /// Whether any store holds back another's writes to the switched namespace because of their timestamps.
    pub fn is_held(running: &[(StoreId, Process)]) -> bool {
        running.iter().any(|(_, process)| {
            let tables = process.core.namespaces().tables();
            let id = tables.namespace(SWITCHED).map(|row| NamespaceId(row.id));
            let peers = process.core.manager().data_peers();
            let mut held = peers.iter().flat_map(|peer| peer.eventual().held());
            held.any(|((namespace, _), _)| Some(namespace) == id)
        })
    }

    /// Returns why the switched namespace has not reached its target mode everywhere, or `None` if it has.
    pub fn unsettled(&self, running: &[(StoreId, Process)], stores: usize) -> Option<String> {
        if running.len() < stores {
            return Some("a store is down".to_owned());
        }
        let mut wanted: Option<(i32, u64)> = None;
        for (store, process) in running {
            let tables = process.core.namespaces().tables();
            let Some(row) = tables.namespace(SWITCHED) else {
                return Some(format!("store {store} does not know the namespace"));
            };
            let known = tables.stores.get(store).map(|row| &row.declared);
            if known.is_none_or(|known| *known != process.core.manager().declared()) {
                return Some(format!("store {store} has not reported the mode in its config file"));
            }
            if row.settled_attempt != row.attempt {
                return Some(format!(
                    "attempt {} has not ended: {}",
                    row.attempt,
                    progress(running, NamespaceId(row.id), row.target, row.attempt)
                ));
            }
            if *wanted.get_or_insert((row.target, row.attempt)) != (row.target, row.attempt) {
                return Some(format!("store {store} has different cluster tables"));
            }
            let namespace = NamespaceId(row.id);
            for peer in process.core.manager().data_peers() {
                let followed = peer.cell().with(|summary| {
                    let state = summary.namespaces.get(&namespace)?;
                    let is_at_target = summary.resync_reason.is_none()
                        && state.sealing.is_none()
                        && convert::mode_to_wire(state.mode) == row.target
                        && state.attempt >= row.attempt;
                    (!is_at_target).then(|| {
                        format!(
                            "store {store} has region {} as {}{} by attempt {} of {}{}",
                            peer.id(),
                            state.mode,
                            if state.sealing.is_some() { ", sealing," } else { "" },
                            state.attempt,
                            row.attempt,
                            summary.resync_reason.as_deref().unwrap_or_default()
                        )
                    })
                });
                if followed.is_some() {
                    return followed;
                }
            }
        }
        None
    }

    /// Records the time from healing to the end of the last switch, or why it did not end.
    pub fn settled(&self, after_ms: u64, why: Option<&str>) {
        self.observations.lock().count.settled_ms = after_ms;
        self.findings.check(done_or_undone::NAME, done_or_undone::check(why));
    }

    /// Checks the history of the switched namespace against its seals. Records with a TTL may have expired by `now_ms`.
    pub fn check_history(&self, tables: &MetaState, ledger: &SwitchedLedger, now_ms: u64) {
        let Some(root) = tables.namespace(SWITCHED) else { return };
        let mut observations = self.observations.lock();
        // The map no longer has the shards that were merged.
        let past = observations.shards.clone();
        let mut rows = BTreeMap::from_iter(past.iter().map(|(home, row)| (*home, row)));
        for row in tables.shards_of(root) {
            rows.insert(observations.home(rdb_region::placement::own_region(row)), row);
        }
        let row_in = |region| *rows.get(&region).unwrap_or(&root);
        for (scope, mode, wrote, store) in ledger.receipts() {
            let scope = (scope.0, NamespaceId(row_in(scope.0).id), scope.1);
            let verdict = observations.modes.served(scope, mode, wrote, store);
            self.findings.check(one_mode::NAME, verdict);
        }
        let mut before: BTreeMap<RegionId, u64> = BTreeMap::new();
        for ((region, sealed_namespace, epoch), sealed) in &observations.sealed {
            if sealed_namespace.0 != row_in(*region).id {
                continue;
            }
            let last = before.insert(*region, *epoch).unwrap_or(0);
            ledger.with(|acked, writes, _| {
                let scope = (*region, *epoch, last);
                // A split may have moved the other keys.
                let kept = shards::range(row_in(*region));
                let acked =
                    Vec::from_iter(acked.iter().filter(|it| kept.contains(&it.key)).cloned());
                let verdict =
                    survives_seals::check(scope, sealed, &acked, SWITCHED, writes, now_ms);
                self.findings.check(survives_seals::NAME, verdict);
            });
        }
        let mut checked_calls = 0;
        for (region, epoch) in ledger.strong_periods() {
            let namespace = NamespaceId(row_in(region).id);
            let sealed = observations.sealed.get(&(region, namespace, epoch));
            // A new namespace starts empty. Every other strong period starts with a seal or a split.
            if sealed.is_none() && (epoch > 1 || namespace.0 != root.id) {
                continue;
            }
            let initial = |key: &Bytes| {
                let record = sealed?.records.get(key)?;
                Some(number_of(&record.value))
            };
            ledger.with(|_, _, calls| {
                match sealed_linearizable::check((region, epoch), calls, initial) {
                    Ok(calls) => checked_calls += calls as u64,
                    Err(why) => self.findings.report(sealed_linearizable::NAME, why),
                }
            });
        }
        observations.count.checked_calls = checked_calls;
    }
}

fn decode_state(row: impl Buf) -> Option<NamespaceState> {
    NamespaceState::from_row(&RegionNamespaceRow::decode(row).ok()?)
}

/// Describes the progress of a switch, as reported by the region leaders.
fn progress(
    running: &[(StoreId, Process)],
    namespace: NamespaceId,
    target: i32,
    attempt: u64,
) -> String {
    let reports: Vec<_> = running
        .iter()
        .flat_map(|(_, process)| process.core.manager().data_peers())
        .map(|peer| peer.report())
        .collect();
    let mut pending: Vec<String> = Vec::new();
    for report in &reports {
        for namespace_report in report
            .namespaces
            .iter()
            .filter(|namespace_report| namespace_report.namespace_id == namespace.0)
        {
            let view = RegionView {
                mode: namespace_report.mode,
                attempt: namespace_report.attempt,
                sealing: namespace_report.sealing,
                ..RegionView::default()
            };
            if !view.followed(target, attempt)
                && let Some(progress) = &namespace_report.progress
            {
                pending.push(format!("region {}: {progress:?}", report.region_id));
            }
        }
    }
    pending.join("; ")
}

/// The part of a namespace that lies in a region.
pub(crate) fn held_range(descriptor: &RegionDescriptor, namespace: NamespaceId) -> KeyRange {
    let whole = KeyRange {
        start: GlobalKey::namespace_start(namespace),
        end: GlobalKey::namespace_end(namespace),
    };
    layout::intersect(descriptor, &whole)
}

/// Reads the records in `range` that satisfy `counts`, by user key.
fn in_range(
    disk: &dyn View,
    range: &KeyRange,
    counts: impl Fn(&Record) -> bool,
) -> Result<BTreeMap<Bytes, Record>, StorageError> {
    let mut records = BTreeMap::new();
    for item in disk.scan(Family::Data, range, false) {
        let (key, value) = item?;
        let record = Record::decode(value)
            .map_err(|error| StorageError::corruption("a record", error.to_string()))?;
        if let Some(global) = GlobalKey::from_bytes(key).filter(|_| counts(&record)) {
            records.insert(global.user_key(), record);
        }
    }
    Ok(records)
}

pub(crate) fn live_records(
    peer: &Peer,
    namespace: NamespaceId,
    disk: &dyn View,
) -> Result<BTreeMap<Bytes, Record>, StorageError> {
    let Some(state) = peer.cell().with(|it| it.namespaces.get(&namespace).cloned()) else {
        return Ok(BTreeMap::new());
    };
    let held = held_range(peer.descriptor(), namespace);
    let local = peer.eventual().state(namespace);
    in_range(disk, &held, |record| match state.mode {
        Mode::Strong => state.counts(record),
        Mode::Eventual => local.is_live(record),
    })
}

/// An engine wrapper that shows each batch to the observer.
struct ObservedEngine {
    store: StoreId,
    inner: Arc<dyn Engine>,
    observer: SwitchObserver,
}

impl View for ObservedEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.inner.scan(family, range, reverse)
    }
}

impl Engine for ObservedEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        for op in batch.ops() {
            if let Some(descriptor) = replica_row(op).and_then(|(_, row)| row.descriptor) {
                self.observer
                    .observations
                    .lock()
                    .regions
                    .insert(RegionId(descriptor.id), descriptor);
            }
        }
        for op in batch.ops() {
            if let Op::Put { family: Family::OriginLog, key, value } = op {
                self.observer.entry(self.store, self, key, value);
            }
            if let Op::Put { family: Family::Region, key, value } = op
                && key.get(..8) == Some(&[0; 8])
                && let Ok(mark) = InstallMark::decode(value)
                && let Some(region) = installed(key, &mark)
            {
                self.observer.replaced(self.store, region, self);
            }
            if let Op::Put { family: Family::Region, key, value } = op
                && key.len() == 12
                && let (Some(region), Some(namespace)) = (region_of(key), layout::namespace_of(key))
            {
                // Ignore read errors, which come from injected corruption.
                let _ = self.observer.step(self.store, (region, namespace), self, value);
            }
            if let Op::Put { family: Family::Region, key, value } = op
                && let Some(region) = region_of(key).filter(|_| key.len() == 8)
            {
                self.observer.members(region, value);
            }
        }
        self.inner.write(batch)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.inner.sync()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.inner.snapshot()
    }

    fn snapshot_without_logs(&self) -> Arc<dyn View> {
        self.inner.snapshot_without_logs()
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }
}

/// Returns the region of a snapshot install marker, or `None` for any other row.
fn installed(key: &[u8], mark: &InstallMark) -> Option<RegionId> {
    mark.meta.as_ref()?;
    let region = RegionId(mark.slot & !(1 << 63));
    (*key == rdb_runtime::store_keys::installing(region)).then_some(region)
}

fn region_of(key: &[u8]) -> Option<RegionId> {
    let id = key.get(..8)?.try_into().ok().map(u64::from_be_bytes)?;
    (id > 0).then_some(RegionId(id))
}
