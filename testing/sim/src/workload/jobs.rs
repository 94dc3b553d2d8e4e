//! Sends one Redis command or transaction, for the workloads that need no lasting connection.

use crate::client::{CALL_TIMEOUT, Client};
use crate::client_network::{CallError, Operation};
use crate::network::{Answer, Envelope, Tap};
use futures::FutureExt;
use rdb_proto::raft::peer_response;
use rdb_raft::transport::TransportError;
use rdb_redis::reply::Reply;
use rdb_server::api::ApiError;
use rdb_types::StoreId;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The stores' `resp.script_timeout`. A job that runs alone may exceed its deadline by this much.
pub(crate) const SCRIPT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long after a job's deadline its store still waits for the leader.
const ANSWER_GRACE: Duration = Duration::from_millis(500);
/// [`LostResults`] loses one in this many responses.
const LOSE_ONE_IN: u64 = 15;

/// Runs a job once, and checks that the store responds by its deadline.
pub(super) async fn send(
    client: &Client,
    (namespace, store): (&'static str, StoreId),
    what: &str,
    job: &str,
) -> Result<Vec<Reply>, CallError> {
    // A large job has longer.
    let timeout = CALL_TIMEOUT * if job.len() > 1_000 { 6 } else { 1 };
    let began = Instant::now();
    let result = client.env.net.call(store, timeout * 3, run(namespace, job)).await;
    let error = result.as_ref().err();
    if !error.is_some_and(|error| error.disconnected) {
        client.check_deadline(what, began, timeout + ANSWER_GRACE + SCRIPT_TIMEOUT);
    }
    let call = format_args!("{what} in {namespace} at store {store}");
    client.trace_call(call, error.map(|error| &*error.reason));
    result
}

/// Extracts the numbers from each reply, or describes a reply that holds anything else.
pub(crate) fn numbers_of(replies: &[Reply]) -> Result<Vec<Vec<u64>>, String> {
    let numbers = |reply: &Reply| match reply {
        Reply::Nil => Some(Vec::new()),
        Reply::Integer(number) => Some(vec![u64::try_from(*number).ok()?]),
        Reply::Bulk(text) => Some(vec![std::str::from_utf8(text).ok()?.parse().ok()?]),
        Reply::Array(replies) => Some(numbers_of(replies).ok()?.concat()),
        _ => None,
    };
    let checked =
        |reply: &Reply| numbers(reply).ok_or_else(|| format!("unexpected reply {reply:?}"));
    replies.iter().map(checked).collect()
}

/// Builds a call from commands that are separated by semicolons.
pub(crate) fn run(namespace: &'static str, job: &str) -> Operation<Vec<Reply>> {
    let job = job.to_owned();
    Box::new(move |api| {
        async move { crate::resp::run_job(&api, namespace, &job).await.map_err(api_error) }.boxed()
    })
}

pub(super) fn api_error(error: rdb_runtime::error::Error) -> ApiError {
    ApiError { error, idempotent: false }
}

/// Breaks the connection after the leader has run some jobs, so that their store must send them again. Other faults
/// rarely do that before a job's deadline.
#[derive(Default)]
pub(crate) struct LostResults(AtomicU64);

impl Tap for LostResults {
    fn request(&self, _: &mut Envelope) -> Option<Answer> {
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        if matches!(answer, Ok(peer_response::Body::RunJobs(_)))
            && (self.0.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(LOSE_ONE_IN)
        {
            let why = "the connection broke".to_owned();
            *answer = Err(TransportError::NoAnswer { to: envelope.to, why });
        }
    }
}
