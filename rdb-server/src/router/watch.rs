//! Watches: streams a namespace's changes, from this store's replica ([`local`]) or from another store's. [`shards`] merges
//! those of a sharded namespace.
//!
//! # Invariants
//!
//! - Every message carries a position from which the watch can resume on any store.
//! - When its replica moves, or is on another store and fails, a watch resumes from its last message on another.
//! - The number of watches on a store is limited (`peer_manager::watches`).

mod local;
mod shards;

use super::forward::Answer;
use super::{Router, Served, give_up};
use crate::region::WatchSpec;
use futures::{TryFutureExt, future};
use local::LocalWatch;
use rdb_proto::kv::{WatchRequest, WatchResponse};
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::Request;
use rdb_region::history::ring::Keys;
use rdb_region::session::{self, Token};
use rdb_request::admitted::Admitted;
use rdb_request::locate::{is_moved, is_out_of_range};
use rdb_request::retry::{Policy, is_about_replica};
use rdb_runtime::error::{Error, Kind};
use rdb_types::{NamespaceId, Reason};
use shards::ShardedWatch;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// The pause before a watch that a replica has ended is opened again.
const REOPEN_PAUSE: Duration = Duration::from_millis(20);

/// An open watch.
pub(crate) struct ActiveWatch {
    router: Router,
    source: Source,
    /// The caller's deadline for the whole watch.
    until: Option<Instant>,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

enum Source {
    Whole(Box<ShardWatch>),
    Sharded(Box<ShardedWatch>),
}

/// A watch of a namespace that is not sharded, or of one shard.
struct ShardWatch {
    router: Router,
    row: NamespaceRow,
    /// It starts after the last message.
    spec: WatchSpec,
    replica: Replica,
    /// [`Router::replica_changes`] when it was opened. `None` once it has resumed on another replica.
    replica_changes: Option<u64>,
}

enum Replica {
    Local(Box<LocalWatch>),
    Remote(Box<Answer>),
}

impl Router {
    /// Starts a watch. The request's deadline limits the setup, and `until` the watch itself.
    ///
    /// # Errors
    /// The request is invalid, or its start position is no longer retained.
    pub(crate) async fn watch(
        &self,
        namespace: &str,
        spec: WatchSpec,
        admitted: &Admitted,
        until: Option<Instant>,
    ) -> Result<ActiveWatch, Error> {
        let deadline = admitted.policy.deadline.min(self.default_deadline());
        let open = || Box::pin(self.open_watch(namespace, spec.clone(), deadline, until));
        Policy::until(deadline).retry(open).await
    }

    async fn open_watch(
        &self,
        namespace: &str,
        spec: WatchSpec,
        deadline: Instant,
        until: Option<Instant>,
    ) -> Result<ActiveWatch, Error> {
        self.learn_shards(&spec.session, deadline).await?;
        let row = self.namespaces.find(namespace, deadline).await;
        let row = row.map_err(Error::without_outcome)?;
        self.check_not_replaced(&row, &spec.session)?;
        let _permit = self.regions.watches().enter()?;
        let source = match row.shard {
            Some(_) => {
                Source::Sharded(ShardedWatch::open(self.clone(), row, spec, deadline).await?.into())
            }
            None => Source::Whole(
                ShardWatch::open(self.clone(), row, spec, deadline).await.map_err(give_up)?.into(),
            ),
        };
        Ok(ActiveWatch { router: self.clone(), source, until, ended: false, _permit })
    }

    /// A position from before a load belongs to the namespace that had the name then. Its consumer must read the keys again.
    fn check_not_replaced(&self, row: &NamespaceRow, session: &[u8]) -> Result<(), Error> {
        let id = match session::decode(session) {
            Ok(Some(Token::Session(token))) => Some(token.namespace()),
            Ok(Some(Token::Watch(token))) => token.0.first().map(|it| it.seen.namespace()),
            _ => None,
        };
        let tables = self.namespaces.tables();
        let root_id = id.map(|id| tables.row(id).map_or(id.0, rdb_region::meta::shards::root_id));
        if row.generation == 0 || root_id.is_none_or(|id| id >= row.id) {
            return Ok(());
        }
        let text = format!(
            "a restore or an import has replaced namespace {:?}: read it again, and watch from there",
            row.name
        );
        Err(Error::new(Reason::Compacted, text).with("namespace", &row.name))
    }
}

fn request_of(spec: &WatchSpec) -> Request {
    let (session, from_revision) = (spec.session.clone(), spec.from_revision);
    let request = WatchRequest {
        session,
        from_revision,
        notices: spec.has_notices,
        ..WatchRequest::default()
    };
    Request::Watch(match spec.keys.clone() {
        Keys::One(key) => WatchRequest { key, ..request },
        Keys::Prefix(prefix) => WatchRequest { prefix, ..request },
    })
}

impl ActiveWatch {
    /// The next message, or `None` after the last. A watch always ends with an error.
    pub(crate) async fn next(&mut self) -> Option<Result<WatchResponse, Error>> {
        if self.ended {
            return None;
        }
        let (watches, until) = (self.router.regions.watches().clone(), self.until);
        let deadline_passed = async move {
            match until {
                Some(until) => tokio::time::sleep_until(until).await,
                None => future::pending().await,
            }
        };
        let next = tokio::select! {
            biased;
            next = self.read() => next,
            error = watches.closed() => Err(error),
            () = deadline_passed => Err(Error::new(Reason::DeadlineExceeded, "the watch's deadline passed")),
        };
        self.ended = next.is_err();
        match &next {
            Ok(message) => watches.count_events(message.events.len() as u64),
            Err(error) if error.reason == Reason::Overloaded => watches.count_overrun(),
            Err(_) => {}
        }
        Some(next)
    }

