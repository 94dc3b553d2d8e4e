//! Writes a batch of operations, through Raft or the eventual writer.
//!
//! Writes that a mode switch rejects are [held](super::pause) and submitted again.
//!
//! Invariant: the operations of one call are applied in order. Each attempt submits them under one mode and epoch, so a
//! switch that rejects one of them also rejects those after it.

use super::pause::{Hold, hold, is_interrupted};
use super::route::{
    Route, await_route, capture_visibility, check_mode_and_epoch, not_installed, resolve_route,
    wait_for_epoch,
};
use super::{Region, Waits};
use crate::peer::strong::result_of;
use rdb_proto::convert;
use rdb_proto::kv::Receipt;
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op::Kind, write_result::Applied};
use rdb_region::apply::reserved_key;
use rdb_region::session::SessionToken;
use rdb_request::locate::is_moved;
use rdb_request::retry::mark_unrecorded;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::collection::PREFIX;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Reason};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tokio::time::Instant;

/// The result of a write.
#[derive(Clone, Debug)]
pub struct Written {
    /// The result from the state machine.
    pub applied: Applied,
    /// The response metadata. It may be empty if the caller needs none.
    pub receipt: Receipt,
}

/// The results of a batch of writes.
pub(crate) struct WriteResults {
    /// One per operation, in order.
    pub(crate) results: Vec<Result<Written, Error>>,
    /// The operations whose result is `Kind::Moved`, in order.
    pub(crate) moved: Pending,
}

/// Whether the results of writes need receipts, which take a session token to build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receipts {
    Build,
    Omit,
}

/// Operations without a final result, with their positions in the response.
type Pending = Vec<(usize, WriteOp)>;

impl Region {
    /// Writes to the namespace in `row`. Each operation comes with the latest epoch that its client has seen.
    pub(crate) async fn write(
        &self,
        row: &NamespaceRow,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        deadline: Instant,
    ) -> WriteResults {
        let (id, mut moved) = (NamespaceId(row.id), Pending::new());
        let default_ttl_ms = row.policies.as_ref().map_or(0, |policies| policies.ttl_ms);
        let mut results_by_position: Vec<Option<Result<Written, Error>>> =
            ops.iter().map(|_| None).collect();
        let waits = Waits::until(deadline);
        let outdated = self.await_known_epoch(row, 0, &waits).await.err();
        let (mut pending, mut next_route) = (Pending::with_capacity(ops.len()), None);
        let mut checked_epochs = BTreeMap::new();
        for (position, (mut op, seen_epoch)) in ops.into_iter().enumerate() {
            op.namespace_id = id.0;
            op.seen_epoch = seen_epoch;
            if op.ttl_ms == 0 {
                op.ttl_ms = default_ttl_ms;
            }
            let rejection = match checked_epochs.entry(seen_epoch) {
                Entry::Occupied(checked) => checked.into_mut(),
                Entry::Vacant(unchecked) if outdated.is_some() => {
                    unchecked.insert(outdated.clone())
                }
                Entry::Vacant(unchecked) => {
                    wait_for_epoch(&self.peer, id, seen_epoch, deadline).await;
                    let resolved = await_route(self.peer.clone(), row, seen_epoch, deadline).await;
                    // Epochs only grow, so the latest route suits the earlier operations too.
                    unchecked.insert(resolved.map(|route| next_route = Some(route)).err())
                }
            };
            match rejection {
                Some(error) => {
                    moved.extend(is_moved(error).then_some((position, op)));
                    results_by_position[position] = Some(Err(error.clone()));
                }
                None => pending.push((position, op)),
            }
        }
        while let Some(route) = next_route.take() {
            self.attempt(&route, row, &pending, &mut results_by_position, receipts, deadline).await;
            pending.retain(|(position, op)| {
                let Some(Err(error)) = &results_by_position[*position] else { return false };
                moved.extend(is_moved(error).then(|| (*position, op.clone())));
                is_interrupted(op, error)
            });
            if pending.is_empty() {
                break;
            }
            // A lagging replica must not accept the writes in an eventual period that the leader has already ended.
            let results = results_by_position.iter().flatten();
            let min_epoch = results.filter_map(|it| changed_to(it.as_ref())).max().unwrap_or(0);
            match await_next_route(&route, row, &pending, min_epoch, waits.hold_limit).await {
                Ok(route) => next_route = route,
                Err(error) => {
                    for (position, _) in &pending {
                        results_by_position[*position] = Some(Err(error.clone()));
                    }
                    moved.extend(pending.drain(..).filter(|_| is_moved(&error)));
                }
            }
        }
        let no_result = || {
            Error::new(Reason::OutcomeUnknown, "the region did not answer this write")
                .outcome(Outcome::Unknown)
        };
        moved.sort_unstable_by_key(|(position, _)| *position);
        let results = results_by_position.into_iter();
        let results = results.map(|answer| answer.unwrap_or_else(|| Err(no_result())));
        WriteResults { results: results.collect(), moved }
    }

