//! The coordinator's end of a backup's sessions at the stores that supply it ([`super::source`]).

use super::READER_TIMEOUT;
use super::source::IDLE_TIMEOUT;
use crate::stores::Stores;
use futures::future::try_join_all;
use futures::{FutureExt, TryFutureExt};
use rand::Rng;
use rdb_proto::raft::backup_step::Step;
use rdb_proto::raft::{BackupReply, BackupStep, peer_request, peer_response};
use rdb_raft::transport::{Lane, TransportError};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A page is requested this many times, because a connection can break during a long backup.
const READ_ATTEMPTS: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A session at each of several stores. Dropping it closes them.
pub(super) struct Views {
    stores: Stores,
    id: u64,
    sources: Vec<StoreId>,
}

impl Views {
    pub(super) fn new(stores: Stores, sources: Vec<StoreId>) -> Views {
        Views { stores, id: tasks::random().next_u64(), sources }
    }

    /// Runs a step at every store. An error names the store.
    pub(super) async fn step(
        &self,
        mut step: impl FnMut(StoreId) -> Step,
        deadline: Instant,
    ) -> Result<BTreeMap<StoreId, BackupReply>, (StoreId, Error)> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let calls = Vec::from_iter(self.sources.iter().map(|&store| {
            let call = self.send(store, step(store), timeout);
            call.map_ok(move |reply| (store, reply)).map_err(move |it| (store, error_of(it)))
        }));
        Ok(try_join_all(calls).await?.into_iter().collect())
    }

    /// Reads a store's page with this number, which counts from 1.
    pub(super) async fn read(&self, store: StoreId, number: u64) -> Result<BackupReply, Error> {
        let read = || self.send(store, Step::Read(number), READER_TIMEOUT.0);
        for _ in 1..READ_ATTEMPTS {
            match read().await {
                Err(TransportError::Unreachable { .. } | TransportError::NoAnswer { .. }) => {
                    sleep(RETRY_INTERVAL).await;
                }
                page => return page.map_err(error_of),
            }
        }
        read().await.map_err(error_of)
    }

    /// Keeps the sessions open while other stores are read, or the client is slow.
    pub(super) async fn keep_alive(&self) -> std::convert::Infallible {
        loop {
            sleep(IDLE_TIMEOUT / 6).await;
            self.notify(&Step::KeepAlive(true));
        }
    }

    /// Has every store mark its list of changed keys, without waiting for them. Returns the mark.
    pub(super) fn mark(stores: &Stores, all: impl Iterator<Item = StoreId>, keep_ms: u64) -> u64 {
        let mut views = Views::new(stores.clone(), all.collect());
        views.notify(&Step::MarkForMs(keep_ms));
        // There is no session to close.
        views.sources.clear();
        views.id
    }

    fn notify(&self, step: &Step) {
        for store in &self.sources {
            drop(self.send(*store, step.clone(), IDLE_TIMEOUT));
        }
    }

    /// The request is queued even if the future is dropped.
    fn send(
        &self,
        store: StoreId,
        step: Step,
        timeout: Duration,
    ) -> impl Future<Output = Result<BackupReply, TransportError>> + use<> {
        // Writes are paused during a pin and its confirmation, so those must not queue behind a snapshot.
        let is_urgent = matches!(
            step,
            Step::Pin(_) | Step::Confirm(_) | Step::KeepAlive(_) | Step::MarkForMs(_)
        );
        let lane = if is_urgent { Lane::Control } else { Lane::Bulk };
        let request = peer_request::Body::Backup(BackupStep { id: self.id, step: Some(step) });
        self.stores.send(store, lane, request, timeout).map(|response| match response? {
            peer_response::Body::Backup(reply) => Ok(reply),
            _ => Err(TransportError::Refused(Error::new(Reason::NotReady, "unexpected response"))),
        })
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        self.notify(&Step::Close(true));
    }
}

fn error_of(error: TransportError) -> Error {
    match error {
        TransportError::Refused(error) => error,
        error => Error::new(Reason::NotReady, error.to_string()),
    }
}
