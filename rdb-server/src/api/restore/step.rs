//! Runs one step of a restore on this store's replicas of the namespace.

use super::{RestoreService, invalid};
use crate::region::Region;
use rdb_diagnostics::events::kind;
use rdb_proto::backup::{self, RestoreRequest, RestoreResponse, restore_request::Step};
use rdb_proto::events::Event;
use rdb_proto::raft::{self, NamespaceRow, RestoreReply, WriteOp, command};
use rdb_region::apply::restore;
use rdb_region::meta::shards::{self, root_id};
use rdb_region::state::NamespaceState;
use rdb_runtime::error::Error;
use rdb_types::NamespaceId;
use rdb_types::collection::{Kind, row_key};
use rdb_types::element::user_key;
use std::time::Duration;
use tokio::time::Instant;

/// A restored region's revision starts this far above the backup's. Revisions that the old cluster
/// issued after the backup then count as compacted, instead of naming unrelated changes.
const REVISION_GAP: u64 = 1_000_000_000;
/// No cluster reaches this revision. A higher one could overflow.
const MAX_REVISION: u64 = 1 << 62;
/// How long the last step waits for the other stores to open the namespace.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RestoreService {
    /// Without a request, only reports the namespace's state. After `Kind::Moved`, repeat the step in the namespace's new place.
    pub(super) async fn restore_here(
        &self,
        row: &NamespaceRow,
        request: Option<RestoreRequest>,
        deadline: Instant,
    ) -> Result<RestoreReply, Error> {
        let RestoreRequest { restore_id: id, step, .. } = request.unwrap_or_default();
        let run =
            RestoreStep { service: self, row, region: self.regions.holding(row)?, id, deadline };
        let result = run.run(step).await;
        // What the step has read of a replica that gave the namespace up is void.
        run.region.check_still_holds(row)?;
        run.region.check_range(row).and(result)
    }
}

struct RestoreStep<'a> {
    service: &'a RestoreService,
    row: &'a NamespaceRow,
    region: Region,
    id: u64,
    deadline: Instant,
}

