//! Read-only queries of a replica's local state. None of them waits for the leader.

use super::Region;
use rdb_proto::convert;
use rdb_proto::raft::{ConflictRow, NamespaceReport, RegionReport};
use rdb_region::expiring::Scope;
use rdb_region::layout;
use rdb_region::meta::MetaState;
use rdb_region::state::NamespaceState;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Record, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// The reason why a replica is not ready.
pub(crate) struct Problem {
    pub(crate) text: String,
    /// Whether it also affects eventual namespaces, which need no quorum.
    pub(crate) affects_eventual: bool,
}

impl Region {
    /// The replica's full status.
    pub(crate) fn report(&self) -> RegionReport {
        self.peer.report()
    }

    /// The reason why the replica is not ready, if it is not.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let (corruption, quorum) = (self.peer.corruption().first(), self.peer.quorum());
        let text = if let Some(corruption) = &corruption {
            format!("its data on this disk is corrupt: {corruption}")
        } else if !quorum.available() {
            quorum.lost(None).message
        } else if !quorum.confirmed() {
            "no contact with a leader that has a quorum since startup".into()
        } else {
            self.peer.behind()?
        };
        Some(Problem { text, affects_eventual: corruption.is_some() })
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.peer.quorum().available()
    }

    /// The not-leader error, or `None` if this replica leads.
    pub(crate) fn not_leader_error(&self) -> Option<Error> {
        self.peer.not_leader_error()
    }

    /// An upper bound on the age of the local data, or `None` if unknown. Starts a read round to improve the next result.
    pub(crate) fn staleness(&self) -> Option<Duration> {
        self.peer.staleness()
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.peer.cell().applied_index()
    }

    pub(crate) fn revision(&self) -> u64 {
        self.peer.cell().with(|summary| summary.revision)
    }

    /// A count that grows with each eventual write that this replica applies to a namespace.
    pub(crate) fn eventual_writes(&self, namespace: NamespaceId) -> u64 {
        match self.mode(namespace) {
            Some(Mode::Eventual) => {
                self.peer.eventual().vector(namespace).iter().map(|it| it.1).sum()
            }
            _ => 0,
        }
    }

    /// The cluster metadata and its revision. Only the meta region has them.
    pub(crate) fn metadata(&self) -> Option<(Arc<MetaState>, u64)> {
        self.peer.cell().with(|summary| Some((summary.meta.clone()?, summary.revision)))
    }

    /// The state of a namespace, if it is installed.
    pub(crate) fn namespace(&self, namespace: NamespaceId) -> Option<NamespaceState> {
        self.peer.cell().with(|summary| summary.namespaces.get(&namespace).cloned())
    }

    /// The mode of a namespace, if it is installed.
    pub(crate) fn mode(&self, namespace: NamespaceId) -> Option<Mode> {
        self.peer.namespace(namespace).map(|(mode, _)| mode)
    }

    /// The mode and epoch of a namespace, if it is installed.
    pub(crate) fn mode_and_epoch(&self, namespace: NamespaceId) -> Option<(Mode, Epoch)> {
        self.peer.namespace(namespace)
    }

    /// The last epoch of a namespace, if the region has dropped it.
    pub(crate) fn dropped_in(&self, namespace: NamespaceId) -> Option<Epoch> {
        self.peer.cell().with(|summary| summary.dropped.get(&namespace).copied())
    }

    /// The keys and bytes of a namespace, if it is installed.
    pub(crate) fn usage(&self, namespace: NamespaceId) -> Option<(u64, u64)> {
        let (mode, keys, bytes) = self.peer.cell().with(|summary| {
            let state = summary.namespaces.get(&namespace)?;
            Some((state.mode, state.keys, state.visible_bytes()))
        })?;
        if mode == Mode::Strong {
            return Some((keys, bytes));
        }
        let state = self.peer.eventual().state(namespace);
        Some((state.keys, state.bytes))
    }

    /// This replica's part of a namespace, for reading its expiry index.
    pub(crate) fn scope(&self, namespace: NamespaceId, now_ms: u64) -> Scope {
        Scope { home: self.peer.home(), namespace, end: self.end(namespace), now_ms }
    }

    /// The global keys of a namespace that the region holds.
    pub(crate) fn keys_of(&self, namespace: NamespaceId) -> KeyRange {
        layout::intersect(
            self.peer.descriptor(),
            &layout::global_range(namespace, &KeyRange::all()),
        )
    }

    /// Whether removed or replaced elements may still count in the namespace's [usage](Region::usage).
    pub(crate) fn may_shrink(&self, namespace: NamespaceId) -> bool {
        self.peer.may_shrink(namespace)
    }

    /// Whether another replica's report shows eventual writes that this replica has not received.
    pub(crate) fn lacks_writes_of(&self, report: &NamespaceReport) -> bool {
        let namespace = NamespaceId(report.namespace_id);
        // A seal settles the writes of all earlier epochs.
        let same_period = self.peer.cell().with(|summary| {
            let state = summary.namespaces.get(&namespace);
            state.is_some_and(|state| {
                state.mode == Mode::Eventual && report.epoch >= state.last_seal().0
            })
        });
        let (synced, skipped) = convert::known([report]);
        let mut wanted = skipped.trimmed(&synced);
        wanted.join(&convert::vector(&report.written).unwrap_or_default());
        same_period && !self.peer.eventual().vector(namespace).covers(&wanted)
    }

    /// The timestamp at which the write with this request id was applied here, if it is remembered.
    pub(crate) fn applied_at(
        &self,
        namespace: NamespaceId,
        request_id: &[u8],
    ) -> Result<Option<Timestamp>, Error> {
        self.peer.applied_at(namespace, request_id)
    }

    /// A key's stored record in either mode, for comparison with the conflict log.
    pub(crate) fn current_record(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>, Error> {
        self.peer.current_record(namespace, GlobalKey::new(namespace, key).as_bytes())
    }

    /// Whether each removal of an element since the conflict in `row` has left a tombstone or a marker that a restore checks.
    pub(crate) fn traces_removals(
        &self,
        namespace: NamespaceId,
        row: &ConflictRow,
    ) -> Result<bool, Error> {
        let Some(state) = self.namespace(namespace) else { return Ok(false) };
        if row.quarantined {
            return Ok(state.marks_elements);
        }
        let collected_through = self.peer.stored_eventual_state(namespace)?.collected_through;
        Ok(state.mode == Mode::Eventual && collected_through.0 <= row.winner_timestamp)
    }

    /// Whether a key was, or may have been, modified since the write in `row` was quarantined. `existing` is the result of
    /// [`Region::current_record`].
    pub(crate) fn is_touched_since(
        &self,
        namespace: NamespaceId,
        row: &ConflictRow,
        existing: Option<&Record>,
    ) -> Result<bool, Error> {
        let gc_watermark = self.peer.stored_eventual_state(namespace)?.gc_watermark;
        let removed = match existing {
            Some(_) => None,
            None => self.peer.removed_in(&GlobalKey::new(namespace, &row.key))?,
        };
        Ok(self.peer.cell().with(|summary| {
            summary.namespaces.get(&namespace).is_none_or(|state| {
                let quarantined_at = (Epoch(row.epoch), Timestamp(row.timestamp));
                state.is_touched_since(quarantined_at, existing, removed, &gc_watermark)
            })
        }))
    }
}
