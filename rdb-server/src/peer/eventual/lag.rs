//! Replication lag of an eventual namespace, in writes and in time.
//!
//! [`rdb_region::eventual::reports`] determines which writes a replica lacks. The origin logs give their age.

use super::Shared;
use prost::Message;
use rdb_proto::raft;
use rdb_region::eventual::EventualState;
use rdb_region::eventual::reports::RECENT;
use rdb_region::layout::eventual as layout;
use rdb_storage::Family;
use rdb_types::{NamespaceId, StoreId, Timestamp};
use tokio::time::Instant;

impl Shared {
    /// How far the other replicas are behind, as this one sees them.
    pub(super) fn lags(
        &self,
        namespace: NamespaceId,
        state: &EventualState,
        now: Instant,
        now_ms: u64,
    ) -> Vec<raft::ReplicaLag> {
        let mut reports = self.reports.lock();
        self.others()
            .into_iter()
            .map(|store| {
                let age = reports.age(namespace, store, now);
                let lag = reports.lag(namespace, store, state);
                // Right after a start nobody has had the time to say what it has.
                let running = now.saturating_duration_since(self.started);
                let longest_ms = match age.is_none() && running < RECENT {
                    true => running.as_millis() as u64,
                    false => u64::MAX,
                };
                // Each store is told at once what the others have of its own writes, and of those of another one only four
                // times a second: it speaks for that where nobody else does.
                let is_silent = |origin| {
                    let age = reports.age(namespace, origin, now);
                    age.is_none_or(|age| age >= RECENT)
                };
                let first_missing = lag.first_missing.iter();
                let first_missing: Vec<_> = first_missing
                    .filter(|(origin, _)| *origin == self.core.me || is_silent(*origin))
                    .collect();
                let oldest_ms = first_missing
                    .into_iter()
                    .filter_map(|(origin, sequence)| {
                        let logged_ms = self
                            .first_stamp(namespace, origin, sequence, state)
                            .map(Timestamp::unix_ms);
                        // One that is in no log here is no younger than the newest.
                        let is_gone = lag.writes > 0 && sequence <= state.truncated.get(origin);
                        let logged_ms = logged_ms.or(is_gone.then(|| state.last_stamp.unix_ms()));
                        let (store, first) = ((store, origin), (sequence, logged_ms));
                        reports.lacking_since(namespace, store, first, now)
                    })
                    // Its stamp may be ahead of the clock here.
                    .map(|(accepted_ms, seen)| {
                        let seen = now.saturating_duration_since(seen).as_millis() as u64;
                        now_ms.saturating_sub(accepted_ms).max(seen)
                    })
                    .max();
                raft::ReplicaLag {
                    store_id: u32::from(store.get()),
                    writes: lag.writes,
                    oldest_ms: oldest_ms.unwrap_or(0).min(longest_ms),
                    contact_age_ms: age.map_or(u64::MAX, |age| age.as_millis() as u64),
                }
            })
            .collect()
    }

    /// The timestamp of the first write from this number on whose entry is here.
    pub(super) fn first_stamp(
        &self,
        namespace: NamespaceId,
        origin: StoreId,
        sequence: u64,
        state: &EventualState,
    ) -> Option<Timestamp> {
        let last = state.vector.get(origin);
        let range = layout::entries(self.region, namespace, origin, sequence, last);
        let entries = self.core.engine.scan(Family::OriginLog, &range, false);
        let stamps = entries.map(|entry| {
            let entry = raft::OriginEntry::decode(entry.ok()?.1).ok()?;
            Some(entry.stamp)
        });
        // Numbers that were skipped have no time.
        let first = stamps.take_while(Option::is_some).flatten();
        let mut writes = first.filter(|stamp| *stamp > 0);
        writes.next().map(Timestamp)
    }
}
