//! The one call to a region: finds the shard and a replica, makes attempts, and takes the steps that [`next_step`] decides.
//!
//! An [`Operation`] is a batch of items, such as the writes of one request. An attempt on this store's replica runs on the
//! caller's task and encodes nothing. Any other is [forwarded](super::forward). [`single`] has the calls with one item.
//!
//! # Invariants
//!
//! - The items of one shard are sent in order, in every attempt.
//! - An item that another store may still apply is only forwarded, because that tells the replica of the doubt.
//! - Every attempt checks the epoch anew: by [`Router::is_local`] and the region, or by the receiver.

mod single;

pub(crate) use single::Served;

use super::forward::{Answer, Delivery};
use super::{Router, give_up};
use crate::region::{Paused, Results, Search, hold_limit};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use rdb_diagnostics::timeline::{Phase, Timing, keeping_label};
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::Request;
use rdb_raft::transport::TransportError;
use rdb_region::rewrites;
use rdb_request::locate::{Locate, is_out_of_range};
use rdb_request::retry::{
    Attempt, Backoff, Earlier, Effect, Policy, Source, Step, next_step, no_answer,
};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{Reason, StoreId};
use std::borrow::Cow;
use std::collections::BTreeSet;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// One request reads this many shards at a time.
const CONCURRENT_READS: usize = 8;

/// A batch whose items all read or all write. Either all have keys, or none has.
pub(super) trait Operation: Sync {
    type Output: Send;

    fn count(&self) -> usize;

    /// The key by which an item follows splits. Without one, it stays with the caller's row.
    fn key(&self, at: usize) -> Option<&Bytes>;

    fn effect(&self, at: usize) -> Effect;

    /// Whether it is of no use in the namespace that a load puts in the place of its row. Its caller must start over.
    fn is_bound_to_row(&self) -> bool {
        false
    }

    /// Whether an item can be [postponed](rdb_region::rewrites).
    fn is_rewrite(&self) -> bool {
        false
    }

    /// Makes one attempt on this store's replica. Returns `None` if the items must be forwarded.
    fn here<'a>(
        &'a self,
        row: &'a NamespaceRow,
        items: &'a [Item],
    ) -> Option<Local<'a, Self::Output>>;

    /// Returns a request for the leading items, and their number.
    fn encode(&self, row: &NamespaceRow, items: &[Item]) -> Result<(Request, usize), Error>;

    fn decode(&self, answer: Answer) -> BoxFuture<'_, Result<Results<Self::Output>, Error>>;
}

/// An attempt on this store's replica: a result for each item, and the switch that rejected some of them.
pub(super) type Local<'a, T> = BoxFuture<'a, (Results<T>, Option<Paused>)>;

/// An item without a final result.
#[derive(Default)]
pub(super) struct Item {
    /// The position in its operation.
    pub(super) at: usize,
    earlier: Earlier,
    /// The stores that may still apply it.
    unanswered: BTreeSet<StoreId>,
}

impl Router {
    /// Runs an operation on a namespace or a shard, whose `row` the caller has looked up. Results are in the order of the items.
    pub(super) async fn call<T: Send>(
        &self,
        shard: &ShardRef,
        row: &NamespaceRow,
        operation: &dyn Operation<Output = T>,
        policy: Policy,
    ) -> Results<T> {
        let items = Vec::from_iter((0..operation.count()).map(|at| Item { at, ..Item::default() }));
        if items.is_empty() {
            return Vec::new();
        }
        let call = Call {
            router: self,
            shard,
            operation,
            policy,
            writes: operation.effect(0).writes,
            is_by_key: shard.is_whole() && policy.may_forward && operation.key(0).is_some(),
            hold_limit: hold_limit(Instant::now(), policy.deadline),
        };
        let (mut part, mut first) = (call.start(Cow::Borrowed(row), items, false), None);
        // Most calls end with their first attempt, and need nothing of the loop.
        if !call.must_divide(&part) && !operation.is_rewrite() {
            let tried = call.attempt(&mut part).await;
            if tried.results.len() == part.pending.len() && tried.results.iter().all(Result::is_ok)
            {
                return tried.results;
            }
            first = Some(tried);
        }
        let mut done = call.run(part, first).await;
        done.sort_unstable_by_key(|(at, _)| *at);
        done.into_iter().map(|(_, result)| result).collect()
    }
}

