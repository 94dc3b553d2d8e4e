//! One attempt to propose or forward a batch of writes, and the interpretation of its result.
//!
//! Invariant: an attempt returns all unanswered work to the queue, and marks each item that may be in a log.

use super::{Attempt, OLD_LEADER_GRACE, Proposer, QueuedWork, StrongCore, TRANSFER_GRACE, Work};
use futures::future::join_all;
use prost::Message;
use rdb_proto::raft::{
    self, WriteOp, WriteResult, command, command_outcome, peer_request, peer_response, write_result,
};
use rdb_raft::Command;
use rdb_raft::ProposeError;
use rdb_raft::transport::{Lane, TransportError};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, Reason, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

impl StrongCore {
    pub(super) async fn propose(&self, mut batch: Vec<QueuedWork>) -> Attempt {
        let command = match self.command_of(&mut batch).await {
            Ok(command) => command,
            Err(error) => {
                reject_all(batch, &error);
                return Attempt { to_retry: Vec::new(), pause: false };
            }
        };
        if self.postpone_dates().await.is_none() {
            return Attempt { to_retry: batch, pause: true };
        }
        let write = self.raft.propose(command);
        let Some(written) = self.until_quorum_lost(write).await else {
            for waiting in batch {
                waiting.reject_no_quorum(&self.quorum, Outcome::Unknown);
            }
            return Attempt { to_retry: Vec::new(), pause: false };
        };
        match written {
            Ok(response) => {
                // Followers act on commands.
                if matches!(batch[..], [QueuedWork { work: Work::Command { .. }, .. }]) {
                    self.raft.announce_commit(None);
                }
                respond(batch, response.0.outcome);
                Attempt { to_retry: Vec::new(), pause: false }
            }
            // Rejected before the entry was appended, so it is in no log.
            Err(ProposeError::NotLeader) => Attempt { to_retry: batch, pause: true },
            // Appended and then overwritten here; another replica may still hold it.
            Err(ProposeError::Discarded) => self.handle_unknown_outcome(
                batch,
                "the leader was deposed while the write was in flight",
            ),
            Err(ProposeError::Stopped(error)) => {
                reject_all(batch, &error.outcome(Outcome::Unknown));
                Attempt { to_retry: Vec::new(), pause: false }
            }
        }
    }

    /// Handles work that may be in a log: retries it if that is safe, and otherwise reports an unknown outcome.
    fn handle_unknown_outcome(&self, batch: Vec<QueuedWork>, why: &str) -> Attempt {
        let mut to_retry = Vec::new();
        for mut waiting in batch {
            waiting.maybe_applied = true;
            if waiting.repeatable() && waiting.proposer != Proposer::Here {
                to_retry.push(waiting);
            } else {
                let clause = Outcome::Unknown.clause("it");
                let has_clause = why.contains(&clause);
                let clause = if has_clause { String::new() } else { format!(": {clause}") };
                let error = Error::new(
                    Reason::OutcomeUnknown,
                    format!("{why}{clause}; repeat it only with its request id, or read first"),
                );
                waiting.reject(error.with("region", self.region).outcome(Outcome::Unknown));
            }
        }
        Attempt { to_retry, pause: true }
    }

    /// Builds the log entry for a batch, reserving a timestamp for each operation.
    async fn command_of(&self, batch: &mut [QueuedWork]) -> Result<Command, Error> {
        if let [QueuedWork { work: Work::Command { command, .. }, .. }] = batch {
            return Ok(Command(command.clone()));
        }
        let ops: Vec<WriteOp> = batch
            .iter()
            .flat_map(|waiting| match &waiting.work {
                Work::Writes { ops, .. } => ops.as_slice(),
                Work::Command { .. } => &[],
            })
            .cloned()
            .collect();
        self.clock.observe(self.cell.with(|summary| summary.last_timestamp));
        let timestamp = self
            .clock
            .reserve(ops.len() as u64)
            .await
            .map_err(|error| Error::from(error).outcome(Outcome::NotApplied))?;
        let writes = raft::WriteBatch {
            timestamp: timestamp.0,
            request_id_retention_ms: self.settings.request_id_retention.as_millis() as u64,
            ops,
            clock_lead_ms: self.clock.lead().0,
        };
        Ok(Command::encode(&raft::Command { kind: Some(command::Kind::Writes(writes)) }))
    }

