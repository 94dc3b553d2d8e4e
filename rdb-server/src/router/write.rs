//! Routes writes to their regions.
//!
//! Invariant: the writes of one request to one region are routed under one mode and epoch, and applied in order.

use super::route::{Route, fits, look, not_installed, placed, reach};
use super::{Router, Written, absent};
use crate::namespace::Lookup;
use crate::peer::Peer;
use crate::peer::strong::result_of;
use rdb_proto::convert;
use rdb_proto::kv::Receipt;
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op::Kind, write_result::Applied};
use rdb_region::session::SessionToken;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Epoch, Mode, NamespaceId, Reason};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a write waits for the seal that removes a store. It is retried every `FENCE_RETRY` meanwhile.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
const FENCE_RETRY: Duration = Duration::from_millis(5);

/// A request's operations for one region, with their positions in the response.
struct RegionWrites {
    place: Route,
    places: Vec<usize>,
    ops: Vec<WriteOp>,
}

impl Router {
    /// Writes to one namespace, in one batch per region. Results are in request order.
    ///
    /// `ops` carry no namespace id, and carry an epoch only if they must be written in that epoch. Both are filled in
    /// here.
    pub async fn write(
        &self,
        namespace: &str,
        ops: Vec<(WriteOp, u64)>,
        deadline: Instant,
    ) -> Vec<Result<Written, Error>> {
        if !self.namespaces.is_store_leaving() {
            return self.write_once(namespace, ops, deadline).await;
        }
        // A removal pauses each eventual namespace for a moment. Its clients asked for no switch, so hide it from them.
        let until = deadline.min(Instant::now() + FENCE_TIMEOUT);
        let mut answers = self.write_once(namespace, ops.clone(), deadline).await;
        loop {
            let is_paused = |at: &usize| {
                let reason = answers[*at].as_ref().err().filter(|error| !error.is_unknown());
                let reason = reason.map(|error| error.reason);
                ops[*at].0.epoch == 0
                    && matches!(reason, Some(Reason::ModeSwitching | Reason::ModeChanged))
            };
            let paused: Vec<usize> = (0..ops.len()).filter(is_paused).collect();
            if paused.is_empty() || Instant::now() + 2 * FENCE_RETRY >= until {
                return answers;
            }
            tokio::time::sleep(FENCE_RETRY).await;
            let again = paused.iter().map(|at| ops[*at].clone()).collect();
            let again = self.write_once(namespace, again, deadline).await;
            for (at, answer) in paused.into_iter().zip(again) {
                answers[at] = answer;
            }
        }
    }

    async fn write_once(
        &self,
        namespace: &str,
        ops: Vec<(WriteOp, u64)>,
        deadline: Instant,
    ) -> Vec<Result<Written, Error>> {
        let count = ops.len();
        let all = |error: Error| (0..count).map(|_| Err(error.clone())).collect();
        let stores = |mode| ops.iter().any(|(op, _)| absent::stores(op, mode));
        let row = match self.namespaces.find_or_create(namespace, stores, deadline).await {
            Ok(Lookup::Found(row)) => row,
            Ok(Lookup::Absent(mode)) => {
                let answer =
                    |(op, _): &(WriteOp, u64)| absent::answer(self.me, namespace, mode, op);
                return ops.iter().map(answer).collect();
            }
            // The namespace lookup failed, so nothing was written.
            Err(error) => return all(error.outcome(Outcome::NotApplied)),
        };
        let id = NamespaceId(row.id);
        let default_ttl_ms = row.policies.as_ref().map_or(0, |policies| policies.ttl_ms);
        let mut answers: Vec<Option<Result<Written, Error>>> = (0..count).map(|_| None).collect();
        let mut by_region: BTreeMap<u64, RegionWrites> = BTreeMap::new();
        let mut routes = BTreeMap::new();
        for (at, (mut op, seen_epoch)) in ops.into_iter().enumerate() {
            op.namespace_id = id.0;
            if op.ttl_ms == 0 {
                op.ttl_ms = default_ttl_ms;
            }
            let placed = match self.peer_of(&row, &op.key) {
                Err(error) => Err(error),
                Ok(peer) => match routes.entry((peer.id(), seen_epoch)) {
                    Entry::Occupied(route) => Result::clone(route.get()),
                    Entry::Vacant(route) => {
                        reach(&peer, id, seen_epoch, deadline).await;
                        route.insert(placed(peer, &row, seen_epoch, deadline).await).clone()
                    }
                },
            };
            let place = match placed {
                Ok(place) => place,
                Err(error) => {
                    answers[at] = Some(Err(error));
                    continue;
                }
            };
            match fits(&place, &row, &op) {
                Err(error) => answers[at] = Some(self.replay(&place, &op, error)),
                Ok(()) => {
                    op.epoch = place.epoch;
                    let group = by_region.entry(place.peer.id().0).or_insert_with(|| {
                        RegionWrites { place, places: Vec::new(), ops: Vec::new() }
                    });
                    group.places.push(at);
                    group.ops.push(op);
                }
            }
        }
        let groups = by_region.into_values().map(|region| {
            let row = &row;
            async move {
                let RegionWrites { place, places, ops } = region;
                let results = self.write_region(&place, row, ops, deadline).await;
                (place, places, results)
            }
        });
        for (place, places, results) in futures::future::join_all(groups).await {
            let written_in = SessionToken::new(place.peer.id(), id, Epoch(place.epoch));
            let written_in = written_in.issued_by(place.peer.cluster());
            let seen = (place.mode == Mode::Eventual).then(|| look(&place, id, None).token);
            // Writes of one eventual batch share a receipt.
            let mut last: Option<(u64, Receipt)> = None;
            let mut receipt_of = |revision| match &last {
                Some((of, receipt)) if *of == revision => receipt.clone(),
                _ => {
                    let mut token = written_in.clone().at_revision(revision);
                    if let Some(seen) = &seen {
                        token.join(seen);
                    }
                    let receipt = self.receipt(&place, &token, 0);
                    last = Some((revision, receipt.clone()));
                    receipt
                }
            };
            for (at, result) in places.into_iter().zip(results) {
                answers[at] = Some(
                    result
                        .map(|applied| Written { receipt: receipt_of(applied.revision), applied }),
                );
            }
        }
        let forgotten = || {
            Error::new(Reason::OutcomeUnknown, "the region did not answer this write")
                .outcome(Outcome::Unknown)
        };
        let answers: Vec<_> =
            answers.into_iter().map(|answer| answer.unwrap_or_else(|| Err(forgotten()))).collect();
        self.map_recreated_errors(&row, answers, |error| error, deadline).await
    }

