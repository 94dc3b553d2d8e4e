//! Finds the shard of a key, and follows splits and merges that the local map does not show yet.
//!
//! Invariant: a request goes to a pending shard only after its parent, or a session token, has shown that it exists.

use super::Router;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use rdb_diagnostics::timeline::keeping_label;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::shards::{self, is_pending};
use rdb_region::session::{self, Token};
use rdb_region::sharding::end_in;
use rdb_request::locate::{Locate, is_out_of_range};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{ClusterTag, NamespaceId, Reason, SessionToken, Sharding};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;
use tokio::time::Instant;

/// How long a request that the map cannot place waits for it, before it tries the same shard again.
const MAP_WAIT: Duration = Duration::from_millis(20);
/// The longest wait for the metadata that a session has seen.
const SESSION_WAIT: Duration = Duration::from_secs(2);

/// The number of shards that an operation on a whole namespace calls at a time.
const CONCURRENT_SHARDS: usize = 32;

/// Turns `Kind::OutOfRange` into an error after which a client tries again.
pub(crate) fn give_up(error: Error) -> Error {
    match is_out_of_range(&error) {
        true => Error { outcome: error.outcome, ..Error::new(Reason::NotReady, error.message) },
        false => error,
    }
}

impl Locate for Router {
    fn shards(&self, namespace: &str) -> Vec<ShardRef> {
        let rows = self
            .namespaces
            .tables()
            .namespace(namespace)
            .map(|root| self.shards_in(root, &KeyRange::all()));
        rows.map_or_else(
            || vec![ShardRef::whole(namespace)],
            |it| it.iter().map(ShardRef::of).collect(),
        )
    }

    fn span_of(&self, namespace: &str, key: &Bytes) -> (Sharding, KeyRange) {
        let shard =
            self.namespaces.tables().namespace(namespace).map(|root| self.shard_of(root, key));
        shard.map_or_else(
            || (Sharding::RANGES, KeyRange::all()),
            |it| (it.sharding(), shards::span(&it)),
        )
    }

    fn shard_for(&self, target: &ShardRef, key: &Bytes) -> ShardRef {
        let tables = self.namespaces.tables();
        let root = target.row(&tables).filter(|row| target.is_whole() && row.shard.is_some());
        root.map_or_else(|| target.clone(), |root| ShardRef::of(&self.shard_of(root, key)))
    }

    fn follow_split<'a>(
        &'a self,
        at: &'a ShardRef,
        error: Error,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let Some(end) = end_in(&error) else { return Err(error) };
            if error.is_unknown() || Instant::now() + MAP_WAIT >= deadline {
                return Err(give_up(error));
            }
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            if at.check_not_merged(&tables).is_err() {
                return Ok(());
            }
            let Some(parent) = at.row(&tables) else { return Err(give_up(error)) };
            // A shard that ends at its start has closed for a merge, and its pending child will never exist.
            let is_born =
                |child: &&NamespaceRow| shards::start(parent) < end && end <= shards::start(child);
            let child = tables.pending_child(parent).filter(is_born);
            child.inspect(|child| self.record_birth(child));
            let known_end = child.map(shards::start).or(shards::range(parent).end);
            if known_end.is_none_or(|known| known > end) {
                self.namespaces.changed(index, MAP_WAIT).await;
            }
            Ok(())
        })
    }

    fn is_remote(&self, shard: &ShardRef) -> bool {
        shard.row(&self.namespaces.tables()).is_some_and(|it| !self.is_local(it))
    }
}

impl Router {
    /// The last shard whose first position is within `bound`, with the end that this store knows of.
    pub(super) fn last_shard(&self, root: &NamespaceRow, bound: Bound<Bytes>) -> NamespaceRow {
        let tables = self.namespaces.tables();
        let exists = |row: &NamespaceRow| !is_pending(row) || self.born.lock().contains(&row.id);
        let mut row =
            tables.last_shard(shards::root_id(root), bound, exists).unwrap_or(root).clone();
        if row.generation != root.generation {
            // A load has ended since the caller resolved the name, so the region must reject the request.
            (row.generation, row.name) = (root.generation, root.name.clone());
        }
        let child = tables.pending_child(&row).filter(|child| exists(child));
        if let Some((shard, child)) = row.shard.as_mut().zip(child) {
            shard.end = shards::start(child);
        }
        row
    }

