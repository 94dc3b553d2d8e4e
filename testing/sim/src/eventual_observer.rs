//! Read-only observer of the durable state and messages of eventual namespaces.
//!
//! It checks the invariants that need no client history, and compares all replicas at the end of a run.

use crate::clock::EPOCH_MS;
use crate::disk::Disk;
use crate::invariants::{Findings, clocks_bounded, convergence, entries_fixed, synced_first};
use crate::network::{Answer, Envelope, Tap};
use crate::process::Process;
use crate::trace::Trace;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::convert::vector;
use rdb_proto::raft::{self, OriginEntry, peer_request, peer_response};
use rdb_region::eventual::EventualState;
use rdb_region::layout::eventual as layout;
use rdb_region::layout::region_namespace;
use rdb_runtime::store_keys;
use rdb_server::peer::Peer;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::collection::Kind;
use rdb_types::{
    Digest, Epoch, GlobalKey, Mode, NamespaceId, Record, RegionId, StoreId, Timestamp,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

#[derive(Default)]
struct Observations {
    entries: entries_fixed::Entries,
    reported: convergence::Reported,
    /// The last sequence number checked in each log on each disk.
    checked_through: BTreeMap<(StoreId, entries_fixed::Log), u64>,
}

/// Counts of what the eventual observer checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventualCoverage {
    /// Entries of origin logs.
    pub entries: usize,
    /// Digests reported for a version vector.
    pub digests: usize,
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Replicas that could not converge because an isolated store wrote with a skewed clock.
    pub held: usize,
    /// Time from healing until all replicas were equal, in milliseconds.
    pub converged_ms: u64,
}

/// Observes the eventual namespaces of one cluster.
#[derive(Clone)]
pub struct EventualObserver {
    findings: Findings,
    trace: Trace,
    disks: Arc<BTreeMap<StoreId, Arc<Disk>>>,
    /// The id under which each region stores its rows.
    homes: Arc<Mutex<BTreeMap<RegionId, RegionId>>>,
    observations: Arc<Mutex<Observations>>,
}

/// The eventual namespaces of a region.
fn eventual_namespaces(peer: &Peer) -> Vec<NamespaceId> {
    peer.cell().with(|summary| {
        let all = summary.namespaces.iter();
        let eventual = all.filter(|(_, state)| state.mode == Mode::Eventual);
        eventual.map(|(namespace, _)| *namespace).collect()
    })
}

impl EventualObserver {
    /// Creates an observer that reports to `findings`.
    pub fn new(
        findings: Findings,
        trace: Trace,
        disks: BTreeMap<StoreId, Arc<Disk>>,
    ) -> EventualObserver {
        EventualObserver {
            findings,
            trace,
            disks: Arc::new(disks),
            homes: Arc::default(),
            observations: Arc::default(),
        }
    }

    /// Returns counts of what has been checked.
    pub fn coverage(&self) -> EventualCoverage {
        let observations = self.observations.lock();
        EventualCoverage {
            entries: observations.entries.count(),
            digests: observations.reported.count(),
            ..EventualCoverage::default()
        }
    }

    fn durable(&self, store: StoreId) -> Option<Arc<dyn View>> {
        Some(self.disks.get(&store)?.engine.durable())
    }

    fn now_ms(&self) -> u64 {
        EPOCH_MS + self.trace.now_ms()
    }

    /// Checks a store's durable state. `most_clocks_correct` means that a majority of the clocks was never wrong.
    pub fn observe(&self, store: StoreId, process: &Process, most_clocks_correct: bool) {
        let Some(disk) = self.durable(store) else {
            return;
        };
        for peer in process.core.manager().data_peers() {
            self.homes.lock().insert(peer.id(), peer.home());
            // During a snapshot resync some rows are the source's. Nothing relies on them, because a restart would
            // finish the resync first.
            let resyncing = disk.get(Family::Region, &store_keys::installing(peer.id()));
            if matches!(resyncing, Ok(Some(_))) {
                continue;
            }
            for namespace in eventual_namespaces(&peer) {
                let scope = (peer.home(), namespace);
                if let Err(error) =
                    self.check_replica(store, scope, disk.as_ref(), most_clocks_correct)
                {
                    let why = format!("store {store}: {error}");
                    self.findings.report(entries_fixed::NAME, why);
                }
            }
        }
    }