struct Call<'a, T> {
    router: &'a Router,
    shard: &'a ShardRef,
    operation: &'a dyn Operation<Output = T>,
    policy: Policy,
    writes: bool,
    is_by_key: bool,
    hold_limit: Instant,
}

/// Final results, with the positions of their items.
type Done<T> = Vec<(usize, Result<T, Error>)>;

/// The part of a call that goes to one shard.
struct Progress<'a, T> {
    row: Cow<'a, NamespaceRow>,
    /// Whether `row` is the shard of all pending keys, as far as this store knows.
    is_divided: bool,
    pending: Vec<Item>,
    done: Done<T>,
    backoff: Backoff,
    /// Set while the items are being forwarded.
    search: Option<Search<'a>>,
    /// Held from a [`Step::Repeat`] until an attempt has any other result.
    turn: Option<OwnedMutexGuard<()>>,
}

/// The results of the leading pending items.
struct Tried<T> {
    results: Results<T>,
    source: Source,
    store: Option<StoreId>,
    /// The cause, if a forwarded request failed as a whole.
    failure: Option<TransportError>,
    paused: Option<Paused>,
}

impl<T> Tried<T> {
    fn new(source: Source, store: Option<StoreId>, results: Results<T>) -> Tried<T> {
        Tried { results, source, store, failure: None, paused: None }
    }
}

