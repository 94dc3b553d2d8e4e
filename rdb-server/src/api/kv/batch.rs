//! The batch stream: many operations per message, and many messages in flight.
//!
//! Invariants:
//! - Every operation of an accepted message gets exactly one result, under its own id, before the
//!   stream ends.
//! - No message is read while [`BATCH_WINDOW`] groups of the stream are in flight, not counting its [`HeldGroups`].
//! - A message is charged to the connection's [`Account`] before it is split, and a response until the
//!   front end takes it.

use super::KeyService;
use super::group::{Group, GroupKey, OpOutput, OpResult, Writes, call_of};
use super::held::HeldGroups;
use crate::api::{ApiError, ApiResult};
use crate::telemetry::metrics::Timed;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use prost::Message;
use rdb_diagnostics::timeline::Timing;
use rdb_proto::kv::{self, batch_request, batch_response};
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::Demand;
use rdb_request::client_buffers::{Account, Charge, SMALL_BYTES};
use rdb_request::context::{MAX_TIMEOUT, RequestContext};
use rdb_request::operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

/// Reading pauses at this many groups in flight. The groups of one message may exceed it.
const BATCH_WINDOW: usize = 64;

/// Maximum groups in flight. A message with more starts them as others finish.
const MAX_STARTED: usize = 1024;

/// The memory that an operation can take from its validation to its result.
const OPERATION_BYTES: usize = 1 << 10;

/// The memory of a failure's metadata, which its encoding does not show.
const FAILURE_BYTES: usize = 640;

/// A message with up to this many operations never waits for the budget.
const NO_WAIT_OPERATIONS: usize = 1024;

/// The groups of a message that have not started. Each produces one response message.
type Groups = Box<dyn Iterator<Item = BoxFuture<'static, kv::BatchResponse>> + Send>;

/// A smaller value is sent even when buffers are short, because the error would be no smaller.
const REJECTABLE_VALUE_BYTES: usize = 1 << 10;

