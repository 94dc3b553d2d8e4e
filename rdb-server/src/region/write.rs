//! Writes a batch of operations, through Raft or the eventual writer.
//!
//! Invariant: the operations of one call are applied in order. They are submitted under one mode and epoch, so a
//! switch that rejects one of them also rejects those after it.

use super::pause::Paused;
use super::route::{
    Route, await_route, capture_visibility, check_mode_and_epoch, not_installed, wait_for_epoch,
};
use super::{Region, Results, Waits};
use crate::peer::strong::result_of;
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::kv::Receipt;
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op::Kind, write_result::Applied};
use rdb_region::apply::reserved_key;
use rdb_region::session::SessionToken;
use rdb_region::sharding::Bounds;
use rdb_request::retry::{is_interrupted, mark_unrecorded};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::collection::PREFIX;
use rdb_types::keyspace::Classes;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Reason};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// The result of a write.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    /// The result from the state machine.
    pub applied: Applied,
    /// The response metadata. It may be empty if the caller needs none.
    pub receipt: Receipt,
}

/// Whether results need receipts, which take a session token to build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receipts {
    Build,
    Omit,
}

impl Region {
    /// Makes one attempt to write to the namespace in `row`. The caller can hold the writes that a switch has rejected.
    pub(crate) async fn write(
        &self,
        row: &NamespaceRow,
        ops: &[&WriteOp],
        receipts: Receipts,
        deadline: Instant,
    ) -> (Results<Written>, Option<Paused>) {
        if let Err(error) = self.await_known_epoch(row, 0, &Waits::until(deadline)).await {
            return (vec![Err(error); ops.len()], None);
        }
        let mut results = vec![None; ops.len()];
        let (mut checked_epochs, mut route) = (BTreeMap::new(), None);
        for (op, result) in ops.iter().zip(&mut results) {
            let rejection = match checked_epochs.entry(op.seen_epoch) {
                Entry::Occupied(checked) => checked.into_mut(),
                Entry::Vacant(unchecked) => {
                    wait_for_epoch(&self.peer, NamespaceId(row.id), op.seen_epoch, deadline).await;
                    let resolved =
                        await_route(self.peer.clone(), row, op.seen_epoch, deadline).await;
                    // Epochs only grow, so the latest route suits the earlier operations too.
                    unchecked.insert(resolved.map(|resolved| route = Some(resolved)).err())
                }
            };
            *result = rejection.clone().map(Err);
        }
        if let Some(route) = &route {
            self.attempt(route, row, ops, &mut results, receipts, deadline).await;
        }
        let no_result = || {
            Error::new(Reason::OutcomeUnknown, "the region did not answer this write")
                .outcome(Outcome::Unknown)
        };
        let results =
            Vec::from_iter(results.into_iter().map(|it| it.unwrap_or_else(|| Err(no_result()))));
        let held =
            ops.iter().zip(&results).filter(|(_, it)| it.as_ref().is_err_and(is_interrupted));
        let count = held.clone().count();
        let paused = route.filter(|_| count > 0).map(|route| Paused {
            route,
            min_epoch: results.iter().filter_map(|it| changed_to(it.as_ref())).max().unwrap_or(0),
            count,
            bytes: held.map(|(op, _)| op.key.len() + op.value.len()).sum(),
        });
        (results, paused)
    }

    /// Submits the operations that `route` allows, and stores a result for every operation that has none.
    async fn attempt(
        &self,
        route: &Route,
        row: &NamespaceRow,
        pending: &[&WriteOp],
        results_by_position: &mut [Option<Result<Written, Error>>],
        receipts: Receipts,
        deadline: Instant,
    ) {
        let id = NamespaceId(row.id);
        let mut positions = Vec::with_capacity(pending.len());
        let mut ops = Vec::with_capacity(pending.len());
        let default_ttl_ms = row.policies.as_ref().map_or(0, |policies| policies.ttl_ms);
        // The eventual writer and this replica may not know the shard's start yet. A write's own key is its lowest.
        let bounds = row.shard.as_ref().map(Bounds::of).unwrap_or_default();
        for (position, &op) in pending.iter().enumerate() {
            if results_by_position[position].is_some() {
                continue;
            }
            let ttl_ms = if op.ttl_ms == 0 { default_ttl_ms } else { op.ttl_ms };
            // The copy shares the key and the value.
            let op = WriteOp { namespace_id: id.0, ttl_ms, ..op.clone() };
            let checked =
                check_mode_and_epoch(route, row, &op).and_then(|()| bounds.check_start(&op.key));
            match checked.and_then(|()| check_keys(route, id, &op)) {
                Err(error) => {
                    results_by_position[position] = Some(Box::pin(replay(route, &op, error)).await)
                }
                Ok(()) => {
                    positions.push(position);
                    ops.push(WriteOp {
                        epoch: route.epoch,
                        notifies: Classes(row.keyspace_events).is_on(),
                        only_strong: false,
                        seen_epoch: 0,
                        skips_id_row: op.skips_id_row && route.mode == Mode::Eventual,
                        ..op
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

    /// Takes the turn that postponed writes queue for.
    pub(crate) async fn rewrite_turn(&self) -> OwnedMutexGuard<()> {
        self.peer.rewrite_turn.clone().lock_owned().await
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

    /// Deletes keys before a shard's start, which no other write may touch.
    pub(crate) async fn delete_strays(
        &self,
        row: &NamespaceRow,
        keys: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let route = await_route(self.peer.clone(), row, 0, deadline).await?;
        let (namespace_id, epoch, kind) = (row.id, route.epoch, Kind::Delete.into());
        let start = self.peer.cell().bounds(NamespaceId(row.id)).start;
        let ops = keys.into_iter().filter(|key| *key < start).map(|key| WriteOp {
            namespace_id,
            epoch,
            kind,
            key,
            ..WriteOp::default()
        });
        self.submit(&route, row, ops.collect(), deadline)
            .await
            .into_iter()
            .try_for_each(|it| it.map(drop))
    }

    async fn submit(
        &self,
        route: &Route,
        row: &NamespaceRow,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Vec<Result<Applied, Error>> {
        let (count, peer) = (ops.len(), &route.peer);
        if peer.namespace(NamespaceId(row.id)).is_none()
            && let Err(error) = Box::pin(self.await_install(row, deadline)).await
        {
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

    /// Makes a namespace known to the region. For a strong one, the install entry only has to be in the log, because
    /// the writes follow it. An eventual one is written by this replica, which must have applied the entry.
    async fn await_install(&self, row: &NamespaceRow, deadline: Instant) -> Result<(), Error> {
        let (peer, namespace) = (&self.peer, NamespaceId(row.id));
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

/// Rejects a write under the prefix of the rows of collections. Apply cannot do that in a namespace without collections,
/// because the entries of earlier releases must keep their results.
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
