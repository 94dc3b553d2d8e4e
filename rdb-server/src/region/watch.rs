//! Follows the changes of a namespace in one region: resolves the start position, and reads from
//! [`rdb_region::history`].

use super::Region;
use super::read::CATCH_UP_TIMEOUT;
use super::route::{Route as Served, deleted, resolve_route, wait_for_epoch};
use crate::peer::Peer;
use crate::peer_manager::watches::leaving;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_proto::kv::watch_response;
use rdb_proto::raft::NamespaceRow;
use rdb_region::change::{Change, Kind};
use rdb_region::history::Begin;
use rdb_region::history::position::Position;
use rdb_region::history::ring::{Cursor, Ended, Keys};
use rdb_region::meta::shards;
use rdb_region::session::{self, SessionToken, Token};
use rdb_region::sharding::{check_range_end, overlap};
use rdb_runtime::disk_health;
use rdb_runtime::error::Error;
use rdb_runtime::watch;
use rdb_storage::KeyRange;
use rdb_types::{
    Epoch, Mode, NamespaceId, Reason, Record, RegionId, Timestamp, WatchCursor, WatchToken,
};
use std::sync::Arc;
use tokio::time::Instant;

/// The parameters of a watch.
#[derive(Clone, Debug)]
pub(crate) struct WatchSpec {
    /// The keys to watch.
    pub keys: Keys,
    /// The first revision to deliver, or 0 if unspecified.
    pub from_revision: u64,
    /// The session token of a response or a watch message, or empty.
    pub session: Bytes,
    /// Whether events have a notice instead of a value.
    pub has_notices: bool,
}

impl WatchSpec {
    pub(crate) fn range(&self) -> KeyRange {
        match &self.keys {
            Keys::One(key) => KeyRange::new(key.clone(), Bytes::from([key, &[0][..]].concat())),
            Keys::Prefix(prefix) => KeyRange::prefix(prefix),
        }
    }
}

/// The position of a watch in one region.
pub(crate) struct RegionWatch {
    peer: Arc<Peer>,
    namespace: NamespaceId,
    name: String,
    /// See [`Region::check_serving`].
    is_placed: bool,
    /// The end of the watched keys that the watcher takes this shard to hold.
    end: Option<Bytes>,
    has_notices: bool,
    cursor: Cursor,
    history_changes: watch::Receiver<u64>,
}

impl RegionWatch {
    /// Returns the next events for `keys`, and whether the history has more changes to examine.
    ///
    /// # Errors
    /// The watch has ended. The reason is `OVERLOADED` only if it was read too slowly.
    pub(crate) fn poll(
        &mut self,
        keys: &Keys,
    ) -> Result<(Vec<watch_response::Event>, bool), Error> {
        let cell = self.peer.cell();
        let bounds = cell.bounds(self.namespace);
        let batch = cell.history().read_changes(self.namespace, &mut self.cursor, keys);
        let mut batch = batch.map_err(|ended| self.end_error(&ended))?;
        batch.changes.retain(|it| bounds.check_start(it.pair.key()).is_ok());
        // A replica that lags behind a split still has the child's keys.
        batch.changes.retain(|it| self.end.as_ref().is_none_or(|end| *it.pair.key() < **end));
        batch.changes.retain(|it| self.has_notices || !it.is_transient());
        // The child's changes must follow all of these.
        if batch.changes.is_empty() && !batch.more {
            check_range_end(&bounds.end, self.end.as_deref()).map_err(Error::without_outcome)?;
        }
        Ok((batch.changes.into_iter().map(|it| event(it, self.has_notices)).collect(), batch.more))
    }

    /// Resolves when the history has grown.
    pub(crate) async fn changed(&mut self) -> Result<(), Error> {
        self.history_changes.changed().await.map_err(|_| leaving())
    }

    /// Fails if the replica no longer serves, or if the watch is strong and the replica may be missing writes.
    pub(crate) fn check_current(&self) -> Result<(), Error> {
        let region = Region { peer: self.peer.clone() };
        region.check_serving(self.is_placed).map_err(Error::without_outcome)?;
        if self.peer.yields_to_faster_disks() {
            return Err(disk_health::rejection(self.peer.store_id()).without_outcome());
        }
        match self.cursor.position.time.eventual {
            true => Ok(()),
            false => check_current(&self.peer),
        }
    }

    /// The position from which the watch can resume.
    pub(crate) fn token(&self) -> WatchCursor {
        token_at(&self.peer, self.namespace, &self.cursor.position)
    }

    /// The revision that the watch has reached, or 0 in an eventual namespace.
    pub(crate) fn revision(&self) -> u64 {
        match self.cursor.position.time.eventual {
            true => 0,
            false => self.cursor.position.revision,
        }
    }

    fn end_error(&self, ended: &Ended) -> Error {
        let peer = &self.peer;
        match ended {
            Ended::ModeSwitched { time, epoch } => {
                let mode = if time.eventual { Mode::Eventual } else { Mode::Strong };
                Error::new(
                    Reason::ModeChanged,
                    format!(
                        "namespace {:?} is {mode} now: watch again from the session token of the last message",
                        self.name
                    ),
                )
                .with("namespace", &self.name)
                .with("region", peer.home())
                .with("epoch", epoch)
                .with("state", mode)
            }
            Ended::Replaced => {
                compacted_error(peer, self.namespace, &self.name, peer.cell().history().oldest(self.namespace))
            }
            Ended::Deleted => {
                let moved = peer.check_holds(self.namespace).err();
                moved.unwrap_or_else(|| deleted(&self.name)).without_outcome()
            }
            Ended::Overrun => {
                Error::new(
                    Reason::Overloaded,
                    format!(
                        "this watch was read too slowly: its next changes were evicted. Watch again from the session token of the last message; if that returns COMPACTED, scan region {} and watch from the scan's token",
                        peer.home()
                    ),
                )
                .with("region", peer.home())
                .with("limit", "limits.watch_history")
            }
        }
    }
}

