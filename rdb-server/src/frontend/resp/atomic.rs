//! Runs commands atomically: on a snapshot, then as a commit that fails if anything they read has changed.
//!
//! Jobs that write the same keys queue on this store, so they conflict only with other stores and with direct writes.
//!
//! Invariant: a job is run again only if its commit was certainly not applied.

use super::Shared;
use super::failure::{Failure, Outcome, from_abort};
use super::reservation::Reservation;
use super::session::Session;
use super::storage::writes_of;
use crate::api::{KeyMark, MAX_TIMEOUT, RequestContext, Snapshot, Write};
use bytes::Bytes;
use rand::RngExt;
use rdb_proto::kv::{Compare, TxnRequest};
use rdb_redis::changes::Changes;
use rdb_redis::command::Command;
use rdb_redis::db::Db;
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

const LOCKS: usize = 4096;
/// The backoff after a conflict is random, up to this duration per conflict so far.
const BACKOFF_STEP: Duration = Duration::from_millis(2);
/// A job with more arguments than this runs on a blocking thread.
const INLINE_ARGUMENTS: usize = 256;

pub(super) type Watched = BTreeMap<Bytes, Option<KeyMark>>;

pub(super) struct Job {
    pub(super) commands: Vec<(&'static Command, Args)>,
    pub(super) watched: Watched,
    /// Whether a conflict or a lack of memory is an error, because the caller can run the commands one by one.
    pub(super) is_optional: bool,
    pub(super) is_resp3: bool,
}

/// Locks by key hash. They only avoid conflicts; correctness does not depend on them.
pub(super) struct KeyLocks(RandomState, Vec<Mutex<()>>);

impl Default for KeyLocks {
    fn default() -> KeyLocks {
        KeyLocks(RandomState::new(), (0..LOCKS).map(|_| Mutex::new(())).collect())
    }
}

impl KeyLocks {
    async fn lock(&self, namespace: &str, job: &Job) -> Vec<MutexGuard<'_, ()>> {
        // A write that reads nothing cannot conflict.
        let is_blind = |name, args: &Args| {
            matches!(name, "mset" | "setex" | "psetex") || (name == "set" && args.len() == 3)
        };
        let updates = job
            .commands
            .iter()
            .filter(|(command, args)| command.writes && !is_blind(command.name, args));
        let keys = updates.flat_map(|(command, args)| command.keys_of(args).into_owned());
        let in_order: BTreeSet<usize> =
            keys.map(|key| self.0.hash_one((namespace, key)) as usize % LOCKS).collect();
        let mut guards = Vec::with_capacity(in_order.len());
        for at in in_order {
            guards.push(self.1[at].lock().await);
        }
        guards
    }
}