impl KeyService {
    /// Executes a stream of batch messages. An error in `requests` ends the response stream after
    /// the results of all earlier messages.
    ///
    /// Each operation carries its own timeout and session; only the context's caller applies, and is checked for each.
    pub(crate) fn batch<E: From<ApiError> + Send + 'static>(
        self: Arc<Self>,
        context: RequestContext,
        requests: impl Stream<Item = Result<kv::BatchRequest, E>> + Send + Unpin + 'static,
    ) -> ApiResult<BoxStream<'static, Result<kv::BatchResponse, E>>> {
        let caller = self
            .access
            .authorize(&context, &Operation::Batch.into())
            .map_err(ApiError::idempotent)?;
        let (service, account) = (self.clone(), context.account.clone());
        let requests = requests
            .and_then(move |message| reserve(service.clone(), account.clone(), message))
            .boxed();
        // Ends the requests, not the responses: an operation that was accepted still gets its result.
        let mut requests =
            self.access.guard(&context, (Operation::Batch, caller.clone()), requests).boxed();
        let (responses, reader) = mpsc::channel(BATCH_WINDOW);
        tokio::spawn(async move {
            let mut work = FuturesUnordered::new();
            let held = Arc::new(HeldGroups::new());
            let mut open = true;
            let mut end = None;
            let (mut groups, mut message_charge): (Groups, _) =
                (Box::new(std::iter::empty()), None);
            loop {
                // Spawned, so that one message does not wait for another's disk I/O.
                let start = |group| {
                    tokio::spawn(run_charged(
                        group,
                        message_charge.clone(),
                        context.account.clone(),
                    ))
                };
                let outside_window = held.count();
                let free = (MAX_STARTED + outside_window).saturating_sub(work.len());
                work.extend(groups.by_ref().take(free).map(start));
                let in_flight = work.len().saturating_sub(outside_window);
                if in_flight < MAX_STARTED {
                    message_charge = None;
                }
                if !open && work.is_empty() {
                    break;
                }
                tokio::select! {
                    // Responses go first. They cannot starve reading, which produces them.
                    biased;
                    Some(response) = work.next(), if !work.is_empty() => {
                        // A join error means that the runtime is shutting down.
                        let Ok((response, charge)) = response else { return };
                        if responses.send((Ok(response), charge)).await.is_err() {
                            return;
                        }
                    }
                    () = held.added(), if in_flight >= BATCH_WINDOW => {}
                    message = requests.next(), if open && in_flight < BATCH_WINDOW => match message {
                        Some(Ok((message, charge))) => {
                            (groups, message_charge) = (self.split(&context, &caller, &held, message), charge);
                        }
                        Some(Err(error)) => {
                            end = Some(error);
                            open = false;
                        }
                        None => open = false,
                    },
                }
            }
            if let Some(error) = end {
                let _ = responses.send((Err(error), None)).await; // the reader may be gone
            }
        });
        Ok(ReceiverStream::new(reader).map(|(response, _charge)| response).boxed())
    }

    /// Validates the operations of a message and groups them.
    fn split(
        self: &Arc<Self>,
        context: &RequestContext,
        caller: &Principal,
        held: &Arc<HeldGroups>,
        mut message: kv::BatchRequest,
    ) -> Groups {
        let is_get = |it: &kv::BatchRequest| matches!(it.op, Some(batch_request::Op::Get(_)));
        let only_reads = is_get(&message) && message.also.iter().all(is_get);
        let message_bytes = if only_reads { 0 } else { message.encoded_len() };
        let mut rejected = Vec::new();
        let mut groups: BTreeMap<GroupKey, Group> = BTreeMap::new();
        let also = std::mem::take(&mut message.also);
        for request in std::iter::once(message).chain(also) {
            let id = request.id;
            let labels = request
                .op
                .as_ref()
                .map(call_of)
                .map(|call| (call.operation.name(), call.name().to_owned()));
            let timeout_ms = request.timeout_ms.min(MAX_TIMEOUT.as_millis() as u64);
            let validated = match request.op {
                Some(op) => self
                    .access
                    .check(context, caller, &call_of(&op))
                    .and_then(|()| self.validate(op)),
                None => {
                    let text = "the operation is empty or unknown to this store; upgrade the store";
                    Err(Error::invalid("op", text).outcome(Outcome::NotApplied))
                }
            };
            match validated {
                Err(error) => {
                    let (method, namespace) = labels.unwrap_or(("Batch", String::new()));
                    Timed::start(&self.metrics, method, &namespace).done(Some(&error));
                    rejected.push((id, Err(ApiError::new(error, false))));
                }
                // Timeouts are rounded up to 100 ms so that similar ones share a group.
                Ok(op) => op.add_to_group(&mut groups, id, timeout_ms.div_ceil(100) * 100),
            }
        }
        let rejected = (!rejected.is_empty()).then(|| async { response_of(rejected) }.boxed());
        let (service, context, caller) = (self.clone(), context.clone(), caller.clone());
        let held = held.clone();
        let execute = move |(key, group): (GroupKey, Group)| {
            let writes = if let Group::Writes(it) = &group { Some(it.ids.len()) } else { None };
            let work =
                service.clone().execute_group(context.clone(), caller.clone(), key, group).boxed();
            match writes {
                Some(writes) => held.clone().run(writes, message_bytes, work).boxed(),
                None => work,
            }
        };
        Box::new(rejected.into_iter().chain(groups.into_iter().map(execute)))
    }

    async fn execute_group(
        self: Arc<Self>,
        mut context: RequestContext,
        caller: Principal,
        key: GroupKey,
        mut group: Group,
    ) -> kv::BatchResponse {
        let started = Instant::now();
        context.deadline =
            (key.timeout_ms > 0).then(|| started + Duration::from_millis(key.timeout_ms));
        let (operations, usage) = (group.operations(), group.usage());
        let kinds: BTreeSet<Operation> = operations.iter().copied().collect();
        let demand = Demand::of(Operation::UseNamespace.on(&key.namespace));
        let demand = Demand { caller: Some(&caller), ..demand };
        let reject = |ids: Vec<u64>, error: &Error| {
            Vec::from_iter(ids.into_iter().map(|id| (id, Err(ApiError::new(error.clone(), false)))))
        };
        let mut results = match self.gate.admit_keys_now(&context, &demand) {
            Ok(admitted) => {
                let first = operations.first().unwrap_or(&Operation::Batch).on(&key.namespace);
                let mut timer = self.gate.timer(&context, &first.prefix(group.first_key()));
                timer.subject.operations = operations.len();
                let excess = self.gate.limit_rate(&context, &key.namespace, operations.len());
                let rejected = excess.map(|(count, error)| reject(group.split_off(count), &error));
                let mut results =
                    catch_panic(group.pending(), self.execute(&context, &admitted, group))
                        .recorded(&mut timer.timeline)
                        .await;
                results.extend(rejected.into_iter().flatten());
                timer.finish(results.iter().find_map(|(_, it)| Some(&it.as_ref().err()?.error)));
                results
            }
            Err(error) => reject(group.split_off(0), &error),
        };
        if let Some(account) = &context.account {
            reject_unless_admitted(&mut results, account);
        }
        let succeeded = usage.into_iter().zip(&results).filter(|(_, (_, result))| result.is_ok());
        let succeeded = succeeded.filter_map(|(kind, _)| kind);
        self.gate.count_usage_at(&caller, &key.namespace, succeeded, started);
        // Every operation is counted. The group's latency is recorded once per kind.
        for kind in kinds {
            let errors = results
                .iter()
                .zip(&operations)
                .filter(|(_, operation)| **operation == kind)
                .map(|((_, result), _)| result.as_ref().err().map(|failed| &failed.error));
            Timed::since(&self.metrics, kind.name(), &key.namespace, started).done_all(errors);
        }
        response_of(results)
    }
}

