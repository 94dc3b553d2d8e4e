//! Combines the writes of many Redis connections into one request to the router.
//!
//! A connection admits and validates its own writes. If no other connection is writing to the namespace, it also
//! executes them. Otherwise it joins the namespace's open batch, or opens one. A batch has its own task, which yields
//! once so that the connections with input can join. It then applies the size quota, routes and meters once for all members.
//!
//! A connection has one request at a time, so the number of connections bounds the batches.
//!
//! # Invariants
//!
//! - A batch waits for no timer and for no other batch.
//! - A batch makes only the first attempt. Each member retries by itself, with its own grants and deadline.
//! - A write to an unknown namespace is never combined, because its caller's grants decide whether it creates one.
//! - A request is metered once: by its batch if all its writes succeeded there, and otherwise by its connection.

use super::KeyService;
use super::group::{OpOutput, OpResult, Writes, positions_of};
use super::retrying::Slot;
use super::txn::response_of;
use crate::region::Receipts;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_diagnostics::timeline::{self, Phase, Phases, Timeline, Timing};
use rdb_diagnostics::usage::Kind as UsageKind;
use rdb_proto::kv::TxnResult;
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_request::admitted::Admitted;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Operation, name_of};
use rdb_request::retry::{Attempt, Backoff, Earlier, Effect, Policy, Step, next_step};
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// A request with more writes or bytes gains little from a batch, and would delay its other members.
const MAX_MEMBER_WRITES: usize = 64;
const MAX_MEMBER_BYTES: usize = 64 << 10;
const MAX_BATCH_BYTES: usize = 256 << 10;
/// A batch has the deadline of its first member. Those of the others differ by at most this.
const DEADLINE_SPREAD: Duration = Duration::from_millis(20);

/// The namespaces that connections are writing to, by id.
#[derive(Default)]
pub(in crate::api) struct Combiner(Mutex<BTreeMap<u32, Lane>>);

#[derive(Default)]
struct Lane {
    /// The requests in flight, combined or not.
    requests: usize,
    open: Option<OpenBatch>,
}

/// The latest batch. Its task closes the channel when it starts to execute.
struct OpenBatch {
    members: mpsc::Sender<Member>,
    writes: usize,
    bytes: usize,
    deadline: Instant,
}

/// Counts a request in its lane until it is dropped.
struct InFlight<'a> {
    combiner: &'a Combiner,
    namespace: u32,
    is_alone: bool,
}

/// The labels of a write in the request metrics and the usage counts.
type Labels = (Operation, Option<UsageKind>);

/// The checked writes of one connection.
struct Request {
    admitted: Admitted,
    started: Instant,
    labels: Vec<Labels>,
    writes: Vec<Slot<WriteOp>>,
}

/// A request, the results of its first attempt unless the batch left it out, and the phases of that attempt.
type Answer = (Request, Option<Vec<OpResult>>, Phases);

struct Member {
    request: Request,
    answer: oneshot::Sender<Answer>,
}

impl Request {
    fn ops(&self) -> impl Iterator<Item = &WriteOp> {
        self.writes.iter().flatten()
    }

    fn bytes(&self) -> usize {
        self.ops().map(|op| op.key.len() + op.value.len()).sum()
    }

    fn may_combine(&self) -> bool {
        let count = self.writes.len();
        (1..=MAX_MEMBER_WRITES).contains(&count)
            && self.ops().filter(|op| op.kind() != Kind::Collections).count() == count
            && self.bytes() <= MAX_MEMBER_BYTES
    }

    fn count_of(&self, operation: Operation) -> usize {
        self.labels.iter().filter(|labels| labels.0 == operation).count()
    }
}

impl Combiner {
    fn enter(&self, namespace: u32) -> InFlight<'_> {
        let mut lanes = self.0.lock();
        let lane = lanes.entry(namespace).or_default();
        lane.requests += 1;
        InFlight { combiner: self, namespace, is_alone: lane.requests == 1 }
    }
}

impl InFlight<'_> {
    /// Adds a member to the open batch. If that is full or has started, opens another, which the caller must run: it
    /// gets the member back, and the channel of those that follow.
    fn join(&self, member: Member, max_writes: usize) -> Option<(Member, mpsc::Receiver<Member>)> {
        let request = &member.request;
        let (writes, bytes, deadline) =
            (request.writes.len(), request.bytes(), request.admitted.policy.deadline);
        let mut lanes = self.combiner.0.lock();
        let lane = lanes.entry(self.namespace).or_default();
        let open = lane.open.as_mut().filter(|open| {
            open.writes + writes <= max_writes
                && open.bytes + bytes <= MAX_BATCH_BYTES
                && open.deadline.max(deadline) - open.deadline.min(deadline) <= DEADLINE_SPREAD
        });
        let member = match open {
            None => member,
            Some(open) => {
                (open.writes, open.bytes) = (open.writes + writes, open.bytes + bytes);
                open.members.try_send(member).err()?.into_inner()
            }
        };
        let (members, followers) = mpsc::channel(max_writes.max(1));
        lane.open = Some(OpenBatch { members, writes, bytes, deadline });
        Some((member, followers))
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut lanes = self.combiner.0.lock();
        let Some(lane) = lanes.get_mut(&self.namespace) else { return };
        lane.requests -= 1;
        if lane.requests == 0 {
            lanes.remove(&self.namespace);
        }
    }
}