    /// Submits the operations that `route` allows, and stores a result for every operation.
    async fn attempt(
        &self,
        route: &Route,
        row: &NamespaceRow,
        pending: &[(usize, WriteOp)],
        results_by_position: &mut [Option<Result<Written, Error>>],
        receipts: Receipts,
        deadline: Instant,
    ) {
        let id = NamespaceId(row.id);
        let mut positions = Vec::with_capacity(pending.len());
        let mut ops = Vec::with_capacity(pending.len());
        for (position, op) in pending {
            match check_mode_and_epoch(route, row, op).and_then(|()| check_keys(route, id, op)) {
                Err(error) => results_by_position[*position] = Some(replay(route, op, error).await),
                Ok(()) => {
                    positions.push(*position);
                    // The copy shares the key and the value.
                    ops.push(WriteOp {
                        epoch: route.epoch,
                        only_strong: false,
                        seen_epoch: 0,
                        skips_id_row: op.skips_id_row && route.mode == Mode::Eventual,
                        ..op.clone()
                    });
                }
            }
        }
        if !ops.is_empty() {
            let results = self.submit(route, row, ops, deadline).await;
            if receipts == Receipts::Omit {
                for (position, result) in positions.into_iter().zip(results) {
                    results_by_position[position] = Some(
                        result.map(|applied| Written { receipt: Receipt::default(), applied }),
                    );
                }
                return;
            }
            let written_in = SessionToken::new(route.peer.home(), id, Epoch(route.epoch));
            let written_in = written_in.issued_by(route.peer.cluster());
            let seen =
                (route.mode == Mode::Eventual).then(|| capture_visibility(route, id, None).token);
            // Writes of one eventual batch share a receipt.
            let mut last: Option<(u64, Receipt)> = None;
            let mut receipt_of = |revision| match &last {
                Some((cached_revision, receipt)) if *cached_revision == revision => receipt.clone(),
                _ => {
                    let mut token = written_in.clone().at_revision(revision);
                    if let Some(seen) = &seen {
                        token.join(seen);
                    }
                    let receipt = route.receipt(&token, 0);
                    last = Some((revision, receipt.clone()));
                    receipt
                }
            };
            for (position, result) in positions.into_iter().zip(results) {
                results_by_position[position] = Some(
                    result
                        .map(|applied| Written { receipt: receipt_of(applied.revision), applied }),
                );
            }
        }
    }

