//! Builds one batch of the eventual writer: validates each job and passes it to [`EventualApplier`].
//!
//! Checks that the namespace is served here in this epoch, that the region holds the key, and that the timestamp is
//! within the clock skew limit.
//!
//! # Invariants
//!
//! - A rejected job adds nothing to the batch, except for the entries before the rejected one.
//! - An entry with a skewed timestamp pauses its origin's stream and affects neither the clock nor the disk.

use super::super::{Hold, ServingState, Shared, shutting_down};
use super::job::{Job, JobOutcome, SealWork, SyncPiece, timestamps_of};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{
    OriginEntry, OriginPosition, OriginRun, StoredRecord, WriteOp, WriteResult, write_result,
};
use rdb_region::eventual::{EventualApplier, Merged, conflicts};
use rdb_region::layout::covers;
use rdb_region::txn;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks::in_place;
use rdb_storage::StorageError;
use rdb_types::{
    Durability, Epoch, GlobalKey, NamespaceId, Reason, Record, StoreId, Timestamp, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// A batch being built.
pub(super) struct Round<'r, 'v> {
    pub(super) shared: &'r Shared,
    pub(super) applier: &'r mut EventualApplier<'v>,
    /// The timestamp for the next client write, or the error that prevents one.
    pub(super) timestamps: Result<Timestamp, Error>,
    /// The timestamps of the applied entries from other origins.
    pub(super) converged: BTreeMap<NamespaceId, Vec<Timestamp>>,
}

impl Round<'_, '_> {
    /// Loads a namespace into the batch. Returns `None` if it is not served here.
    pub(super) fn enter(&mut self, namespace: NamespaceId) -> Option<ServingState> {
        let served = self.shared.serving_state(namespace)?;
        if self.applier.state(namespace).is_none() {
            let state = self.shared.state(namespace);
            // Caches the durable state before this batch is written, so that it is never loaded from an unsynced one.
            self.shared.durable_state(namespace);
            let (accounted_for, last_number) = (state.accounted_for, state.sequence_bound);
            self.shared.core.clock.observe(state.last_timestamp);
            self.applier.with(namespace, || Arc::unwrap_or_clone(state));
            // Sequence numbers that were readable before their sync may be lost in a crash, and quarantined ones are
            // gone too, but someone may have seen them. They are never reused: the missing range becomes an empty
            // entry.
            if served.open && !accounted_for {
                self.applier.fill(namespace, last_number);
            }
        }
        Some(served)
    }

    /// Like [`Round::enter`], but only if the namespace accepts writes.
    fn enter_open(&mut self, namespace: NamespaceId) -> Option<ServingState> {
        self.enter(namespace).filter(|served| served.open)
    }

    /// Applies as much of a job as is allowed. The inner `Err` goes to the requester.
    pub(super) fn apply(&mut self, job: &Job) -> Result<Result<JobOutcome, Error>, StorageError> {
        match job {
            Job::Writes { ops, .. } => in_place(txn::is_costly(ops), || self.writes(ops)),
            Job::Finalize { namespace, keys, through_ms, .. } => {
                self.write_each(*namespace, keys, |applier, key, now| {
                    applier.finalize_indexed(key.clone(), *through_ms, now)
                })
            }
            Job::MoveDates { namespace, rows, lead, is_due, .. } => {
                self.write_each(*namespace, rows, |applier, row, now| {
                    applier.move_date(row, (*lead, *is_due), now)
                })
            }
            Job::Push { from, runs, .. } => {
                let mut entries = runs.iter().flat_map(|run| &run.entries);
                let is_costly = entries.any(|it| it.len() > txn::COSTLY_BYTES);
                in_place(is_costly, || self.push(*from, runs))
            }
            Job::SyncedRange { namespace, epoch, piece, .. } => {
                let served = self.enter_open(*namespace);
                if served.is_none_or(|served| served.epoch != *epoch) {
                    return Ok(Err(self.switching_error(*namespace)));
                }
                let merged = match piece {
                    SyncPiece::Records { records, source_vector, beyond, restores_read_only } => {
                        self.merge_synced_page(
                            *namespace,
                            records,
                            (source_vector, beyond),
                            *restores_read_only,
                        )?
                    }
                    SyncPiece::Conflicts { rows, vector_before, synced_bound } => Ok(self
                        .applier
                        .adopt_conflicts(*namespace, rows, vector_before, synced_bound)?),
                    SyncPiece::Complete(complete_vector) => {
                        self.finish_sync(*namespace, complete_vector)
                    }
                    SyncPiece::RequestIds { rows, unknown_through_ms } => {
                        let retention_ms = self.retention_ms();
                        Ok(self.applier.adopt_request_ids(
                            *namespace,
                            rows,
                            *unknown_through_ms,
                            retention_ms,
                        )?)
                    }
                };
                self.bound_conflicts(*namespace)?;
                Ok(merged.map(|()| JobOutcome::Done))
            }
            Job::Maintain {
                namespace,
                expired_through_ms,
                expired_elsewhere_ms,
                causally_stable,
                log_bytes,
                ..
            } => {
                if self.enter_open(*namespace).is_none() {
                    return Ok(Ok(JobOutcome::Complete(true)));
                }
                let mut is_complete = self.applier.expire(*namespace, *expired_through_ms)?;
                if is_complete {
                    self.applier.expired_elsewhere(*namespace, *expired_elsewhere_ms);
                }
                is_complete &= self.applier.sweep(*namespace)?;
                if let Some(causally_stable) = causally_stable {
                    is_complete &= self.applier.collect_garbage(*namespace, causally_stable)?;
                }
                is_complete &= self.applier.shorten(*namespace, *log_bytes)?;
                self.bound_conflicts(*namespace)?;
                Ok(Ok(JobOutcome::Complete(is_complete)))
            }
            Job::Reserve { namespace, count, .. } => {
                if self.enter_open(*namespace).is_some() {
                    self.applier.reserve(*namespace, *count);
                }
                Ok(Ok(JobOutcome::Complete(true)))
            }
            Job::RemoveConflicts { namespace, rows, .. } => {
                if self.enter_open(*namespace).is_none() {
                    return Ok(Err(self.switching_error(*namespace)));
                }
                for (key, timestamp) in rows {
                    self.applier.remove_conflict(*namespace, key, *timestamp)?;
                }
                Ok(Ok(JobOutcome::Done))
            }
            Job::Seal { namespace, epoch, work, .. } => self.seal(*namespace, *epoch, work),
        }
    }

    fn bound_conflicts(&mut self, namespace: NamespaceId) -> Result<(), StorageError> {
        let policies = self.shared.core.policies.of(namespace);
        let available_bytes = self.shared.core.disk_levels.available_bytes();
        let bound_bytes = conflicts::bound_bytes(policies.conflict_log_bytes, available_bytes);
        self.applier.bound_conflicts(namespace, bound_bytes)
    }

    fn retention_ms(&self) -> u64 {
        self.shared.core.request_id_retention.as_millis() as u64
    }

    fn writes(&mut self, ops: &[WriteOp]) -> Result<Result<JobOutcome, Error>, StorageError> {
        let mut timestamp = match &self.timestamps {
            Ok(timestamp) => *timestamp,
            Err(error) => return Ok(Err(error.clone().outcome(Outcome::NotApplied))),
        };
        let Some(first) = ops.first() else {
            return Ok(Ok(JobOutcome::Done));
        };
        let namespace = NamespaceId(first.namespace_id);
        let served = self.enter(namespace);
        // This check must follow `enter`. If `enter` sees an eventual period that began after this store was
        // retired, the check sees the retirement too.
        let me = self.shared.core.me;
        let rejection = self.shared.core.cell.with(|summary| match summary.retired.contains(&me) {
            true => Some(Error::leaving(me).kind(rdb_runtime::error::Kind::Moved)),
            false => {
                summary.splits.contains_key(&namespace).then(|| Error::moved(self.shared.home))
            }
        });
        if let Some(rejection) = rejection {
            return Ok(Err(rejection));
        }
        let last_timestamp = self.applier.state(namespace).map(|state| state.last_timestamp);
        debug_assert!(
            last_timestamp.is_none_or(|last_timestamp| timestamp > last_timestamp),
            "{timestamp:?} is not beyond {last_timestamp:?}, which was seen here"
        );
        let relaxed = self.shared.core.policies.of(namespace).durability == Durability::Relaxed;
        let retention_ms = self.retention_ms();
        let ttl_start_ms = self.shared.core.clock.ttl_start_ms();
        let (mut results, bounds) =
            (Vec::with_capacity(ops.len()), self.shared.core.cell.bounds(namespace));
        let unreplicated = served.and_then(|_| self.shared.unreplicated_error(namespace));
        for op in ops {
            // An eviction loses nothing.
            self.applier.reject_with(unreplicated.clone().filter(|_| !op.is_eviction));
            let outcome =
                match bounds.check_write(op).and_then(|()| self.admit(op, namespace, served)) {
                    Err(error) => Err(error),
                    Ok(_) if op.after_version >= timestamp.0 => Err(self.session_ahead_error(op)),
                    Ok(served) => {
                        let now = (timestamp, ttl_start_ms);
                        self.applier.accept(op, served.epoch, now, retention_ms)?
                    }
                };
            (0..timestamps_of(op)).for_each(|_| timestamp = timestamp.next());
            let position = self.applier.state(namespace).map(|state| OriginPosition {
                namespace_id: namespace.0,
                epoch: op.epoch,
                home_id: self.shared.home.0,
                origin: me.get().into(),
                sequence: state.vector.get(me),
            });
            results.push(WriteResult {
                outcome: Some(match outcome {
                    Ok(applied) => write_result::Outcome::Applied(write_result::Applied {
                        position,
                        ..applied
                    }),
                    Err(error) => write_result::Outcome::Error(error.to_wire()),
                }),
            });
        }
        self.timestamps = Ok(timestamp);
        let last =
            self.applier.state(namespace).map_or(0, |state| state.vector.get(self.shared.core.me));
        Ok(Ok(JobOutcome::Writes { results, early: relaxed.then_some((namespace, last)) }))
    }

    /// Runs background work that may write once for each item. `write` returns whether it has made progress.
    fn write_each<T>(
        &mut self,
        namespace: NamespaceId,
        items: &[T],
        write: impl Fn(&mut EventualApplier<'_>, &T, (Epoch, Timestamp)) -> Result<bool, StorageError>,
    ) -> Result<Result<JobOutcome, Error>, StorageError> {
        let (served, me) = (self.enter_open(namespace), self.shared.core.me);
        let is_retired = self.shared.core.cell.with(|summary| summary.retired.contains(&me));
        let (Some(served), Ok(timestamp), false) = (served, &mut self.timestamps, is_retired)
        else {
            return Ok(Ok(JobOutcome::Complete(true)));
        };
        let mut has_progressed = false;
        for item in items {
            let now = (served.epoch, std::mem::replace(timestamp, timestamp.next()));
            has_progressed |= write(self.applier, item, now)?;
        }
        Ok(Ok(JobOutcome::Complete(!has_progressed)))
    }

    /// The error for a write that would lose to a version that its session has seen.
    fn session_ahead_error(&self, op: &WriteOp) -> Error {
        let clock = &self.shared.core.clock;
        let ahead_ms = Timestamp(op.after_version).unix_ms().saturating_sub(clock.cluster_ms());
        Error::new(
            Reason::ClockSkew,
            format!(
                "the write must follow version {}, which is {ahead_ms} ms ahead of the clock of store {} and exceeds the clock skew limit. Write to the store that issued that version, and synchronize the clocks (NTP)",
                op.after_version,
                clock.store()
            ),
        )
        .with("store", clock.store())
        .with("skew_ms", ahead_ms)
        .outcome(Outcome::NotApplied)
    }

    fn admit(
        &self,
        op: &WriteOp,
        namespace: NamespaceId,
        served: Option<ServingState>,
    ) -> Result<ServingState, Error> {
        let mode_changed = || {
            Error::new(
                Reason::ModeChanged,
                "the namespace was switched while this write was in flight; retry it",
            )
            .with("namespace", namespace)
            .with("region", self.shared.home)
            .outcome(Outcome::NotApplied)
        };
        // The namespace has become strong.
        let served = served.ok_or_else(|| self.with_epoch_and_mode(mode_changed(), namespace))?;
        if !served.open {
            let quorum = &self.shared.core.quorum;
            if !quorum.available() {
                return Err(quorum.lost(Some((Some("the write"), Outcome::NotApplied))));
            }
            return Err(self.switching_error(namespace));
        }
        if op.epoch != served.epoch.0 || op.namespace_id != namespace.0 {
            return Err(self.with_epoch_and_mode(mode_changed(), namespace));
        }
        let global = GlobalKey::new(namespace, &op.key);
        if !covers(self.shared.core.cell.descriptor(), global.as_bytes()) {
            return Err(Error::new(
                Reason::NotReady,
                format!("region {} does not hold this key; try again", self.shared.region),
            )
            .outcome(Outcome::NotApplied));
        }
        Ok(served)
    }

    /// Adds the namespace's current epoch and mode to an error.
    fn with_epoch_and_mode(&self, error: Error, namespace: NamespaceId) -> Error {
        let state = self.shared.core.cell.with(|summary| {
            let state = summary.namespaces.get(&namespace)?;
            Some((state.epoch, state.mode))
        });
        match state {
            Some((epoch, mode)) => error.with("epoch", epoch).with("state", mode),
            None => error,
        }
    }

    /// The error for a job that arrives while the namespace is being sealed.
    fn switching_error(&self, namespace: NamespaceId) -> Error {
        let error = Error::new(
            Reason::ModeSwitching,
            "the namespace is being switched to strong, or fenced for a move or a split; retry shortly",
        )
        .with("namespace", namespace)
        .with("region", self.shared.home)
        .outcome(Outcome::NotApplied);
        self.with_epoch_and_mode(error, namespace).with("state", "sealing")
    }

    fn push(
        &mut self,
        from: StoreId,
        runs: &[OriginRun],
    ) -> Result<Result<JobOutcome, Error>, StorageError> {
        let mut namespaces = BTreeSet::new();
        for run in runs {
            let namespace = NamespaceId(run.namespace_id);
            namespaces.insert(namespace);
            // A run for an unknown namespace or another epoch is ignored. The response reports what this replica has.
            if let Some(served) = self.enter_open(namespace)
                && served.epoch.0 == run.epoch
                && let Err(error) = self.merge_run(from, namespace, run)?
            {
                return Ok(Err(error));
            }
        }
        Ok(Ok(JobOutcome::Push(namespaces)))
    }

    /// Merges a run up to the first entry that cannot be accepted.
    fn merge_run(
        &mut self,
        from: StoreId,
        namespace: NamespaceId,
        run: &OriginRun,
    ) -> Result<Result<(), Error>, StorageError> {
        let Some(origin) = StoreId::new(u64::from(run.origin)) else {
            return Ok(Err(Error::invalid("origin", "invalid store id")));
        };
        let state = self.applier.state(namespace);
        let local_last = state.map_or(0, |state| state.vector.get(origin));
        let mut entries = Vec::with_capacity(run.entries.len());
        for encoded in &run.entries {
            match OriginEntry::decode(encoded.clone()) {
                // Another store already delivered this entry, so it needs no read.
                Ok(entry) if entry.sequence <= local_last => {}
                Ok(entry) => entries.push((entry, encoded)),
                Err(error) => return Ok(Err(Error::invalid("entries", error.to_string()))),
            }
        }
        let retention_ms = self.retention_ms();
        for (entry, encoded) in &entries {
            if origin == self.shared.core.me {
                self.fail_on_lost_writes(from, namespace, entry.sequence, local_last);
                break;
            }
            let timestamp = Timestamp(entry.timestamp);
            if entry.filler_from == 0 {
                let global = GlobalKey::new(namespace, &entry.key);
                let is_valid = timestamp.store() == Some(origin)
                    && covers(self.shared.core.cell.descriptor(), global.as_bytes());
                if !is_valid {
                    return Ok(Err(Error::invalid(
                        "entries",
                        "an entry has a timestamp from another origin, or is outside the region",
                    )));
                }
                if self.is_held(namespace, origin, timestamp) {
                    break;
                }
            }
            match self.applier.merge(
                namespace,
                origin,
                entry,
                Bytes::clone(encoded),
                retention_ms,
            )? {
                Merged::Applied if entry.filler_from == 0 => {
                    self.converged.entry(namespace).or_default().push(timestamp);
                }
                Merged::Applied | Merged::Known => {}
                Merged::Gap => break,
            }
        }
        self.bound_conflicts(namespace)?;
        Ok(Ok(()))
    }

    /// Does the work of a seal. Nothing else changes the namespace during one.
    fn seal(
        &mut self,
        namespace: NamespaceId,
        epoch: Epoch,
        work: &SealWork,
    ) -> Result<Result<JobOutcome, Error>, StorageError> {
        let served = self.enter(namespace);
        if matches!(work, SealWork::Barrier) && served.is_some_and(|served| served.open) {
            return Ok(Ok(JobOutcome::Complete(true)));
        }
        if served.is_none_or(|served| served.open || served.epoch != epoch) {
            return Ok(Err(Error::new(
                Reason::StaleEpoch,
                format!("namespace {namespace} is not being sealed in epoch {epoch} here"),
            )));
        }
        match work {
            SealWork::Barrier => Ok(Ok(JobOutcome::Complete(true))),
            SealWork::Expire { cutoff_ms } => {
                let is_complete = self.applier.expire(namespace, *cutoff_ms)?;
                Ok(Ok(JobOutcome::Complete(self.applier.sweep(namespace)? && is_complete)))
            }
            SealWork::MergeEntries { origin, entries, fence } => {
                self.merge_for_seal(namespace, *origin, entries, fence)
            }
        }
    }

    fn merge_for_seal(
        &mut self,
        namespace: NamespaceId,
        origin: StoreId,
        entries: &[Bytes],
        fence: &VersionVector,
    ) -> Result<Result<JobOutcome, Error>, StorageError> {
        let refuse = |why: &str| {
            Ok(Err(Error::new(
                Reason::NotReady,
                format!("writes of store {origin} cannot be accepted for the seal: {why}"),
            )))
        };
        let retention_ms = self.retention_ms();
        for encoded in entries {
            let Ok(entry) = OriginEntry::decode(encoded.clone()) else {
                return refuse("one cannot be read");
            };
            if entry.sequence > fence.get(origin) {
                return refuse("one is beyond the fence");
            }
            let timestamp = Timestamp(entry.timestamp);
            if entry.filler_from == 0 && self.is_held(namespace, origin, timestamp) {
                return refuse("one has a timestamp beyond the clock skew limit");
            }
            let merged =
                self.applier.merge(namespace, origin, &entry, encoded.clone(), retention_ms)?;
            if merged == Merged::Gap {
                return refuse("one before them is missing");
            }
        }
        self.bound_conflicts(namespace)?;
        Ok(Ok(JobOutcome::Complete(true)))
    }

    /// Stops the store because another one holds writes from it that are missing here. Its disk is an old copy, and it
    /// must not reuse those sequence numbers.
    fn fail_on_lost_writes(
        &self,
        from: StoreId,
        namespace: NamespaceId,
        remote_last: u64,
        own_last: u64,
    ) {
        let why = format!(
            "store {from} holds write {remote_last} of this store in namespace {namespace}, and this disk ends at {own_last}: it is older than what the cluster has seen. Was it restored from an older copy? Bring back the directory that was used last, or replace this store: start one with a new --store-id, --join and --replace"
        );
        tracing::error!(region = self.shared.region.0, why, "this store cannot continue");
        let _ = self.shared.core.fatal.send(Some(why.into()));
    }

    /// Pauses the origin's stream if `timestamp` is skewed, and otherwise resumes it. Returns whether it is paused.
    fn is_held(&self, namespace: NamespaceId, origin: StoreId, timestamp: Timestamp) -> bool {
        let mut held = self.shared.held.lock();
        let Some(ahead_ms) = self.shared.core.clock.excessive_skew_ms(timestamp) else {
            if held.remove(&(namespace, origin)).is_some() {
                tracing::info!(
                    region = self.shared.region.0,
                    namespace = self.shared.name_of(namespace),
                    namespace_id = namespace.0,
                    origin = origin.get(),
                    "replication stream resumed"
                );
            }
            return false;
        };
        let (now, served) = (Instant::now(), self.shared.serving_state(namespace));
        let hold = held.entry((namespace, origin)).or_insert_with(|| {
            tracing::error!(
                region = self.shared.region.0,
                namespace = self.shared.name_of(namespace),
                namespace_id = namespace.0,
                origin = origin.get(),
                ahead_ms,
                "a write's timestamp exceeds the clock skew limit: replication from its origin is paused. Correct the skewed store's clock"
            );
            self.shared.core.counters.record_skewed_timestamp(namespace);
            Hold {
                since: now,
                ahead_ms,
                last_seal: served.map_or(Epoch(0), |served| served.last_seal),
            }
        });
        hold.ahead_ms = ahead_ms;
        true
    }

    fn merge_synced_page(
        &mut self,
        namespace: NamespaceId,
        records: &[StoredRecord],
        (source_vector, beyond): (&VersionVector, &VersionVector),
        restores_read_only: bool,
    ) -> Result<Result<(), Error>, StorageError> {
        let mut decoded = Vec::with_capacity(records.len());
        for stored in records {
            let global = GlobalKey::new(namespace, &stored.key);
            let record = match Record::decode(stored.record.clone()) {
                Ok(record) if covers(self.shared.core.cell.descriptor(), global.as_bytes()) => {
                    record
                }
                Ok(_) => {
                    return Ok(Err(Error::invalid("records", "one lies outside of the region")));
                }
                Err(error) => return Ok(Err(Error::invalid("records", error.to_string()))),
            };
            if let Some(origin) = record.timestamp.store()
                && self.is_held(namespace, origin, record.timestamp)
            {
                return Ok(Err(Error::new(
                    Reason::ClockSkew,
                    "an anti-entropy sync contains a timestamp beyond the clock skew limit",
                )));
            }
            decoded.push((stored.key.clone(), record));
        }
        if restores_read_only {
            self.applier.restore_read_only(namespace, &decoded, source_vector)?;
        }
        if !self.applier.merge_synced(namespace, decoded, source_vector, beyond)? {
            return Ok(Err(Error::new(
                Reason::StaleReplica,
                "the anti-entropy sync predates the GC watermark: requesting a newer one",
            )));
        }
        Ok(Ok(()))
    }

    fn finish_sync(
        &mut self,
        namespace: NamespaceId,
        complete_vector: &VersionVector,
    ) -> Result<(), Error> {
        let me = self.shared.core.me;
        let state = self.applier.state(namespace);
        let own_last = state.map_or(0, |state| state.vector.get(me));
        if complete_vector.get(me) > own_last {
            self.fail_on_lost_writes(me, namespace, complete_vector.get(me), own_last);
            return Err(shutting_down());
        }
        self.applier.finish_sync(namespace, complete_vector);
        Ok(())
    }
}
