//! Runs one step of a load on this store's replica of a shard.

use super::{LoadingService, invalid};
use crate::region::Region;
use rdb_proto::backup;
use rdb_proto::raft::load_step::Step;
use rdb_proto::raft::{self, LoadReply, LoadStep, NamespaceRow, WriteOp, command};
use rdb_region::apply::restore;
use rdb_region::meta;
use rdb_region::state::NamespaceState;
use rdb_runtime::error::{self, Error};
use rdb_types::NamespaceId;
use rdb_types::collection::{Kind, row_key};
use rdb_types::element::user_key;
use tokio::time::Instant;

impl LoadingService {
    /// Runs a step that a store has authorized. After `Kind::Moved`, repeat it in the namespace's new place.
    pub(in crate::api) async fn serve_step(
        &self,
        step: LoadStep,
        deadline: Instant,
    ) -> Result<LoadReply, Error> {
        let (id, mut tables) = (NamespaceId(step.namespace_id), self.namespaces.tables());
        if tables.row(id).is_none() {
            tables = self.namespaces.refresh(deadline).await?;
        }
        let mut row =
            tables.row(id).ok_or_else(|| Error::joining().kind(error::Kind::Moved))?.clone();
        if row.deleted {
            return Err(if row.is_hidden() {
                meta::loads::superseded()
            } else {
                meta::not_found(&row.name)
            });
        }
        if let Some(shard) = &mut row.shard {
            shard.end = step.shard_end.unwrap_or_default();
        }
        let (row, id) = (&row, step.load_id);
        let run = Run { service: self, row, region: self.regions.holding(row)?, id, deadline };
        let result = run.run(step.step).await;
        // What the step has read of a replica that gave the namespace up is void.
        run.region.check_still_holds(row)?;
        run.region.check_range(row).and(result)
    }
}

struct Run<'a> {
    service: &'a LoadingService,
    row: &'a NamespaceRow,
    region: Region,
    id: u64,
    deadline: Instant,
}

impl Run<'_> {
    async fn run(&self, step: Option<Step>) -> Result<LoadReply, Error> {
        let (region, namespace_id) = (&self.region, self.row.id);
        match step {
            Some(Step::Records(batch)) => {
                return Ok(LoadReply {
                    expired: self.load(batch.records).await?,
                    ..Default::default()
                });
            }
            Some(Step::Conflicts(batch)) => self.load_conflicts(batch.conflicts).await?,
            Some(Step::Begin(min_revision)) => {
                let (restore_id, is_hidden) = (self.id, true);
                let begin = raft::BeginRestore {
                    namespace_id,
                    restore_id,
                    source: 0,
                    min_revision,
                    is_hidden,
                };
                self.propose(command::Kind::BeginRestore(begin)).await?;
            }
            Some(Step::Close(close)) => {
                let close = raft::CloseNamespace { namespace_id, load_id: self.id, ..close };
                self.propose(command::Kind::CloseNamespace(close)).await?;
            }
            None => region.barrier(self.deadline).await?,
        }
        let (id, state) = (NamespaceId(namespace_id), state_in(region, self.row));
        // What a restore in place has left is no data of the namespace.
        let is_left_over = state.as_ref().is_some_and(|it| restore::admit(it, 0).is_err());
        let (keys, bytes) = region.usage(id).filter(|_| !is_left_over).unwrap_or_default();
        let mut reports = region.report().namespaces.into_iter();
        let has_conflicts =
            reports.any(|it| it.shard_id.max(it.namespace_id) == id.0 && it.conflicts > 0);
        Ok(LoadReply {
            expired: 0,
            keys,
            bytes,
            has_conflicts: has_conflicts && !is_left_over,
            is_restored: state.is_some_and(|it| it.is_restored()),
            counters: Some(region.counters(id)),
        })
    }

    async fn propose(&self, command: command::Kind) -> Result<(), Error> {
        if state_in(&self.region, self.row).is_none() {
            self.region.install(self.row, self.deadline).await?;
        }
        self.region.propose(command, self.deadline).await
    }

    /// Returns how many strings and collections have expired. Only the strings are skipped here: a collection spans
    /// several steps, so the region decides about it by its own time.
    async fn load(&self, mut records: Vec<backup::Record>) -> Result<u64, Error> {
        let now_ms = self.service.router.cluster_ms();
        let is_expired = |record: &backup::Record| (1..=now_ms).contains(&record.expires_at_ms);
        let is_row = |record: &backup::Record| record.stored_kind() == Kind::Row as u32;
        let expired = records.iter().filter(|it| is_expired(it) && !is_row(it)).count() as u64;
        records.retain(|record| record.kind != Kind::String as u32 || !is_expired(record));
        let context = self.service.regions.context();
        let per_entry = context.max_batch.min(context.max_inflight).max(1);
        // Only the size of the request limits a row, which can be a stream entry with many values.
        for record in &records {
            let value = if record.kind == Kind::String as u32 { &record.value[..] } else { &[] };
            self.service.keys.check_new_record(&record.key, value)?;
        }
        if !records.is_empty() {
            let (region, epoch) = (&self.region, self.check_loading().await?.epoch.0);
            let date_lead_ms = self.service.namespaces.tables().clock_lead_of_load(self.id);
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
                date_lead_ms,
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

    /// The namespace's current state, if this load may write data into it.
    async fn check_loading(&self) -> Result<NamespaceState, Error> {
        let region = &self.region;
        region.barrier(self.deadline).await?;
        let state = state_in(region, self.row);
        let state = state.ok_or_else(|| invalid("step", "a load starts with Begin"))?;
        restore::admit(&state, self.id)?;
        Ok(state)
    }
}

fn state_in(region: &Region, row: &NamespaceRow) -> Option<NamespaceState> {
    region.namespace(NamespaceId(row.id))
}
