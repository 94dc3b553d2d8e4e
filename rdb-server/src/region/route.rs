//! The route to a namespace in one region: its mode, epoch and record visibility.
//!
//! Rejects requests that do not match the mode or epoch.
//!
//! Invariant: a route is a point-in-time view. The region validates each write again when it applies it.

use crate::peer::Peer;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::convert;
use rdb_proto::kv::Receipt;
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op};
use rdb_region::apply::restore;
use rdb_region::meta::shards;
use rdb_region::session::SessionToken;
use rdb_request::retry::SEEN_EPOCH;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{Atomics, Epoch, Mode, NamespaceId, Reason, Timestamp, VersionVector};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The longest that a request waits for a mode change that its client has seen elsewhere. A follower learns of a commit
/// with the next heartbeat, so a longer delay means that it is lagging.
pub(super) const EPOCH_WAIT: Duration = Duration::from_millis(150);

/// How long the leader may take to confirm that there is no later epoch. That needs two round trips.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(600);

/// A region, with the mode and epoch in which it serves a namespace.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) peer: Arc<Peer>,
    pub(super) mode: Mode,
    pub(super) epoch: u64,
    /// The namespace accepts no writes and is about to become strong.
    pub(super) sealing: bool,
    /// The first key, if the namespace is sharded.
    pub(super) shard_start: Option<bytes::Bytes>,
    /// The end, if shards were merged into this range.
    pub(super) shard_end: Option<bytes::Bytes>,
    /// The number of shards and that of this one, if the namespace is sharded by slot.
    pub(super) slot_shard: (u32, u32),
    /// The id that all shards of the namespace share.
    pub(super) root_id: u32,
}

impl Route {
    /// The mode as it appears in error metadata.
    pub(super) fn state(&self) -> &'static str {
        match self.sealing {
            true => "sealing",
            false => self.mode.as_str(),
        }
    }

    /// Counts a response that was served on this route.
    pub(super) fn count_request(&self) {
        self.peer.requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }

    /// Counts a response, and returns its metadata.
    pub(super) fn receipt(&self, token: &SessionToken, staleness_bound_ms: u64) -> Receipt {
        self.count_request();
        let revision = match self.mode {
            Mode::Strong => token.revision(),
            Mode::Eventual => 0,
        };
        Receipt {
            mode: convert::mode_to_wire(self.mode),
            epoch: self.epoch,
            store_id: u32::from(self.peer.store_id().get()),
            region_id: self.peer.home().0,
            revision,
            staleness_bound_ms,
            session: token.encode(),
            hidden_version: 0,
            shard_start: self.shard_start.clone(),
            shard_end: self.shard_end.clone(),
            slot_shards: self.slot_shard.0,
            shard_number: self.slot_shard.1,
            namespace_id: self.root_id,
            serving_region_id: if self.peer.id() == self.peer.home() {
                0
            } else {
                self.peer.id().0
            },
        }
    }
}

/// Resolves the route from the region's own state, or from the catalog row if the region does not know the namespace
/// yet.
pub(super) fn resolve_route(
    peer: Arc<Peer>,
    row: &NamespaceRow,
    seen_epoch: u64,
) -> Result<Route, Error> {
    let namespace = NamespaceId(row.id);
    let region_state = peer.cell().with(|summary| match &summary.resync_reason {
        _ if summary.is_closed || summary.splits.contains_key(&namespace) => {
            Err(Error::moved(peer.home()))
        }
        Some(why) => Err(resync_pending_error(&peer, why)),
        None if summary.dropped.contains_key(&namespace) => Err(deleted(&row.name)),
        None if summary.replacing.contains(&namespace) => {
            Err(resync_pending_error(&peer, "the snapshot is being installed"))
        }
        None => match summary.namespaces.get(&namespace) {
            None => Ok(None),
            Some(state) => match restore::check_row(state, row) {
                Ok(()) => Ok(Some((state.mode, state.epoch, state.sealing.is_some()))),
                Err(error) => Err(error.with("namespace", &row.name)),
            },
        },
    });
    let (mode, epoch, sealing) = region_state?.unwrap_or((
        convert::mode(row.mode).unwrap_or_default(),
        // The first write installs the namespace in a region that does not know it yet.
        Epoch(row.first_epoch).max(Epoch::FIRST),
        false,
    ));
    if seen_epoch > epoch.0 {
        return Err(Error::new(
            Reason::StaleReplica,
            format!("you have seen epoch {seen_epoch}, this store has {epoch}; ask another one"),
        )
        .with("region", peer.home())
        .with("epoch", epoch)
        .outcome(Outcome::NotApplied));
    }
    let shard_start = row.shard.as_ref().map(|shard| shard.start.clone());
    let shard_end = shards::is_merged(row).then(|| peer.cell().bounds(namespace).end);
    Ok(Route {
        peer,
        mode,
        epoch: epoch.0,
        sealing,
        shard_start,
        shard_end,
        slot_shard: (row.sharding().slot_shards(), row.shard_number()),
        root_id: shards::root_id(row),
    })
}