    fn check_replica(
        &self,
        store: StoreId,
        (region, namespace): (RegionId, NamespaceId),
        disk: &dyn View,
        most_clocks_correct: bool,
    ) -> Result<(), StorageError> {
        let state = EventualState::load(region, namespace, disk)?;
        let mut observations = self.observations.lock();
        let observations = &mut *observations;
        for (origin, last) in state.vector.iter() {
            let log = (region, namespace, origin, state.last_seal.0);
            let checked_through = observations.checked_through.entry((store, log)).or_default();
            // Writes that arrived by sync or snapshot have no local log entries.
            *checked_through = (*checked_through).max(state.truncated.get(origin));
            let range = layout::entries(region, namespace, origin, *checked_through + 1, last);
            for item in disk.scan(Family::OriginLog, &range, false) {
                let (_, value) = item?;
                let entry = decode(&value)?;
                let first = match entry.filler_from {
                    0 => entry.sequence,
                    from => from,
                };
                let verdict = entries_fixed::follows(store, log, *checked_through, first);
                self.findings.check(entries_fixed::GAPS, verdict);
                *checked_through = entry.sequence;
                let scope = format!("on the disk of store {store}");
                let verdict =
                    observations.entries.record(log, entry.sequence, xxh3_64(&value), &scope);
                self.findings.check(entries_fixed::NAME, verdict);
                if most_clocks_correct {
                    let timestamp = Timestamp(entry.timestamp);
                    let verdict = clocks_bounded::check(store, origin, timestamp, self.now_ms());
                    self.findings.check(clocks_bounded::NAME, verdict);
                }
            }
            if *checked_through < last {
                let verdict = entries_fixed::follows(store, log, *checked_through, last + 1);
                self.findings.check(entries_fixed::GAPS, verdict);
                *checked_through = last;
            }
        }
        Ok(())
    }

    /// Returns why the replicas still differ, or `None` if they are equal, and the number of held streams.
    ///
    /// Held streams are counted only if `skewed` says that skewed clocks explain them.
    pub fn differing(
        &self,
        running: &[(StoreId, Process)],
        stores: usize,
        skewed: bool,
    ) -> (Option<String>, usize) {
        let mut first: BTreeMap<(RegionId, NamespaceId), (StoreId, Arc<EventualState>)> =
            BTreeMap::new();
        let (mut why, mut held_count) = (None, 0);
        if running.len() < stores {
            return (Some("a store is down".to_owned()), 0);
        }
        for (store, process) in running {
            for peer in process.core.manager().data_peers() {
                let held = peer.eventual().held();
                for namespace in eventual_namespaces(&peer) {
                    if skewed && held.keys().any(|(held_namespace, _)| *held_namespace == namespace)
                    {
                        held_count += 1;
                    }
                    let state = peer.eventual().state(namespace);
                    let scope = (peer.home(), namespace);
                    match first.get(&scope) {
                        None => {
                            first.insert(scope, (*store, state));
                        }
                        Some((other, known))
                            if known.vector != state.vector || !state.partial.is_empty() =>
                        {
                            why = Some(format!(
                                "namespace {namespace} of region {}: store {other} has {}, store {store} {}{}{}",
                                scope.0,
                                known.vector,
                                state.vector,
                                if held.is_empty() { "" } else { ", a stream is held" },
                                if state.partial.is_empty() {
                                    ""
                                } else {
                                    ", an anti-entropy sync is in progress"
                                },
                            ));
                        }
                        Some(_) => {}
                    }
                }
            }
        }
        (why, held_count)
    }

