//! Watches: streams a namespace's changes as they are applied on this store.
//!
//! Resolves the start position, merges regions and sends progress notifications. Changes and positions come from
//! [`rdb_region::history`].
//!
//! A watch has no task or buffer. It is a cursor into the history that advances when its reader polls. An unread
//! watch therefore pins nothing and blocks nobody, but its position may be evicted.
//!
//! # Invariants
//!
//! - Every message carries a position from which the watch can resume on any store.
//! - Each region's changes arrive in order. Changes of different regions interleave arbitrarily.
//! - The first message is sent immediately, and later ones at most [`PROGRESS`] apart.
//! - A strong watch reports no progress from a replica that has lost its quorum or fallen behind. It ends instead.
//! - The number of watches on a store is limited (`peer_manager::watches`).

use super::route::{Route as Served, deleted, reach, resolve_route};
use super::{CATCH_UP_TIMEOUT, Router};
use crate::peer::Peer;
use crate::peer_manager::watches::{Watches, leaving};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::future::select_all;
use futures::{FutureExt, future};
use rdb_proto::kv::{KeyValue, WatchResponse, watch_response};
use rdb_proto::raft::NamespaceRow;
use rdb_region::change::{Change, Kind};
use rdb_region::history::Begin;
use rdb_region::history::position::Position;
use rdb_region::history::ring::{Cursor, Ended, Keys};
use rdb_region::session::{self, SessionToken, Token};
use rdb_runtime::error::Error;
use rdb_runtime::watch;
use rdb_storage::KeyRange;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Reason, RegionId, WatchCursor, WatchToken};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// An idle watch sends a progress notification after this long.
pub(crate) const PROGRESS: Duration = Duration::from_secs(2);

/// The parameters of a watch.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    /// The keys to watch.
    pub keys: Keys,
    /// The first revision to deliver, or 0 if unspecified.
    pub from_revision: u64,
    /// The session token of a response or a watch message, or empty.
    pub session: Bytes,
}

/// An open watch.
pub struct ActiveWatch {
    watches: Watches,
    namespace: NamespaceId,
    name: String,
    keys: Keys,
    regions: Vec<Region>,
    /// The region to poll first. It rotates, so that a busy region does not starve the others.
    turn: usize,
    /// The time at which the next message is due.
    due: Instant,
    /// The caller's deadline for the whole watch.
    until: Option<Instant>,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

struct Region {
    peer: Arc<Peer>,
    cursor: Cursor,
    grown: watch::Receiver<u64>,
}

impl Router {
    /// Starts a watch. `deadline` limits the setup, and `until` the watch itself.
    ///
    /// # Errors
    /// The request is invalid, or its start position is no longer retained.
    pub async fn watch(
        &self,
        namespace: &str,
        spec: WatchSpec,
        deadline: Instant,
        until: Option<Instant>,
    ) -> Result<ActiveWatch, Error> {
        let row = self.namespaces.find(namespace, deadline).await;
        let row = row.map_err(Error::without_outcome)?;
        let namespace = NamespaceId(row.id);
        let watches = self.manager.watches().clone();
        let permit = watches.enter()?;
        let peers = self.peers_of(namespace, &spec.keys);
        let peers = peers.ok_or_else(Error::joining)?;
        if spec.from_revision > 0 && peers.len() > 1 {
            return Err(Error::invalid(
                "from_revision",
                format!(
                    "these keys span {} regions with independent revisions: resume from the session token of a watch message",
                    peers.len()
                ),
            ));
        }
        let mut regions = Vec::with_capacity(peers.len());
        for peer in peers {
            let token = session::decode_in(peer.cluster(), &spec.session)?;
            let from = begin(&token, spec.from_revision, peer.id(), namespace)?;
            // Subscribe before reading the history, so that no change is missed.
            let grown = peer.cell().history().subscribe();
            let cursor = match self.cursor(&peer, &row, from, deadline).await {
                Ok(cursor) => cursor,
                Err(error) => return Err(self.map_recreated_error(&row, error, deadline).await),
            };
            regions.push(Region { peer, cursor, grown });
        }
        Ok(ActiveWatch {
            watches,
            namespace,
            name: row.name,
            keys: spec.keys,
            regions,
            turn: 0,
            due: Instant::now(),
            until,
            ended: false,
            _permit: permit,
        })
    }