    /// Writes records of a restore through Raft. They already carry their namespace, epoch and expiry.
    pub(crate) async fn load(
        &self,
        row: &NamespaceRow,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Result<(), Error> {
        for result in self.peer.write(ops, deadline).await? {
            result_of(result).map_err(|error| error.named(&row.name))?;
        }
        Ok(())
    }

    async fn submit(
        &self,
        route: &Route,
        row: &NamespaceRow,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Vec<Result<Applied, Error>> {
        let (count, peer) = (ops.len(), &route.peer);
        if let Err(error) = self.ensure_installed(row, deadline).await {
            let error = error.outcome(Outcome::NotApplied);
            return (0..count).map(|_| Err(error.clone())).collect();
        }
        let skips_id_row = ops.iter().any(|op| op.skips_id_row);
        let written = match route.mode {
            Mode::Strong => peer.write(ops, deadline).await,
            Mode::Eventual => peer.write_eventual(ops, deadline).await,
        };
        match written {
            Ok(results) => {
                let results = results.into_iter().map(result_of);
                let results: Vec<_> =
                    results.map(|result| result.map_err(|error| error.named(&row.name))).collect();
                // Wait for the new epoch, so that a retry finds the mode change applied here.
                let changed_to = results.iter().filter_map(|result| changed_to(result.as_ref()));
                if let Some(epoch) = changed_to.max() {
                    wait_for_epoch(peer, NamespaceId(row.id), epoch, deadline).await;
                }
                results
            }
            Err(error) => {
                let mut error = mark_unrecorded(error.named(&row.name), skips_id_row);
                // The replica was closed under the write.
                if error.is_transient() && peer.check_holds(NamespaceId(row.id)).is_err() {
                    error = error.kind(rdb_runtime::error::Kind::Moved);
                }
                (0..count).map(|_| Err(error.clone())).collect()
            }
        }
    }

    /// Ensures that the region knows a namespace. For a strong one, the install entry only has to be in the log, because
    /// the writes follow it. An eventual one is written by this replica, which must have applied the entry.
    async fn ensure_installed(&self, row: &NamespaceRow, deadline: Instant) -> Result<(), Error> {
        let (peer, namespace) = (&self.peer, NamespaceId(row.id));
        if peer.namespace(namespace).is_some() {
            return Ok(());
        }
        self.install(row, deadline).await?;
        if convert::mode(row.mode) == Some(Mode::Strong) {
            return Ok(());
        }
        let applied = async {
            let is_dropped = || {
                peer.cell().with(|summary| summary.dropped.contains_key(&namespace))
                    || peer.check_holds(namespace).is_err()
            };
            while peer.namespace(namespace).is_none() && !is_dropped() {
                let index = peer.cell().applied_index();
                if peer.namespace(namespace).is_none() {
                    peer.cell().wait_applied(index + 1).await;
                }
            }
        };
        tokio::time::timeout_at(deadline, applied).await.map_err(|_| not_installed(peer, row))
    }
}

/// Holds writes that a switch rejected on `route`. Returns `None` if their time is up, and their rejections stand.
async fn await_next_route(
    route: &Route,
    row: &NamespaceRow,
    pending: &[(usize, WriteOp)],
    min_epoch: u64,
    limit: Instant,
) -> Result<Option<Route>, Error> {
    let peer = &route.peer;
    let bytes = pending.iter().map(|(_, op)| op.key.len() + op.value.len()).sum();
    let _permit = peer.held_writes().take_for(NamespaceId(row.id), pending.len(), bytes)?;
    match hold(route, row, min_epoch, limit).await {
        Hold::Released => resolve_route(peer.clone(), row, 0)
            .map(Some)
            .map_err(|error| error.outcome(Outcome::NotApplied)),
        Hold::TimedOut => Ok(None),
        Hold::QuorumLost => Err(peer.quorum().lost(Some((Some("the write"), Outcome::NotApplied)))),
    }
}

/// Rejects a write under the prefix of the rows of collections. Apply cannot do that in a namespace without collections,
/// because older stores would disagree.
fn check_keys(route: &Route, namespace: NamespaceId, op: &WriteOp) -> Result<(), Error> {
    let mentions_prefix =
        |bytes: &[u8]| bytes.windows(PREFIX.len()).any(|it| it[0] == PREFIX[0] && it == PREFIX);
    if !(op.key.starts_with(PREFIX) || (op.kind() == Kind::Txn && mentions_prefix(&op.value))) {
        return Ok(());
    }
    let exists = |key: &[u8]| {
        let global = GlobalKey::new(namespace, key);
        let record = route.peer.current_record(namespace, global.as_bytes());
        Ok(record
            .map_err(|error| error.outcome(Outcome::NotApplied))?
            .is_some_and(|it| !it.tombstone))
    };
    check_reserved(op, route.peer.has_rows(namespace), exists)
}

/// Under the prefix of the rows, only a key that an earlier release has stored may be written.
pub(super) fn check_reserved(
    op: &WriteOp,
    has_rows: bool,
    exists: impl Fn(&[u8]) -> Result<bool, Error>,
) -> Result<(), Error> {
    let check = |key: &[u8], stores: bool| match key.starts_with(PREFIX)
        && (has_rows || (stores && !exists(key)?))
    {
        true => Err(reserved_key()),
        false => Ok(()),
    };
    match op.txn() {
        Some(txn) => {
            txn.ops().filter(|op| op.stores()).try_for_each(|op| check(&op.bounds().0, true))
        }
        None => check(&op.key, matches!(op.kind(), Kind::Put | Kind::CasPut)),
    }
}

/// The current epoch, if the write was rejected because it was sent for another one.
fn changed_to<T>(result: Result<T, &Error>) -> Option<u64> {
    let rejection = result.err()?;
    let epoch = rejection.metadata.get("epoch")?;
    (rejection.reason == Reason::ModeChanged).then(|| epoch.parse().ok())?
}

/// Answers the retry of a write that was applied under local atomics, or before its namespace became eventual. Otherwise
/// returns `error`.
async fn replay(route: &Route, op: &WriteOp, error: Error) -> Result<Written, Error> {
    if error.reason != Reason::WrongMode {
        return Err(error);
    }
    let earlier = route.peer.eventual().earlier_response(op).await;
    if let Some(applied) = earlier.map_err(|error| error.outcome(Outcome::Unknown))? {
        let token = capture_visibility(route, NamespaceId(op.namespace_id), None).token;
        return Ok(Written { receipt: route.receipt(&token, 0), applied });
    }
    let applied = route.peer.logged_response(op)?.ok_or(error)?;
    let route = Route { mode: Mode::Strong, epoch: applied.epoch, ..route.clone() };
    let token =
        SessionToken::new(route.peer.home(), NamespaceId(op.namespace_id), Epoch(applied.epoch));
    let token = token.issued_by(route.peer.cluster()).at_revision(applied.revision);
    Ok(Written { receipt: route.receipt(&token, 0), applied })
}