    /// Compares the contents of all replicas. The cluster must be idle, and all vectors equal.
    pub fn compare(&self, running: &[(StoreId, Process)]) {
        let mut all: BTreeMap<_, (StoreId, BTreeMap<Bytes, Record>)> = BTreeMap::new();
        let mut seals = BTreeMap::new();
        // A record counts as expired if any replica has expired it.
        let mut expired_through: BTreeMap<(RegionId, NamespaceId), u64> = BTreeMap::new();
        for (_, process) in running {
            for peer in process.core.manager().data_peers() {
                for namespace in eventual_namespaces(&peer) {
                    let through = peer.eventual().state(namespace).expired_through_ms;
                    let latest = expired_through.entry((peer.home(), namespace)).or_default();
                    *latest = (*latest).max(through);
                }
            }
        }
        for (store, process) in running {
            let Some(disk) = self.disks.get(store) else {
                continue;
            };
            for peer in process.core.manager().data_peers() {
                for namespace in eventual_namespaces(&peer) {
                    let scope = (peer.home(), namespace);
                    let through_ms = expired_through.get(&scope).copied().unwrap_or(0);
                    let last_seal =
                        peer.cell().with(|it| Some(it.namespaces.get(&namespace)?.last_seal()));
                    let last_seal = *seals.entry(scope).or_insert(last_seal.unwrap_or(Epoch(0)));
                    let rows = match self.count(*store, &peer, namespace, disk.engine.as_ref()) {
                        Ok(rows) => convergence::comparable(rows, last_seal),
                        Err(why) => {
                            self.findings
                                .report(convergence::NAME, format!("store {store}: {why}"));
                            continue;
                        }
                    };
                    let live: BTreeMap<Bytes, Record> = rows
                        .into_iter()
                        .filter(|(_, record)| record.is_counted(through_ms))
                        .collect();

                    let state = peer.eventual().state(namespace);
                    if state.unswept_rows > 0 {
                        continue;
                    }
                    // An idle store still writes when it finalizes the expiry of a collection.
                    let version = (scope, state.has_merged.then(|| state.vector.to_string()));
                    match all.get(&version) {
                        None => {
                            all.insert(version, (*store, live));
                        }
                        Some((other, known)) if *known != live => {
                            self.findings.report(
                                convergence::NAME,
                                describe_difference(scope, *other, known, *store, &live),
                            );
                        }
                        Some(_) => {}
                    }
                }
            }
        }
    }

    /// Reads a namespace's records from a disk, and checks them against the replica's digest and key count.
    fn count(
        &self,
        store: StoreId,
        peer: &Peer,
        namespace: NamespaceId,
        disk: &dyn View,
    ) -> Result<BTreeMap<Bytes, Record>, String> {
        let state = peer.eventual().state(namespace);
        let held = rdb_region::layout::intersect(
            peer.descriptor(),
            &KeyRange {
                start: GlobalKey::namespace_start(namespace),
                end: GlobalKey::namespace_end(namespace),
            },
        );
        let (mut digest, mut rows) = (Digest::default(), BTreeMap::new());
        let mut keys = 0;
        for item in disk.scan(Family::Data, &held, false) {
            let (key, value) = item.map_err(|error| error.to_string())?;
            let record = Record::decode(value).map_err(|error| error.to_string())?;
            let global = GlobalKey::from_bytes(key).ok_or("no key")?;
            if state.is_live(&record) {
                digest.add(&global.user_key(), &record);
                keys += record.key_count();
            }
            rows.insert(global.user_key(), record);
        }
        if (digest, keys) != (state.digest, state.keys) {
            self.findings.report(
                convergence::NAME,
                format!(
                    "the records of store {store} in namespace {namespace} of region {} do not match its digest: found {keys} live keys, reported {}",
                    peer.id(),
                    state.keys
                ),
            );
        }
        Ok(rows)
    }