    /// The regions that hold the watched keys, or `None` if some are not open here yet.
    fn peers_of(&self, namespace: NamespaceId, keys: &Keys) -> Option<Vec<Arc<Peer>>> {
        let global = |key: &[u8]| GlobalKey::new(namespace, key).as_bytes().clone();
        let range = match keys {
            Keys::One(key) => {
                let key = global(key);
                return self.manager.peer_of_key(&key).map(|peer| vec![peer]);
            }
            Keys::Prefix(prefix) => KeyRange {
                start: global(prefix),
                end: match rdb_types::key::prefix_end(prefix).filter(|_| !prefix.is_empty()) {
                    Some(end) => Some(global(&end)),
                    None => GlobalKey::namespace_end(namespace),
                },
            },
        };
        let held = self.manager.peers_of_range(&range)?;
        Some(held.into_iter().map(|(peer, _)| peer).collect())
    }

    async fn cursor(
        &self,
        peer: &Arc<Peer>,
        row: &NamespaceRow,
        from: From,
        deadline: Instant,
    ) -> Result<Cursor, Error> {
        let namespace = NamespaceId(row.id);
        let epoch = from.session().map_or(0, |token| token.epoch().0);
        reach(peer, namespace, epoch, deadline).await;
        let served = resolve_route(peer.clone(), row, epoch).map_err(Error::without_outcome)?;
        if let From::Revision(..) = from
            && served.mode == Mode::Eventual
        {
            return Err(no_revisions(&served, row));
        }
        if served.mode == Mode::Strong {
            check_current(peer)?;
        }
        if let From::Revision(first, _) = from {
            check_revision_not_ahead(peer, &row.name, first, deadline).await?;
        }
        if let Some(token) = from.session() {
            let until = deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
            match self.caught_up(peer, row, &token, until).await {
                Ok(()) => {}
                Err(error) if error.reason == Reason::SessionLost => {
                    return Err(compacted(peer, row, None));
                }
                // An eventual watch need not wait for writes that only another store has. They are delivered when they
                // arrive.
                Err(error) if error.metadata.contains_key("missing") => {}
                Err(error) => return Err(error),
            }
        }
        let history = peer.cell().history();
        // Read the state last: everything that the token covers has been applied by now.
        let state = peer.cell().with(|summary| summary.namespaces.get(&namespace).cloned());
        let state = state.unwrap_or_else(|| rdb_region::state::NamespaceState::new(served.mode));
        let first = Epoch(row.first_epoch).max(Epoch::FIRST);
        let begin = match &from {
            From::Now => Some(Begin::Now),
            From::Session(token) => Position::of_session(token, &state, first).map(Begin::Behind),
            From::Watch(token) => Position::of_watch(token, &state, first).map(Begin::Behind),
            From::Revision(first, _) => Some(Begin::BehindRevision(first - 1)),
        };
        let Some(begin) = begin else {
            return Err(compacted(peer, row, history.oldest(namespace)));
        };
        let begun = history.watch(namespace, served.mode, begin);
        // The namespace was deleted during the wait. The history has already dropped it, so nothing would end this
        // watch.
        if peer.cell().with(|summary| summary.dropped.contains_key(&namespace)) {
            history.forget(std::iter::once(&namespace));
            return Err(deleted(&row.name).without_outcome());
        }
        begun.map_err(|gone| compacted(peer, row, Some(gone.oldest)))
    }
}

/// Fails if the region may be taking strong writes that this replica does not receive.
fn check_current(peer: &Peer) -> Result<(), Error> {
    if !peer.quorum().available() {
        return Err(peer.quorum().lost(None));
    }
    // Starts a read round, which is how a replica learns that it is behind.
    let has_caught_up_once = peer.staleness().is_some();
    match peer.behind().filter(|_| has_caught_up_once) {
        None => Ok(()),
        Some(why) => {
            let text = format!(
                "{why}; watch at another store, from the session token of the last message"
            );
            Err(Error::new(Reason::StaleReplica, text).with("region", peer.id()))
        }
    }
}

/// Rejects a revision beyond the next one. It is a caller's mistake, such as a version or a revision of another region
/// or cluster. Waiting for it would look like watching an idle namespace.
async fn check_revision_not_ahead(
    peer: &Peer,
    name: &str,
    first: u64,
    deadline: Instant,
) -> Result<(), Error> {
    let revision = || peer.cell().with(|summary| summary.revision);
    if first - 1 <= revision() {
        return Ok(());
    }
    // This replica may be behind, so check again after a read barrier.
    peer.barrier(deadline).await.map_err(Error::without_outcome)?;
    let revision = revision();
    if first - 1 <= revision {
        return Ok(());
    }
    Err(Error::invalid(
        "from_revision",
        format!(
            "revision {first} is ahead of namespace {name:?}, whose region is at {revision}: watch from {} at most, or without a revision from now on",
            revision + 1
        ),
    )
    .with("namespace", name)
    .with("region", peer.id())
    .with("revision", revision))
}

/// Where a watch begins in a region.
enum From {
    Now,
    /// The first revision to deliver, and a token for everything before it.
    Revision(u64, SessionToken),
    Session(SessionToken),
    Watch(WatchCursor),
}

impl From {
    /// The token that this replica must catch up with.
    fn session(&self) -> Option<SessionToken> {
        match self {
            From::Now => None,
            From::Revision(_, token) | From::Session(token) => Some(token.clone()),
            From::Watch(place) => Some(place.seen.clone()),
        }
    }
}

fn begin(
    token: &Option<Token>,
    from_revision: u64,
    region: RegionId,
    namespace: NamespaceId,
) -> Result<From, Error> {
    let from = match token {
        None if from_revision > 0 => {
            let seen = SessionToken::new(region, namespace, Epoch(0));
            From::Revision(from_revision, seen.at_revision(from_revision - 1))
        }
        None => From::Now,
        Some(_) if from_revision > 0 => {
            return Err(Error::invalid(
                "from_revision",
                "give a revision or a session token to resume from, not both",
            ));
        }
        Some(Token::Session(token)) if token.region() == region => From::Session(token.clone()),
        Some(Token::Watch(token)) if token.place(region).is_some() => {
            token.place(region).cloned().map_or(From::Now, From::Watch)
        }
        Some(_) => {
            return Err(Error::invalid(
                "session",
                format!(
                    "this token does not cover region {region}, which holds keys of this watch: resume from a token of a watch of the same keys"
                ),
            ));
        }
    };
    match from.session() {
        Some(token) if token.namespace() != namespace => {
            Err(Error::invalid("session", "this token belongs to another namespace"))
        }
        _ => Ok(from),
    }
}

impl ActiveWatch {
    /// The next message, or `None` after the last. A watch always ends with an error.
    pub async fn next(&mut self) -> Option<Result<WatchResponse, Error>> {
        if self.ended {
            return None;
        }
        let next = self.wait().await;
        self.due = Instant::now() + PROGRESS;
        self.ended = next.is_err();
        if let Ok(message) = &next {
            let told = message.events.len() as u64;
            self.watches.count_events(told);
        }
        Some(next)
    }

