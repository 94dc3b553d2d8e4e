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
    /// The sum of the namespaces' epochs then. One that has become strong was left out of the search.
    epochs: u64,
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
            *last = Postponed { term, ..Postponed::default() };
        }
        let epochs = self.cell.with(|it| it.namespaces.values().map(|it| it.epoch.0).sum());
        if last.epochs != epochs {
            *last = Postponed { due: Due::default(), term, epochs };
        }
        while let Some(due) = last.due.next(self.clock.lead(), self.clock.next_timestamp_ms()) {
            // A large write from before the correction may hold dates that the index does not list yet.
            if due.lead != last.due.lead {
                Box::pin(self.place_large_writes()).await?;
            }
            Box::pin(self.postpone(due)).await?;
            last.due = due;
        }
        Some(())
    }

    fn has_space(&self) -> bool {
        self.disk_levels.local() != Level::Full
    }

    /// A key's dates can move only when the rows of its large write are in place. All writes of the region wait for this.
    async fn place_large_writes(&self) -> Option<()> {
        let is_placing = || {
            self.cell.with(|it| {
                it.namespaces.values().flat_map(|it| &it.deferred).any(deferred::is_committed)
            })
        };
        while is_placing() && self.has_space() {
            self.tick(Vec::new(), Shift(0)).await?;
        }
        Some(())
    }

    async fn postpone(&self, due: Due) -> Option<()> {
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
                if !self.has_space() {
                    break;
                }
                self.place_large_writes().await?;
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