/// Like [`resolve_route`], but asks the leader if the caller has seen an epoch that the region has not reached. `confirmed`
/// in the error means that no such epoch exists, as after the cluster was restored from a backup.
pub(super) async fn await_route(
    peer: Arc<Peer>,
    row: &NamespaceRow,
    seen_epoch: u64,
    deadline: Instant,
) -> Result<Route, Error> {
    let resolved = resolve_route(peer.clone(), row, seen_epoch);
    let is_behind = |error: &Error| error.metadata.contains_key("epoch");
    if !resolved.as_ref().is_err_and(is_behind) {
        return resolved;
    }
    match Box::pin(peer.barrier(deadline.min(Instant::now() + CONFIRM_TIMEOUT))).await {
        Ok(_) => {
            resolve_route(peer, row, seen_epoch).map_err(|error| error.with("confirmed", true))
        }
        Err(_) => resolved,
    }
}

fn resync_pending_error(peer: &Peer, why: &str) -> Error {
    Error::new(
        Reason::StaleReplica,
        format!(
            "region {} is waiting for a snapshot resync here ({why}); ask another store",
            peer.home()
        ),
    )
    .with("region", peer.home())
    .outcome(Outcome::NotApplied)
}

/// The error for a namespace that the region has dropped, even if this store's catalog still lists it.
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
            peer.home(),
            row.name
        ),
    )
    .with("region", peer.home())
}

/// Checks that an operation is allowed in the namespace's mode, atomics policy and epoch.
pub(super) fn check_mode_and_epoch(
    route: &Route,
    row: &NamespaceRow,
    op: &WriteOp,
) -> Result<(), Error> {
    if op.epoch != 0 && op.epoch != route.epoch {
        return Err(Error::new(
            Reason::ModeChanged,
            format!(
                "namespace {:?} is in epoch {} here, and this write is for epoch {} only",
                row.name, route.epoch, op.epoch
            ),
        )
        .with("namespace", &row.name)
        .with("region", route.peer.home())
        .with("epoch", route.epoch)
        .with("state", route.state())
        .outcome(Outcome::NotApplied));
    }
    if route.mode == Mode::Strong {
        return Ok(());
    }
    if let Some(what) = strong_only(op, row.atomics()) {
        let mut hint = "use a strong namespace, or switch this one".to_owned();
        if !op.only_strong {
            hint += &local_atomics_hint("update", &row.name);
        }
        return Err(not_strong(route, row, what, &hint).outcome(Outcome::NotApplied));
    }
    // A client that takes the namespace for strong would retry on another store, which would apply the write again.
    let is_atomic = strong_only(op, Atomics::Reject).is_some();
    if is_atomic && !op.request_id.is_empty() && (1..route.epoch).contains(&op.seen_epoch) {
        let text = format!(
            "namespace {:?} is eventual in epoch {}, and this write was sent for epoch {}; send it again, and from then on retry it only on the same store",
            row.name, route.epoch, op.seen_epoch
        );
        return Err(Error::new(Reason::ModeChanged, text)
            .with("namespace", &row.name)
            .with("region", route.peer.home())
            .with("epoch", route.epoch)
            .with("state", route.state())
            .with(SEEN_EPOCH, op.seen_epoch)
            .outcome(Outcome::NotApplied));
    }
    Ok(())
}

/// The name of a write that needs a strong namespace under this policy. The Redis layer has already checked the
/// commit of a job, because some of its commands need no policy.
pub(crate) fn strong_only(op: &WriteOp, atomics: Atomics) -> Option<&'static str> {
    let what = match op.kind() {
        _ if op.is_eviction => return None,
        write_op::Kind::CasPut | write_op::Kind::CasDelete => "compare-and-swap",
        write_op::Kind::Txn => "a transaction",
        write_op::Kind::Upload | write_op::Kind::Clear => return Some("this write"),
        write_op::Kind::Put | write_op::Kind::Delete | write_op::Kind::Collections => return None,
    };
    (atomics == Atomics::Reject || op.only_strong).then_some(what)
}

/// The end of a hint for an operation that `--atomics local` allows. `verb` is the `ns` subcommand.
pub(crate) fn local_atomics_hint(verb: &str, name: &str) -> String {
    format!(
        "; if it need only be atomic on one store, run `flaredb ns {verb} {name} --atomics local`"
    )
}

