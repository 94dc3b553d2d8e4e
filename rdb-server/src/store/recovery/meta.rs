//! Rebuilds the meta region in memory. Every survivor computes the same rows, so none starts with an outdated map.

use super::{StartError, Survivor, apply, failed};
use rdb_proto::raft::survivor_report::Row;
use rdb_proto::raft::{self, RegionDescriptor};
use rdb_raft::{Command, Entry, EntryPayload, Membership, MemorySpool, log_id};
use rdb_region::recovery::Surviving;
use rdb_region::{RegionState, layout};
use rdb_storage::{Committer, Engine, Family, KeyRange, MemoryEngine, View, WriteBatch};
use rdb_types::{RegionId, StoreId};
use std::sync::Arc;

/// A copy of the meta region.
pub(super) struct Scratch {
    store: Survivor,
    descriptor: RegionDescriptor,
}

impl Scratch {
    pub(super) fn new(
        me: StoreId,
        descriptor: &RegionDescriptor,
        rows: &[Row],
    ) -> Result<Scratch, StartError> {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let mut batch = WriteBatch::new();
        put_rows(&mut batch, descriptor, rows);
        engine.write(&batch)?;
        let committer = Committer::start(engine.clone(), Box::new(|_| ()));
        let store = Survivor { me, engine, committer, spool: Arc::new(MemorySpool::default()) };
        Ok(Scratch { store, descriptor: descriptor.clone() })
    }

    /// Applies the rest of the log on a store's disk.
    pub(super) async fn replay(&self, log: &dyn View) -> Result<(), StartError> {
        self.store.replay(&self.descriptor, log).await
    }

    /// Applies the new members and `command` in a new term.
    pub(super) async fn take_over(
        &self,
        region: &Surviving,
        members: Membership,
        command: raft::RecoverCluster,
    ) -> Result<(), StartError> {
        let mut machine = self.store.open(&self.descriptor).await?;
        let kind = Some(raft::command::Kind::RecoverCluster(command));
        let command = Command::encode(&raft::Command { kind });
        let payloads = [EntryPayload::Membership(members), EntryPayload::Normal(command)];
        for (index, payload) in (region.index..).zip(payloads) {
            apply(&mut machine, Entry { log_id: log_id(region.term, index), payload }).await?;
        }
        Ok(())
    }

    pub(super) fn state(&self) -> Result<RegionState, StartError> {
        Ok(RegionState::load(self.descriptor.clone(), self.store.engine.as_ref())?)
    }

    pub(super) fn rows(&self) -> Result<Vec<Row>, StartError> {
        rows_of(self.store.engine.as_ref(), &self.descriptor)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.store.committer.shutdown();
    }
}

fn ranges(descriptor: &RegionDescriptor) -> [(Family, KeyRange); 2] {
    let state = KeyRange::prefix(&layout::region(RegionId::META));
    [(Family::Data, layout::data_range(descriptor)), (Family::Region, state)]
}

pub(super) fn rows_of(view: &dyn View, meta: &RegionDescriptor) -> Result<Vec<Row>, StartError> {
    let mut rows = Vec::new();
    for (family, range) in ranges(meta) {
        for row in view.scan(family, &range, false) {
            let (key, value) = row.map_err(failed)?;
            rows.push(Row { is_data: family == Family::Data, key, value });
        }
    }
    Ok(rows)
}

/// Replaces the meta region's rows.
pub(super) fn put_rows(batch: &mut WriteBatch, meta: &RegionDescriptor, rows: &[Row]) {
    for (family, range) in ranges(meta) {
        batch.delete_range(family, range.start, range.end.unwrap_or_default());
    }
    for row in rows {
        let family = if row.is_data { Family::Data } else { Family::Region };
        batch.put(family, row.key.clone(), row.value.clone());
    }
}