    async fn wait(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let (events, more) = self.look()?;
            if !events.is_empty() {
                return Ok(self.message(events));
            }
            if Instant::now() >= self.due {
                for region in &self.regions {
                    if !region.cursor.place.time.eventual {
                        check_current(&region.peer)?;
                    }
                }
                return Ok(self.message(events));
            }
            if more {
                // No change in this batch matched. Let other tasks run.
                tokio::task::yield_now().await;
                continue;
            }
            let until = self.until;
            let late = async move {
                match until {
                    Some(until) => tokio::time::sleep_until(until).await,
                    None => future::pending().await,
                }
            };
            let grown = self.regions.iter_mut();
            let grown = select_all(grown.map(|region| region.grown.changed().boxed()));
            tokio::select! {
                biased;
                error = self.watches.closed() => return Err(error),
                () = late => return Err(over()),
                (changed, _, _) = grown => changed.map_err(|_| leaving())?,
                () = tokio::time::sleep_until(self.due) => {}
            }
        }
    }

    fn look(&mut self) -> Result<(Vec<watch_response::Event>, bool), Error> {
        let count = self.regions.len();
        self.turn = (self.turn + 1) % count;
        let mut more = false;
        for at in 0..count {
            let at = (self.turn + at) % count;
            let region = &mut self.regions[at];
            let history = region.peer.cell().history();
            match history.look(self.namespace, &mut region.cursor, &self.keys) {
                Ok(piece) if !piece.changes.is_empty() => {
                    return Ok((piece.changes.into_iter().map(event).collect(), true));
                }
                Ok(piece) => more |= piece.more,
                Err(ended) => return Err(self.ended_by(at, &ended)),
            }
        }
        Ok((Vec::new(), more))
    }

