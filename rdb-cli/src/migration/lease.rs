//! Keeps the cluster's record of a running migration.
//!
//! Invariant: a migration that was suspended for longer than its lease asks the cluster before it starts another write.

use super::progress::Status;
use super::wait;
use crate::cmd::import::write::now_ms;
use crate::exit::Error;
use futures::future::try_join_all;
use parking_lot::Mutex;
use rdb_client::{Client, ClientError};
use rdb_proto::migrations::migration::State;
use rdb_proto::migrations::{Migration, RecordMigrationRequest, RecordMigrationResponse};
use std::sync::Arc;
use std::time::Duration;

const RENEWAL: Duration = Duration::from_millis(Migration::LEASE_MS / 4);
/// The rest of the lease is for the writes in flight.
const VALID_MS: u64 = Migration::LEASE_MS * 3 / 4;
/// A follower that was killed has usually written nothing later than this after its last renewal.
pub(super) const LAST_WRITE_MS: u64 = Migration::LEASE_MS / 4 + 500;
const POLL: Duration = Duration::from_millis(250);

/// The current [`Migration::server_ids`].
pub(super) type ServerIds = Arc<Mutex<Vec<u64>>>;

#[derive(Clone)]
pub(crate) struct Lease {
    client: Client,
    pub(super) server_ids: ServerIds,
    held: Arc<Mutex<Held>>,
}

#[derive(Default)]
struct Held {
    /// One for each database.
    records: Vec<Migration>,
    renewed_ms: u64,
    is_lost: bool,
    status: Status,
}

impl Lease {
    pub(super) fn new(client: Client) -> Lease {
        let lease = Lease { client, server_ids: Arc::default(), held: Arc::default() };
        let renewed = lease.clone();
        tokio::spawn(async move {
            loop {
                // `check` reports a failure that lasts.
                let _ = renewed.update(State::Running).await;
                tokio::time::sleep(RENEWAL).await;
            }
        });
        lease
    }

    async fn record(
        &self,
        migration: &Migration,
        state: State,
        is_new: bool,
    ) -> Result<RecordMigrationResponse, ClientError> {
        let status = self.held.lock().status.clone();
        let checkpoint_ms =
            if migration.is_export { status.lock().synced_ms } else { status.lock().written_ms };
        let checkpoint_age_ms = checkpoint_ms.map(|it| now_ms().saturating_sub(it));
        let migration = Migration {
            checkpoint_age_ms,
            server_ids: self.server_ids.lock().clone(),
            state: state.into(),
            ..migration.clone()
        };
        self.client
            .record_migration(RecordMigrationRequest { migration: Some(migration), is_new })
            .await
    }

    /// Returns the earlier followers. A rival that has been killed is waited for, and one that renews its lease is an error.
    pub(super) fn claim(
        &self,
        migration: Migration,
        status: &Status,
    ) -> Result<Vec<Migration>, Error> {
        self.held.lock().status = status.clone();
        let mut first_seen = None;
        loop {
            let response = wait(self.record(&migration, State::Running, true))?;
            if response.is_recorded {
                self.held.lock().records.push(migration);
                return Ok(response.earlier);
            }
            if let Some(rival) = response.rival {
                let what = rival.describe();
                match first_seen.replace((rival.started_at_ms, rival.renewed_at_ms)) {
                    Some((started_ms, renewed_ms))
                        if started_ms == rival.started_at_ms
                            && renewed_ms != rival.renewed_at_ms =>
                    {
                        return Err(Error::Stopped(format!(
                            "another migration is running: {what}. Together they would destroy data, so end that one first"
                        )));
                    }
                    Some(_) => {}
                    None => status.lock().note(&format!("checking whether {what} still runs")),
                }
            }
            std::thread::sleep(POLL);
        }
    }

    async fn update(&self, state: State) -> Result<(), ClientError> {
        let (asked_ms, records) = (now_ms(), self.held.lock().records.clone());
        let responses =
            try_join_all(records.iter().map(|it| self.record(it, state, false))).await?;
        let mut held = self.held.lock();
        held.renewed_ms = asked_ms;
        held.is_lost |= responses.iter().any(|it| !it.is_recorded);
        Ok(())
    }

    /// After a failure that `is_harmless`, it does not ask again for one lease.
    pub(super) fn check(&self, is_harmless: impl Fn(&Error) -> bool) -> Result<(), Error> {
        if self.held.lock().renewed_ms.abs_diff(now_ms()) > VALID_MS {
            match wait(self.update(State::Running)).map_err(Error::from) {
                Err(error) if is_harmless(&error) => self.held.lock().renewed_ms = now_ms(),
                renewed => renewed?,
            }
        }
        match self.held.lock().is_lost {
            true => Err(Error::Stopped(
                "stopped: another migration has replaced this one, or its namespace was deleted"
                    .to_owned(),
            )),
            false => Ok(()),
        }
    }

    /// A record that cannot be ended expires, and then counts as unfinished.
    pub(super) async fn end(&self, state: State) -> Result<(), ClientError> {
        // The record of a migration that has been replaced must not replace its successor's.
        let was_lost = std::mem::replace(&mut self.held.lock().is_lost, true);
        match if was_lost { State::Discarded } else { state } {
            State::CutOver | State::TakenOver | State::SourceLost => self.update(state).await,
            state => {
                let _ = tokio::time::timeout(RENEWAL, self.update(state)).await;
                Ok(())
            }
        }
    }
}
