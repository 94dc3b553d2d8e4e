//! Shares scripts and `SCAN` cursors between the stores, so that a client can use them on any.
//!
//! Both are kept in memory only, and need no quorum. A store passes a new entry on, so that it outlives that store, and
//! asks the others for an entry that it lacks.

mod cursors;

use crate::Redis;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rdb_types::ShardSet;

use crate::jobs::Job;
use rdb_proto::raft::cache_entries::Script;
use rdb_proto::raft::{CacheEntries, ScanCursor, ShareCaches};
use rdb_redis::cursors::{MAX_OPEN, recognize};
use rdb_redis::script_cache::{Retention, Scripts};
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(1);
/// How long `SCRIPT` waits for the other stores. Clients load scripts when they reconnect, and a store is often down then.
const PUSH_WAIT: Duration = Duration::from_millis(250);
/// A reply takes no more scripts once it has this size.
const REPLY_BYTES: usize = 512 << 10;
/// The number of other stores that get each cursor.
const CURSOR_COPIES: usize = 2;
/// The first and the longest pause between attempts to copy the other stores' scripts.
const COPY_PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(30)];

#[derive(Default)]
pub(crate) struct Caches {
    pub(crate) scripts: Scripts,
    cursors: Mutex<cursors::Cursors>,
}

fn to_wire((source, retention): (Bytes, Retention)) -> Script {
    let kept_for = if let Retention::Kept(owner) = retention { Some(owner) } else { None };
    Script { source, kept_for }
}

impl Redis {
    /// Serves another store's request.
    pub fn serve_caches(&self, request: ShareCaches) -> CacheEntries {
        let Caches { scripts, cursors } = &self.caches;
        if request.flush_scripts {
            scripts.flush();
        }
        self.adopt(request.add.unwrap_or_default());
        let listed = request.scripts_after.iter().flat_map(|after| scripts.digests_after(after));
        let found = listed
            .map(Bytes::from)
            .chain(request.wanted_scripts)
            .filter_map(|it| scripts.entry(&it))
            .map(to_wire);
        let mut bytes = 0;
        let fits = |Script { source, .. }: &Script| {
            bytes += source.len();
            bytes - source.len() < REPLY_BYTES
        };
        CacheEntries {
            scripts: found.take_while(fits).collect(),
            cursor: cursors.lock().get(request.wanted_cursor, Instant::now()),
        }
    }

    /// Returns the digest of the last script.
    fn adopt(&self, entries: CacheEntries) -> Option<String> {
        if let Some(cursor) = entries.cursor {
            self.caches.cursors.lock().add(cursor, Instant::now());
        }
        entries.scripts.iter().fold(None, |_, script| {
            let retention = script.kept_for.map_or(Retention::Evictable, Retention::Kept);
            self.caches.scripts.adopt(&script.source, retention)
        })
    }

