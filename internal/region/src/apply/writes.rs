//! Applies a batch of strong writes: timestamps in log order, request ids, epochs and compare-and-swap.

use super::{Applier, ChangeKind, collections, restore, unknown_to_this_build};
use crate::notices::{self, Before};
use crate::request_ids::{IdentifiedWrite, Known, fingerprint};
use crate::state::RegionState;
use crate::{layout, owned};
use bytes::Bytes;
use rdb_proto::raft::write_op::Kind;
use rdb_proto::raft::write_result::Applied;
use rdb_proto::raft::{self, WriteOp, WriteResult, write_result};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::StorageError;
use rdb_types::Shift;
use rdb_types::collection::Kind as RecordKind;
use rdb_types::{Deadline, GlobalKey, NamespaceId, Reason, Record, RequestId, Timestamp};

/// The approximate size of a record's row, excluding its key and value.
const ROW_OVERHEAD_BYTES: usize = 64;

impl Applier<'_> {
    pub(super) fn writes(
        &mut self,
        writes: &raft::WriteBatch,
    ) -> Result<raft::WriteForwardReply, StorageError> {
        let mut reserved = Timestamp(writes.timestamp);
        let retention_ms = writes.request_id_retention_ms;
        let (region, lead) = (self.state.home(), Shift(writes.clock_lead_ms));
        let now = reserved.at_least_after(self.state.last_timestamp);
        let RegionState { descriptor, namespaces, splits, ids, .. } = &mut *self.state;
        let owned = || owned::id_runs(descriptor, namespaces, splits);
        ids.rotate_generation(&mut self.batch, (region, owned), now, retention_ms);
        self.vacant = self.vacant_range(&writes.ops);
        let row_bytes = |op: &WriteOp| op.key.len() + op.value.len() + ROW_OVERHEAD_BYTES;
        let count = writes.ops.len();
        self.batch.reserve(count, writes.ops.iter().map(row_bytes).sum());
        self.fresh.reserve(count);
        self.changes.reserve(count);
        let mut results = Vec::with_capacity(writes.ops.len());
        for op in &writes.ops {
            let timestamp = reserved.at_least_after(self.state.last_timestamp);
            reserved = reserved.next();
            // The region's time after this batch if no further write takes effect. A record expired at this time is
            // also expired for later reads.
            let time = self.state.last_timestamp.max(Timestamp(writes.timestamp));
            let outcome = match self.write(op, (timestamp, time), (retention_ms, lead))? {
                Ok(applied) => write_result::Outcome::Applied(applied),
                Err(error) => write_result::Outcome::Error(error.to_wire()),
            };
            results.push(WriteResult { outcome: Some(outcome) });
        }
        self.vacant = None;
        // Time advances even if no write took effect.
        self.state.last_timestamp = self.state.last_timestamp.max(Timestamp(writes.timestamp));
        Ok(raft::WriteForwardReply { results })
    }

    fn write(
        &mut self,
        op: &WriteOp,
        (timestamp, time): (Timestamp, Timestamp),
        id_ages: (u64, Shift),
    ) -> Result<Result<Applied, Error>, StorageError> {
        let global = GlobalKey::new(NamespaceId(op.namespace_id), &op.key);
        let region = self.state.home();
        let id = RequestId::new(op.request_id.clone());
        if self.state.splits.contains_key(&global.namespace()) {
            // The child has the request ids, so only it knows whether an earlier attempt was applied.
            let is_repeatable = id.is_some() || !op.jobs.is_empty();
            let outcome = if is_repeatable { Outcome::Unknown } else { Outcome::NotApplied };
            return Ok(Err(Error::moved(region).outcome(outcome)));
        }
        let identified = id.as_ref().map(|id| IdentifiedWrite {
            region,
            namespace: NamespaceId(op.namespace_id),
            fingerprint: fingerprint(op),
            op: Some(op),
            id,
            now: timestamp,
        });
        if let Some(identified) = identified {
            match self.state.ids.look_up(self.view, &self.fresh_ids, identified, id_ages)? {
                Ok(Known::New) => {}
                Ok(Known::AlreadyApplied(applied)) => {
                    let reserved = self.reserve_result(applied.txn.len());
                    return Ok(reserved
                        .map(|()| applied)
                        .map_err(|error| error.outcome(Outcome::Unknown)));
                }
                Err(error) => return Ok(Err(error)),
            }
        }
        // Check this after the request id, so that a retry of an applied write succeeds whatever the namespace's state
        // is now.
        if let Err(error) = self.admit(op, &global).and_then(|()| self.rewritten.admit(op)) {
            return Ok(Err(error.outcome(Outcome::NotApplied)));
        }
        let applied = match Kind::try_from(op.kind).map_err(|_| unknown_to_this_build("write"))? {
            Kind::Txn | Kind::Collections if !op.jobs.is_empty() => {
                self.txn_of_jobs(op, (timestamp, time))?
            }
            Kind::Txn | Kind::Collections => self.txn(op, (timestamp, time))?,
            Kind::Upload => Ok(self.upload(op, timestamp).map(|()| Applied::default())?),
            Kind::Clear => self.clear_all(op, timestamp),
            Kind::Put if op.restored_kind != 0 => {
                self.restore_collection(op, &global, (timestamp, time))?
            }
            _ => Ok(self.write_key(op, global, (timestamp, time))?),
        };
        if let (Some(identified), Ok(applied)) = (identified, &applied) {
            let is_sharded = || {
                self.state
                    .namespaces
                    .get(&identified.namespace)
                    .is_some_and(|it| it.shard.is_some())
            };
            let key: &[u8] = if op.jobs.is_empty() && is_sharded() { &op.key } else { &[] };
            let ids = &mut self.state.ids;
            ids.record_result(
                &mut self.batch,
                &mut self.fresh_ids,
                (identified, key),
                applied.clone(),
            );
        }
        Ok(applied)
    }

    fn write_key(
        &mut self,
        op: &WriteOp,
        global: GlobalKey,
        (timestamp, time): (Timestamp, Timestamp),
    ) -> Result<Applied, StorageError> {
        let (kind, epoch) = (op.kind(), op.epoch);
        let stored = self.record(&global)?;
        let current = stored.as_ref().filter(|record| !record.is_expired(time));
        let existed = current.is_some();
        let current_version = current.map_or(0, |record| record.timestamp.0);
        let create_revision = current.map(|record| record.create_revision);
        let compares = matches!(kind, Kind::CasPut | Kind::CasDelete);
        let mut applied = Applied { epoch, existed, ..Applied::default() };
        if compares && current_version != op.expected_version {
            // A failed comparison changes nothing, but is remembered so that a retry gets the same result.
            applied.version = current_version;
            applied.revision = self.state.revision;
        } else if matches!(kind, Kind::Put | Kind::CasPut) {
            self.state.revision += 1;
            self.state.last_timestamp = timestamp;
            let revision = self.state.revision;
            let Deadline { at_ms: expires_at_ms, date_lead } = match u64::try_from(op.ttl_ms) {
                Ok(ttl_ms @ 1..) => Deadline::at(timestamp.unix_ms().saturating_add(ttl_ms)),
                _ => op.deadline(),
            };
            let record = Record {
                tombstone: false,
                kind: RecordKind::String,
                timestamp,
                origin_sequence: 0,
                epoch: rdb_types::Epoch(epoch),
                revision,
                create_revision: create_revision.unwrap_or(revision),
                expires_at_ms,
                date_lead,
                value: op.value.clone(),
                merge_state: Bytes::new(),
            };
            self.changed(ChangeKind::Put, &global, &record);
            self.describe_change(notices::of_put(op, Before::new(stored.is_some(), existed)));
            self.replace_whole(&global, stored, Some(record))?;
            applied = Applied { version: timestamp.0, revision, swapped: compares, ..applied };
        } else {
            if existed {
                self.state.revision += 1;
                self.state.last_timestamp = timestamp;
                applied.version = timestamp.0;
                let deletion = Record { tombstone: true, timestamp, ..Record::default() };
                self.changed(ChangeKind::Delete, &global, &deletion);
                if let Some((_, change)) = self.changes.last_mut() {
                    change.is_eviction = op.is_eviction;
                }
            } else if let Some(expired) = &stored {
                // The record expired, but no tick has removed it yet.
                self.changed(ChangeKind::Expire, &global, expired);
            }
            self.replace_whole(&global, stored, None)?;
            applied = Applied { revision: self.state.revision, swapped: compares, ..applied };
        }
        Ok(applied)
    }

    /// Checks that the write belongs to this region, mode and epoch.
    fn admit(&self, op: &WriteOp, global: &GlobalKey) -> Result<(), Error> {
        let namespace = NamespaceId(op.namespace_id);
        let region = self.state.home();
        if !layout::covers(&self.state.descriptor, global.as_bytes())
            || namespace == NamespaceId::META
        {
            return Err(Error::new(
                Reason::NotReady,
                format!("region {region} does not hold this key; try again"),
            )
            .with("region", region));
        }
        let Some(state) = self.state.namespaces.get(&namespace) else {
            return Err(self.missing_namespace_error(namespace));
        };
        state.bounds().check_write(op)?;
        restore::admit(state, op.restore_id)?;
        if state.epoch.0 != op.epoch || state.mode != rdb_types::Mode::Strong {
            return Err(Error::new(
                Reason::ModeChanged,
                "the namespace was switched while this write was in flight; retry it",
            )
            .with("namespace", namespace)
            .with("region", region)
            .with("epoch", state.epoch)
            .with("state", state.mode));
        }
        let is_plain = !op.is_txn() && op.kind() != Kind::Clear && op.restored_kind == 0;
        if state.collections.is_some() && is_plain && layout::is_row(global.as_bytes()) {
            return Err(collections::reserved_key());
        }
        Ok(())
    }
}