impl<T: Send> Call<'_, T> {
    fn start<'a>(
        &self,
        row: Cow<'a, NamespaceRow>,
        pending: Vec<Item>,
        is_divided: bool,
    ) -> Progress<'a, T> {
        let (done, backoff) = (Vec::new(), Backoff::until(self.policy.deadline));
        Progress { row, is_divided, pending, done, backoff, search: None, turn: None }
    }

    fn must_divide(&self, part: &Progress<'_, T>) -> bool {
        self.is_by_key && part.row.shard.is_some() && !part.is_divided
    }

    /// Runs a part to its end. `first` is its first attempt, if that has been made.
    fn run<'a>(
        &'a self,
        mut part: Progress<'a, T>,
        mut first: Option<Tried<T>>,
    ) -> BoxFuture<'a, Done<T>> {
        Box::pin(async move {
            let (mut failed_step, mut must_yield) = (None, self.operation.is_rewrite());
            while !part.pending.is_empty() {
                if self.must_divide(&part) {
                    Box::pin(self.divide(&mut part)).await;
                    continue;
                }
                if std::mem::take(&mut must_yield) {
                    // New requests would starve the postponed ones. Keeping the turn would stop small ones from sharing a batch.
                    let waited = Box::pin(self.turn(&part.row, &part.pending[0])).await;
                    failed_step = waited.err().map(|it| self.fail(it, part.pending.len()));
                }
                let failed = failed_step.take().map(|it| Tried::new(Source::Router, None, it));
                let mut tried = match first.take().or(failed) {
                    Some(tried) => tried,
                    None => self.attempt(&mut part).await,
                };
                let count = tried.results.len();
                let retried = self.decide(&mut part, &mut tried);
                part.turn
                    .take_if(|_| retried.iter().filter(|it| it.0 == Step::Repeat).count() < count);
                if !retried.is_empty() {
                    failed_step = Box::pin(self.take_step(&mut part, tried, retried)).await.err();
                }
            }
            part.done
        })
    }

    /// Finds the shard of the pending items. If they have several, runs each part to its end.
    async fn divide<'a>(&'a self, part: &mut Progress<'a, T>) {
        let keyed = |item: Item| (self.operation.key(item.at).cloned().unwrap_or_default(), item);
        let mut groups = self.router.group_by_shard(&part.row, part.pending.drain(..).map(keyed));
        if groups.len() == 1 {
            let (row, items) = groups.remove(0);
            (part.row, part.pending, part.is_divided) = (Cow::Owned(row), items, true);
            return;
        }
        let concurrency = if self.writes { usize::MAX } else { CONCURRENT_READS };
        let runs = Vec::from_iter(
            groups
                .into_iter()
                .map(|(row, items)| self.run(self.start(Cow::Owned(row), items, true), None)),
        );
        let mut runs = stream::iter(runs).buffered(concurrency);
        while let Some(done) = keeping_label(runs.next()).await {
            part.done.extend(done);
        }
    }

    async fn attempt<'a>(&'a self, part: &mut Progress<'a, T>) -> Tried<T> {
        let (router, policy) = (self.router, self.policy);
        let is_doubted =
            part.pending.iter().any(|it| it.unanswered.iter().any(|it| *it != router.me));
        let is_local = !policy.may_forward
            || (part.search.is_none() && !is_doubted && router.is_local(&part.row));
        let local = match is_local.then(|| self.operation.here(&part.row, &part.pending)).flatten()
        {
            Some(local) => Some(local.await),
            None => None,
        };
        let mut tried = match local {
            Some((results, paused)) => {
                Tried { paused, ..Tried::new(Source::Local, Some(router.me), results) }
            }
            None => Box::pin(self.forward(part)).during(Phase::Forward).await,
        };
        let is_dropped = |it: &Result<T, Error>| {
            it.as_ref().is_err_and(|it| it.reason == Reason::NamespaceNotFound)
        };
        if policy.may_forward
            && tried.results.iter().any(is_dropped)
            && let Some(recreated) =
                Box::pin(router.recreated_error(&part.row, policy.deadline)).await
        {
            // No replica of the old namespace can help.
            tried.source = Source::Router;
            for error in tried
                .results
                .iter_mut()
                .filter(|it| is_dropped(it))
                .filter_map(|it| it.as_mut().err())
            {
                *error = self.with_outcome(Error { outcome: error.outcome, ..recreated.clone() });
            }
        }
        tried
    }

    /// Sends one message. There are no results if the choice of the replica needs another round.
    async fn forward<'a>(&'a self, part: &mut Progress<'a, T>) -> Tried<T> {
        let (request, count) = match self.operation.encode(&part.row, &part.pending) {
            Ok(message) => message,
            Err(error) => {
                return Tried::new(Source::Router, None, self.fail(error, part.pending.len()));
            }
        };
        let unanswered = BTreeSet::from_iter(
            part.pending[..count].iter().flat_map(|it| &it.unanswered).copied(),
        );
        let search = part.search.get_or_insert_with(|| self.new_search());
        match self
            .router
            .deliver(search, &part.row, request, &unanswered, self.policy.deadline)
            .await
        {
            Ok(Delivery::Unsent) => Tried::new(Source::Router, None, Vec::new()),
            Ok(Delivery::Answered(store, answer)) => {
                let mut results =
                    self.operation.decode(*answer).await.unwrap_or_else(|it| self.fail(it, count));
                results.resize_with(count, || Err(self.with_outcome(no_answer())));
                Tried::new(Source::Reply, Some(store), results)
            }
            Ok(Delivery::Failed(store, source, failure)) => {
                let results = self.fail(search.error_of(&failure), count);
                Tried { failure: Some(failure), ..Tried::new(source, Some(store), results) }
            }
            Err(error) => Tried::new(Source::Router, None, self.fail(error, count)),
        }
    }

    /// Moves the items with final results to `done`. Returns the steps and errors of the others, which lead `pending`.
    fn decide<'a>(
        &'a self,
        part: &mut Progress<'a, T>,
        tried: &mut Tried<T>,
    ) -> Vec<(Step, Error)> {
        let (results, mut retried) = (std::mem::take(&mut tried.results), Vec::new());
        let (count, tracks_order) =
            (results.len(), self.writes && results.iter().any(Result::is_err));
        // A write that was admitted before this store knew of any shards may span key groups.
        let follows_key = self.is_by_key && (!self.writes || part.row.shard.is_some());
        let (mut written, mut kept) = (BTreeSet::new(), Vec::new());
        for (mut item, result) in part.pending.drain(..count).zip(results).rev() {
            let key = self.operation.key(item.at).filter(|_| tracks_order);
            let error = match result {
                Err(error) if self.is_by_key && !follows_key => give_up(error),
                Err(error) => error,
                Ok(output) => {
                    written.extend(key);
                    part.done.push((item.at, Ok(output)));
                    continue;
                }
            };
            let attempt = Attempt {
                effect: self.operation.effect(item.at),
                source: tried.source,
                earlier: item.earlier,
                follows_key,
                is_superseded: key.is_some_and(|key| written.contains(key)),
            };
            let step = next_step(self.policy, attempt, &error, &part.backoff, Instant::now());
            let is_outdated =
                error.kind == Some(Kind::Replaced) && self.operation.is_bound_to_row();
            if step == Step::Return || is_outdated {
                part.done.push((item.at, Err(self.conclude(&item, error))));
                continue;
            }
            let effect = if self.writes { Earlier::of(&error) } else { Earlier::NotApplied };
            item.earlier = item.earlier.max(effect);
            if step == Step::Wait && item.earlier == Earlier::Undecided {
                // No current replica has decided it, and the next lookup may even find another namespace.
                item.earlier = Earlier::Unanswered;
            }
            item.unanswered.extend(tried.store.filter(|_| effect == Earlier::Unanswered));
            kept.push(item);
            retried.push((step, error));
        }
        if count > 0 && kept.is_empty() && !part.pending.is_empty() {
            // The next message may go to any replica again.
            part.search = Some(self.new_search());
        }
        part.pending.splice(..0, kept.into_iter().rev());
        retried.reverse();
        retried
    }

    /// Prepares the next attempt. If that fails, returns new errors for the retried items.
    async fn take_step<'a>(
        &'a self,
        part: &mut Progress<'a, T>,
        tried: Tried<T>,
        retried: Vec<(Step, Error)>,
    ) -> Result<(), Results<T>> {
        let Some((step, error)) = retried.iter().max_by_key(|(step, _)| *step).cloned() else {
            return Ok(());
        };
        let (count, deadline) = (retried.len(), self.policy.deadline);
        let fail = |error: Error| self.fail(error.without_outcome(), count);
        match step {
            Step::Return => unreachable!("a retried item has a further step"),
            Step::Repeat => {
                part.search = None;
                if part.turn.is_none() {
                    part.turn = self.turn(&part.row, &part.pending[0]).await.map_err(fail)?;
                }
                return Ok(());
            }
            Step::ChangeReplica => {
                let search = part.search.get_or_insert_with(|| self.new_search());
                // This store stays a candidate, because its next replica may be about to open.
                if let Some(store) = tried.store.filter(|_| tried.source != Source::Local) {
                    search.record(store, tried.failure.unwrap_or(TransportError::Refused(error)));
                }
                return Ok(());
            }
            Step::Hold => {
                if let Some(paused) = tried.paused
                    && paused.hold(&part.row, self.hold_limit).await.map_err(fail)?
                {
                    return Ok(());
                }
                return Err(retried.into_iter().map(|(_, error)| Err(error)).collect());
            }
            Step::FollowSplit => {
                let parent = ShardRef::of(&part.row);
                self.router
                    .follow_split(&parent, error.without_outcome(), deadline)
                    .await
                    .map_err(fail)?;
            }
            Step::Wait => part.backoff.wait().await,
        }
        let row = self.router.find(self.shard, deadline).await.map_err(fail)?;
        (part.row, part.is_divided, part.search) = (Cow::Owned(row), false, None);
        Ok(())
    }

    /// Waits behind the postponed requests of an item's region, if this store has a replica.
    async fn turn(
        &self,
        row: &NamespaceRow,
        item: &Item,
    ) -> Result<Option<OwnedMutexGuard<()>>, Error> {
        let region =
            self.operation.key(item.at).and_then(|_| self.router.regions.of_namespace(row));
        let Some(region) = region else { return Ok(None) };
        let turn = timeout_at(self.policy.deadline, region.rewrite_turn()).during(Phase::Queue);
        turn.await.map(Some).map_err(|_| rewrites::postponed())
    }

    fn new_search(&self) -> Search<'_> {
        Search::new(&self.router.regions, !self.writes, self.policy.deadline)
    }

    /// The error for the caller. One that chose the replica or the shard itself is told that it has moved.
    fn conclude(&self, item: &Item, error: Error) -> Error {
        match self.policy.may_forward {
            true if self.is_by_key && is_out_of_range(&error) => {
                item.earlier.conclude(give_up(error))
            }
            true => item.earlier.conclude(error),
            false => Error { kind: error.kind, ..item.earlier.conclude(error) },
        }
    }

    fn fail(&self, error: Error, count: usize) -> Results<T> {
        std::iter::repeat_n(self.with_outcome(error), count).map(Err).collect()
    }

    /// Gives an error an outcome if, and only if, the operation writes.
    fn with_outcome(&self, error: Error) -> Error {
        Error {
            outcome: self.writes.then(|| error.outcome.unwrap_or(Outcome::NotApplied)),
            ..error
        }
    }
}