    /// The shard that holds a key. A namespace that is not sharded is its own.
    pub(crate) fn shard_of(&self, root: &NamespaceRow, key: &Bytes) -> NamespaceRow {
        self.shard_at(root, root.sharding().position(key))
    }

    /// The shard that holds a position.
    pub(crate) fn shard_at(&self, root: &NamespaceRow, position: Bytes) -> NamespaceRow {
        self.last_shard(root, Bound::Included(position))
    }

    /// The shards that may hold a range of keys, in the order of their positions.
    pub(crate) fn shards_in(&self, root: &NamespaceRow, keys: &KeyRange) -> Vec<NamespaceRow> {
        let span = shards::span_of(root, keys);
        let next = |shard: &NamespaceRow| {
            let start = shards::span(shard).end.filter(|end| span.contains(end))?;
            Some(self.shard_at(root, start)).filter(|next| next.id != shard.id)
        };
        std::iter::successors(Some(self.shard_at(root, span.start.clone())), next).collect()
    }

    fn record_birth(&self, shard: &NamespaceRow) {
        let (tables, mut born) = (self.namespaces.tables(), self.born.lock());
        // A request that still has the older map must find the shards that the newer one has finished.
        if born.len() > shards::MAX_SHARDS {
            born.retain(|id| tables.row(NamespaceId(*id)).is_some_and(is_pending));
        }
        born.insert(shard.id);
    }

    /// Waits until this store knows the shards that a session has seen. Their parents' replicas here may be older.
    pub(crate) async fn learn_shards(
        &self,
        session: &[u8],
        deadline: Instant,
    ) -> Result<(), Error> {
        if session.is_empty() {
            return Ok(());
        }
        // The region rejects a malformed or foreign token.
        let tokens = match session::decode(session) {
            Ok(Some(Token::Session(token))) => vec![token],
            Ok(Some(Token::Watch(token))) => token.0.into_iter().map(|it| it.seen).collect(),
            _ => return Ok(()),
        };
        let mut tables = self.namespaces.tables();
        let may_be_new_shard = |token: &SessionToken| {
            tables.cluster.as_ref().is_none_or(|cluster| {
                token.namespace().0 >= cluster.next_namespace_id
                    && !token.is_foreign_to(ClusterTag::of(&cluster.cluster_id))
                    && (cluster.placement.is_some()
                        || cluster.regions.iter().all(|it| it.id != token.region().0))
            })
        };
        if tokens.iter().any(may_be_new_shard) {
            let refreshed =
                self.namespaces.refresh(deadline.min(Instant::now() + SESSION_WAIT)).await;
            let text = "this store does not know the region of the session token yet; ask another one or try again";
            tables = refreshed.map_err(|_| Error::new(Reason::StaleReplica, text))?;
        }
        tokens
            .iter()
            .filter_map(|token| tables.row(token.namespace()))
            .filter(|it| is_pending(it))
            .for_each(|it| self.record_birth(it));
        Ok(())
    }

    /// Like [`rdb_request::locate::at_key`], for a request that needs the shard's range. `bound` is a position. Also returns the shard.
    pub(crate) async fn at_shard<T, F: Future<Output = Result<T, Error>>>(
        &self,
        (root, bound): (&NamespaceRow, Bound<Bytes>),
        deadline: Instant,
        run: impl Fn(NamespaceRow) -> F,
    ) -> Result<(T, NamespaceRow), Error> {
        loop {
            let shard = self.last_shard(root, bound.clone());
            match run(shard.clone()).await {
                Ok(result) => return Ok((result, shard)),
                Err(error) => self.follow_split(&ShardRef::of(&shard), error, deadline).await?,
            }
            let now = self.namespaces.tables().row(NamespaceId(root.id)).map(|it| it.generation);
            if now.is_some_and(|it| it != root.generation) {
                return Err(rdb_region::meta::loads::replaced(&root.name));
            }
        }
    }

