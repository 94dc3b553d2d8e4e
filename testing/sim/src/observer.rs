//! Read-only observer of all stores' disks, status reports and Raft messages.
//!
//! It checks the invariants that need no client history.

use crate::invariants::{
    Findings, applied, committed, digests, nothing_to_repair, one_leader, sane_time,
};
use crate::network::{Answer, Envelope, Tap};
use crate::trace::Trace;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{self, peer_request, peer_response};
use rdb_region::state::NamespaceState;
use rdb_server::peer::Peer;
use rdb_server::store::StoreCore;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{Digest, GlobalKey, Mode, NamespaceId, Record, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Time for a slow disk to purge the log below an installed snapshot.
const PURGED_WITHIN_MS: u64 = 3_000;

#[derive(Default)]
struct Observations {
    leaders: one_leader::Leaders,
    committed: committed::Committed,
    applied: applied::Applied,
    digests: digests::Digests,
    clocks: sane_time::ClockReadings,
    snapshots: usize,
    /// The highest commit index of each region on any store.
    known_committed: BTreeMap<RegionId, u64>,
    /// The last log index compared for each replica.
    compared: BTreeMap<(StoreId, RegionId), u64>,
    /// For each replica, the number of snapshot installs begun or finished, and the time of its last change in
    /// milliseconds.
    installs: BTreeMap<(StoreId, RegionId), (u64, u64)>,
}

/// Observes the Raft state of one cluster.
#[derive(Clone)]
pub struct Observer {
    findings: Findings,
    trace: Trace,
    observations: Arc<Mutex<Observations>>,
}

/// Counts of what the observer checked. A run with no activity proves nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Terms whose leader was observed.
    pub leaders: usize,
    /// Committed entries.
    pub entries: usize,
    /// Digests compared at an applied index.
    pub digests: usize,
    /// Snapshots that a follower reported as installed.
    pub snapshots: usize,
}

impl Observer {
    /// Creates an observer that reports to `findings` and reads the time from `trace`.
    pub fn new(findings: Findings, trace: Trace) -> Observer {
        Observer { findings, trace, observations: Arc::default() }
    }

    /// Returns counts of what has been checked.
    pub fn coverage(&self) -> Coverage {
        let observations = self.observations.lock();
        Coverage {
            leaders: observations.leaders.count(),
            entries: observations.committed.count(),
            digests: observations.digests.count(),
            snapshots: observations.snapshots,
        }
    }

    /// Records that a store restarted from its disk.
    pub fn restarted(&self, store: StoreId) {
        let mut observations = self.observations.lock();
        observations.applied.restarted(store);
        observations.compared.retain(|(owner, _), _| *owner != store);
        observations.installs.retain(|(owner, _), _| *owner != store);
    }

    /// Records a store's clock at simulated time `now_ms`. Call it for all stores before checking any.
    pub fn clock(&self, store: StoreId, core: &StoreCore, now_ms: u64) {
        let clock = &core.manager().context().clock;
        let mut observations = self.observations.lock();
        observations.clocks.record(store, clock.unix_ms(), now_ms);
    }

    /// Records a store's commit indexes. Call it for all stores before checking any.
    pub fn commits(&self, core: &StoreCore) {
        let mut observations = self.observations.lock();
        for peer in core.manager().peers() {
            let known = observations.known_committed.entry(peer.id()).or_default();
            *known = peer.position().commit_index.max(*known);
        }
    }

    /// Checks a running store. `disk` includes its unsynced writes.
    pub fn observe(&self, store: StoreId, core: &StoreCore, disk: &dyn View) {
        let verdict = nothing_to_repair::check(store, core.metrics().repairs());
        self.findings.check(nothing_to_repair::NAME, verdict);
        for peer in core.manager().peers() {
            self.check_replica(store, &peer, disk);
        }
    }

    fn check_replica(&self, store: StoreId, peer: &Peer, disk: &dyn View) {
        let (region, position) = (peer.id(), peer.position());
        let applied_index = peer.cell().applied_index();
        let mut observations = self.observations.lock();
        let observations = &mut *observations;
        if position.leader == Some(store) {
            let verdict = observations.leaders.record(region, position.term, store);
            self.findings.check(one_leader::NAME, verdict);
        }
        // Use the highest commit index of any store. This store's own may lag its applied index, because it is
        // published only after a log sync, and a snapshot resync comes from another store's log.
        let known = observations.known_committed.get(&region).copied();
        let committed = known.unwrap_or(0).max(position.commit_index);
        // A replica that has just opened has not published a commit index yet.
        if position.term > 0 {
            let verdict = observations.applied.record(store, region, applied_index, committed);
            self.findings.check(applied::NAME, verdict);
        }
        let last_timestamp = peer.cell().with(|summary| summary.last_timestamp);
        let verdict = observations.clocks.applied(store, region, last_timestamp);
        self.findings.check(sane_time::NAME, verdict);
        let (index, namespaces) = peer.cell().with(|summary| {
            let digests = summary.namespaces.iter();
            let digests: Vec<_> = strong(digests).collect();
            (summary.applied_index, digests)
        });
        for (namespace, digest) in namespaces {
            let verdict = observations.digests.record(region, index, namespace, digest, store);
            self.findings.check(digests::NAME, verdict);
        }
        let checkpoints = peer.cell().with(|summary| summary.checkpoints.clone());
        for ((namespace, _), taken) in checkpoints.iter() {
            let (index, digest) = (taken.applied_index, taken.digest);
            let verdict = observations.digests.record(region, index, *namespace, digest, store);
            self.findings.check(digests::NAME, verdict);
        }
        // Entries that a snapshot replaced stay in the log until they are purged, shortly after. Compare the remaining
        // log again after that.
        let now_ms = self.trace.now_ms();
        let installs = peer.cell().with(|summary| summary.installs);
        let known = observations.installs.entry((store, region)).or_insert((installs, now_ms));
        if known.0 != installs {
            *known = (installs, now_ms);
            observations.compared.remove(&(store, region));
        }
        if installs > 0 && now_ms - known.1 < PURGED_WITHIN_MS {
            return;
        }
        let from = observations.compared.get(&(store, region)).copied().unwrap_or(0);
        // An apply is written after its entries, so the disk matches the log up to the applied index. Beyond it, the
        // disk may still hold an entry whose replacement is in flight.
        let through = applied_index;
        if let Err(error) = compare(&mut observations.committed, disk, store, region, from, through)
            .map(|verdict| self.findings.check(committed::NAME, verdict))
        {
            self.findings.report(committed::NAME, format!("store {store}: {error}"));
        }
        observations.compared.insert((store, region), through);
        let terms = terms_from(disk, region, through);
        if !terms.is_sorted() {
            let why =
                format!("store {store} has {terms:?} from entry {through} of region {region}");
            self.findings.report("the terms in a log never decrease", why);
        }
    }

