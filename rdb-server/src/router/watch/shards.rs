//! Merges the watches of a namespace's shards, and follows their splits and merges.
//!
//! A token has a cursor for some shards. Each stands for the keys up to the start of the next, so it covers the children that
//! its shard has had since.
//!
//! Invariant: a child is watched from its first change, and only after its parent has delivered all changes before the split.
//! The same holds for a shard that has replaced others.

use super::ShardWatch;
use super::local::PROGRESS;
use crate::region::WatchSpec;
use crate::router::{Router, give_up};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;
use rdb_proto::kv::WatchResponse;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::MetaState;
use rdb_region::meta::shards::{self, is_pending};
use rdb_region::session::{self, Token};
use rdb_region::sharding::end_in;
use rdb_request::locate::{Locate, is_out_of_range};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{NamespaceId, Reason, SessionToken, WatchCursor, WatchToken};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The messages of several shards are merged up to this size.
const MERGED_BYTES: usize = 256 << 10;
const PAGED_SCANS: &str = "A scan that ends at its limit covers only the regions that it has read: to list in pages, start the watch first";

/// A shard, with the range that the watch takes it to hold, and the position of the last message.
type Followed = (NamespaceRow, Option<WatchCursor>);
/// A shard's first position, and its watch.
type Opened = (Bytes, Result<ShardWatch, Error>);
/// A shard's first position, and its watch with the next message.
type Received = (Bytes, Result<(ShardWatch, WatchResponse), Error>);

pub(super) struct ShardedWatch {
    router: Router,
    root: NamespaceRow,
    spec: WatchSpec,
    /// By their first positions.
    shards: BTreeMap<Bytes, Followed>,
    receiving: FuturesUnordered<BoxFuture<'static, Received>>,
    /// The first message, until it is sent.
    first: Option<WatchResponse>,
    /// The last message that was sent, without its events.
    last: WatchResponse,
    progress_due: Instant,
}

impl ShardedWatch {
    pub(super) async fn open(
        router: Router,
        root: NamespaceRow,
        spec: WatchSpec,
        deadline: Instant,
    ) -> Result<ShardedWatch, Error> {
        let (shards, receiving) = Default::default();
        let mut watch = ShardedWatch {
            router,
            root,
            spec,
            shards,
            receiving,
            first: None,
            last: WatchResponse::default(),
            progress_due: deadline,
        };
        loop {
            (watch.shards, watch.receiving) = Default::default();
            let tables = watch.router.namespaces.tables();
            let starts = watch.starts(&tables)?.into_iter();
            // A position that is too old in any shard must fail at once, or the caller would resume from it forever.
            for (start, opened) in join_all(starts.filter_map(|it| watch.begin(it, deadline))).await
            {
                match opened {
                    Err(error) if !is_out_of_range(&error) => return Err(watch.explain(error)),
                    opened => watch.receive_from(ready((start, opened))),
                }
            }
            match watch.first_message().await {
                Ok(first) => return Ok(ShardedWatch { first: Some(first), ..watch }),
                Err((at, error)) => {
                    watch.router.follow_split(&at, watch.explain(error), deadline).await?
                }
            }
        }
    }

    /// Waits until every shard has a position. Only a watch without a token needs a message of each for that.
    async fn first_message(&mut self) -> Result<WatchResponse, (ShardRef, Error)> {
        let mut first = WatchResponse::default();
        let opening = std::mem::take(&mut self.receiving);
        let is_resumed = !self.spec.session.is_empty();
        let mut opening = opening.take(if is_resumed { 1 } else { usize::MAX });
        while let Some((start, received)) = opening.next().await {
            let at = ShardRef::of(&self.shards[&start].0);
            let message = self.accept(start, received.map_err(|error| (at, error))?);
            first = WatchResponse { events: [first.events, message.events].concat(), ..message };
        }
        self.receiving.extend(opening.into_inner());
        Ok(self.complete(first))
    }