    /// Calls `run` for every shard, and returns the results in the order of their positions. It must fail with `Kind::OutOfRange` if the shard
    /// ends before its row says. The first shard runs alone, so that it decides between competing operations.
    pub(crate) async fn at_each_shard<T, F: Future<Output = Result<T, Error>>>(
        &self,
        root: &NamespaceRow,
        deadline: Instant,
        run: impl Fn(NamespaceRow) -> F,
    ) -> Result<Vec<(T, NamespaceRow)>, Error> {
        let run = &run;
        let within = move |span: KeyRange| async move {
            let (mut results, mut next) = (Vec::new(), Some(span.start.clone()));
            while let Some(start) = next {
                let (result, shard) =
                    self.at_shard((root, Bound::Included(start)), deadline, run).await?;
                next = shards::span(&shard).end.filter(|end| span.contains(end));
                results.push((result, shard));
            }
            Ok::<_, Error>(results)
        };
        let (mut calls, mut start) = (Vec::new(), Bytes::new());
        for shard in self.shards_in(root, &KeyRange::all()).iter().skip(1) {
            let before = std::mem::replace(&mut start, shards::position(shard));
            calls.push(Box::pin(within(KeyRange::new(before, start.clone()))));
        }
        calls.push(Box::pin(within(KeyRange { start, end: None })));
        let mut results = calls.remove(0).await?;
        let others = stream::iter(calls).buffered(CONCURRENT_SHARDS).try_concat();
        results.extend(keeping_label(others).await?);
        // After a merge, several ranges have one shard.
        let mut seen = std::collections::BTreeSet::new();
        results.retain(|(_, shard)| seen.insert(shard.id));
        Ok(results)
    }

    /// Groups items by their keys' shards, in the order of their positions. The items of a shard stay in order.
    pub(crate) fn group_by_shard<I>(
        &self,
        root: &NamespaceRow,
        items: impl Iterator<Item = (Bytes, I)>,
    ) -> Vec<(NamespaceRow, Vec<I>)> {
        let mut groups = BTreeMap::<Bytes, (NamespaceRow, Vec<I>)>::new();
        for (key, item) in items {
            let position = root.sharding().position(&key);
            let known =
                groups.range_mut::<Bytes, _>(..=&position).next_back().map(|(_, group)| group);
            match known.filter(|(shard, _)| shards::span(shard).contains(&position)) {
                Some((_, items)) => items.push(item),
                None => {
                    let shard = self.shard_at(root, position);
                    groups
                        .entry(shards::position(&shard))
                        .or_insert((shard, Vec::new()))
                        .1
                        .push(item);
                }
            }
        }
        groups.into_values().collect()
    }

    /// Divides items among their keys' shards, of which `concurrency` run at a time. Returns a result for each item, in order.
    /// The items of one key stay in order.
    pub(crate) async fn divide<I: Clone, T, F: Future<Output = Vec<Result<T, Error>>>>(
        &self,
        root: &NamespaceRow,
        items: Vec<(Bytes, I)>,
        (concurrency, deadline): (usize, Instant),
        run: impl Fn(NamespaceRow, Vec<I>) -> F,
    ) -> Vec<Result<T, Error>> {
        let (mut pending, mut results) = (Vec::from_iter(0..items.len()), BTreeMap::new());
        while !pending.is_empty() {
            let groups =
                self.group_by_shard(root, pending.drain(..).map(|at| (items[at].0.clone(), at)));
            let mut calls = Vec::new();
            for (shard, positions) in groups {
                let at = ShardRef::of(&shard);
                let call = run(shard, positions.iter().map(|at| items[*at].1.clone()).collect());
                calls.push(async move {
                    let results = call.await;
                    let moved = results.iter().filter_map(|it| it.as_ref().err());
                    let follows = match moved
                        .filter(|it| is_out_of_range(it))
                        .min_by_key(|it| it.is_unknown())
                        .cloned()
                    {
                        Some(error) => self.follow_split(&at, error, deadline).await.is_ok(),
                        None => false,
                    };
                    (positions, results, follows)
                });
            }
            let calls = stream::iter(calls).buffered(concurrency).collect::<Vec<_>>();
            for (positions, answers, follows) in keeping_label(calls).await {
                for (at, answer) in positions.into_iter().zip(answers) {
                    match answer {
                        Err(error) if follows && is_out_of_range(&error) && !error.is_unknown() => {
                            pending.push(at)
                        }
                        answer => drop(results.insert(at, answer.map_err(give_up))),
                    }
                }
            }
            pending.sort_unstable();
        }
        results.into_values().collect()
    }
}