impl Job {
    pub(super) fn of(commands: Vec<(&'static Command, Args)>) -> Job {
        Job { commands, watched: Watched::new(), is_optional: false, is_resp3: false }
    }

    /// Returns no replies if a watched key has changed.
    fn evaluate(
        &self,
        shared: &Shared,
        snapshot: &Snapshot,
        reservation: &Reservation,
        deadline: Instant,
    ) -> Result<(Option<Vec<Reply>>, Changes), Error> {
        let mut changes = Changes::default();
        let channels = snapshot.channels();
        let mut db = Db::new(shared, snapshot, reservation, &mut changes);
        db.channels = Some(&channels);
        db.is_resp3 = self.is_resp3;
        for (key, mark) in &self.watched {
            db.read(key).map_err(from_abort)?;
            if !snapshot.is_strong() || snapshot.has_changed(key, *mark)? {
                return Ok((None, changes));
            }
        }
        let replies = self.commands.iter().map(|(command, args)| {
            if Instant::now() >= deadline {
                let text = "the transaction ran past the request timeout; nothing was applied";
                return Err(Error::new(Reason::DeadlineExceeded, text));
            }
            let reply = command.run(&mut db, args).map_err(from_abort)?;
            db.hold(reply.size()).map(|()| reply).map_err(from_abort)
        });
        let replies = replies.collect::<Result<_, _>>()?;
        Ok((Some(replies), changes))
    }

    fn may_be_slow(&self) -> bool {
        let arguments: usize = self.commands.iter().map(|(_, args)| args.len()).sum();
        let has_unknown_keys = |command: &Command| command.keys[0] == 0;
        arguments + self.watched.len() > INLINE_ARGUMENTS
            || self.commands.iter().any(|(command, _)| has_unknown_keys(command))
    }
}

fn too_contended() -> Failure {
    let text = "TRYAGAIN other clients kept changing these keys until the request timed out; nothing was applied";
    Failure::Command(text.to_owned())
}

/// Returns the replies, or `None` if a watched key has changed.
pub(super) async fn run(session: &Session, job: Job) -> Outcome<Option<Vec<Reply>>> {
    let Session { shared, namespace, .. } = session;
    let job = Job { is_resp3: session.is_resp3, ..job };
    let (context, deadline, job) =
        (session.context(), shared.api.default_deadline(), Arc::new(job));
    let guards = timeout_at(deadline, shared.locks.lock(namespace, &job))
        .await
        .map_err(|_| too_contended())?;
    // Another attempt needs time to finish, or its outcome would be unknown.
    let last_start =
        || deadline - shared.api.config().consistency.request_timeout.min(MAX_TIMEOUT) / 10;
    let (mut needs_strong, mut has_advanced_time, mut conflicts) = (false, false, 0);
    loop {
        let snapshot = shared.api.snapshot(&context, namespace, needs_strong).await?;
        let (snapshot, evaluated) = match (job.may_be_slow(), job.clone()) {
            (true, job) => {
                let _permit = timeout_at(deadline, shared.threads.acquire())
                    .await
                    .map_err(|_| too_contended())?;
                let (shared, reservation) = (shared.clone(), session.reservation.clone());
                let work = move || {
                    let evaluated = job.evaluate(&shared, &snapshot, &reservation, deadline);
                    (snapshot, evaluated)
                };
                tasks::blocking(work).await.map_err(|error| {
                    Error::new(Reason::NotReady, format!("the command failed: {error}"))
                })?
            }
            (false, job) => {
                let evaluated = job.evaluate(shared, &snapshot, &session.reservation, deadline);
                (snapshot, evaluated)
            }
        };
        let (replies, mut changes) = match evaluated {
            // The router can tell an eventual namespace from one that is about to be strong.
            Err(error) if error.reason == Reason::WrongMode && !needs_strong => {
                needs_strong = true;
                continue;
            }
            Err(error) if !job.is_optional => {
                drop(snapshot);
                session.reservation.recover(error, last_start()).await?;
                continue;
            }
            evaluated => evaluated?,
        };
        if let Some(key) =
            changes.overdue.as_ref().filter(|_| !has_advanced_time && snapshot.is_strong())
        {
            has_advanced_time = true;
            advance_time(session, &context, key).await;
            continue;
        }
        let published = std::mem::take(&mut changes.published);
        let writes = writes_of(changes, snapshot.is_strong());
        if writes.is_empty() || commit_succeeded(snapshot.commit(writes).await)? {
            let sent = shared.api.send_published(namespace, &published);
            drop(guards);
            sent.await;
            return Ok(replies);
        }
        conflicts += 1;
        let pause = (BACKOFF_STEP * conflicts.min(10)).mul_f64(tasks::random().random());
        if job.is_optional || Instant::now() + pause >= last_start() {
            return Err(too_contended());
        }
        sleep(pause).await;
    }
}

/// Returns false if the job must run again.
fn commit_succeeded(
    results: Vec<Result<rdb_proto::kv::TxnResponse, Error>>,
) -> Result<bool, Error> {
    let is_stale = |result: &Result<rdb_proto::kv::TxnResponse, Error>| match result {
        Ok(response) => !response.succeeded,
        Err(error) => {
            !error.is_unknown() && matches!(error.reason, Reason::WrongMode | Reason::ModeChanged)
        }
    };
    if results.iter().all(is_stale) {
        return Ok(false);
    }
    let is_partial = results.iter().any(Result::is_ok);
    match results.into_iter().find_map(Result::err) {
        Some(error) if is_partial => Err(error.outcome(rdb_runtime::error::Outcome::Unknown)),
        Some(error) => Err(error),
        None => Ok(true),
    }
}

/// An idle strong region expires keys up to 100 ms late, and Redis clients expect better. Any log entry advances its time.
async fn advance_time(session: &Session, context: &RequestContext, key: &Bytes) {
    let nothing = Write::Txn(TxnRequest::when([Compare::exists(key.clone(), true)], []));
    // If this fails, the key expires a little later.
    session.shared.api.write_all(context, &session.namespace, vec![nothing]).await;
}

/// Records the state of keys for `WATCH`.
pub(super) async fn mark(session: &Session, keys: &[Bytes]) -> Outcome<Vec<Option<KeyMark>>> {
    let snapshot =
        session.shared.api.snapshot(&session.context(), &session.namespace, true).await?;
    snapshot.require_strong()?;
    Ok(keys.iter().map(|key| snapshot.mark(key)).collect::<Result<_, _>>()?)
}
