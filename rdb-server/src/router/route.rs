//! The route to a namespace in one region: its mode, epoch and record visibility.
//!
//! Rejects requests that do not match the mode or epoch.
//!
//! Invariant: a route is a point-in-time view. The region validates each write again when it applies it.

use crate::peer::Peer;
use rdb_proto::convert;
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op};
use rdb_region::apply::restore;
use rdb_region::session::SessionToken;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Epoch, Mode, NamespaceId, Reason, Timestamp, VersionVector};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a request waits at most for a change of mode that its client has seen elsewhere. A follower hears
/// what is committed with the next heartbeat; one that takes longer is told from those that do not.
pub(super) const REACH: Duration = Duration::from_millis(150);

/// How long the leader may take to confirm that there is no later epoch. That needs two round trips.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(600);

/// A region as it serves a namespace.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) peer: Arc<Peer>,
    pub(super) mode: Mode,
    pub(super) epoch: u64,
    /// It takes no writes, and will be strong in moments.
    pub(super) sealing: bool,
}

impl Route {
    /// The mode, as refusals say it.
    pub(super) fn state(&self) -> &'static str {
        match self.sealing {
            true => "sealing",
            false => self.mode.as_str(),
        }
    }
}

/// How a region serves a namespace: as its own log says, or as the tables say where that has not heard
/// of it yet.
pub(super) fn place_in(
    peer: Arc<Peer>,
    row: &NamespaceRow,
    seen_epoch: u64,
) -> Result<Route, Error> {
    let namespace = NamespaceId(row.id);
    let said = peer.cell().with(|summary| match &summary.fresh_copy {
        Some(why) => Err(waits_for_copy(&peer, why)),
        None if summary.dropped.contains_key(&namespace) => Err(deleted(&row.name)),
        None if summary.replacing.contains(&namespace) => {
            Err(waits_for_copy(&peer, "the snapshot is being installed"))
        }
        None => match summary.namespaces.get(&namespace) {
            None => Ok(None),
            Some(state) => match restore::admit(state, 0) {
                Ok(()) => Ok(Some((state.mode, state.epoch, state.sealing.is_some()))),
                Err(error) => Err(error.with("namespace", &row.name)),
            },
        },
    });
    let (mode, epoch, sealing) = said?.unwrap_or((
        convert::mode(row.mode).unwrap_or_default(),
        // A region that was not told of the namespace yet is told by the first write.
        Epoch(row.first_epoch).max(Epoch::FIRST),
        false,
    ));
    if seen_epoch > epoch.0 {
        return Err(Error::new(
            Reason::StaleReplica,
            format!("you have seen epoch {seen_epoch}, this store has {epoch}; ask another one"),
        )
        .with("region", peer.id())
        .with("epoch", epoch)
        .outcome(Outcome::NotApplied));
    }
    Ok(Route { peer, mode, epoch: epoch.0, sealing })
}

/// As [`place_in`]. Where the caller has seen an epoch that the region has not come to, its leader is asked: `confirmed` says
/// that there is none, as after the cluster was put back from a copy.
pub(super) async fn placed(
    peer: Arc<Peer>,
    row: &NamespaceRow,
    seen_epoch: u64,
    deadline: Instant,
) -> Result<Route, Error> {
    let placed = place_in(peer.clone(), row, seen_epoch);
    let is_behind = |error: &Error| error.metadata.contains_key("epoch");
    if !placed.as_ref().is_err_and(is_behind) {
        return placed;
    }
    match peer.barrier(deadline.min(Instant::now() + CONFIRM_TIMEOUT)).await {
        Ok(_) => place_in(peer, row, seen_epoch).map_err(|error| error.with("confirmed", true)),
        Err(_) => placed,
    }
}

fn waits_for_copy(peer: &Peer, why: &str) -> Error {
    Error::new(
        Reason::StaleReplica,
        format!(
            "region {} is waiting for a snapshot resync here ({why}); ask another store",
            peer.id()
        ),
    )
    .with("region", peer.id())
    .outcome(Outcome::NotApplied)
}

/// The region has let go of the namespace, whatever this store's copy of the tables says.
pub(super) fn deleted(name: &str) -> Error {
    Error::new(
        Reason::NamespaceNotFound,
        format!("namespace {name:?} was deleted; create it again with `flaredb ns create {name}` to use its name"),
    )
    .with("namespace", name)
    .outcome(Outcome::NotApplied)
}

pub(super) fn not_installed(peer: &Peer, row: &NamespaceRow) -> Error {
    Error::new(
        Reason::NotReady,
        format!(
            "region {} has not installed namespace {:?} on this store yet; try again",
            peer.id(),
            row.name
        ),
    )
    .with("region", peer.id())
}