impl RestoreStep<'_> {
    async fn run(&self, step: Option<Step>) -> Result<RestoreReply, Error> {
        let mut response = RestoreResponse::default();
        match step {
            Some(Step::Begin(begin)) => response.leftover_keys = self.begin(begin).await?,
            Some(Step::Records(batch)) => response.expired = self.load(batch.records).await?,
            Some(Step::Conflicts(batch)) => self.load_conflicts(batch.conflicts).await?,
            Some(Step::Finish(_)) => self.finish().await?,
            None => drop(self.region.barrier(self.deadline).await?),
        }
        Ok(RestoreReply { response: Some(response), target: Some(self.target()) })
    }

    fn target(&self) -> backup::Target {
        let region = &self.region;
        let state = state_in(region, self.row);
        let restoring = state.as_ref().is_some_and(NamespaceState::is_restoring);
        let restore = state.and_then(|state| state.restore).unwrap_or_default();
        backup::Target {
            mode: self.row.mode,
            keys: region.usage(NamespaceId(self.row.id)).map_or(0, |(keys, _)| keys),
            restoring,
            source: restore.source,
            replicas: self.row.replicas,
            restore_id: restore.id,
            finishing: false,
        }
    }

    /// Returns how many records of an unfinished restore remain to be cleared.
    async fn begin(&self, begin: backup::Begin) -> Result<u64, Error> {
        if begin.revision > MAX_REVISION {
            return Err(invalid("revision", "the revision is too large"));
        }
        let region = &self.region;
        if state_in(region, self.row).is_none() {
            region.install(self.row, self.deadline).await?;
        }
        let command = command::Kind::BeginRestore(raft::BeginRestore {
            namespace_id: self.row.id,
            restore_id: self.id,
            source: begin.source,
            min_revision: begin.revision + REVISION_GAP,
        });
        region.propose(command, self.deadline).await?;
        let state = state_in(region, self.row);
        let clearing =
            state.filter(|state| state.is_restoring() && restore::admit(state, self.id).is_err());
        let leftover = clearing.map_or(0, |state| state.keys.max(1));
        if begin.source != 0 {
            self.record(kind::RESTORE_STARTED, "has started: it is closed to clients");
        }
        Ok(leftover)
    }

    /// Records an event of this restore. Its id makes a repeated step count once, on whichever store.
    fn record(&self, kind: kind::Kind, what: &str) {
        let namespace = self.row.name.clone();
        let event = kind.event(format!("the restore of namespace {namespace} {what}"));
        let id = format!("{:016x}-{}-{}", self.id, root_id(self.row), kind.name);
        self.service.store.context().events.record(Event { id, namespace, ..event });
    }

    /// Returns how many strings and collections have expired. Only the strings are skipped here: a collection spans
    /// several steps, so the region decides about it by its own time.
    async fn load(&self, mut records: Vec<backup::Record>) -> Result<u64, Error> {
        let now_ms = self.service.router.cluster_ms();
        let is_expired = |record: &backup::Record| (1..=now_ms).contains(&record.expires_at_ms);
        let is_row = |record: &backup::Record| record.stored_kind() == Kind::Row as u32;
        let expired = records.iter().filter(|it| is_expired(it) && !is_row(it)).count() as u64;
        records.retain(|record| record.kind != Kind::String as u32 || !is_expired(record));
        let context = self.service.store.context();
        let per_entry = context.max_batch.min(context.max_inflight).max(1);
        // Only the size of the request limits a row, which can be a stream entry with many values.
        for record in &records {
            let value = if record.kind == Kind::String as u32 { &record.value[..] } else { &[] };
            self.service.keys.check_new_record(&record.key, value)?;
        }
        if !records.is_empty() {
            let (region, epoch) = (&self.region, self.check_loading().await?.epoch.0);
            let ops = records.into_iter().map(|record| WriteOp {
                namespace_id: self.row.id,
                epoch,
                restored_kind: record.stored_kind(),
                key: if is_row(&record) {
                    row_key(&record.key, &record.subkey)
                } else {
                    record.key
                },
                value: record.value,
                restore_id: self.id,
                expires_at_ms: record.expires_at_ms,
                ..WriteOp::default()
            });
            let mut ops = ops.peekable();
            while ops.peek().is_some() {
                region
                    .load(self.row, ops.by_ref().take(per_entry).collect(), self.deadline)
                    .await?;
            }
        }
        Ok(expired)
    }

    async fn load_conflicts(&self, conflicts: Vec<backup::Conflict>) -> Result<(), Error> {
        for conflict in &conflicts {
            self.service.keys.check_new_record(&user_key(&conflict.key), &conflict.value)?;
        }
        if !conflicts.is_empty() {
            let region = &self.region;
            self.check_loading().await?;
            region.check_range(self.row)?;
            let rows = conflicts.into_iter().map(|conflict| raft::ConflictRow {
                key: conflict.key,
                value: conflict.value,
                deletion: conflict.deletion,
                timestamp: conflict.version,
                winner_timestamp: conflict.winner_version,
                expires_at_ms: conflict.expires_at_ms,
                quarantined: conflict.quarantined,
                reason: conflict.reason,
                from_backup: true,
                is_field_expiry: conflict.is_field_expiry,
                ..Default::default()
            });
            let command = command::Kind::QuarantineWrites(raft::QuarantineWrites {
                namespace_id: self.row.id,
                rows: rows.collect(),
                // A backup merges the lists of all replicas and shards, and each of those had its own bound.
                bound_bytes: u64::MAX,
                is_restore: true,
            });
            region.propose(command, self.deadline).await?;
        }
        Ok(())
    }

    async fn finish(&self) -> Result<(), Error> {
        let (before, is_last) = (self.target(), shards::span(self.row).end.is_none());
        // A step that ran out of time must get further when it is repeated.
        if before.restore_id == self.id && !before.restoring && !is_last {
            return Ok(());
        }
        let command = command::Kind::FinishRestore(raft::FinishRestore {
            namespace_id: self.row.id,
            restore_id: self.id,
        });
        self.region.propose(command, self.deadline).await?;
        // `backup restore --abort` supersedes a restore with one that has no source.
        let source = self.target().source;
        self.region.check_still_holds(self.row)?;
        match source {
            0 => self.record(kind::RESTORE_ABORTED, "was aborted: its records are deleted"),
            _ if is_last => self.record(kind::RESTORE_FINISHED, "has finished"),
            _ => {}
        }
        // The restore is complete. Waiting only spares the first readers a retry.
        let opened = async {
            while self.is_closed_somewhere().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ =
            tokio::time::timeout_at(self.deadline.min(Instant::now() + OPEN_TIMEOUT), opened).await;
        Ok(())
    }

    async fn is_closed_somewhere(&self) -> bool {
        let (tables, ids) = (self.service.namespaces.tables(), [self.region.id()].into());
        let regions = self.service.stores.reports(&tables, ids).await;
        let mut reports = regions.into_iter().flat_map(|region| region.namespaces);
        reports.any(|report| report.namespace_id == root_id(self.row) && report.restoring)
    }

    /// The namespace's current state, if this restore may load data into it.
    async fn check_loading(&self) -> Result<NamespaceState, Error> {
        let region = &self.region;
        region.barrier(self.deadline).await?;
        let state = state_in(region, self.row);
        let state = state.ok_or_else(|| invalid("step", "a restore starts with Begin"))?;
        restore::admit(&state, self.id)?;
        Ok(state)
    }
}

fn state_in(region: &Region, row: &NamespaceRow) -> Option<NamespaceState> {
    region.namespace(NamespaceId(row.id))
}
