//! Watch positions: which changes remain to be delivered, and whether a history still holds them.
//!
//! Pure functions order changes across Raft logs, eventual periods and mode switches.
//!
//! # Invariants
//!
//! - In strong mode a position refers to the Raft log. Resuming from it on any replica delivers each change once.
//! - In eventual mode a position is a vector. Every write that it covers was delivered, or overwritten by one that
//!   was. Another replica may repeat changes but omits none. The vector never covers writes that the serving
//!   replica has not applied: otherwise an older value could be the last that the reader receives for a key.
//! - All remaining changes of a finished period are delivered before any change of the next.

use crate::change::{At, Change, EventualProgress, Kind, Period};
use crate::state::{FENCES_KEPT, NamespaceState};
use rdb_types::{Epoch, Mode, NamespaceId, RegionId, SessionToken, VersionVector, WatchCursor};

/// A position in a region's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogPosition {
    /// The first undelivered change: its log index and its position within that entry.
    Next(u64, u32),
    /// After this revision. Expiries directly after it may have been seen already, but are delivered.
    After(u64),
}

/// A watch's position in a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The period.
    pub time: Period,
    /// The highest epoch delivered.
    pub epoch: Epoch,
    /// The region's revision.
    pub revision: u64,
    /// The log position, in a strong period.
    pub log: LogPosition,
    /// The writes delivered, in an eventual period.
    pub vector: VersionVector,
    /// The Unix time up to which expiries were delivered, or `None` if unknown.
    pub expired_through_ms: Option<u64>,
}

/// The changes that a history has evicted or never held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evicted {
    /// The period of the newest evicted change.
    pub time: Period,
    /// In a strong period, the log position just after that change.
    pub next: (u64, u32),
    /// The revision just before `next`.
    pub revision: u64,
    /// In an eventual period, the progress that covers the evicted changes.
    pub local: EventualProgress,
}

impl Evicted {
    /// Records the eviction of a change.
    pub fn add(&mut self, change: &Change) {
        if self.time < change.time() {
            self.time = change.time();
            self.local = EventualProgress::default();
        }
        match change.at {
            At::Log { index, nth } => {
                self.next = (index, nth + 1);
                self.revision = self.revision.max(change.revision);
            }
            At::Eventual { dot, expired_ms } => {
                if let Some(dot) = dot {
                    self.local.vector.raise(dot.origin, dot.sequence);
                }
                self.local.expired_through_ms = self.local.expired_through_ms.max(expired_ms);
            }
        }
    }
}

impl Position {
    /// The position just after a revision in a strong period.
    pub fn after(time: Period, epoch: Epoch, revision: u64) -> Position {
        Position {
            time,
            epoch,
            revision,
            log: LogPosition::After(revision),
            vector: VersionVector::new(),
            expired_through_ms: None,
        }
    }

    /// The position of a session token, on a replica that has applied the token's epoch. `None` if the token predates
    /// the retained fences. `first` is the namespace's initial epoch, which exceeds 1 if its name was deleted before.
    pub fn of_session(
        token: &SessionToken,
        state: &NamespaceState,
        first: Epoch,
    ) -> Option<Position> {
        let before = state.fences.iter().rev();
        let seal = before.map(|fence| fence.epoch).find(|epoch| *epoch <= token.epoch());
        let since = match seal {
            Some(since) => since,
            None if state.fences.len() < FENCES_KEPT => Epoch(0),
            None => return None,
        };
        // A strong period lasts one epoch, and later epochs are eventual. An epoch before `first` comes from a replica
        // that did not know the namespace yet.
        let strong = token.epoch() <= since.max(first);
        let began_eventual = state.mode == Mode::Eventual && state.epoch == first;
        let eventual = token.writes(since).is_some() || !strong || began_eventual;
        Some(Position {
            time: Period { since, eventual },
            epoch: token.epoch(),
            revision: token.revision(),
            log: LogPosition::After(token.revision()),
            vector: token.writes(since).cloned().unwrap_or_default(),
            expired_through_ms: None,
        })
    }

    /// Like [`Position::of_session`], for a watch token.
    pub fn of_watch(token: &WatchCursor, state: &NamespaceState, first: Epoch) -> Option<Position> {
        let seen = Position::of_session(&token.seen, state, first)?;
        Some(Position {
            log: LogPosition::Next(token.index, token.nth),
            expired_through_ms: Some(token.expired_through_ms),
            ..seen
        })
    }

