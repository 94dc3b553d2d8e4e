//! The interface to a region. `router`, `namespace` and `api` reach a replica only through it.
//!
//! | Operation | Entry point |
//! |---|---|
//! | read | [`Region::ready`], and then [`Ready::read`] |
//! | scan | [`Region::scan`], then a [`ScanCursor`] |
//! | write | [`Region::write`] |
//! | transaction | [`Region::write`], or [`Snapshot::evaluate`] if it only reads |
//! | watch | [`Region::watch`] |
//! | report | [`Region::report`] and the narrower queries of [`mod@report`] |
//! | Redis jobs | [`Region::ask_leader`], and the rest of [`leader`] |
//! | a replica on another store | [`Search`], and [`Regions::serving`] to tell whether one is needed |
//! | one point in time in several regions | [`cut`] |
//! | the points of an archive | [`changes`] |
//! | administration | [`control`] |
//!
//! Requests and results are plain data. A scan or a watch returns an opaque cursor, which yields plain data.
//! A call runs on the caller's task, and is neither encoded nor queued on its way to the peer.
//!
//! Invariant: no `Peer`, and no reference into one, leaves this module.

mod changes;
mod control;
mod cut;
mod leader;
mod merged;
mod outdated;
mod pause;
mod read;
mod report;
mod route;
mod scan;
mod search;
mod serving;
mod snapshot;
mod table;
mod watch;
mod write;

pub(crate) use changes::list_changes;
pub(crate) use cut::{Cut, Leaders};
pub(crate) use leader::ChangedKeys;
#[cfg(test)]
pub(crate) use pause::announce_hold;
pub(crate) use pause::{Paused, hold_limit, notify_on_hold};
pub(crate) use read::{Found, Read, Ready, Waits, is_stale};
pub(crate) use route::{local_atomics_hint, needs_strong_text, strong_only};
pub(crate) use scan::{Part, ScanCursor, ScanShape, is_placeholder, placeholder};
pub(crate) use search::Search;
pub(crate) use snapshot::{KeyMark, Snapshot};
pub(crate) use table::Regions;
pub(crate) use watch::{RegionWatch, WatchSpec};
pub(crate) use write::{Receipts, Written};

use crate::peer::Peer;
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use std::sync::Arc;

/// The results of a batch, in order.
pub(crate) type Results<T> = Vec<Result<T, Error>>;

/// A handle to a region, served by this store's replica.
#[derive(Clone)]
pub(crate) struct Region {
    peer: Arc<Peer>,
}

impl Region {
    pub(crate) fn id(&self) -> RegionId {
        self.peer.id()
    }
}
