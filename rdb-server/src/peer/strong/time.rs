//! Gives out the timestamps that advance a region's time, once the dates that are [due](Due) have been postponed.
//!
//! The ticks that postpone them carry no timestamp, so the region's time stands still meanwhile, and readers keep seeing the keys.

use super::StrongCore;
use bytes::Bytes;
use rdb_proto::raft::{self, command};
use rdb_raft::Command;
use rdb_region::dates::Due;
use rdb_region::{expiring, placement};
use rdb_runtime::disk_space::Level;
use rdb_storage::StorageError;
use rdb_types::{Mode, Shift, Timestamp};

/// The dates that this replica last postponed, and the term in which it led then.
pub type Postponed = tokio::sync::Mutex<(Due, u64)>;

impl StrongCore {
    /// Reserves consecutive timestamps for an entry, and returns the first. `None` if this replica has lost its leadership.
    pub(super) async fn reserve(&self, count: u64) -> Result<Option<Timestamp>, StorageError> {
        loop {
            self.clock.observe(self.cell.with(|summary| summary.last_timestamp));
            let (timestamp, lead) = (self.clock.reserve(count).await?, self.clock.lead());
            if lead == Shift(0) {
                return Ok(Some(timestamp));
            }
            let mut postponed = self.postponed.lock().await;
            let term = self.raft.status().position().term;
            let last = Some(postponed.0).filter(|_| postponed.1 == term);
            let Some(due) = last.unwrap_or_default().next(lead, timestamp.unix_ms()) else {
                return Ok(Some(timestamp));
            };
            if Box::pin(self.postpone(due, last.is_none())).await.is_none() {
                return Ok(None);
            }
            *postponed = (due, term);
        }
    }

    async fn postpone(&self, due: Due, is_new_leader: bool) -> Option<()> {
        if is_new_leader {
            // The index is complete only when the entries of earlier terms have been applied.
            self.move_dates(Vec::new(), due.lead).await?;
        }
        let (view, home) = (self.engine.as_ref(), placement::home(self.cell.descriptor()));
        let reached_ms = self.cell.with(|summary| summary.last_timestamp).unix_ms();
        let passed_ms = reached_ms.max(self.clock.advanced_ms());
        let first_owned =
            |from| self.cell.with(|it| it.namespaces.range(from..).next().map(|(id, _)| *id));
        // The background ticks report a corrupt index.
        let expiring = expiring::earliest_per_namespace(view, home, first_owned);
        let mut namespaces = Vec::from_iter(expiring.map_while(Result::ok).map(|(id, _)| id));
        namespaces.retain(|id| {
            self.cell.with(|it| it.namespaces.get(id).is_some_and(|it| it.mode == Mode::Strong))
        });
        for namespace in namespaces {
            for rows in due.batches(view, home, namespace, passed_ms).map_while(Result::ok) {
                if self.disk_levels.local() == Level::Full {
                    break;
                }
                self.move_dates(rows, due.lead).await?;
            }
        }
        Some(())
    }

    async fn move_dates(&self, dates: Vec<Bytes>, lead: Shift) -> Option<()> {
        let tick = raft::Tick { timestamp: Timestamp::ZERO.0, dates, clock_lead_ms: lead.0 };
        let tick = Command::encode(&raft::Command { kind: Some(command::Kind::Tick(tick)) });
        self.until_quorum_lost(self.raft.propose(tick)).await?.ok().map(drop)
    }
}