    /// Forwards each namespace's writes in a message of their own. The leader admits and answers a message as a whole,
    /// so a shared one would wait, or be rejected, with its busiest namespace.
    pub(super) async fn forward(&self, leader: StoreId, batch: Vec<QueuedWork>) -> Attempt {
        let mut calls = Vec::new();
        for part in by_namespace(batch) {
            calls.push(self.forward_message(leader, part));
        }
        let mut combined = Attempt { to_retry: Vec::new(), pause: false };
        for attempt in join_all(calls).await {
            combined.to_retry.extend(attempt.to_retry);
            combined.pause |= attempt.pause;
        }
        combined
    }

    async fn forward_message(&self, leader: StoreId, batch: Vec<QueuedWork>) -> Attempt {
        let latest =
            batch.iter().map(|waiting| waiting.deadline).max().unwrap_or_else(Instant::now);
        let timeout = latest.saturating_duration_since(Instant::now());
        let request = match batch.as_slice() {
            [QueuedWork { work: Work::Command { command, .. }, .. }] => {
                peer_request::Body::Propose(raft::Propose { command: command.clone() })
            }
            _ => {
                let ops = batch.iter().flat_map(|waiting| match &waiting.work {
                    Work::Writes { ops, .. } => ops.as_slice(),
                    Work::Command { .. } => &[],
                });
                peer_request::Body::Write(raft::WriteForward { ops: ops.cloned().collect() })
            }
        };
        let call = self.transport.call(leader, Lane::Forward, self.region, request, timeout);
        let repeatable = batch.iter().all(QueuedWork::repeatable);
        let call = async {
            tokio::select! {
                biased;
                result = call => result,
                // A partitioned or stalled former leader would keep the callers waiting in vain.
                () = self.wait_until_deposed(leader, repeatable) => Err(TransportError::NoAnswer { to: leader, why: "another store leads now".to_owned() }),
            }
        };
        let Some(result) = self.until_quorum_lost(call).await else {
            for waiting in batch {
                waiting.reject_no_quorum(&self.quorum, Outcome::Unknown);
            }
            return Attempt { to_retry: Vec::new(), pause: false };
        };
        match result {
            Ok(peer_response::Body::Write(reply)) => {
                respond(batch, Some(command_outcome::Outcome::Writes(reply)))
            }
            Ok(peer_response::Body::Propose(reply)) => {
                match raft::CommandOutcome::decode(reply.outcome) {
                    Ok(outcome) => respond(batch, outcome.outcome),
                    Err(error) => reject_all(
                        batch,
                        &Error::new(Reason::NotReady, error.to_string()).outcome(Outcome::Unknown),
                    ),
                }
            }
            Ok(_) => reject_all(
                batch,
                &Error::new(Reason::NotReady, "unexpected response from the leader")
                    .outcome(Outcome::Unknown),
            ),
            Err(TransportError::Unreachable { .. }) => {
                return Attempt {
                    to_retry: batch,
                    pause: true,
                };
            }
            Err(TransportError::NoAnswer { why, .. }) => {
                return self.handle_unknown_outcome(batch, &format!("the leader did not answer ({why})"));
            }
            // Rejected before it reached a region, or by a replica that does not lead, so it is in no log.
            Err(TransportError::Refused(error))
                if matches!(error.reason, Reason::NotLeader | Reason::NotReady)
                    && !error.is_unknown() =>
            {
                return Attempt {
                    to_retry: batch,
                    pause: true,
                };
            }
            Err(TransportError::Refused(error))
                // A retry would get an equally large response.
                if error.is_unknown()
                    && !matches!(error.reason, Reason::NoQuorum | Reason::InvalidArgument) =>
            {
                return self.handle_unknown_outcome(batch, &error.message);
            }
            Err(TransportError::Refused(error)) if error.outcome.is_some() => {
                reject_all(batch, &error)
            }
            // The request was too large or not understood, so it never reached the region.
            Err(TransportError::Refused(error)) => {
                reject_all(batch, &error.outcome(Outcome::NotApplied))
            }
        }
        Attempt { to_retry: Vec::new(), pause: false }
    }

    /// Resolves a grace period after another store replaces `leader`. After an orderly transfer, the response may still
    /// be in flight.
    async fn wait_until_deposed(&self, leader: StoreId, repeatable: bool) {
        loop {
            tokio::time::sleep(Duration::from_millis(25)).await;
            if self.quorum.leader().is_some_and(|now| now != leader) {
                let grace = match !repeatable && self.quorum.is_responsive(leader) {
                    true => TRANSFER_GRACE,
                    false => OLD_LEADER_GRACE,
                };
                return tokio::time::sleep(grace).await;
            }
        }
    }