    /// Encodes the position as a watch token.
    pub fn token(&self, region: RegionId, namespace: NamespaceId) -> WatchCursor {
        let seen = SessionToken::new(region, namespace, self.epoch);
        let (index, nth) = match self.log {
            LogPosition::Next(index, nth) => (index, nth),
            LogPosition::After(_) => (0, 0),
        };
        WatchCursor {
            seen: match self.time.eventual {
                true => seen.with_writes(self.time.since, &self.vector),
                false => seen.at_revision(self.revision),
            },
            index,
            nth,
            expired_through_ms: self.expired_through_ms.unwrap_or_default(),
        }
    }

    /// Whether a change comes after this position.
    pub fn wants(&self, change: &Change) -> bool {
        match change.time().cmp(&self.time) {
            std::cmp::Ordering::Less => return false,
            std::cmp::Ordering::Greater => return true,
            std::cmp::Ordering::Equal => {}
        }
        match (change.at, self.log) {
            (At::Log { index, nth }, LogPosition::Next(next, first)) => {
                (index, nth) >= (next, first)
            }
            (At::Log { .. }, LogPosition::After(revision)) if change.kind == Kind::Expire => {
                change.revision >= revision
            }
            (At::Log { .. }, LogPosition::After(revision)) => change.revision > revision,
            (At::Eventual { dot, expired_ms: 0 }, _) => dot.is_none_or(|dot| !self.vector.has(dot)),
            (At::Eventual { dot, expired_ms }, _) => {
                let delivered =
                    self.expired_through_ms.is_some_and(|delivered| expired_ms <= delivered);
                !delivered || dot.is_some_and(|dot| !self.vector.has(dot))
            }
        }
    }

    /// Whether no change after this position has been evicted.
    pub fn is_held(&self, evicted: &Evicted) -> bool {
        match evicted.time.cmp(&self.time) {
            std::cmp::Ordering::Less => true,
            std::cmp::Ordering::Greater => false,
            std::cmp::Ordering::Equal if self.time.eventual => {
                let delivered = self.expired_through_ms;
                self.vector.covers(&evicted.local.vector)
                    && delivered
                        .is_none_or(|delivered| delivered >= evicted.local.expired_through_ms)
            }
            std::cmp::Ordering::Equal => match self.log {
                LogPosition::Next(index, nth) => (index, nth) >= evicted.next,
                LogPosition::After(revision) => revision >= evicted.revision,
            },
        }
    }

    /// Advances past a delivered change.
    pub fn pass(&mut self, change: &Change) {
        match change.at {
            At::Log { index, nth } => {
                self.log = LogPosition::Next(index, nth + 1);
                self.revision = self.revision.max(change.revision);
                self.time = change.time();
                self.epoch = self.epoch.max(change.epoch);
            }
            // Advance only at the end of a batch, because the order of the writes within it is unknown.
            At::Eventual { .. } => {
                if let Some(mark) = &change.mark {
                    self.reach(change.time(), change.epoch, mark);
                }
            }
        }
    }

    /// Advances to `local` in an eventual period, after everything up to it was delivered.
    pub fn reach(&mut self, time: Period, epoch: Epoch, local: &EventualProgress) {
        if self.time < time {
            self.time = time;
            self.vector = VersionVector::new();
            self.expired_through_ms = Some(0);
        }
        self.epoch = self.epoch.max(epoch);
        self.vector.join(&local.vector);
        let delivered = self.expired_through_ms.unwrap_or_default();
        self.expired_through_ms = Some(delivered.max(local.expired_through_ms));
    }

    /// Advances to log entry `index`, after everything before it was delivered.
    pub(crate) fn reach_index(&mut self, time: Period, epoch: Epoch, index: u64, revision: u64) {
        let ahead = match self.log {
            LogPosition::Next(next, nth) if self.time == time => (next, nth) > (index, 0),
            _ => false,
        };
        if !ahead {
            self.log = LogPosition::Next(index, 0);
        }
        self.time = self.time.max(time);
        self.epoch = self.epoch.max(epoch);
        self.revision = self.revision.max(revision);
    }
}
