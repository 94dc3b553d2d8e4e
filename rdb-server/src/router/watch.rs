//! Watches: streams a namespace's changes, from this store's replica ([`local`]) or from another store's.
//!
//! # Invariants
//!
//! - Every message carries a position from which the watch can resume on any store.
//! - When its replica moves, or is on another store and fails, a watch resumes from its last message on another.
//! - The number of watches on a store is limited (`peer_manager::watches`).

mod local;

use super::Router;
use super::forward::Answer;
use crate::region::{WatchSpec, is_about_replica, is_moved};
use futures::future;
use local::LocalWatch;
use rdb_proto::kv::{WatchRequest, WatchResponse};
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::Request;
use rdb_region::history::ring::Keys;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// An open watch.
pub struct ActiveWatch {
    router: Router,
    row: NamespaceRow,
    /// For a remote source, it starts after the last message.
    spec: WatchSpec,
    source: Source,
    /// The caller's deadline for the whole watch.
    until: Option<Instant>,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

enum Source {
    Local(LocalWatch),
    Remote(Box<Answer>),
}

impl Router {
    /// Starts a watch. `deadline` limits the setup, and `until` the watch itself.
    ///
    /// # Errors
    /// The request is invalid, or its start position is no longer retained.
    pub async fn watch(
        &self,
        namespace: &str,
        spec: WatchSpec,
        deadline: Instant,
        until: Option<Instant>,
    ) -> Result<ActiveWatch, Error> {
        let row = self.namespaces.find(namespace, deadline).await;
        let row = row.map_err(Error::without_outcome)?;
        let _permit = self.regions.watches().enter()?;
        let local = match self.is_local(&row) {
            true => Some(self.watch_here(&row, &spec, deadline).await),
            false => None,
        };
        // A replica that has just arrived has less history than the others.
        let is_elsewhere = |error: &Error| {
            is_moved(error) || (error.reason == Reason::Compacted && row.region_id != 0)
        };
        let source = match local.filter(|local| !local.as_ref().is_err_and(is_elsewhere)) {
            Some(local) => Source::Local(local?),
            None => Source::Remote(
                self.forward_to(namespace, request_of(&spec), deadline).await?.into(),
            ),
        };
        Ok(ActiveWatch { router: self.clone(), row, spec, source, until, ended: false, _permit })
    }
}

fn request_of(spec: &WatchSpec) -> Request {
    let (session, from_revision) = (spec.session.clone(), spec.from_revision);
    let request = WatchRequest { session, from_revision, ..WatchRequest::default() };
    Request::Watch(match spec.keys.clone() {
        Keys::One(key) => WatchRequest { key, ..request },
        Keys::Prefix(prefix) => WatchRequest { prefix, ..request },
    })
}

impl ActiveWatch {
    /// The next message, or `None` after the last. A watch always ends with an error.
    pub async fn next(&mut self) -> Option<Result<WatchResponse, Error>> {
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
            match &mut self.source {
                Source::Local(local) => match local.next().await {
                    Err(error) if is_moved(&error) => {
                        (self.spec.session, self.spec.from_revision) =
                            (local.message(Vec::new()).session, 0);
                    }
                    next => return next,
                },
                Source::Remote(answer) => match answer.next::<WatchResponse>().await {
                    Ok(Some(message)) => {
                        (self.spec.session, self.spec.from_revision) = (message.session.clone(), 0);
                        return Ok(message);
                    }
                    Err(error) if !is_about_replica(&error) => return Err(error),
                    _ => {}
                },
            }
            let timeout = self.router.regions.context().config.load().consistency.request_timeout;
            let deadline = Instant::now() + timeout.min(crate::api::MAX_TIMEOUT);
            let answer = self.router.forward(&self.row, request_of(&self.spec), deadline).await?;
            self.source = Source::Remote(answer.into());
        }
    }
}