impl KeyService {
    /// Applies writes in order, but not atomically. A put or delete reports only `existed`, and a transaction the result
    /// of its first operation.
    pub(crate) async fn write_all(
        self: &Arc<Self>,
        context: &RequestContext,
        namespace: &str,
        writes: Vec<Write>,
    ) -> Vec<Result<TxnResult, Error>> {
        let (started, count) = (Instant::now(), writes.len());
        let labels: Vec<Labels> = writes.iter().map(|it| (it.operation(), it.usage())).collect();
        let writes = writes.into_iter().zip(std::iter::repeat(0));
        let (admitted, writes) = match self.admit_writes(context, namespace, writes).await {
            Ok(admitted) => admitted,
            Err(error) => {
                let results = vec![Err(error); count];
                self.record_results(namespace, labels.iter().map(|it| it.0), &results, started);
                return results;
            }
        };
        let request = Request { admitted, started, labels, writes };

        let id = self.namespaces.tables().namespace(name_of(namespace)).map(|row| row.id);
        let in_flight = id.filter(|_| request.may_combine()).map(|id| self.combiner.enter(id));
        let answer = match &in_flight {
            Some(in_flight) if !in_flight.is_alone => {
                let answer = self.combine(in_flight, namespace, request).during(Phase::Unanswered);
                answer.await.map(|(request, results, phases)| {
                    timeline::divide(Phase::Unanswered, phases, Phase::Queue);
                    context.record_positions(results.iter().flat_map(|it| positions_of(it)));
                    (request, results)
                })
            }
            _ => Ok((request, None)),
        };
        let (Request { admitted, labels, writes, .. }, first) = match answer {
            Ok((_, Some(results))) if have_succeeded(&results) => {
                let outputs = results.into_iter().map(|(_, it)| it.map_err(|failed| failed.error));
                return outputs.map(|output| output.and_then(result_of)).collect();
            }
            Ok(answer) => answer,
            Err(_) => return vec![Err(unanswered()); count],
        };
        let shard = &ShardRef::whole(namespace);
        let execute = |writes| Box::pin(self.execute_checked(context, &admitted, shard, writes));
        let results = match first {
            None => execute(writes).await,
            Some(first) => {
                let mut results = Vec::from_iter(
                    first.into_iter().map(|(_, it)| it.map_err(|failed| failed.error)),
                );
                let retried = to_retry(&writes, &results, admitted.policy.deadline);
                let again =
                    execute(retried.iter().map(|(at, _)| writes[*at].clone()).collect()).await;
                for ((at, earlier), result) in retried.into_iter().zip(again) {
                    results[at] = result.map_err(|error| earlier.conclude(error));
                }
                results
            }
        };
        self.record_results(namespace, labels.iter().map(|it| it.0), &results, started);
        let succeeded = labels.iter().zip(&results).filter(|(_, result)| result.is_ok());
        let kinds = succeeded.filter_map(|(it, _)| it.1);
        self.gate.count_usage_at(&admitted.caller, namespace, kinds, started);
        results.into_iter().map(|output| output.and_then(result_of)).collect()
    }

    fn combine(
        self: &Arc<Self>,
        in_flight: &InFlight<'_>,
        namespace: &str,
        request: Request,
    ) -> oneshot::Receiver<Answer> {
        let store = self.regions.context();
        let (answer, answered) = oneshot::channel();
        let max_writes = store.max_batch.min(store.max_inflight);
        if let Some((first, followers)) = in_flight.join(Member { request, answer }, max_writes) {
            // A task of its own, because any member's connection may be closed.
            store.tasks.spawn(self.clone().run_combined(namespace.to_owned(), first, followers));
        }
        answered
    }