/// Charges the memory that a message's operations can take. A very long message waits for the budget.
async fn reserve<E: From<ApiError>>(
    service: Arc<KeyService>,
    account: Option<Arc<Account>>,
    message: kv::BatchRequest,
) -> Result<(kv::BatchRequest, Option<Arc<Charge>>), E> {
    let bytes = message.also.len() * OPERATION_BYTES;
    let Some(account) = account.filter(|_| bytes > SMALL_BYTES) else {
        return Ok((message, None));
    };
    if message.also.len() <= NO_WAIT_OPERATIONS {
        return Ok((message, Some(Arc::new(account.charge(bytes)))));
    }
    let decoded = size_of_val(&message.also[..]) + message.encoded_len();
    let mut charge = account.charge(decoded);
    match charge.reserve_by(decoded + bytes, service.gate.default_deadline()).await {
        Ok(()) => Ok((message, Some(Arc::new(charge)))),
        Err(error) => Err(ApiError::idempotent(error.outcome(Outcome::NotApplied)).into()),
    }
}

/// Runs a group while its message is charged, and charges its response as soon as that exists.
async fn run_charged(
    group: BoxFuture<'static, kv::BatchResponse>,
    message: Option<Arc<Charge>>,
    account: Option<Arc<Account>>,
) -> (kv::BatchResponse, Option<Charge>) {
    let response = group.await;
    let size = |one: &kv::BatchResponse| match one.result {
        Some(batch_response::Result::Failure(_)) => size_of_val(one) + FAILURE_BYTES,
        _ => size_of_val(one),
    };
    let structs: usize = response.also.iter().chain([&response]).map(size).sum();
    let bytes = structs + response.encoded_len();
    drop(message);
    (response, account.map(|account| account.charge(bytes)))
}

/// Replaces large values with `OVERLOADED` if the store cannot buffer them.
fn reject_unless_admitted(results: &mut [OpResult], account: &Account) {
    let value_bytes = |result: &OpResult| match &result.1 {
        Ok(OpOutput::Read(found)) => found.record.as_ref().map_or(0, |record| record.value.len()),
        _ => 0,
    };
    let Err(error) = account.admit(results.iter().map(value_bytes).sum()) else {
        return;
    };
    for result in results {
        if value_bytes(result) >= REJECTABLE_VALUE_BYTES {
            result.1 = Err(ApiError::idempotent(error.clone()));
        }
    }
}

/// The id of an operation in flight and, for a write, whether it has a request id.
type Pending = (u64, Option<bool>);

impl Group {
    fn pending(&self) -> Vec<Pending> {
        match self {
            Group::Reads { ids, .. } => ids.iter().map(|id| (*id, None)).collect(),
            Group::Writes(Writes { ids, ops, .. }) => {
                let has_ids = ops.iter().map(|(op, _)| Some(!op.request_id.is_empty()));
                ids.iter().copied().zip(has_ids).collect()
            }
        }
    }
}

/// Turns a panic in `work` into an error for each of its operations, so the stream continues.
async fn catch_panic(
    pending: Vec<Pending>,
    work: impl Future<Output = Vec<OpResult>>,
) -> Vec<OpResult> {
    // Nothing that `work` holds is used after a panic.
    if let Ok(results) = AssertUnwindSafe(work).catch_unwind().await {
        return results;
    }
    let failed = |(id, write): Pending| {
        let error = match write {
            None => Error::new(
                Reason::NotReady,
                "internal error during the read; try again, and please report this with the store's log",
            ),
            Some(_) => Error::new(
                Reason::OutcomeUnknown,
                "internal error during the write, which may have been applied; please report this with the store's log",
            )
            .outcome(Outcome::Unknown),
        };
        (id, Err(ApiError::new(error, write.unwrap_or(true))))
    };
    pending.into_iter().map(failed).collect()
}

fn response_of(results: Vec<OpResult>) -> kv::BatchResponse {
    let mut responses = results.into_iter().map(|(id, result)| {
        let result = result.and_then(OpOutput::into_response).unwrap_or_else(|failed| {
            batch_response::Result::Failure(failed.error.to_failure(failed.idempotent))
        });
        kv::BatchResponse { id, result: Some(result), also: Vec::new() }
    });
    let first = responses.next().unwrap_or_default();
    kv::BatchResponse { also: responses.collect(), ..first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_is_answered_to_each_operation_under_its_own_id() {
        let pending = vec![(7, None), (9, Some(true)), (11, Some(false))];
        let response =
            response_of(catch_panic(pending, async { panic!("a broken invariant") }).await);
        let results: Vec<_> = std::iter::once(&response).chain(&response.also).collect();
        let outcomes: Vec<_> = results
            .iter()
            .map(|result| match &result.result {
                Some(batch_response::Result::Failure(failure)) => {
                    let outcome = failure.metadata.get("outcome").map(String::as_str);
                    (result.id, outcome, failure.retry_after_ms > 0)
                }
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(
            outcomes,
            [(7, None, true), (9, Some("unknown"), true), (11, Some("unknown"), false)]
        );
    }
}