    fn ask_others(
        &self,
        request: &ShareCaches,
    ) -> FuturesUnordered<BoxFuture<'static, Option<CacheEntries>>> {
        self.control
            .other_stores()
            .into_iter()
            .map(|it| self.control.share_caches(it, request.clone(), TIMEOUT))
            .collect()
    }

    /// Adds a script to the other stores, or with `None` removes all of theirs.
    pub(crate) async fn push_script(&self, source: Option<(Bytes, Retention)>) {
        let flush_scripts = source.is_none();
        let script = source.map(to_wire);
        let add = script.map(|it| CacheEntries { scripts: vec![it], cursor: None });
        let replies = self.ask_others(&ShareCaches { flush_scripts, add, ..Default::default() });
        let wait = if flush_scripts { TIMEOUT } else { PUSH_WAIT };
        let _ = timeout(wait, self.tasks.spawn(replies.count())).await; // a store that lacks a script asks for it
    }

    /// Whether this is the digest of a script that only another store may have.
    pub(crate) fn lacks_script(&self, digest: &[u8]) -> bool {
        digest.len() == 40 && self.caches.scripts.find(digest).is_none()
    }

    /// Fetches the scripts that this store lacks, if another has them.
    pub(crate) async fn fetch_scripts(&self, mut digests: Vec<Bytes>) {
        digests.sort_unstable();
        digests.dedup();
        let mut before = usize::MAX;
        loop {
            digests.retain(|it| self.lacks_script(it));
            if digests.is_empty() || std::mem::replace(&mut before, digests.len()) == digests.len()
            {
                return;
            }
            self.fetch(ShareCaches { wanted_scripts: digests.clone(), ..Default::default() }).await;
        }
    }

    /// Adopts the first reply that has any entry.
    async fn fetch(&self, request: ShareCaches) {
        let mut replies = self.ask_others(&request);
        while let Some(reply) = replies.next().await {
            if let Some(entries) = reply.filter(|it| *it != CacheEntries::default()) {
                self.adopt(entries);
                return;
            }
        }
    }

    /// Copies the scripts of each other store once, so that they outlast a rolling restart. Never returns.
    pub async fn copy_scripts(self: Arc<Self>) {
        let (mut copied, started) = (BTreeSet::new(), Instant::now());
        loop {
            let stores = self.control.other_stores().into_iter().filter(|it| !copied.contains(it));
            let done = futures::future::join_all(stores.map(|it| self.copy_scripts_of(it))).await;
            copied.extend(done.into_iter().flatten());
            sleep((started.elapsed() / 20).clamp(COPY_PAUSES[0], COPY_PAUSES[1])).await;
        }
    }

    /// Returns the store if it has succeeded.
    async fn copy_scripts_of(&self, store: StoreId) -> Option<StoreId> {
        let mut scripts_after = Some(String::new());
        while scripts_after.is_some() {
            let request = ShareCaches { scripts_after, ..Default::default() };
            scripts_after = self.adopt(self.control.share_caches(store, request, TIMEOUT).await?);
        }
        Some(store)
    }

    /// Stores the key at which a cursor continues.
    pub(crate) fn save_cursor(
        &self,
        (id, key): (u64, Bytes),
        previous: u64,
        (namespace, shards): (&str, ShardSet),
    ) {
        let cursor = Some(ScanCursor {
            id,
            namespace: namespace.to_owned(),
            key,
            previous,
            shards: shards.encode(),
        });
        let (entries, mut others) =
            (CacheEntries { scripts: Vec::new(), cursor }, self.control.other_stores());
        others.sort_by_key(|store| *store < self.store_id);
        for store in others.into_iter().take(CURSOR_COPIES) {
            let request = ShareCaches { add: Some(entries.clone()), ..Default::default() };
            self.tasks.spawn(self.control.share_caches(store, request, TIMEOUT));
        }
        self.adopt(entries);
    }

    /// Finds a cursor of any store.
    pub(crate) async fn resume_cursor(&self, id: u64, namespace: &str) -> Option<ScanCursor> {
        if self.known_cursor(id, namespace).is_none() {
            self.fetch(ShareCaches { wanted_cursor: id, ..Default::default() }).await;
        }
        self.known_cursor(id, namespace)
    }

    pub(crate) fn known_cursor(&self, id: u64, namespace: &str) -> Option<ScanCursor> {
        self.caches.cursors.lock().get(id, Instant::now()).filter(|it| it.namespace == namespace)
    }

    /// Fetches the cursors among a job's arguments. It cannot wait for another store while it runs.
    pub(crate) async fn fetch_cursors(&self, job: &Job, namespace: &str) {
        let scans = job.commands.iter().filter(|(it, _)| it.is_script() || it.name == "scan");
        let ids = BTreeSet::from_iter(
            scans.flat_map(|(_, args)| args).filter_map(|it| recognize(it)).take(MAX_OPEN),
        );
        if !ids.is_empty() {
            futures::future::join_all(ids.into_iter().map(|id| self.resume_cursor(id, namespace)))
                .await;
        }
    }
}