    async fn run_combined(
        self: Arc<Self>,
        namespace: String,
        first: Member,
        mut followers: mpsc::Receiver<Member>,
    ) {
        tokio::task::yield_now().await;
        followers.close();
        let admitted = &first.request.admitted;
        let once = admitted.with_policy(Policy::until(admitted.policy.deadline));
        let mut members = Vec::with_capacity(1 + followers.len());
        members.push(first);
        while let Some(member) = followers.recv().await {
            members.push(member);
        }
        let tables = self.namespaces.tables();
        let Some(row) = tables.namespace(name_of(&namespace)) else {
            return members.into_iter().for_each(Member::send_back);
        };
        if row.quota.is_some_and(|quota| quota.max_keys > 0 || quota.max_bytes > 0) {
            members = without_repeated_keys(members);
        }

        let count = members.iter().map(|member| member.request.writes.len()).sum();
        let mut ops = Vec::with_capacity(count);
        ops.extend(members.iter().flat_map(|it| it.request.ops()).map(|op| (op.clone(), 0)));
        let writes = Writes { shard: ShardRef::whole(&namespace), ids: vec![0; count], ops };
        let mut timeline = Timeline::start(Instant::now());
        let results = self
            .write_within_quota(row, writes, Receipts::Omit, &once)
            .recorded(&mut timeline)
            .await;
        let (_, phases) = timeline.finish();

        let mut results = results.into_iter();
        let answers: Vec<Vec<OpResult>> = members
            .iter()
            .map(|member| results.by_ref().take(member.request.writes.len()).collect())
            .collect();
        let succeeded = members.iter().zip(&answers).filter(|(_, it)| have_succeeded(it));
        let succeeded: Vec<&Request> = succeeded.map(|(member, _)| &member.request).collect();
        self.meter_combined(&namespace, &succeeded);
        for (member, results) in members.into_iter().zip(answers) {
            member.finish(Some(results), phases);
        }
    }

    /// Counts requests whose writes have all succeeded.
    fn meter_combined(&self, namespace: &str, requests: &[&Request]) {
        let now = Instant::now();
        for operation in [Operation::Put, Operation::Delete, Operation::Txn] {
            let counts = requests.iter().map(|request| request.count_of(operation));
            let count: usize = counts.clone().sum();
            if count > 0 {
                let with_operation = requests.iter().zip(counts).filter(|(_, count)| *count > 0);
                let took = with_operation.map(|(request, _)| now - request.started);
                let errors = std::iter::repeat_n(None, count);
                self.metrics.record_requests(operation.name(), namespace, took, errors);
            }
        }
        for of_token in requests.chunk_by(|one, other| token_name(one) == token_name(other)) {
            let kinds = of_token.iter().flat_map(|it| &it.labels).filter_map(|labels| labels.1);
            self.gate.count_usage_at(&of_token[0].admitted.caller, namespace, kinds, now);
        }
    }
}

impl Member {
    fn send_back(self) {
        self.finish(None, Phases::default());
    }

    fn finish(self, results: Option<Vec<OpResult>>, phases: Phases) {
        // The connection may have been closed.
        let _ = self.answer.send((self.request, results, phases));
    }
}

/// The positions of the writes that a member repeats after its batch, and what the batch may have done to each.
fn to_retry(
    writes: &[Slot<WriteOp>],
    results: &[Slot<OpOutput>],
    deadline: Instant,
) -> Vec<(usize, Earlier)> {
    let (policy, backoff) = (Policy::persistent(deadline), Backoff::until(deadline));
    let (mut retried, mut written) = (Vec::new(), BTreeSet::new());
    for (at, (write, result)) in writes.iter().zip(results).enumerate().rev() {
        let Ok(op) = write else { continue };
        let Err(error) = result else {
            written.insert(&op.key);
            continue;
        };
        let attempt = Attempt {
            effect: Effect::of(op),
            is_superseded: written.contains(&op.key),
            ..Attempt::default()
        };
        if next_step(policy, attempt, error, &backoff, Instant::now()) != Step::Return {
            retried.insert(0, (at, Earlier::of(error)));
        }
    }
    retried
}

/// Sends back the members that write a key of an earlier one. Within a group, a size quota would count a new key once
/// for each of them.
fn without_repeated_keys(members: Vec<Member>) -> Vec<Member> {
    let (mut keys, mut kept) = (BTreeSet::<Bytes>::new(), Vec::with_capacity(members.len()));
    for member in members {
        if member.request.ops().any(|op| keys.contains(&op.key)) {
            member.send_back();
        } else {
            keys.extend(member.request.ops().map(|op| op.key.clone()));
            kept.push(member);
        }
    }
    kept
}

fn token_name(request: &Request) -> Option<&str> {
    request.admitted.caller.token().map(|token| token.row.name.as_str())
}

fn have_succeeded(results: &[OpResult]) -> bool {
    results.iter().all(|(_, result)| result.is_ok())
}

fn result_of(output: OpOutput) -> Result<TxnResult, Error> {
    match output {
        OpOutput::Written(Kind::Txn | Kind::Collections, written) => {
            Ok(response_of(written)?.results.into_iter().next().unwrap_or_default())
        }
        OpOutput::Written(_, written) => {
            Ok(TxnResult { existed: written.applied.existed, ..TxnResult::default() })
        }
        OpOutput::Read(_) => unreachable!("a write has a write's result"),
    }
}

/// The error of a batch whose task has panicked or was aborted.
fn unanswered() -> Error {
    Error::new(Reason::OutcomeUnknown, "this store is shutting down, or had an internal error")
        .outcome(Outcome::Unknown)
}

#[cfg(test)]
mod tests;