/// The error for an operation that needs a strong namespace. It is retryable while the namespace is being sealed.
pub(super) fn not_strong(route: &Route, row: &NamespaceRow, what: &str, hint: &str) -> Error {
    let error = match route.sealing {
        true => Error::new(Reason::ModeSwitching, "")
            .with("region", route.peer.home())
            .with("epoch", route.epoch)
            .with("state", "sealing"),
        false => Error::new(Reason::WrongMode, "").with("mode", Mode::Eventual).with("hint", hint),
    };
    let error = error.kind(Kind::NeedsStrong).with("namespace", &row.name);
    Error { message: needs_strong_text(&error, what, hint), ..error }
}

/// The message of a [`Kind::NeedsStrong`] error, for the operation `what`.
pub(crate) fn needs_strong_text(error: &Error, what: &str, hint: &str) -> String {
    let name = error.metadata.get("namespace").map_or("", String::as_str);
    let state = match error.reason {
        Reason::ModeSwitching => "being switched to strong; retry shortly".to_owned(),
        _ => format!("eventual: {hint}"),
    };
    format!("{what} needs a strong namespace, and {name:?} is {state}")
}

/// Waits briefly for a region to reach an epoch of a namespace.
pub(super) async fn wait_for_epoch(
    peer: &Peer,
    namespace: NamespaceId,
    epoch: u64,
    deadline: Instant,
) {
    let reached = || {
        peer.cell().with(|summary| {
            let state = summary.namespaces.get(&namespace);
            state.map_or(Epoch::FIRST, |state| state.epoch).0 >= epoch
        })
    };
    if epoch == 0 || reached() {
        return;
    }
    let mut applied = peer.cell().subscribe();
    let waited = async { while !reached() && applied.changed().await.is_ok() {} };
    // The caller checks which epoch was reached.
    let _ = Box::pin(
        timeout_at(deadline.min(Instant::now() + EPOCH_WAIT), waited).during(Phase::Switch),
    )
    .await;
}

/// The time against which expiry is checked. Take it before reading the data, so that a record renewed meanwhile is
/// visible in its old or its new form.
pub(super) fn expiry_time(route: &Route, namespace: NamespaceId) -> Timestamp {
    match route.mode {
        Mode::Strong => route.peer.cell().with(|summary| summary.last_timestamp),
        Mode::Eventual => {
            let eventual = route.peer.eventual();
            let state = eventual.state(namespace);
            // Records that expired by the leader's clock in the preceding strong period stay expired.
            eventual
                .read_timestamp()
                .max(state.last_timestamp)
                .at_unix_ms_or_later(state.expired_through_ms)
        }
    }
}

/// Determines which of a region's records are currently visible.
pub(super) struct Visibility {
    /// The session token that covers the visible records.
    pub(super) token: SessionToken,
    /// The last seal, while the namespace is eventual.
    pub(super) since: Option<Epoch>,
    /// During an anti-entropy sync, the vector up to which this replica is complete. Newer records arrived out of
    /// order.
    pub(super) complete_through: Option<VersionVector>,
}

/// Captures visibility before or after a read or write, merged with the session's earlier token. If the namespace has
/// switched since `route` was resolved, the token reflects the current state, which covers at least as much.
pub(super) fn capture_visibility(
    route: &Route,
    namespace: NamespaceId,
    session_token: Option<&SessionToken>,
) -> Visibility {
    let peer = &route.peer;
    let (revision, region_state) = peer.cell().with(|summary| {
        let state = summary.namespaces.get(&namespace);
        let region_state = state.map(|state| (state.mode, state.epoch));
        (summary.revision, region_state)
    });
    let (mode, epoch) = region_state.unwrap_or((route.mode, Epoch::FIRST));
    let epoch = epoch.max(Epoch(route.epoch));
    let token = |epoch| SessionToken::new(peer.home(), namespace, epoch).issued_by(peer.cluster());
    if mode == Mode::Strong {
        return Visibility {
            token: token(epoch).at_revision(revision),
            since: None,
            complete_through: None,
        };
    }
    let state = peer.eventual().state(namespace);
    let since = state.last_seal;
    // Sequence numbers skipped by a restart hold no writes to miss.
    let seen = state.skipped.trimmed(&state.vector);
    let mut token = token(epoch.max(since)).with_writes(since, &seen);
    let session_token = session_token.filter(|session_token| {
        (session_token.region(), session_token.namespace()) == (peer.home(), namespace)
    });
    if let Some(seen) = session_token.and_then(|session_token| session_token.writes(since)) {
        token = token.with_writes(since, seen);
    }
    Visibility {
        token,
        since: Some(since),
        complete_through: (!state.partial.is_empty()).then(|| state.vector.clone()),
    }
}
