//! Supports work that runs at a region's leader: reaching it, ordering its writes, and following which keys change.

use super::Region;
use crate::peer::quorum::Route;
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::raft::{NamespaceRow, peer_request, peer_response};
use rdb_raft::transport::{Lane, SharedTransport, TransportError};
use rdb_region::history::Begin;
use rdb_region::history::ring::{Cursor, Keys};
use rdb_request::order::WriteOrder;
use rdb_request::retry::no_answer;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::watch;
use rdb_types::{Mode, NamespaceId, Reason, StoreId};

use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How long to keep waiting for a response from a leader that has been replaced.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(100);

impl Region {
    pub(crate) fn is_leader(&self) -> bool {
        self.peer.quorum().is_leader()
    }

    /// Whether a namespace is strong here, or will be once this replica has installed it or caught up with its row.
    pub(crate) fn is_strong(&self, row: &NamespaceRow) -> bool {
        let is_listed_strong = convert::mode(row.mode) == Some(Mode::Strong);
        self.mode(NamespaceId(row.id)).map_or(is_listed_strong, |mode| {
            mode == Mode::Strong || (is_listed_strong && self.is_outdated(row, 0))
        })
    }

    /// Sends a request to the leader once, or passes it to `here` if this replica leads. An error has an outcome.
    /// While it waits, it checks for a new leader or a lost quorum at `recheck_interval`.
    pub(crate) async fn ask_leader<F: Future<Output = Result<peer_response::Body, Error>>>(
        &self,
        transport: &SharedTransport,
        request: peer_request::Body,
        timeout: Duration,
        recheck_interval: Duration,
        here: impl FnOnce(peer_request::Body) -> F,
    ) -> Result<peer_response::Body, Error> {
        let quorum = self.peer.quorum();
        let (leader, is_here) = match quorum.route() {
            Route::Lead => (self.peer.store_id(), true),
            Route::Follow(leader) => (leader, false),
            Route::Wait => return Err(quorum.not_leader()),
            Route::Lost => return Err(quorum.lost(Some((Some("the write"), Outcome::NotApplied)))),
        };
        let call = async {
            if is_here {
                return here(request).await;
            }
            let called = transport.call(leader, Lane::Forward, self.id(), request, timeout);
            called.await.map_err(|error| match error {
                TransportError::Unreachable { .. } => {
                    Error::new(Reason::NotReady, error.to_string()).outcome(Outcome::NotApplied)
                }
                TransportError::Refused(error) if error.outcome.is_some() => error,
                TransportError::Refused(error) => error.outcome(Outcome::Unknown),
                TransportError::NoAnswer { .. } => no_answer(),
            })
        };
        tokio::select! {
            biased;
            answer = call => answer,
            error = self.until_replaced(leader, Instant::now() + timeout, recheck_interval) => Err(error),
        }
    }

    pub(crate) fn leads_quorum(&self) -> bool {
        matches!(self.peer.quorum().route(), Route::Lead)
    }

    /// Estimates the network delay of a write from this store.
    pub(crate) fn commit_round_trip(&self) -> Duration {
        self.peer.quorum().commit_round_trip()
    }

    /// Returns the error for a request to `leader`, once waiting for it is useless.
    pub(crate) async fn until_replaced(
        &self,
        leader: StoreId,
        deadline: Instant,
        interval: Duration,
    ) -> Error {
        let quorum = self.peer.quorum();
        while Instant::now() < deadline {
            sleep_until(deadline.min(Instant::now() + interval)).await;
            if !quorum.available() {
                return quorum.lost(Some((Some("the write"), Outcome::Unknown)));
            }
            if quorum.leader().is_some_and(|now| now != leader) {
                sleep_until(deadline.min(Instant::now() + OLD_LEADER_GRACE)).await;
                break;
            }
        }
        no_answer()
    }

    pub(crate) fn order(&self) -> &WriteOrder {
        self.peer.order()
    }

    /// Returns a receiver that is notified after this replica has applied entries.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.peer.cell().subscribe()
    }

    /// Follows the keys of a namespace that change from now on.
    pub(crate) fn changed_keys(&self, namespace: NamespaceId) -> Option<ChangedKeys> {
        let mode = self.mode(namespace);
        let history = self.peer.cell().history();
        let cursor = history.watch(namespace, mode.unwrap_or(Mode::Strong), Begin::Now).ok()?;
        Some(ChangedKeys { region: self.clone(), namespace, mode, cursor })
    }
}

/// A position in the changes of a namespace.
pub(crate) struct ChangedKeys {
    region: Region,
    namespace: NamespaceId,
    mode: Option<Mode>,
    cursor: Cursor,
}

impl ChangedKeys {
    /// Visits the keys that have changed since the last call. Returns false if it lost track, or the mode has changed.
    pub(crate) fn read(&mut self, visit: impl Fn(&[u8])) -> bool {
        let (history, all) = (self.region.peer.cell().history(), Keys::Prefix(Bytes::new()));
        while let Ok(batch) = history.read_changes(self.namespace, &mut self.cursor, &all) {
            batch.changes.iter().for_each(|change| visit(change.pair.key()));
            if !batch.more {
                return self.region.mode(self.namespace) == self.mode;
            }
        }
        false
    }
}
