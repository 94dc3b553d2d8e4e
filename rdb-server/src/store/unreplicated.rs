//! Finds the eventual writes that only a removed store's disk holds.
//!
//! A store that has learned of its removal knows which of its writes the cluster kept. Any other store only knows which
//! writes every replica had acknowledged, so its list can include writes that the cluster has.
//! The same holds for a store that may have been the source of an anti-entropy sync. Its removal ends the sync, and the
//! fence then covers writes that never arrived.

use super::StartError;
use super::recovery::Survivor;
use rdb_proto::raft::{ConflictRow, KeptWrites, RegionDescriptor};
use rdb_region::RegionState;
use rdb_region::eventual::{EventualState, conflicts};
use rdb_region::layout::{self, eventual};
use rdb_region::placement::home;
use rdb_region::quarantine::writes::Writes;
use rdb_storage::{Family, KeyRange, StorageError};
use rdb_types::{Dot, GlobalKey, Mode, NamespaceId};

/// Whether the list of unreplicated writes is exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// The cluster has none of them.
    Exact,
    /// The cluster may have some of them.
    UpperBound,
}

impl Survivor {
    /// Calls `visit` with the namespace and the write, for the last unreplicated write of each key or element. A
    /// counter can have two: a put, and the result of the increments after it.
    pub fn unreplicated(
        &self,
        mut visit: impl FnMut(&str, ConflictRow),
    ) -> Result<Precision, StartError> {
        let (_, roster) = self.cluster()?;
        let removed = roster.removed.iter().find(|it| it.store_id == u32::from(self.me.get()));
        if removed.is_some_and(|removed| removed.drained) {
            return Ok(Precision::Exact);
        }
        let kept = removed.and_then(|removed| removed.kept.as_ref());
        let (mut tables, mut is_exact) = (Default::default(), kept.is_some());
        // The meta region comes first.
        for descriptor in &self.regions()? {
            let state = RegionState::load(descriptor.clone(), self.engine.as_ref())?;
            if let Some(meta) = state.meta {
                tables = meta;
                continue;
            }
            for (id, namespace_state) in &state.namespaces {
                let name = tables.row(*id).map(|row| row.name.clone());
                let name = name.unwrap_or_else(|| id.to_string());
                let quarantined = eventual::all_unreported(home(descriptor), *id);
                for row in self.engine.scan(Family::Conflicts, &quarantined, false) {
                    let row = conflicts::decode(home(descriptor), row?.1)?;
                    if !row.key.is_empty() {
                        visit(&name, row);
                    }
                }
                if namespace_state.mode == Mode::Eventual {
                    let local = EventualState::load(home(descriptor), *id, self.engine.as_ref())?;
                    let may_have_synced = !local.causally_stable.covers(&local.truncated);
                    is_exact &= !may_have_synced;
                    let kept = kept.filter(|_| !may_have_synced);
                    self.own_records(descriptor, (*id, &local), kept, |row| visit(&name, row))?;
                }
            }
        }
        Ok(if is_exact { Precision::Exact } else { Precision::UpperBound })
    }

    /// Visits the writes that this store made after those that the cluster is known to have.
    fn own_records(
        &self,
        descriptor: &RegionDescriptor,
        (namespace, eventual_state): (NamespaceId, &EventualState),
        kept: Option<&KeptWrites>,
        mut visit: impl FnMut(ConflictRow),
    ) -> Result<(), StorageError> {
        let mut logs = kept.iter().flat_map(|kept| &kept.logs);
        let log =
            logs.find(|log| (log.region_id, log.namespace_id) == (home(descriptor).0, namespace.0));
        let replicated =
            eventual_state.causally_stable.get(self.me).max(log.map_or(0, |log| log.sequence));
        if eventual_state.vector.get(self.me) <= replicated {
            return Ok(());
        }
        let writes = Writes::new(home(descriptor), namespace, eventual_state);
        let all = KeyRange {
            start: GlobalKey::namespace_start(namespace),
            end: GlobalKey::namespace_end(namespace),
        };
        for row in self.engine.scan(Family::Data, &layout::intersect(descriptor, &all), false) {
            let (key, record) = row?;
            let is_wanted = |dot: Dot| dot.origin == self.me && dot.sequence > replicated;
            let rows = writes.of_record(self.engine.as_ref(), &key, record, is_wanted)?;
            rows.into_iter().for_each(&mut visit);
        }
        Ok(())
    }
}