    fn check_push(&self, envelope: &Envelope, push: &raft::PushOrigins) {
        let Some(disk) = self.durable(envelope.from) else {
            return;
        };
        let mut observations = self.observations.lock();
        for run in &push.runs {
            let Some(origin) = StoreId::new(u64::from(run.origin)) else {
                continue;
            };
            let namespace = NamespaceId(run.namespace_id);
            let scope = (envelope.region, namespace);
            let Some(state) = self.synced(envelope.from, scope, disk.as_ref()) else {
                continue;
            };
            // The run was built before a seal and sent after it. It belongs to the old epoch, so the receiver rejects
            // it.
            if run.epoch <= state.last_seal.0 {
                continue;
            }
            let log = (self.homes.lock()[&envelope.region], namespace, origin, state.last_seal.0);
            for bytes in &run.entries {
                let Ok(entry) = decode(bytes) else { continue };
                let scope = format!("as store {} sends it", envelope.from);
                let verdict =
                    observations.entries.record(log, entry.sequence, xxh3_64(bytes), &scope);
                self.findings.check(entries_fixed::NAME, verdict);
                let is_truncated = entry.sequence <= state.truncated.get(origin);
                let on_disk = is_truncated || state.vector.get(origin) >= entry.sequence;
                let scope = (envelope.region, namespace, origin);
                let verdict = synced_first::entry(envelope.from, scope, entry.sequence, on_disk);
                self.findings.check(synced_first::NAME, verdict);
            }
        }
    }

    /// Returns a store's durable state of a namespace, or `None` if that belongs to an earlier eventual period.
    ///
    /// A mode change is durable through the Raft log before its own effects are synced.
    fn synced(
        &self,
        store: StoreId,
        (region, namespace): (RegionId, NamespaceId),
        durable: &dyn View,
    ) -> Option<EventualState> {
        let written = self.disks.get(&store)?.engine.clone();
        // A message sent before a snapshot resync can arrive during it, when some rows are the source's or deleted.
        if !matches!(written.get(Family::Region, &store_keys::installing(region)), Ok(None)) {
            return None;
        }
        let region = *self.homes.lock().get(&region)?;
        let written = EventualState::load(region, namespace, written.as_ref()).ok()?;
        let state = EventualState::load(region, namespace, durable).ok()?;
        (state.last_seal == written.last_seal).then_some(state)
    }

    fn check_reported_vector(
        &self,
        envelope: &Envelope,
        namespace: u32,
        reported: &[raft::VectorPart],
    ) {
        let (store, namespace) = (envelope.to, NamespaceId(namespace));
        let (Some(disk), Some(reported)) = (self.durable(store), vector(reported)) else {
            return;
        };
        let scope = (envelope.region, namespace);
        if let Some(state) = self.synced(store, scope, disk.as_ref()) {
            let verdict = synced_first::vector(store, scope, &reported, &state.vector);
            self.findings.check(synced_first::NAME, verdict);
        }
    }

    /// Checks that a store that answers a seal request has synced the record that it stopped accepting writes.
    fn check_seal_synced(&self, envelope: &Envelope, namespace: u32, epoch: u64) {
        let (Some(durable), Some(written)) =
            (self.durable(envelope.to), self.disks.get(&envelope.to))
        else {
            return;
        };
        let key = region_namespace(envelope.region, NamespaceId(namespace));
        let row = |disk: &dyn View| {
            let row = disk.get(Family::Region, &key).ok()??;
            raft::RegionNamespaceRow::decode(row).ok()
        };
        let written = row(written.engine.as_ref());
        if written.is_none_or(|row| row.sealing.is_none() || row.epoch != epoch) {
            return;
        }
        let durable = row(durable.as_ref()).map_or(0, |row| row.epoch);
        let verdict = synced_first::epoch(envelope.to, envelope.region, epoch, durable);
        self.findings.check(synced_first::NAME, verdict);
    }