    /// The shards and positions with which the watch begins.
    fn starts(&self, tables: &MetaState) -> Result<Vec<Followed>, Error> {
        let keys = self.spec.range();
        let cursors = match session::decode(&self.spec.session)? {
            None if self.spec.from_revision > 0 => {
                return Ok(vec![(self.shard_at_revision(tables)?, None)]);
            }
            None => {
                return Ok(self
                    .router
                    .shards_in(&self.root, &keys)
                    .into_iter()
                    .map(|it| (it, None))
                    .collect());
            }
            Some(_) if self.spec.from_revision > 0 => {
                return Err(Error::invalid(
                    "from_revision",
                    "give a revision or a session token to resume from, not both",
                ));
            }
            Some(Token::Watch(token)) => token.0,
            Some(Token::Session(token)) => {
                // It says nothing about the shards that had left its own before.
                let left_before = |row: &&NamespaceRow| {
                    let parent = row.shard.as_ref().and_then(|shard| shard.ancestors.first());
                    parent.is_some_and(|it| {
                        it.id == token.namespace().0
                            && (it.epoch, it.revision) < (token.epoch().0, token.revision())
                    })
                };
                if tables
                    .shards_of(&self.root)
                    .filter(left_before)
                    .any(|it| shards::may_hold(it, &keys))
                {
                    return Err(not_covered());
                }
                vec![token.into()]
            }
        };
        let mut starts = Vec::new();
        for cursor in &cursors {
            let id = cursor.seen.namespace();
            let cursor = match tables.check_not_merged(&self.root.name, id) {
                Ok(()) => cursor.clone(),
                Err(_) => tables
                    .cursor_after_merge(id, &cursors, &keys)
                    .ok_or_else(|| self.missed_merge())?,
            };
            let row = tables
                .row(cursor.seen.namespace())
                .filter(|it| shards::root_id(it) == self.root.id);
            let row = row.ok_or_else(|| {
                Error::invalid("session", "this token belongs to another namespace")
            })?;
            starts.push((row.clone(), Some(cursor)));
        }
        let starts = adjoin(starts, None);
        let mut uncovered = Some(shards::span_of(&self.root, &keys)).filter(|it| !it.is_empty());
        for span in starts.iter().map(|(row, _)| shards::span(row)) {
            if let Some(rest) = uncovered.take_if(|rest| span.contains(&rest.start)) {
                uncovered =
                    span.end.map(|start| KeyRange { start, ..rest }).filter(|it| !it.is_empty());
            }
        }
        if uncovered.is_none() { Ok(starts) } else { Err(not_covered()) }
    }

    /// Whether the watched keys belong together, so that they share revisions.
    fn has_revisions(&self) -> bool {
        let keys = self.spec.range();
        self.root.sharding().holds_range(&keys.start, keys.end.as_deref())
    }

    /// The shard that held the watched group at the first revision.
    fn shard_at_revision(&self, tables: &MetaState) -> Result<NamespaceRow, Error> {
        let keys = self.spec.range();
        if !self.has_revisions() {
            let text = format!(
                "in a sharded namespace, only a watch within one {} can start at a revision: resume from the session token of a watch message",
                self.root.sharding().unit()
            );
            return Err(Error::invalid("from_revision", text));
        }
        let shard = self.router.shard_of(&self.root, &keys.start);
        let ancestors = shard.shard.iter().flat_map(|it| &it.ancestors);
        let holder = ancestors.take_while(|it| self.spec.from_revision <= it.revision).last();
        Ok(with_end(
            holder.and_then(|it| tables.row(NamespaceId(it.id))).unwrap_or(&shard).clone(),
            None,
        ))
    }

    fn follow(&mut self, followed: Followed, deadline: Instant) {
        if let Some(opening) = self.begin(followed, deadline) {
            self.receive_from(opening);
        }
    }