impl Region {
    /// Starts a watch of the namespace in `row`.
    pub(crate) async fn watch(
        &self,
        row: &NamespaceRow,
        spec: &WatchSpec,
        deadline: Instant,
    ) -> Result<RegionWatch, Error> {
        let (peer, namespace) = (self.peer.clone(), NamespaceId(row.id));
        let token = session::decode_in(peer.cluster(), &spec.session)?;
        let from = begin(&token, spec.from_revision, peer.home(), namespace)?;
        let waits = super::Waits::until(deadline);
        self.await_known_epoch(row, 0, &waits).await.map_err(Error::without_outcome)?;
        // Subscribe before reading the history, so that no change is missed.
        let history_changes = peer.cell().history().subscribe();
        let is_from_now = matches!(from, From::Now);
        let cursor = self.cursor(row, from, deadline).await?;
        let end = overlap(&spec.range(), &shards::range(row)).end;
        if is_from_now {
            check_range_end(&self.end(namespace), end.as_deref())
                .map_err(Error::without_outcome)?;
        }
        let (name, is_placed) = (row.name.clone(), row.region_id != 0);
        Ok(RegionWatch {
            peer,
            namespace,
            name,
            is_placed,
            end,
            has_notices: spec.has_notices,
            cursor,
            history_changes,
        })
    }

    async fn cursor(
        &self,
        row: &NamespaceRow,
        from: From,
        deadline: Instant,
    ) -> Result<Cursor, Error> {
        let (peer, namespace) = (&self.peer, NamespaceId(row.id));
        let epoch = from.session().map_or(0, |token| token.epoch().0);
        wait_for_epoch(peer, namespace, epoch, deadline).await;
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
            match self.wait_for_session(row, &token, until).await {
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
            From::Session(token) => Position::of_session(token, &state, first).map(Begin::After),
            From::Watch(token) => Position::of_watch(token, &state, first).map(Begin::After),
            From::Revision(first, _) => Some(Begin::AfterRevision(first - 1)),
        };
        let Some(begin) = begin else {
            return Err(compacted(peer, row, history.oldest(namespace)));
        };
        let begun = history.watch(namespace, served.mode, begin);
        // The namespace was deleted or moved during the wait. The history has already dropped it, so nothing would end
        // this watch.
        let is_dropped = peer.cell().with(|summary| summary.dropped.contains_key(&namespace));
        let moved = peer.check_holds(namespace).err();
        if let Some(error) = moved.or_else(|| is_dropped.then(|| deleted(&row.name))) {
            // A child has yet to inherit the history.
            if is_dropped {
                history.drop_namespaces(std::iter::once(&namespace));
            }
            return Err(error.without_outcome());
        }
        begun.map_err(|evicted| compacted(peer, row, Some(evicted.oldest)))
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
            Err(Error::new(Reason::StaleReplica, text).with("region", peer.home()))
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
    .with("region", peer.home())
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
            From::Watch(cursor) => Some(cursor.seen.clone()),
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
        Some(Token::Watch(token)) if token.cursor(region).is_some() => {
            token.cursor(region).cloned().map_or(From::Now, From::Watch)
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

/// The part of a watch token that covers one region.
fn token_at(peer: &Peer, namespace: NamespaceId, position: &Position) -> WatchCursor {
    let cursor = position.token(peer.home(), namespace);
    WatchCursor { seen: cursor.seen.issued_by(peer.cluster()), ..cursor }
}

fn event(mut change: Change, has_notice: bool) -> watch_response::Event {
    use watch_response::event::Type;
    let kind = match change.kind {
        Kind::Put => Type::Put,
        Kind::Delete => Type::Delete,
        Kind::Expire => Type::Expire,
    };
    let notice = has_notice.then(|| change.take_notice());
    let (key, value) = change.pair.split();
    let record = Record {
        kind: change.value_type,
        timestamp: Timestamp(change.version),
        revision: change.revision,
        create_revision: change.create_revision,
        expires_at_ms: change.expires_at_ms,
        value: if has_notice { Bytes::new() } else { value },
        ..Record::default()
    };
    watch_response::Event {
        r#type: kind as i32,
        kv: Some(rdb_proto::convert::key_value(key, record)),
        notice,
    }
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
    .with("region", served.peer.home())
    .with("mode", Mode::Eventual)
    .with("hint", hint)
}

fn compacted(peer: &Peer, row: &NamespaceRow, oldest: Option<Position>) -> Error {
    compacted_error(peer, NamespaceId(row.id), &row.name, oldest)
}

/// The `COMPACTED` error for a position whose later changes are not all retained. `oldest` is the earliest position to
/// resume from.
fn compacted_error(
    peer: &Peer,
    namespace: NamespaceId,
    name: &str,
    oldest: Option<Position>,
) -> Error {
    let error = Error::new(
        Reason::Compacted,
        format!(
            "this store does not retain all changes to namespace {name:?} since that position (limits.watch_history): ask another store, or scan again and watch from the scan's session token"
        ),
    )
    .with("namespace", name)
    .with("region", peer.home());
    let Some(oldest) = oldest else { return error };
    let token = WatchToken(vec![token_at(peer, namespace, &oldest)]).encode();
    let error = error.with("oldest_session", BASE64_STANDARD.encode(token));
    match oldest.time.eventual {
        true => error,
        false => error.with("oldest_revision", oldest.revision + 1),
    }
}