    /// Waits for an attempt until the quorum is lost, and then returns `None`. It waits even if all callers have gone,
    /// because an uncommitted entry still counts against the in-flight limit.
    pub(super) async fn until_quorum_lost<T>(&self, attempt: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(attempt);
        loop {
            tokio::select! {
                biased;
                done = &mut attempt => return Some(done),
                () = tokio::time::sleep(Duration::from_millis(25)) => {
                    if !self.quorum.available() {
                        return None;
                    }
                }
            }
        }
    }
}

/// Splits a batch by namespace, keeping the order within each.
pub(super) fn by_namespace(batch: Vec<QueuedWork>) -> impl Iterator<Item = Vec<QueuedWork>> {
    let mut parts: BTreeMap<NamespaceId, Vec<QueuedWork>> = BTreeMap::new();
    for waiting in batch {
        parts.entry(waiting.demand.namespace).or_default().push(waiting);
    }
    parts.into_values()
}

fn reject_all(batch: Vec<QueuedWork>, error: &Error) {
    for waiting in batch {
        let error = if waiting.maybe_applied {
            error.clone().outcome(Outcome::Unknown)
        } else {
            error.clone()
        };
        waiting.reject(error);
    }
}

/// Makes a rejection's outcome unknown if the leader rejected the write without checking the log. An earlier attempt
/// may have been applied.
fn mark_outcome_unknown(result: &mut WriteResult) {
    let Some(write_result::Outcome::Error(wire)) = &result.outcome else {
        return;
    };
    let error = Error::from_wire(wire.clone());
    let (reason, text) = match error.reason {
        Reason::NoSpace => (
            Reason::NoSpace,
            "the region's stores have no disk space; whether an earlier attempt at this write was applied is not known",
        ),
        // A new leader that has not applied its predecessor's entries does not know the id yet. The client must not
        // conclude that the write was not applied and issue it again.
        Reason::RequestIdExpired => (
            Reason::OutcomeUnknown,
            "another store leads now, and whether an earlier attempt at this write was applied is not known there; repeat it only with its request id, or read first",
        ),
        _ => return,
    };
    let error = Error { reason, message: text.to_owned(), ..error };
    *result = error.outcome(Outcome::Unknown).to_write_result();
}

/// Distributes the result of applying an entry to the callers.
fn respond(batch: Vec<QueuedWork>, outcome: Option<command_outcome::Outcome>) {
    let unknown = || {
        Error::new(
            Reason::OutcomeUnknown,
            "unexpected response from the Raft log: whether the write was applied is not known",
        )
        .outcome(Outcome::Unknown)
    };
    match outcome {
        Some(command_outcome::Outcome::Writes(reply)) => {
            let mut results = reply.results.into_iter();
            for waiting in batch {
                match waiting.work {
                    Work::Writes { ops, reply } => {
                        let mut item_results: Vec<WriteResult> =
                            results.by_ref().take(ops.len()).collect();
                        if waiting.maybe_applied {
                            item_results.iter_mut().for_each(mark_outcome_unknown);
                        }
                        let is_complete = item_results.len() == ops.len();
                        drop(reply.send(if is_complete {
                            Ok(item_results)
                        } else {
                            Err(unknown())
                        }));
                    }
                    Work::Command { reply, .. } => drop(reply.send(Err(unknown()))),
                }
            }
        }
        Some(outcome) => {
            for waiting in batch {
                match waiting.work {
                    // An error from apply is an outcome too. The command is in the log, and a forwarding store must not
                    // treat it as never proposed.
                    Work::Command { reply, .. } => drop(reply.send(Ok(outcome.clone()))),
                    Work::Writes { reply, .. } => drop(reply.send(Err(match &outcome {
                        command_outcome::Outcome::Error(error) => Error::from_wire(error.clone()),
                        _ => unknown(),
                    }))),
                }
            }
        }
        None => reject_all(batch, &unknown()),
    }
}

/// Converts one operation's wire result to a `Result`.
pub fn result_of(result: WriteResult) -> Result<write_result::Applied, Error> {
    match result.outcome {
        Some(write_result::Outcome::Applied(applied)) => Ok(applied),
        Some(write_result::Outcome::Error(error)) => Err(Error::from_wire(error)),
        None => Err(Error::new(Reason::OutcomeUnknown, "empty response from the leader")
            .outcome(Outcome::Unknown)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_after_an_earlier_attempt_has_unknown_outcome() {
        for (refused, reported) in
            [(Reason::NoSpace, Reason::NoSpace), (Reason::RequestIdExpired, Reason::OutcomeUnknown)]
        {
            let error = Error::new(refused, "refused").outcome(Outcome::NotApplied);
            let mut result = error.to_write_result();
            mark_outcome_unknown(&mut result);
            let error = result_of(result).unwrap_err();
            assert_eq!(error.reason, reported);
            assert!(error.is_unknown());
        }
    }
}