    fn receive_from(&mut self, opening: impl Future<Output = Opened> + Send + 'static) {
        self.receiving.push(Box::pin(async move {
            let (start, opened) = opening.await;
            (start, async { receive(opened?).await }.await)
        }));
    }

    /// Starts to watch a shard, if it has watched keys.
    fn begin(
        &mut self,
        (row, cursor): Followed,
        deadline: Instant,
    ) -> Option<impl Future<Output = Opened> + use<>> {
        let start = shards::position(&row);
        if !shards::may_hold(&row, &self.spec.range()) {
            self.shards.remove(&start);
            return None;
        }
        let mut spec = self.spec.clone();
        if let Some(cursor) = &cursor {
            let has_position = *cursor != cursor.seen.clone().into();
            spec.session = if has_position {
                WatchToken(vec![cursor.clone()]).encode()
            } else {
                cursor.seen.encode()
            };
            spec.from_revision = 0;
        }
        let opened = ShardWatch::open(self.router.clone(), row.clone(), spec, deadline);
        self.shards.insert(start.clone(), (row, cursor));
        Some(async move { (start, opened.await) })
    }

    /// Advances a shard past a message, and waits for its next.
    fn accept(
        &mut self,
        start: Bytes,
        (watch, message): (ShardWatch, WatchResponse),
    ) -> WatchResponse {
        if let Some((_, cursor)) = self.shards.get_mut(&start) {
            *cursor = WatchToken::decode(&message.session).and_then(|mut token| token.0.pop());
        }
        self.receiving.push(Box::pin(async move { (start, receive(watch).await) }));
        message
    }

    /// Appends the events that other shards have ready, because every message carries the cursors of all shards.
    fn append_ready(&mut self, message: &mut WatchResponse) {
        let mut bytes = message.encoded_len();
        for _ in 1..self.shards.len() {
            let Some(Some((start, received))) = self.receiving.next().now_or_never() else {
                return;
            };
            bytes += received.as_ref().map_or(0, |(_, next)| next.encoded_len());
            match received {
                Ok(received) if bytes <= MERGED_BYTES => {
                    message.events.extend(self.accept(start, received).events);
                }
                later => return self.receiving.push(Box::pin(ready((start, later)))),
            }
        }
    }

    /// Gives a shard's message the position of the whole watch.
    fn complete(&mut self, message: WatchResponse) -> WatchResponse {
        self.progress_due = Instant::now() + PROGRESS / 2;
        let cursors = self.shards.values().filter_map(|(_, cursor)| cursor.clone());
        let revision = if self.has_revisions() { message.revision } else { 0 };
        let session = WatchToken(cursors.collect()).encode();
        self.last = WatchResponse { events: Vec::new(), session, revision };
        WatchResponse { events: message.events, ..self.last.clone() }
    }

