//! Reads a watch from this store's replicas: merges the changes of the regions, and sends progress notifications.
//!
//! It has no task or buffer. It is a cursor into the history that advances when its reader polls. An unread watch
//! therefore pins nothing and blocks nobody, but its position may be evicted.
//!
//! # Invariants
//!
//! - Each region's changes arrive in order. Changes of different regions interleave arbitrarily.
//! - The first message is sent immediately, and later ones at most [`PROGRESS`] apart.
//! - A strong watch reports no progress from a replica that has lost its quorum or fallen behind. It ends instead.

use crate::peer_manager::watches::Watches;
use crate::region::{Region, RegionWatch, WatchSpec};
use crate::router::Router;
use futures::FutureExt;
use futures::future::select_all;
use rdb_proto::kv::{WatchResponse, watch_response};
use rdb_proto::raft::NamespaceRow;
use rdb_region::history::ring::Keys;
use rdb_request::locate::is_out_of_range;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{GlobalKey, NamespaceId, WatchToken};
use std::time::Duration;
use tokio::time::Instant;

/// An idle watch sends a progress notification after this long.
pub(super) const PROGRESS: Duration = Duration::from_secs(2);

pub(crate) struct LocalWatch {
    watches: Watches,
    keys: Keys,
    regions: Vec<RegionWatch>,
    /// The region to poll first. It rotates, so that a busy region does not starve the others.
    first_region: usize,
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
        let covering = self.regions_of(NamespaceId(row.id), &spec.keys);
        let covering = covering.ok_or_else(|| self.regions.missing(row).without_outcome())?;
        if spec.from_revision > 0 && covering.len() > 1 {
            return Err(Error::invalid(
                "from_revision",
                format!(
                    "these keys span {} regions with independent revisions: resume from the session token of a watch message",
                    covering.len()
                ),
            ));
        }
        let mut regions = Vec::with_capacity(covering.len());
        for region in covering {
            match region.watch(row, spec, deadline).await {
                Ok(watch) => regions.push(watch),
                Err(error) => return Err(self.map_recreated_error(row, error, deadline).await),
            }
        }
        Ok(LocalWatch {
            watches: self.regions.watches().clone(),
            keys: spec.keys.clone(),
            regions,
            first_region: 0,
            due: Instant::now(),
            has_sent: false,
        })
    }

    /// The regions that hold the watched keys, or `None` if some are not open here yet.
    fn regions_of(&self, namespace: NamespaceId, keys: &Keys) -> Option<Vec<Region>> {
        let global = |key: &[u8]| GlobalKey::new(namespace, key).as_bytes().clone();
        let range = match keys {
            Keys::One(key) => {
                let key = global(key);
                return self.regions.of_key(&key).map(|region| vec![region]);
            }
            Keys::Prefix(prefix) => KeyRange {
                start: global(prefix),
                end: match rdb_types::key::prefix_end(prefix).filter(|_| !prefix.is_empty()) {
                    Some(end) => Some(global(&end)),
                    None => GlobalKey::namespace_end(namespace),
                },
            },
        };
        let covering = self.regions.of_range(&range)?;
        Some(covering.into_iter().map(|(region, _)| region).collect())
    }
}

impl LocalWatch {
    /// The next message. An error ends the watch.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let (events, any_has_more) = match self.poll_regions() {
                // The watch continues in the children from the position of a message.
                Err(error) if is_out_of_range(&error) && !self.has_sent => (Vec::new(), false),
                polled => polled?,
            };
            let now = Instant::now();
            if !events.is_empty() || now >= self.due {
                if events.is_empty() {
                    self.regions.iter().try_for_each(RegionWatch::check_current)?;
                }
                (self.due, self.has_sent) = (now + PROGRESS, true);
                return Ok(self.message(events));
            }
            if any_has_more {
                // No change in this batch matched. Let other tasks run.
                tokio::task::yield_now().await;
                continue;
            }
            let history_changes = self.regions.iter_mut();
            let history_changes =
                select_all(history_changes.map(|region| region.changed().boxed()));
            tokio::select! {
                biased;
                error = self.watches.closed() => return Err(error),
                (changed, _, _) = history_changes => changed?,
                () = tokio::time::sleep_until(self.due) => {}
            }
        }
    }

    fn poll_regions(&mut self) -> Result<(Vec<watch_response::Event>, bool), Error> {
        let count = self.regions.len();
        self.first_region = (self.first_region + 1) % count;
        let mut any_has_more = false;
        for at in 0..count {
            let at = (self.first_region + at) % count;
            let (events, has_more) = self.regions[at].poll(&self.keys)?;
            if !events.is_empty() {
                return Ok((events, true));
            }
            any_has_more |= has_more;
        }
        Ok((Vec::new(), any_has_more))
    }

    pub(super) fn message(&self, events: Vec<watch_response::Event>) -> WatchResponse {
        let cursors = self.regions.iter().map(RegionWatch::token);
        let revision = match &self.regions[..] {
            [one] => one.revision(),
            _ => 0,
        };
        WatchResponse { events, revision, session: WatchToken(cursors.collect()).encode() }
    }
}