    async fn read(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let (error, whole) = match &mut self.source {
                Source::Sharded(sharded) => return sharded.next().await,
                Source::Whole(whole) => match whole.next().await {
                    Err(error) if is_out_of_range(&error) => (error, whole),
                    next => return next,
                },
            };
            // The namespace has become sharded, and was split.
            let ShardWatch { router, row, spec, .. } = &**whole;
            let deadline = router.default_deadline();
            let tables = router.namespaces.refresh(deadline).await?;
            let root = tables
                .namespace(&row.name)
                .filter(|it| it.id == row.id)
                .ok_or_else(|| give_up(error))?;
            let resumed = ShardedWatch::open(router.clone(), root.clone(), spec.clone(), deadline);
            self.source = Source::Sharded(resumed.await?.into());
        }
    }
}

impl ShardWatch {
    async fn open(
        router: Router,
        row: NamespaceRow,
        spec: WatchSpec,
        deadline: Instant,
    ) -> Result<ShardWatch, Error> {
        // A replica that has just arrived has less history than the others.
        let elsewhere = |error: Error| match error.reason {
            Reason::Compacted if row.region_id != 0 => error.kind(Kind::Moved),
            _ => error,
        };
        let here = |_| router.watch_here(&row, &spec, deadline).map_err(elsewhere);
        let replica =
            match router.read_anywhere((&row, None), here, || request_of(&spec), deadline).await? {
                Served::Here(local) => Replica::Local(Box::new(local)),
                Served::There(answer) => Replica::Remote(answer.into()),
            };
        let replica_changes = Some(router.replica_changes(&row));
        Ok(ShardWatch { router, row, spec, replica, replica_changes })
    }

    async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let message = self.next_of_replica().await?;
            self.check_same_replica()?;
            // A replica that has missed a switch would report progress for ever. Opening a watch checks for that.
            let Some(row) = message.events.is_empty().then(|| self.switched_row()).flatten() else {
                return Ok(message);
            };
            let spec =
                WatchSpec { session: message.session, from_revision: 0, ..self.spec.clone() };
            self.spec = spec.clone();
            let deadline = self.router.default_deadline();
            *self = Box::pin(ShardWatch::open(self.router.clone(), row, spec, deadline)).await?;
        }
    }

    /// Client-side caching needs the changes of the replica that serves the reads, and eventual replicas differ.
    fn check_same_replica(&self) -> Result<(), Error> {
        let ShardWatch { router, row, spec, .. } = self;
        if spec.has_notices
            && self.replica_changes != Some(router.replica_changes(row))
            && !router.is_strong(row)
        {
            return Err(Error::new(
                Reason::NotReady,
                "another replica now serves this store's reads",
            ));
        }
        Ok(())
    }

    /// The namespace's row, if a switch has ended since this watch was opened.
    fn switched_row(&self) -> Option<NamespaceRow> {
        let tables = self.router.namespaces.tables();
        let row = tables.row(NamespaceId(self.row.id))?;
        (row.settled_attempt > self.row.settled_attempt)
            .then(|| NamespaceRow { shard: self.row.shard.clone(), ..row.clone() })
    }

    async fn next_of_replica(&mut self) -> Result<WatchResponse, Error> {
        loop {
            match &mut self.replica {
                Replica::Local(local) => match local.next().await {
                    Err(error) if is_moved(&error) || is_out_of_range(&error) => {
                        (self.spec.session, self.spec.from_revision) =
                            (local.message(Vec::new()).session, 0);
                        is_moved(&error).then_some(()).ok_or(error)?;
                    }
                    next => return next,
                },
                Replica::Remote(answer) => match answer.next::<WatchResponse>().await {
                    Ok(Some(message)) => {
                        (self.spec.session, self.spec.from_revision) = (message.session.clone(), 0);
                        return Ok(message);
                    }
                    Err(error) if !is_about_replica(&error) => return Err(error),
                    // A replica that is closing may accept the watch, and end it at once.
                    _ => tokio::select! {
                        biased;
                        error = self.router.regions.watches().closed() => return Err(error),
                        () = tokio::time::sleep(REOPEN_PAUSE) => {}
                    },
                },
            }
            let deadline = self.router.default_deadline();
            let answer = self.router.forward(&self.row, request_of(&self.spec), deadline).await?;
            (self.replica, self.replica_changes) = (Replica::Remote(answer.into()), None);
        }
    }
}
