//! Reads a snapshot for a backup, or for the point of an archive.

use super::Snapshot;
use crate::peer::corruption::ReadKind;
use crate::region::Part;
use rdb_proto::archive::{Extent, Position, Shard, Upload};
use rdb_region::archive::{Delta, Listed};
use rdb_region::deferred::is_committed;
use rdb_region::live_records::LiveRecords;
use rdb_region::state::{namespace_row, region_row};
use rdb_runtime::error::Error;
use rdb_storage::{KeyRange, StorageError};
use rdb_types::NamespaceId;

impl Snapshot {
    /// Takes one snapshot of several namespaces. Each fails alone.
    pub(crate) fn take_each(
        all: Vec<(NamespaceId, Result<Part, Error>)>,
    ) -> Vec<Result<Snapshot, Error>> {
        let view = all.iter().find_map(|(_, part)| Some(part.as_ref().ok()?.peer.snapshot()));
        let take = |(namespace, part): (_, Result<Part, Error>)| {
            let (mut part, view) = (part?, view.clone().ok_or_else(Error::joining)?);
            part.bind(&*view)?;
            Ok(Snapshot::of(namespace, view, part))
        };
        all.into_iter().map(take).collect()
    }

    /// What a reader of the stored rows must know about the keys in `keys`.
    pub(crate) fn shard(&self, keys: &KeyRange) -> Shard {
        let part = &self.part;
        let extent = Extent {
            start: part.range.start.clone(),
            home_id: part.peer.home().0,
            now: part.now.0,
            uploads: Vec::from_iter(part.deferred.iter().filter(|it| is_committed(it)).map(|it| {
                let (key, start) = (it.key.clone(), it.start.clone());
                Upload { id: it.id, key, timestamp: it.timestamp, start }
            })),
        };
        Shard {
            id: self.namespace.0,
            start: keys.start.clone().max(self.bounds().start.clone()),
            end: keys.end.clone().unwrap_or_default(),
            // A part's own flag may lag the view.
            has_rows: part.has_rows || part.peer.has_rows(self.namespace),
            extents: vec![extent],
            ..Shard::default()
        }
    }

    /// Turns wall time into cluster time.
    pub(crate) fn clock_lead(&self) -> rdb_types::Shift {
        self.part.peer.clock_lead()
    }

    /// The records of a backup.
    pub(crate) fn live_records(&self, shard: Shard) -> LiveRecords {
        LiveRecords::new(self.view.clone(), shard, &KeyRange::all())
    }

    /// Where the view stands. It also gives a strong shard its digest.
    pub(crate) fn position(&self, shard: &mut Shard) -> Result<Position, Error> {
        let mut position =
            Position { shard_id: self.namespace.0, keys: self.count()?, ..Position::default() };
        let (region, view) = (self.part.peer.id(), self.view.as_ref());
        // The receipt may be from before a switch that the view has.
        let row = self.checked(namespace_row(region, self.namespace, view))?;
        if row.mode() == rdb_proto::kv::Mode::Strong && row.split.is_none() {
            let applied = self.checked(region_row(region, view))?.applied;
            (position.region_id, position.epoch) = (region.0, row.epoch);
            position.index = applied.map_or(0, |it| it.index);
            (shard.digest, shard.expired_through_ms) = (row.digest, row.expired_through_ms);
        }
        Ok(position)
    }

    /// The rows that have changed between the first position and this view.
    pub(crate) fn delta(
        &self,
        shard: &Shard,
        listed: &Listed,
        positions: (Option<&Position>, &Position),
    ) -> Delta {
        Delta::new(self.view.clone(), shard, listed, positions)
    }

    /// An upper bound on the age of the data.
    pub(crate) fn staleness_ms(&self) -> u64 {
        self.part.receipt.staleness_bound_ms
    }

    /// Like [`Snapshot::staleness_ms`], but without the eventual writes of stores other than these. It is
    /// `u64::MAX` until this replica has caught up with each voter among them once.
    pub(crate) fn lag_ms(&self, stores: &[u32]) -> u64 {
        let part = &self.part;
        match part.receipt.mode() {
            rdb_proto::kv::Mode::Strong => part.receipt.staleness_bound_ms,
            _ if part.peer.is_asleep() => 0,
            _ => part
                .peer
                .eventual()
                .lag_behind(self.namespace, stores)
                .map_or(u64::MAX, |it| it.as_millis() as u64),
        }
    }

    /// Reports corruption that a reader of this snapshot has met.
    pub(crate) fn checked<T>(&self, read: Result<T, StorageError>) -> Result<T, Error> {
        self.part.peer.corruption().check(ReadKind::Scan, read)
    }
}