    /// Checks a store's digests against its records. The cluster must be idle.
    pub fn recount(&self, store: StoreId, core: &StoreCore, disk: &dyn View) {
        for peer in core.manager().peers() {
            let states = peer.cell().with(|summary| summary.namespaces.clone());
            let range = rdb_region::layout::data_range(peer.descriptor());
            match count(disk, &range, &states) {
                Ok(mut counted) => {
                    for (namespace, maintained) in strong(states.iter()) {
                        let computed = counted.remove(&namespace).unwrap_or_default();
                        let verdict =
                            digests::agree(store, peer.id(), namespace, maintained, computed);
                        self.findings.check(digests::NAME, verdict);
                    }
                }
                Err(why) => self.findings.report(digests::NAME, format!("store {store}: {why}")),
            }
        }
    }
}

/// Selects the digests of strong namespaces. Those of eventual namespaces do not follow from the Raft log.
fn strong<'a>(
    states: impl Iterator<Item = (&'a NamespaceId, &'a NamespaceState)>,
) -> impl Iterator<Item = (NamespaceId, Digest)> {
    states
        .filter(|(_, state)| state.mode == Mode::Strong)
        .map(|(namespace, state)| (*namespace, state.digest))
}

fn log_range(region: RegionId, start: u64, end: u64) -> KeyRange {
    let key = |index: u64| Bytes::from([region.0.to_be_bytes(), index.to_be_bytes()].concat());
    KeyRange::new(key(start), key(end))
}

fn terms_from(disk: &dyn View, region: RegionId, index: u64) -> Vec<u64> {
    let rows = disk.scan(Family::RaftLog, &log_range(region, index, u64::MAX), false).flatten();
    rows.filter_map(|(_, value)| Some(raft::Entry::decode(value).ok()?.log_id?.term)).collect()
}

/// Compares a store's entries after `from` and through `through` with the known committed ones. The outer error is a
/// failed read.
fn compare(
    committed: &mut committed::Committed,
    disk: &dyn View,
    store: StoreId,
    region: RegionId,
    from: u64,
    through: u64,
) -> Result<Result<(), String>, StorageError> {
    if through <= from {
        return Ok(Ok(()));
    }
    let range = log_range(region, from + 1, through + 1);
    for item in disk.scan(Family::RaftLog, &range, false) {
        let (_, value) = item?;
        let entry = raft::Entry::decode(value.clone())
            .map_err(|error| StorageError::corruption("the log", error.to_string()))?;
        let id = entry.log_id.unwrap_or_default();
        let content = xxh3_64(&value);
        if let Err(why) = committed.record(region, id.index, id.term, content, store) {
            return Ok(Err(why));
        }
    }
    Ok(Ok(()))
}

/// Computes digests of the live records. Dead records of an eventual period may remain on disk for a while.
fn count(
    disk: &dyn View,
    range: &KeyRange,
    states: &BTreeMap<NamespaceId, NamespaceState>,
) -> Result<BTreeMap<NamespaceId, Digest>, String> {
    let mut counted: BTreeMap<NamespaceId, Digest> = BTreeMap::new();
    for item in disk.scan(Family::Data, range, false) {
        let (key, value) = item.map_err(|error| error.to_string())?;
        let record = Record::decode(value).map_err(|error| error.to_string())?;
        let global = GlobalKey::from_bytes(key.clone())
            .ok_or_else(|| format!("{} is not a valid key", key.escape_ascii()))?;
        let namespace = global.namespace();
        let state = states.get(&namespace);
        if state.is_none_or(|state| state.counts(&record)) {
            let digest = counted.entry(namespace).or_default();
            digest.add(&global.user_key(), &record);
        }
    }
    Ok(counted)
}

impl Tap for Observer {
    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        if let peer_request::Body::Append(append) = &envelope.body
            && let Some(vote) = &append.vote
        {
            let verdict =
                self.observations.lock().leaders.record(envelope.region, vote.term, envelope.from);
            self.findings.check(one_leader::NAME, verdict);
        }
        None
    }

    fn answer(&self, _: &Envelope, answer: &mut Answer) {
        if let Ok(peer_response::Body::SnapshotChunk(reply)) = answer {
            self.observations.lock().snapshots += usize::from(reply.installed);
        }
    }
}
