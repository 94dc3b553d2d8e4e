//! Reads that need no barrier, because the replica is within its namespace's `max_staleness`.
//!
//! A round that began at time `t` proves that the replica has everything that was committed before `t`. A read may skip
//! the barrier if `t` is within the bound, and later than both of these:
//!
//! - the end of its connection's last write;
//! - the end of the last read that another replica served for this store, or else the opening of this replica.
//!
//! A replica never goes back, so the connection then sees all that it has written or read.
//!
//! The monitor starts the rounds, at a pace that does not depend on reads. Store heartbeats replace them during sleep.

use super::ReadBarrier;
use crate::peer::Peer;
use crate::peer::eventual::PolicyTable;
use rdb_types::{Mode, Reads};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// A round starts this many times per bound, so that a slow or lost one causes no fallback.
const ROUNDS_PER_BOUND: u32 = 4;

/// The reads on a store that accepted a namespace's bound.
#[derive(Default)]
pub struct BoundedReadCounts {
    /// Those that skipped the barrier.
    pub local: AtomicU64,
    /// Those that took it.
    pub fallbacks: AtomicU64,
}

impl Peer {
    /// The age of the local data, if a read may skip the barrier. Call it before taking the view.
    pub(crate) fn age_within(
        &self,
        bound: Duration,
        written_at: Option<Instant>,
    ) -> Option<Duration> {
        let age = self.reads.round_state.lock().age_within(bound, written_at, Instant::now());
        let BoundedReadCounts { local, fallbacks } = &*self.bounded_reads;
        if age.is_some() { local } else { fallbacks }.fetch_add(1, Relaxed);
        age
    }

    /// Records that this store's clients may have seen newer data on another replica.
    pub(crate) fn note_read_elsewhere(&self) {
        self.reads.round_state.lock().overtaken_at = Some(Instant::now());
    }

    /// The lowest `max_staleness` of this replica's strong namespaces.
    pub(in crate::peer) fn tightest_bound(&self, policies: &PolicyTable) -> Option<Duration> {
        self.cell.with(|summary| {
            let strong = summary.namespaces.iter().filter(|(_, it)| it.mode == Mode::Strong);
            strong.filter_map(|(id, _)| policies.bounds_of(*id).max_staleness).min()
        })
    }
}

impl ReadBarrier {
    /// Starts a round if one is due to keep the replica within `bound`.
    pub(in crate::peer) fn keep_within(&self, bound: Duration) {
        if !self.raft.sleep().is_asleep()
            && self.round_state.lock().take_refresh(bound / ROUNDS_PER_BOUND, Instant::now())
        {
            self.start_round(Reads::Quorum);
        }
    }
}
