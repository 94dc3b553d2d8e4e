//! Reads a watch from this store's replica, and sends progress notifications.
//!
//! It has no task or buffer. It is a cursor into the history that advances when its reader polls. An unread watch
//! therefore pins nothing and blocks nobody, but its position may be evicted.
//!
//! # Invariants
//!
//! - Changes arrive in order.
//! - The first message is sent immediately, and later ones at most [`PROGRESS`] apart.
//! - A strong watch reports no progress from a replica that has lost its quorum or fallen behind. It ends instead.

use crate::peer_manager::watches::Watches;
use crate::region::{RegionWatch, WatchSpec};
use crate::router::Router;
use rdb_proto::kv::{WatchResponse, watch_response};
use rdb_proto::raft::NamespaceRow;
use rdb_region::history::ring::Keys;
use rdb_request::locate::is_out_of_range;
use rdb_runtime::error::Error;
use rdb_types::WatchToken;
use std::time::Duration;
use tokio::time::Instant;

/// An idle watch sends a progress notification after this long.
pub(super) const PROGRESS: Duration = Duration::from_secs(2);

pub(crate) struct LocalWatch {
    watches: Watches,
    keys: Keys,
    region: RegionWatch,
    /// The time at which the next message is due.
    due: Instant,
    has_sent: bool,
}

impl Router {
    /// Starts a watch of this store's replicas, which no limit or metric counts.
    pub(crate) async fn watch_here(
        &self,
        row: &NamespaceRow,
        spec: &WatchSpec,
        deadline: Instant,
    ) -> Result<LocalWatch, Error> {
        let region = self.regions.holding(row).map_err(Error::without_outcome)?;
        let region = match region.watch(row, spec, deadline).await {
            Ok(watch) => watch,
            Err(error) => return Err(self.map_recreated_error(row, error, deadline).await),
        };
        Ok(LocalWatch {
            watches: self.regions.watches().clone(),
            keys: spec.keys.clone(),
            region,
            due: Instant::now(),
            has_sent: false,
        })
    }
}

impl LocalWatch {
    /// The next message. An error ends the watch.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let (events, has_more) = match self.region.poll(&self.keys) {
                // The watch continues in the children from the position of a message.
                Err(error) if is_out_of_range(&error) && !self.has_sent => (Vec::new(), false),
                polled => polled?,
            };
            let now = Instant::now();
            if !events.is_empty() || now >= self.due {
                if events.is_empty() {
                    self.region.check_current()?;
                }
                (self.due, self.has_sent) = (now + PROGRESS, true);
                return Ok(self.message(events));
            }
            if has_more {
                // No change in this batch matched. Let other tasks run.
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                biased;
                error = self.watches.closed() => return Err(error),
                changed = self.region.changed() => changed?,
                () = tokio::time::sleep_until(self.due) => {}
            }
        }
    }

    pub(super) fn message(&self, events: Vec<watch_response::Event>) -> WatchResponse {
        let session = WatchToken(vec![self.region.token()]).encode();
        WatchResponse { events, revision: self.region.revision(), session }
    }
}
