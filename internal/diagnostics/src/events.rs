//! The cluster's event log: elections, outages, membership changes, mode switches, backups and restores.
//!
//! The log does not go through Raft, because it matters most while there is no quorum. Each store records what it
//! sees, and copies the other stores' logs ([`sync`]). An event that several stores see gets the same id on each, from
//! a log index or a term, so the copies merge into one ([`history`]).
//!
//! | Module | Purpose |
//! |---|---|
//! | [`kind`] | the kinds of event |
//! | [`metadata`], [`observer`] | derive events from the meta region's tables, and from samples of the store's state |
//! | [`history`], [`file`](mod@file), [`sync`] | the bounded log in memory, on disk, and between stores |
//! | [`listing`] | filters |
//!
//! # Invariants
//!
//! - Recording only changes memory. It never waits, fails or uses the RNG, so a simulation runs as it would without it.
//! - Nothing in the store reads the log to decide anything.
//! - The message of an event with a namespace names no other namespace, because it is shown to that namespace's tokens.

mod file;
mod history;
pub mod kind;
pub mod listing;
mod metadata;
pub mod observer;
mod placement;
mod sync;

pub use metadata::store_list;

use file::EventFile;
use history::History;
use parking_lot::Mutex;
use rdb_proto::events::Event;
use rdb_proto::raft::{BootstrapConfig, EventCursor};
use rdb_region::meta::MetaState;
use rdb_runtime::clock::StoreClock;
use rdb_runtime::tasks::blocking;
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

const MAX_MESSAGE_CHARS: usize = 500;
/// The pause after a write of the file, which lets a burst of events share a sync.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// This store's copy of the event log.
pub struct EventLog {
    me: StoreId,
    /// Differs at every start of every store.
    incarnation: u64,
    clock: Arc<StoreClock>,
    next_id: AtomicU64,
    history: Mutex<History>,
    changed: Notify,
    /// `None` without a data directory. Locked while it is written.
    file: Mutex<Option<EventFile>>,
    /// How much of each other store's log has been copied.
    cursors: Mutex<BTreeMap<StoreId, EventCursor>>,
}

impl EventLog {
    /// Creates an empty log in memory.
    pub fn new(me: StoreId, incarnation: u64, clock: Arc<StoreClock>) -> Arc<EventLog> {
        Arc::new(EventLog {
            me,
            incarnation,
            clock,
            next_id: AtomicU64::new(0),
            history: Mutex::default(),
            changed: Notify::new(),
            file: Mutex::default(),
            cursors: Mutex::default(),
        })
    }

    /// Loads the events of earlier runs, and saves to that directory from now on. Blocks on disk I/O.
    pub fn load(&self, data_dir: &Path) {
        let file = EventFile::load(data_dir, &mut self.history.lock());
        *self.file.lock() = Some(file);
    }

    /// Records an event at the current time. Without an id, it counts as one that no other store records.
    pub fn record(&self, mut event: Event) {
        if event.id.is_empty() {
            let number = self.next_id.fetch_add(1, Ordering::Relaxed);
            event.id = format!("{:016x}-{number:06}", self.incarnation);
        }
        // The earliest record of an event wins, so one slow clock would otherwise misdate the whole log.
        let skew_ms = self.clock.excess_skew().map_or(0, |skew| skew.0);
        event.time_ms = self.clock.unix_ms().saturating_add_signed(skew_ms.saturating_neg());
        if let Some((end, _)) = event.message.char_indices().nth(MAX_MESSAGE_CHARS) {
            event.message.replace_range(end.., "...");
        }
        self.merge([event]);
    }

    fn merge(&self, events: impl IntoIterator<Item = Event>) {
        let mut history = self.history.lock();
        for event in events {
            if history.insert(event) {
                self.changed.notify_one();
            }
        }
    }

    /// Records what the meta region's entry at `index` has changed.
    pub fn record_metadata(&self, index: u64, before: &MetaState, after: &MetaState) {
        let cluster_id = after.cluster.as_ref().map_or("", |cluster| &cluster.cluster_id);
        for (nth, event) in metadata::changes(before, after).into_iter().enumerate() {
            let id = shared_id(cluster_id, &format!("m{index:012}-{nth:03}"));
            self.record(Event { id, ..event });
        }
    }