/// Whether an operation can be done in the mode and the epoch that a namespace is in.
pub(super) fn fits(place: &Route, row: &NamespaceRow, op: &WriteOp) -> Result<(), Error> {
    if op.epoch != 0 && op.epoch != place.epoch {
        return Err(Error::new(
            Reason::ModeChanged,
            format!(
                "namespace {:?} is in epoch {} here, and this write is for epoch {} only",
                row.name, place.epoch, op.epoch
            ),
        )
        .with("namespace", &row.name)
        .with("region", place.peer.id())
        .with("epoch", place.epoch)
        .with("state", place.state())
        .outcome(Outcome::NotApplied));
    }
    match strong_only(op) {
        Some(what) if place.mode == Mode::Eventual => {
            let hint = "use a strong namespace, or switch this one";
            Err(not_strong(place, row, what, hint).outcome(Outcome::NotApplied))
        }
        _ => Ok(()),
    }
}

/// The name of a write that needs a strong namespace.
pub(super) fn strong_only(op: &WriteOp) -> Option<&'static str> {
    match op.kind() {
        write_op::Kind::CasPut | write_op::Kind::CasDelete => Some("compare-and-swap"),
        write_op::Kind::Txn => Some("a transaction"),
        write_op::Kind::Put | write_op::Kind::Delete => None,
    }
}

/// The refusal of what only a strong namespace does: one that is being sealed will be, in moments.
pub(super) fn not_strong(place: &Route, row: &NamespaceRow, what: &str, hint: &str) -> Error {
    if place.sealing {
        return Error::new(
            Reason::ModeSwitching,
            format!(
                "{what} needs a strong namespace, and {:?} is being switched to strong; retry shortly",
                row.name
            ),
        )
        .with("namespace", &row.name)
        .with("region", place.peer.id())
        .with("epoch", place.epoch)
        .with("state", "sealing");
    }
    Error::new(
        Reason::WrongMode,
        format!("{what} needs a strong namespace, and {:?} is eventual: {hint}", row.name),
    )
    .with("namespace", &row.name)
    .with("mode", Mode::Eventual)
    .with("hint", hint)
}

/// Waits a moment until a region's log gets to an epoch of a namespace.
pub(super) async fn reach(peer: &Peer, namespace: NamespaceId, epoch: u64, deadline: Instant) {
    let reached = || {
        peer.cell().with(|summary| {
            let state = summary.namespaces.get(&namespace);
            state.map_or(Epoch::FIRST, |state| state.epoch).0 >= epoch
        })
    };
    if reached() {
        return;
    }
    let mut applied = peer.cell().subscribe();
    let waited = async { while !reached() && applied.changed().await.is_ok() {} };
    // Whoever asks looks himself how far it got.
    let _ = timeout_at(deadline.min(Instant::now() + REACH), waited).await;
}

/// By what time expiry is judged. Taken before the data is read: a record that is renewed meanwhile is there in the one
/// form or the other.
pub(super) fn time_of(place: &Route, namespace: NamespaceId) -> Timestamp {
    match place.mode {
        Mode::Strong => place.peer.cell().with(|summary| summary.last_stamp),
        Mode::Eventual => {
            let eventual = place.peer.eventual();
            let state = eventual.state(namespace);
            // What had expired in the strong time before it, by the leader's clock, stays so.
            eventual
                .read_stamp()
                .max(state.last_stamp)
                .at_unix_ms_or_later(state.expired_through_ms)
        }
    }
}

/// Determines which of a region's records are currently visible.
pub(super) struct Visibility {
    /// What whoever sees them has seen.
    pub(super) token: SessionToken,
    /// The last seal, while the namespace is eventual.
    pub(super) since: Option<Epoch>,
    /// While this replica takes a copy: up to where it holds everything. Newer records came ahead of others.
    pub(super) whole: Option<VersionVector>,
}

/// Taken before or after a record was read or written, and with what the session had seen before. The namespace may
/// have been switched since `place` was: the token is then of what is known now, which is no less.
pub(super) fn look(
    place: &Route,
    namespace: NamespaceId,
    asked: Option<&SessionToken>,
) -> Visibility {
    let peer = &place.peer;
    let (revision, said) = peer.cell().with(|summary| {
        let state = summary.namespaces.get(&namespace);
        let said = state.map(|state| (state.mode, state.epoch));
        (summary.revision, said)
    });
    let (mode, epoch) = said.unwrap_or((place.mode, Epoch::FIRST));
    let epoch = epoch.max(Epoch(place.epoch));
    let token = |epoch| SessionToken::new(peer.id(), namespace, epoch).issued_by(peer.cluster());
    if mode == Mode::Strong {
        return Visibility { token: token(epoch).at_revision(revision), since: None, whole: None };
    }
    let state = peer.eventual().state(namespace);
    let since = state.last_seal;
    // Of what a restart skipped nothing can be missed.
    let seen = state.skipped.trimmed(&state.vector);
    let mut token = token(epoch.max(since)).with_writes(since, &seen);
    let asked = asked.filter(|asked| (asked.region(), asked.namespace()) == (peer.id(), namespace));
    if let Some(seen) = asked.and_then(|asked| asked.writes(since)) {
        token = token.with_writes(since, seen);
    }
    Visibility {
        token,
        since: Some(since),
        whole: (!state.partial.is_empty()).then(|| state.vector.clone()),
    }
}
