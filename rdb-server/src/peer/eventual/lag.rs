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
    /// The lag of each other replica, as seen from this one.
    pub(super) fn lags(
        &self,
        namespace: NamespaceId,
        state: &EventualState,
        now: Instant,
        now_ms: u64,
    ) -> Vec<raft::ReplicaLag> {
        let mut reports = self.reports.lock();
        self.other_replicas()
            .into_iter()
            .map(|store| {
                let age = reports.age(namespace, store, now);
                let lag = reports.lag(namespace, store, state);
                // Just after a start, no replica has had time to report.
                let running = now.saturating_duration_since(self.started);
                let longest_ms = match age.is_none() && running < RECENT {
                    true => running.as_millis() as u64,
                    false => u64::MAX,
                };
                // An origin learns at once which of its writes the others have, but learns about other origins' writes
                // only four times a second. So a store reports lag for another origin only while that origin is silent.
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
                            .first_timestamp(namespace, origin, sequence, state)
                            .map(Timestamp::unix_ms);
                        // A write that is no longer in the local log is at least as old as the newest write.
                        let is_truncated =
                            lag.writes > 0 && sequence <= state.truncated.get(origin);
                        let logged_ms =
                            logged_ms.or(is_truncated.then(|| state.last_timestamp.unix_ms()));
                        let (store, first) = ((store, origin), (sequence, logged_ms));
                        reports.lacking_since(namespace, store, first, now)
                    })
                    // The write's timestamp may be ahead of the local clock.
                    .map(|(accepted_ms, noticed_at)| {
                        let noticed_ms =
                            now.saturating_duration_since(noticed_at).as_millis() as u64;
                        now_ms.saturating_sub(accepted_ms).max(noticed_ms)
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

    /// The timestamp of the first write at or after `sequence` in the local origin log.
    pub(super) fn first_timestamp(
        &self,
        namespace: NamespaceId,
        origin: StoreId,
        sequence: u64,
        state: &EventualState,
    ) -> Option<Timestamp> {
        let last = state.vector.get(origin);
        let range = layout::entries(self.home, namespace, origin, sequence, last);
        let entries = self.core.engine.scan(Family::OriginLog, &range, false);
        let timestamps = entries.map(|entry| {
            let entry = raft::OriginEntry::decode(entry.ok()?.1).ok()?;
            Some(entry.timestamp)
        });
        // Skipped sequence numbers have no timestamp.
        let first = timestamps.take_while(Option::is_some).flatten();
        let mut writes = first.filter(|timestamp| *timestamp > 0);
        writes.next().map(Timestamp)
    }
}