    pub(super) async fn next(&mut self) -> Result<WatchResponse, Error> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        while let Some((start, received)) = self.receiving.next().await {
            let (followed, deadline) =
                (self.shards[&start].clone(), self.router.default_deadline());
            match received {
                Ok(received) => {
                    let mut message = self.accept(start, received);
                    self.append_ready(&mut message);
                    if !message.events.is_empty() || Instant::now() >= self.progress_due {
                        return Ok(self.complete(message));
                    }
                }
                // Otherwise a switch would end the watch once for each shard.
                Err(error) if error.reason == Reason::ModeChanged => {
                    self.follow(followed, deadline)
                }
                Err(error) if end_in(&error).is_some_and(|end| end <= start) => {
                    return Box::pin(self.after_merge(&followed.0, error, deadline)).await;
                }
                Err(error) => {
                    for followed in self.after_split(followed, error, deadline).await? {
                        self.follow(followed, deadline);
                    }
                    // The caller gets the children's cursors before any of them can fail.
                    return Ok(self.complete(self.last.clone()));
                }
            }
        }
        Err(not_covered())
    }

    /// Adapts one shard's `COMPACTED` to a watch of several key groups, which cannot resume from that shard's oldest position.
    fn explain(&self, mut error: Error) -> Error {
        if error.reason == Reason::Compacted && !self.has_revisions() {
            error.metadata.retain(|name, _| !name.starts_with("oldest_"));
            error.message = format!("{}. {PAGED_SCANS}", error.message);
        }
        error
    }

    /// Opens the watch again from its position, once the map has replaced a shard that has closed.
    async fn after_merge(
        &mut self,
        closed: &NamespaceRow,
        error: Error,
        deadline: Instant,
    ) -> Result<WatchResponse, Error> {
        let (router, closed) = (self.router.clone(), ShardRef::of(closed));
        while closed.row(&router.namespaces.tables()).is_some() {
            router.follow_split(&closed, error.clone(), deadline).await?;
        }
        self.receiving.clear();
        let session = self.complete(self.last.clone()).session;
        let spec = WatchSpec { session, from_revision: 0, ..self.spec.clone() };
        *self = ShardedWatch::open(router, self.root.clone(), spec, deadline).await?;
        self.first.take().ok_or_else(not_covered)
    }

    fn missed_merge(&self) -> Error {
        let text = "empty regions were merged since that position, and their changes are not retained: scan again and watch from the scan's session token";
        Error::new(Reason::Compacted, text).with("namespace", &self.root.name)
    }

    /// Divides a shard's range among the shard and its children, if `error` says that it was split.
    async fn after_split(
        &mut self,
        parent: Followed,
        error: Error,
        deadline: Instant,
    ) -> Result<Vec<Followed>, Error> {
        let Some(end) = end_in(&error) else { return Err(self.explain(error)) };
        let (namespaces, lost) =
            (&self.router.namespaces, KeyRange { start: end, ..shards::range(&parent.0) });
        let tables = loop {
            let (index, tables) = (namespaces.applied_index(), namespaces.tables());
            if tables
                .all_shards(&self.root)
                .any(|it| shards::start(it) == lost.start && !is_pending(it))
            {
                break tables;
            }
            if Instant::now() >= deadline {
                return Err(give_up(error));
            }
            namespaces.changed(index, deadline - Instant::now()).await;
        };
        let child = |row: &NamespaceRow| {
            let shard = row.shard.as_ref().filter(|it| lost.contains(&it.start))?;
            shard.ancestors.first().filter(|it| it.id == parent.0.id)?;
            Some((row.clone(), Some(SessionToken::decode(&shard.first_token)?.into())))
        };
        let mut all = Vec::from_iter(tables.shards_of(&self.root).filter_map(child));
        if all.first().is_none_or(|(first, _)| shards::start(first) != lost.start) {
            let is_merged = shards::is_merged(&self.router.shard_of(&self.root, &lost.start));
            return Err(if is_merged { self.missed_merge() } else { not_covered() });
        }
        all.push(parent);
        Ok(adjoin(all, lost.end))
    }
}

async fn receive(mut watch: ShardWatch) -> Result<(ShardWatch, WatchResponse), Error> {
    watch.next().await.map(|message| (watch, message))
}

/// Sorts shards, and extends the range of each to the start of the next, or to `end`.
fn adjoin(mut all: Vec<Followed>, mut end: Option<Bytes>) -> Vec<Followed> {
    all.sort_by_key(|(row, _)| shards::position(row));
    all.dedup_by_key(|(row, _)| row.id);
    for (row, _) in all.iter_mut().rev() {
        *row = with_end(std::mem::take(row), end);
        end = Some(shards::start(row));
    }
    all
}

fn with_end(mut row: NamespaceRow, end: Option<Bytes>) -> NamespaceRow {
    row.shard.get_or_insert_default().end = end.unwrap_or_default();
    row
}

fn not_covered() -> Error {
    let text = format!(
        "this token does not cover all regions that hold keys of this watch: resume from the token of a watch or a scan of the same keys. {PAGED_SCANS}"
    );
    Error::invalid("session", text)
}
