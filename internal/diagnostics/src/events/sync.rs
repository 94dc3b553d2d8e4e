//! Copies events between stores, so that a store's events outlive it, and a new store gets the earlier ones.
//!
//! A store asks each other one for what that has inserted since the last request, including the events of third stores.

use super::EventLog;
use futures::future::join_all;
use rdb_proto::events::MissingStore;
use rdb_proto::raft::{EventCursor, SyncEvents, SyncEventsReply, peer_request, peer_response};
use rdb_raft::transport::{Lane, Transport, TransportError};
use rdb_types::{RegionId, StoreId};
use std::time::Duration;
use tokio::time::Instant;

/// Keeps a reply small enough for the lane that elections use.
const EVENTS_PER_REPLY: usize = 200;
/// A store replies from memory. After this long it counts as unreachable.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

impl EventLog {
    /// Serves another store's request.
    pub fn answer(&self, request: SyncEvents) -> SyncEventsReply {
        self.merge(request.events);
        let cursor = request.after.filter(|cursor| cursor.incarnation == self.incarnation);
        let mut sequence = cursor.map_or(0, |cursor| cursor.sequence);
        let (history, mut events) = (self.history.lock(), Vec::new());
        for (number, event) in history.after(sequence).take(EVENTS_PER_REPLY) {
            sequence = number;
            events.push(event.clone());
        }
        let more = history.after(sequence).next().is_some();
        let last = Some(EventCursor { incarnation: self.incarnation, sequence });
        SyncEventsReply { events, last, more }
    }

    /// Copies the new events of `stores`, and returns the stores that did not send them all by `deadline`.
    pub async fn pull(
        &self,
        transport: &dyn Transport,
        stores: Vec<StoreId>,
        deadline: Instant,
    ) -> Vec<MissingStore> {
        let pulls = stores.into_iter().map(async |store| {
            let error = self.pull_from(transport, store, deadline).await.err()?;
            Some(MissingStore { store_id: store.get().into(), error: error.to_string() })
        });
        join_all(pulls).await.into_iter().flatten().collect()
    }

    async fn pull_from(
        &self,
        transport: &dyn Transport,
        store: StoreId,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let no_answer = |why: &str| TransportError::NoAnswer { to: store, why: why.to_owned() };
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let after = self.cursors.lock().get(&store).copied();
            let request = peer_request::Body::SyncEvents(SyncEvents { after, events: Vec::new() });
            let call =
                transport.call(store, Lane::Control, RegionId(0), request, left.min(CALL_TIMEOUT));
            let peer_response::Body::SyncEvents(reply) = call.await? else {
                return Err(no_answer("unexpected response"));
            };
            self.merge(reply.events);
            self.cursors.lock().extend(reply.last.map(|cursor| (store, cursor)));
            if !reply.more {
                return Ok(());
            }
        }
        Err(no_answer("it has not sent all of its events yet"))
    }

    /// Records that this store is stopping, and sends that to `stores` without waiting: it may be gone before they ask.
    pub fn announce_stop(
        &self,
        failure: Option<&str>,
        transport: &dyn Transport,
        stores: Vec<StoreId>,
    ) {
        let events = Vec::from_iter(self.record_stop(failure));
        for store in stores {
            let after = self.cursors.lock().get(&store).copied();
            let request =
                peer_request::Body::SyncEvents(SyncEvents { after, events: events.clone() });
            drop(transport.call(store, Lane::Control, RegionId(0), request, CALL_TIMEOUT));
        }
    }
}