    fn check_sync_reply(
        &self,
        envelope: &Envelope,
        namespace: u32,
        reply: &raft::CompareRangeReply,
    ) {
        self.check_reported_vector(envelope, namespace, &reply.vector);
        let Some(disk) = self.durable(envelope.to) else {
            return;
        };
        let scope = (envelope.region, NamespaceId(namespace));
        if self.synced(envelope.to, scope, disk.as_ref()).is_none() {
            return;
        }
        for stored in &reply.records {
            let global = GlobalKey::new(NamespaceId(namespace), &stored.key);
            let (Ok(on_disk), Ok(record)) =
                (disk.get(Family::Data, global.as_bytes()), Record::decode(stored.record.clone()))
            else {
                continue;
            };
            let newest = on_disk.and_then(|stored| Record::decode(stored).ok());
            // A sweep, or a change of score, removes a row without a tombstone.
            let is_swept = record.kind == Kind::Row && newest.is_none();
            let dead = record.tombstone || record.expires_at_ms > 0 || is_swept;
            if newest.is_none_or(|newest| newest.timestamp < record.timestamp) && !dead {
                let why = format!(
                    "store {} sent an unsynced record of namespace {namespace} during anti-entropy",
                    envelope.to
                );
                self.findings.report(synced_first::NAME, why);
            }
        }
    }
}

fn decode(bytes: &Bytes) -> Result<OriginEntry, StorageError> {
    OriginEntry::decode(bytes.clone())
        .map_err(|error| StorageError::corruption("an origin log entry", error.to_string()))
}

fn describe_difference(
    (region, namespace): (RegionId, NamespaceId),
    one: StoreId,
    first_records: &BTreeMap<Bytes, Record>,
    two: StoreId,
    second_records: &BTreeMap<Bytes, Record>,
) -> String {
    let keys = first_records.keys().chain(second_records.keys());
    let first = keys.filter(|key| first_records.get(*key) != second_records.get(*key)).min();
    let shown = |records: &BTreeMap<Bytes, Record>| {
        let record = first.and_then(|key| records.get(key));
        record.map_or_else(|| "nothing".to_owned(), |record| format!("{record:?}"))
    };
    format!(
        "stores {one} and {two} have equal vectors in namespace {namespace} of region {region}, but differ at key {}: {} and {}",
        first.map_or_else(String::new, |key| key.escape_ascii().to_string()),
        shown(first_records),
        shown(second_records)
    )
}

impl Tap for EventualObserver {
    // Check on send, not on arrival: a sync is faster than the network.
    fn leaves(&self, envelope: &Envelope) {
        if let peer_request::Body::PushOrigins(push) = &envelope.body {
            self.check_push(envelope, push);
        }
    }

    fn request(&self, _: &mut Envelope) -> Option<Answer> {
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        match answer {
            Ok(peer_response::Body::PushOrigins(reply)) => {
                for part in &reply.vectors {
                    self.check_reported_vector(envelope, part.namespace_id, &part.vector);
                }
            }
            Ok(peer_response::Body::Reports(reply)) => {
                for report in &reply.reports {
                    self.check_reported_vector(envelope, report.namespace_id, &report.vector);
                    let (Some(vector), Some(digest)) =
                        (vector(&report.vector), Digest::from_bytes(&report.digest))
                    else {
                        continue;
                    };
                    if report.partial || report.is_sweeping {
                        continue;
                    }
                    let namespace = NamespaceId(report.namespace_id);
                    let scope = (envelope.region, namespace, report.epoch);
                    let verdict = self.observations.lock().reported.record(
                        scope,
                        &vector,
                        report.expired_through_ms,
                        digest,
                        envelope.to,
                    );
                    self.findings.check(convergence::NAME, verdict);
                }
            }
            Ok(peer_response::Body::Sealing(reply)) => {
                if let peer_request::Body::AskSealing(request) = &envelope.body {
                    self.check_reported_vector(envelope, request.namespace_id, &reply.vector);
                    self.check_seal_synced(envelope, request.namespace_id, reply.epoch);
                }
            }
            Ok(peer_response::Body::CompareRange(reply)) => {
                if let peer_request::Body::CompareRange(request) = &envelope.body {
                    self.check_sync_reply(envelope, request.namespace_id, reply);
                }
            }
            _ => {}
        }
    }
}
