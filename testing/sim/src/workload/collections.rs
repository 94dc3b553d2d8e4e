//! Redis commands on collections, sent once each to a random store.
//!
//! | Keys | Jobs |
//! |---|---|
//! | lists `queue` and `taken` | push a unique item; move one with `LMOVE` or `BLMOVE` |
//! | hashes `counters` and `totals` | increment a unique field, and the total |
//! | set `set`, hash `written` | replace or delete the set, and record its members as a range |
//!
//! A set is sometimes large enough to need a sweep, and sometimes expires. Successive sets share members.

mod history;

pub use history::Counts;
pub(crate) use history::{Audit, History};

use crate::client::{CALL_TIMEOUT, Client, Profile, Workload};
use crate::client_network::{CallError, Operation};
use crate::invariants::collections::IDS_PER_CLIENT;
use crate::network::{Answer, Envelope, Tap};
use bytes::Bytes;
use futures::FutureExt;
use rand::RngExt;
use rdb_proto::raft::peer_response;
use rdb_raft::transport::TransportError;
use rdb_redis::reply::Reply;
use rdb_server::api::{Caller, RequestContext};
use rdb_types::StoreId;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The strong namespace. Its keys are in one group, so that it can be sharded.
pub(crate) const WORK: &str = "work";

/// The stores' `resp.script_timeout`. A job that runs alone may exceed its deadline by this much.
pub(crate) const SCRIPT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long after a job's deadline its store still waits for the leader.
const ANSWER_GRACE: Duration = Duration::from_millis(500);
/// [`LostResults`] loses one in this many responses.
const LOSE_ONE_IN: u64 = 15;

pub(crate) const PROFILE: Profile = Profile {
    name: "redis client",
    id_prefix: "redis",
    salt: 0x4ed1,
    keys: 1,
    era_ms: u64::MAX,
    sends_id: |_| false,
    retry_timeout: Duration::ZERO,
    repeat_one_in: 1,
};

/// A mix of all jobs, and audits.
pub(crate) struct Collections {
    history: History,
    last_id: u64,
}

impl Workload for Collections {
    async fn step(&mut self, client: &mut Client) {
        self.last_id += 1;
        let id = client.number * IDS_PER_CLIENT + self.last_id;
        match client.rng.random_range(0..100) {
            0..28 => {
                let result = self.call(client, "push", &format!("RPUSH {{j}}queue {id}")).await;
                self.history.pushed(id, &result);
            }
            28..40 => self.take(client, "LMOVE {j}queue {j}taken LEFT RIGHT").await,
            40..60 => self.take(client, "BLMOVE {j}queue {j}taken LEFT RIGHT 0.2").await,
            60..80 => {
                let job = format!("HINCRBY {{j}}counters {id} 1; HINCRBY {{j}}totals all 1");
                let result = self.call(client, "increment", &job).await;
                self.history.incremented(id, &result);
            }
            80..92 => self.replace_set(client).await,
            92..97 => self.audit(client, self.history.audit_set()).await,
            _ => self.audit(client, self.history.audit_all(false)).await,
        }
    }
}

impl Collections {
    pub(crate) fn new(history: History) -> Collections {
        Collections { history, last_id: 0 }
    }

    async fn take(&self, client: &mut Client, job: &str) {
        self.history.move_began();
        let result = self.call(client, "move", job).await;
        self.history.moved(&result);
    }

    async fn replace_set(&self, client: &mut Client) {
        let size = match client.rng.random_range(0..20) {
            0 => 1_100,  // more than one slice of a sweep
            1..6 => 270, // more than a write removes at once
            6..9 => 0,
            _ => 10,
        };
        let (start, expires) = (client.rng.random_range(0..8), client.rng.random_bool(0.2));
        let (end, flag) = (start + size, u8::from(expires));
        let mut job =
            format!("HSET {{j}}written start {start} end {end} expires {flag}; DEL {{j}}set");
        if size > 0 {
            job.push_str("; SADD {j}set");
            job.extend((start..end).map(|member| format!(" {member}")));
        }
        if expires {
            job.push_str(&format!("; PEXPIRE {{j}}set {}", client.rng.random_range(1..400)));
        }
        if self.call(client, "replace", &job).await.is_ok() {
            self.history.replaced(size > 256);
            // The sweep of the old members may still be running.
            self.audit(client, self.history.audit_set()).await;
        }
    }

    async fn audit(&self, client: &mut Client, audit: Audit) {
        if let Ok(replies) = self.call(client, "audit", audit.job()).await {
            self.history.check(&audit, &replies);
        }
    }

    async fn call(&self, client: &mut Client, what: &str, job: &str) -> JobResult {
        let store = client.pick_store();
        let result = send(client, (self.history.namespace, store), what, job).await;
        result.map(|replies| self.history.numbers(&replies))
    }
}

/// Runs a job once, and checks that the store responds by its deadline.
pub(super) async fn send(
    client: &Client,
    (namespace, store): (&'static str, StoreId),
    what: &str,
    job: &str,
) -> Result<Vec<Reply>, CallError> {
    let began = Instant::now();
    let result = client.env.net.call(store, CALL_TIMEOUT * 3, run(namespace, job)).await;
    let error = result.as_ref().err();
    // A blocked client waits until the outcome of its pop is known.
    if !job.starts_with("BLMOVE") && !error.is_some_and(|error| error.disconnected) {
        client.check_deadline(what, began, CALL_TIMEOUT + ANSWER_GRACE + SCRIPT_TIMEOUT);
    }
    let call = format_args!("{what} in {namespace} at store {store}");
    client.trace_call(call, error.map(|error| &*error.reason));
    result
}

/// Extracts the numbers from each reply, or describes a reply that holds anything else.
pub(super) fn numbers_of(replies: &[Reply]) -> Result<Vec<Vec<u64>>, String> {
    let numbers = |reply: &Reply| match reply {
        Reply::Nil | Reply::NilArray => Some(Vec::new()),
        Reply::Integer(number) => Some(vec![u64::try_from(*number).ok()?]),
        Reply::Double(number) => Some(vec![number.to_string().parse().ok()?]),
        Reply::Bulk(text) => Some(vec![std::str::from_utf8(text).ok()?.parse().ok()?]),
        Reply::Array(replies) | Reply::Set(replies) => Some(numbers_of(replies).ok()?.concat()),
        _ => None,
    };
    let checked =
        |reply: &Reply| numbers(reply).ok_or_else(|| format!("unexpected reply {reply:?}"));
    replies.iter().map(checked).collect()
}

/// The numbers in each command's reply.
type JobResult = Result<Vec<Vec<u64>>, CallError>;

/// Builds a call from commands that are separated by semicolons.
pub(crate) fn run(namespace: &'static str, job: &str) -> Operation<Vec<Reply>> {
    let words = |command: &str| -> Vec<Bytes> {
        command.split_whitespace().map(|word| Bytes::from(word.to_owned())).collect()
    };
    let commands: Vec<_> = job.split(';').map(words).collect();
    Box::new(move |api| {
        let context = RequestContext::new(Caller::Local, Some(Instant::now() + CALL_TIMEOUT));
        async move {
            let replies = api.redis.run_commands(&context, namespace, commands).await;
            replies.map_err(|error| rdb_server::api::ApiError { error, idempotent: false })
        }
        .boxed()
    })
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
