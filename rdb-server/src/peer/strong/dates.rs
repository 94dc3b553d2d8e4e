//! Postpones the dates that are [due](Due), before the leader proposes an entry that could advance the region's time.
//!
//! The ticks that do so carry no timestamp. The region's time therefore stands still meanwhile, and readers keep seeing the keys.

use super::StrongCore;
use bytes::Bytes;
use rdb_proto::raft::{self, command};
use rdb_raft::Command;
use rdb_region::dates::Due;
use rdb_region::{deferred, expiring, placement};
use rdb_runtime::disk_space::Level;
use rdb_types::{Mode, Shift, Timestamp};

/// The dates that this replica last postponed.
#[derive(Default)]
pub(in crate::peer) struct Postponed {
    due: Due,
    /// The term in which it led then.
    term: u64,
}

impl StrongCore {
    /// Returns once an entry may carry the present time. `None` if this replica has lost its leadership.
    pub(super) async fn postpone_dates(&self) -> Option<()> {
        if self.clock.lead() == Shift(0) {
            return Some(());
        }
        // The other stores may know that this one's lead is a mistake.
        self.clock.compared().await;
        let (mut last, term) = (self.postponed.lock().await, self.raft.status().position().term);
        if last.term != term {
            // The index is complete only when the entries of earlier terms have been applied.
            Box::pin(self.tick(Vec::new(), Shift(0))).await?;
            *last = Postponed { due: Due::default(), term };
        }
        while let Some(due) = last.due.next(self.clock.lead(), self.clock.next_timestamp_ms()) {
            Box::pin(self.postpone(due)).await?;
            last.due = due;
        }
        Some(())
    }

    async fn postpone(&self, due: Due) -> Option<()> {
        let has_space = || self.disk_levels.local() != Level::Full;
        // The dates of a large write can move only when its rows are in place.
        let is_placing = || {
            self.cell.with(|it| {
                it.namespaces.values().flat_map(|it| &it.deferred).any(deferred::is_committed)
            })
        };
        while is_placing() && has_space() {
            self.tick(Vec::new(), due.lead).await?;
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
                if !has_space() {
                    break;
                }
                self.tick(rows, due.lead).await?;
            }
        }
        Some(())
    }

    async fn tick(&self, dates: Vec<Bytes>, lead: Shift) -> Option<()> {
        let tick = raft::Tick { timestamp: Timestamp::ZERO.0, dates, clock_lead_ms: lead.0 };
        let tick = Command::encode(&raft::Command { kind: Some(command::Kind::Tick(tick)) });
        self.until_quorum_lost(self.raft.propose(tick)).await?.ok().map(drop)
    }
}