    /// Answers the retry of a transaction that was applied before its namespace became eventual. Otherwise returns `error`.
    fn replay(&self, place: &Route, op: &WriteOp, error: Error) -> Result<Written, Error> {
        if op.kind() != Kind::Txn || error.reason != Reason::WrongMode {
            return Err(error);
        }
        let applied = place.peer.logged_response(op)?.ok_or(error)?;
        let place = Route { mode: Mode::Strong, epoch: applied.epoch, ..place.clone() };
        let token =
            SessionToken::new(place.peer.id(), NamespaceId(op.namespace_id), Epoch(applied.epoch));
        let token = token.issued_by(place.peer.cluster()).at_revision(applied.revision);
        Ok(Written { receipt: self.receipt(&place, &token, 0), applied })
    }

    async fn write_region(
        &self,
        place: &Route,
        row: &NamespaceRow,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Vec<Result<Applied, Error>> {
        let (count, peer) = (ops.len(), &place.peer);
        if let Err(error) = self.installed(peer, row, deadline).await {
            let error = error.outcome(Outcome::NotApplied);
            return (0..count).map(|_| Err(error.clone())).collect();
        }
        let written = match place.mode {
            Mode::Strong => peer.write(ops, deadline).await,
            Mode::Eventual => peer.write_eventual(ops, deadline).await,
        };
        match written {
            Ok(results) => {
                let results = results.into_iter().map(result_of);
                let results: Vec<_> =
                    results.map(|result| result.map_err(|error| error.named(&row.name))).collect();
                // Wait for the new epoch, so that a client's retry finds the mode change applied here.
                let changed_to = results.iter().filter_map(|result| changed_to(result.as_ref()));
                if let Some(epoch) = changed_to.max() {
                    reach(peer, NamespaceId(row.id), epoch, deadline).await;
                }
                results
            }
            Err(error) => {
                let error = error.named(&row.name);
                (0..count).map(|_| Err(error.clone())).collect()
            }
        }
    }

    /// Ensures that a region knows a namespace. For a strong one, the install entry only has to be in the log, because
    /// the writes follow it. An eventual one is written by this replica, which must have applied the entry.
    async fn installed(
        &self,
        peer: &Arc<Peer>,
        row: &NamespaceRow,
        deadline: Instant,
    ) -> Result<(), Error> {
        let namespace = NamespaceId(row.id);
        if peer.namespace(namespace).is_some() {
            return Ok(());
        }
        self.namespaces.install(peer, row, deadline).await?;
        if convert::mode(row.mode) == Some(Mode::Strong) {
            return Ok(());
        }
        let applied = async {
            let is_gone = || peer.cell().with(|summary| summary.dropped.contains_key(&namespace));
            while peer.namespace(namespace).is_none() && !is_gone() {
                let index = peer.cell().applied_index();
                if peer.namespace(namespace).is_none() {
                    peer.cell().wait_applied(index + 1).await;
                }
            }
        };
        tokio::time::timeout_at(deadline, applied).await.map_err(|_| not_installed(peer, row))
    }
}

/// The current epoch, if the write was rejected because it was sent for another one.
fn changed_to<T>(result: Result<T, &Error>) -> Option<u64> {
    let refusal = result.err()?;
    let epoch = refusal.metadata.get("epoch")?;
    (refusal.reason == Reason::ModeChanged).then(|| epoch.parse().ok())?
}