    fn message(&self, events: Vec<watch_response::Event>) -> WatchResponse {
        let places = self.regions.iter();
        let places =
            places.map(|region| token_at(&region.peer, self.namespace, &region.cursor.place));
        let revision = match &self.regions[..] {
            [one] if !one.cursor.place.time.eventual => one.cursor.place.revision,
            _ => 0,
        };
        WatchResponse { events, revision, session: WatchToken(places.collect()).encode() }
    }

    fn ended_by(&self, at: usize, ended: &Ended) -> Error {
        let peer = &self.regions[at].peer;
        match ended {
            Ended::Turned { time, epoch } => {
                let mode = if time.eventual { Mode::Eventual } else { Mode::Strong };
                Error::new(
                    Reason::ModeChanged,
                    format!(
                        "namespace {:?} is {mode} now: watch again from the session token of the last message",
                        self.name
                    ),
                )
                .with("namespace", &self.name)
                .with("region", peer.id())
                .with("epoch", epoch)
                .with("state", mode)
            }
            Ended::Replaced => {
                gone(peer, self.namespace, &self.name, peer.cell().history().oldest(self.namespace))
            }
            Ended::Deleted => deleted(&self.name).without_outcome(),
            Ended::Overrun => {
                self.watches.count_overrun();
                Error::new(
                    Reason::Overloaded,
                    format!(
                        "this watch was read too slowly: its next changes were evicted. Watch again from the session token of the last message; if that returns COMPACTED, scan region {} and watch from the scan's token",
                        peer.id()
                    ),
                )
                .with("region", peer.id())
                .with("limit", "limits.watch_history")
            }
        }
    }
}

/// The part of a watch token that covers one region.
fn token_at(peer: &Peer, namespace: NamespaceId, position: &Position) -> WatchCursor {
    let place = position.token(peer.id(), namespace);
    WatchCursor { seen: place.seen.issued_by(peer.cluster()), ..place }
}

fn event(change: Change) -> watch_response::Event {
    use watch_response::event::Type;
    let kind = match change.kind {
        Kind::Put => Type::Put,
        Kind::Delete => Type::Delete,
        Kind::Expire => Type::Expire,
    };
    let (key, value) = change.pair.split();
    watch_response::Event {
        r#type: kind as i32,
        kv: Some(KeyValue {
            key,
            value,
            version: change.version,
            revision: change.revision,
            create_revision: change.create_revision,
            expires_at_ms: i64::try_from(change.expires_at_ms).unwrap_or(i64::MAX),
        }),
    }
}

fn over() -> Error {
    Error::new(Reason::DeadlineExceeded, "the watch's deadline passed")
}

fn no_revisions(served: &Served, row: &NamespaceRow) -> Error {
    let hint = "resume from a session token";
    Error::new(
        Reason::WrongMode,
        format!(
            "only a strong namespace has revisions to watch from, and {:?} is eventual: {hint}",
            row.name
        ),
    )
    .with("namespace", &row.name)
    .with("region", served.peer.id())
    .with("mode", Mode::Eventual)
    .with("hint", hint)
}

fn compacted(peer: &Peer, row: &NamespaceRow, oldest: Option<Position>) -> Error {
    gone(peer, NamespaceId(row.id), &row.name, oldest)
}

/// The `COMPACTED` error for a position whose later changes are not all retained. `oldest` is the earliest position to
/// resume from.
fn gone(peer: &Peer, namespace: NamespaceId, name: &str, oldest: Option<Position>) -> Error {
    let error = Error::new(
        Reason::Compacted,
        format!(
            "this store does not retain all changes to namespace {name:?} since that position (limits.watch_history): ask another store, or scan again and watch from the scan's session token"
        ),
    )
    .with("namespace", name)
    .with("region", peer.id());
    let Some(oldest) = oldest else { return error };
    let token = WatchToken(vec![token_at(peer, namespace, &oldest)]).encode();
    let error = error.with("oldest_session", BASE64_STANDARD.encode(token));
    match oldest.time.eventual {
        true => error,
        false => error.with("oldest_revision", oldest.revision + 1),
    }
}
