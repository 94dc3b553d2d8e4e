//! Keeps the cluster's record of a running migration.
//!
//! Invariant: a migration that was suspended for longer than its lease asks the cluster before it starts another write.

use super::progress::Status;
use super::wait;
use crate::exit::Error;
use crate::records::now_ms;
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
    /// If so, the record has to be renewed before the next write, which would otherwise look like another client's after a kill.
    has_reported_pause: bool,
    /// Whether it goes on without the cluster's metadata.
    is_unconfirmed: bool,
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
        self.held.lock().has_reported_pause =
            !migration.is_export && checkpoint_age_ms >= Some(LAST_WRITE_MS);
        let has_foreign_keys = status.lock().has_foreign_keys;
        let migration = Migration {
            has_foreign_keys,
            checkpoint_age_ms,
            server_ids: self.server_ids.lock().clone(),
            state: state.into(),
            ..migration.clone()
        };
        self.client
            .record_migration(RecordMigrationRequest {
                migration: Some(migration),
                is_new,
                is_query: false,
            })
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
        (held.renewed_ms, held.is_unconfirmed) = (asked_ms, false);
        held.is_lost |= responses.iter().any(|it| !it.is_recorded);
        Ok(())
    }

    /// After a failure that `is_harmless`, it does not ask again for one lease.
    pub(super) fn check(&self, is_harmless: impl Fn(&Error) -> bool) -> Result<(), Error> {
        let is_due = {
            let held = self.held.lock();
            held.renewed_ms.abs_diff(now_ms()) > VALID_MS
                || (held.has_reported_pause && held.status.lock().written_ms > Some(now_ms()))
        };
        if is_due {
            match wait(self.update(State::Running)).map_err(Error::from) {
                Err(error) if is_harmless(&error) => {
                    let mut held = self.held.lock();
                    (held.renewed_ms, held.is_unconfirmed) = (now_ms(), true);
                }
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

    /// Asks the cluster whether the namespace that an export follows has been flushed.
    pub(super) fn is_flushed(&self, database: u32) -> Result<bool, Error> {
        let held = self.held.lock();
        let migration = held
            .records
            .iter()
            .find(|it| {
                it.database == database && it.is_export && it.follows && !held.is_unconfirmed
            })
            .cloned();
        drop(held);
        let request = RecordMigrationRequest { migration, is_new: false, is_query: true };
        Ok(request.migration.is_some() && wait(self.client.record_migration(request))?.is_flushed)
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
