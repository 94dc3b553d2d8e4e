//! A test state machine that stores each command as a key, with its log index as the value.
//!
//! It writes one engine batch per entry and uses engine snapshots as Raft snapshots.

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use prost::Message;
use rdb_proto::raft;
use rdb_raft::{
    Adapter, EntryPayload, EntryResponder, FrozenSnapshot, LogId, Outcome, Snapshot, SnapshotData,
    SnapshotMeta, StateMachine, StoredMembership, wire,
};
use rdb_storage::{Engine, Family, KeyRange, WriteBatch};
use rdb_types::RegionId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub(crate) struct TestMachine {
    region: RegionId,
    /// Makes the ids of snapshots differ between stores.
    store: u64,
    engine: Arc<dyn Engine>,
    /// Whether a gap between entries is an error. Openraft's suite leaves gaps.
    strict: bool,
    is_installing: bool,
    /// The time that finishing an install takes.
    pub(crate) install_time: Duration,
}

fn prefix(region: RegionId) -> [u8; 8] {
    region.0.to_be_bytes()
}

/// Every applied key with its log index.
pub(crate) fn contents(engine: &dyn Engine, region: RegionId) -> Vec<(Bytes, u64)> {
    engine
        .scan(Family::Data, &KeyRange::prefix(&prefix(region)), false)
        .map(|found| found.unwrap())
        .map(|(key, value)| (key.slice(8..), u64::from_be_bytes(value[..8].try_into().unwrap())))
        .collect()
}

impl TestMachine {
    pub(crate) fn new(region: RegionId, store: u64, engine: Arc<dyn Engine>) -> TestMachine {
        TestMachine {
            region,
            store,
            engine,
            strict: true,
            is_installing: false,
            install_time: Duration::ZERO,
        }
    }

    pub(crate) fn lenient(self) -> Adapter {
        Adapter::new(TestMachine { strict: false, ..self })
    }

    fn row_key(&self) -> Bytes {
        Bytes::copy_from_slice(&prefix(self.region))
    }

    fn row(&self) -> (Option<LogId>, StoredMembership) {
        let Some(row) = self.engine.get(Family::Region, &self.row_key()).unwrap() else {
            return Default::default();
        };
        let row = raft::RegionRow::decode(row).unwrap();
        let membership = row.membership.as_ref().map(|wire| wire::stored_membership(wire).unwrap());
        (row.applied.as_ref().map(wire::log_id), membership.unwrap_or_default())
    }

    fn put_row(
        &self,
        batch: &mut WriteBatch,
        applied: Option<LogId>,
        membership: &StoredMembership,
    ) {
        let row = raft::RegionRow {
            applied: applied.as_ref().map(wire::log_id_to_wire),
            membership: Some(wire::stored_membership_to_wire(membership)),
            ..Default::default()
        };
        batch.put(Family::Region, self.row_key(), row.encode_to_vec());
    }

    fn ranges(&self) -> Vec<(Family, KeyRange)> {
        let prefix = KeyRange::prefix(&prefix(self.region));
        vec![(Family::Region, prefix.clone()), (Family::Data, prefix)]
    }
}

impl StateMachine for TestMachine {
    fn applied_state(&self) -> (Option<LogId>, StoredMembership) {
        self.row()
    }

    async fn apply(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    ) -> io::Result<()> {
        let (mut applied, mut membership) = self.row();
        while let Some((entry, responder)) = entries.try_next().await? {
            assert!(applied < Some(entry.log_id), "{} is applied again", entry.log_id);
            let expected = applied.map_or(0, |id| id.index + 1);
            assert!(!self.strict || expected == entry.log_id.index, "{expected} is skipped");
            applied = Some(entry.log_id);
            let mut batch = WriteBatch::new();
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => {
                    let key = [&prefix(self.region), &command.0[..]].concat();
                    // Pad the value so that snapshots have several chunks.
                    let mut value = entry.log_id.index.to_be_bytes().to_vec();
                    value.resize(64, 0);
                    batch.put(Family::Data, key, value);
                }
                EntryPayload::Membership(new) => membership = StoredMembership::new(applied, new),
            }
            self.put_row(&mut batch, applied, &membership);
            self.engine.write(&batch).map_err(io::Error::other)?;
            if let Some(responder) = responder {
                responder.send(Outcome::default());
            }
        }
        Ok(())
    }

    fn may_compact_log(&self, _force: bool) -> bool {
        true
    }

    async fn snapshot(&self) -> io::Result<Snapshot> {
        let (last_log_id, last_membership) = self.applied_state();
        let id = format!("{}-{}-{last_log_id:?}", self.store, self.region);
        let frozen = FrozenSnapshot::new(id, self.engine.snapshot(), self.ranges());
        Ok(Snapshot {
            meta: SnapshotMeta { last_log_id, last_membership },
            snapshot: SnapshotData::Frozen(frozen),
        })
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let mut batch = WriteBatch::new();
        for (family, range) in self.ranges() {
            batch.delete_range(family, range.start, range.end.unwrap());
        }
        let items = rdb_runtime::tasks::blocking(move || {
            snapshot.into_records().collect::<Result<Vec<_>, _>>()
        })
        .await?;
        for item in items.map_err(io::Error::other)? {
            batch.put(item.family, item.key, item.value);
        }
        self.put_row(&mut batch, meta.last_log_id, &meta.last_membership);
        self.is_installing = true;
        self.engine.write(&batch).map_err(io::Error::other)
    }

    async fn finish_install(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_installing) {
            sleep(self.install_time).await;
        }
        Ok(())
    }
}