    /// Records this store's start, and whether a crash or `--recover` preceded it.
    pub fn record_start(&self, bootstrap: Option<&BootstrapConfig>) {
        let (me, version, earlier) = (self.me, env!("CARGO_PKG_VERSION"), self.events());
        let stops = [kind::STORE_STOPPED, kind::STORE_FAILED];
        let starts = [kind::STORE_STARTED, kind::STORE_RESTARTED];
        let own = earlier.iter().filter(|event| event.store_id == u32::from(me.get()));
        let own = own.filter(|event| starts.iter().chain(&stops).any(|kind| kind.is_of(event)));
        let event = match own.max_by_key(|event| event.time_ms) {
            Some(last) if starts.iter().any(|kind| kind.is_of(last)) => kind::STORE_RESTARTED
                .event(format!("store {me} started after a crash or a kill, version {version}")),
            _ => kind::STORE_STARTED.event(format!("store {me} started, version {version}")),
        };
        self.record(Event { store_id: me.get().into(), ..event });

        let Some((bootstrap, recovery)) =
            bootstrap.and_then(|it| Some((it, it.recoveries.last()?)))
        else {
            return;
        };
        let (old, new) = (&recovery.from_cluster_id, &bootstrap.cluster_id);
        // Otherwise the recovery is older than the log, and its time is unknown.
        if earlier.iter().any(|event| event.id.starts_with(&shared_id(old, ""))) {
            let store_id = recovery.survivor;
            let message = format!("cluster {old} was recovered from store {store_id} as {new}");
            let id = shared_id(new, "recovered");
            self.record(Event { id, store_id, ..kind::CLUSTER_RECOVERED.event(message) });
        }
    }

    /// Records that this store is stopping, and returns the event. Only the first call has an effect.
    fn record_stop(&self, failure: Option<&str>) -> Option<Event> {
        let event = match failure {
            None => kind::STORE_STOPPED.event(format!("store {} is shutting down", self.me)),
            Some(why) => kind::STORE_FAILED.event(format!("store {} has failed: {why}", self.me)),
        };
        let id = format!("{:016x}-stop", self.incarnation);
        self.record(Event { id: id.clone(), store_id: self.me.get().into(), ..event });
        self.history.lock().get(&id).cloned()
    }

    /// The message of a store's last failure, unless it has started since.
    pub fn last_failure(&self, store: StoreId) -> Option<String> {
        let (failures, starts) = (
            [kind::STORE_FAILED, kind::STORE_REBUILDING],
            [kind::STORE_STARTED, kind::STORE_RESTARTED],
        );
        let history = self.history.lock();
        let events = history
            .after(0)
            .map(|(_, event)| event)
            .filter(|it| it.store_id == u32::from(store.get()));
        let events =
            events.filter(|event| failures.iter().chain(&starts).any(|kind| kind.is_of(event)));
        let last = events.max_by_key(|event| event.time_ms)?;
        failures.iter().any(|kind| kind.is_of(last)).then(|| last.message.clone())
    }

    /// All events, in no particular order.
    pub fn events(&self) -> Vec<Event> {
        self.history.lock().after(0).map(|(_, event)| event.clone()).collect()
    }

    /// Writes new events to the file as they arrive. Never returns.
    pub async fn keep_saving(self: &Arc<Self>) {
        let mut has_failed = false;
        loop {
            self.changed.notified().await;
            while let Err(error) = self.save().await {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(%error, "cannot write the event log; new events stay in memory until it is writable");
                }
                tokio::time::sleep(SAVE_RETRY_INTERVAL).await;
            }
            has_failed = false;
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
    }

    /// Writes the events that the file lacks.
    pub async fn save(self: &Arc<Self>) -> io::Result<()> {
        let log = self.clone();
        blocking(move || log.file.lock().as_mut().map_or(Ok(()), |file| file.save(&log.history)))
            .await?
    }
}

/// The id of an event that several stores record. It names the cluster, because a recovery may reuse indexes and terms.
fn shared_id(cluster_id: &str, name: &str) -> String {
    format!("{cluster_id:.8}-{name}")
}
