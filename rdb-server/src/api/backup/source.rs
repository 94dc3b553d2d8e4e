//! Supplies namespaces from this store's replicas to a backup, which this store or another one coordinates.
//!
//! # Invariants
//!
//! - All pages of a session come from one storage view. It outlives a split, move or deletion of its replicas.
//! - A session ends, and releases its view, [`IDLE_TIMEOUT`] after its last step.

mod changes;

use super::export::interleave;
use super::records::{Reader, next_page};
use crate::api::walk::{MergedWalk, Walk};
use crate::region::{Cut, Region, Snapshot, Waits};
use crate::router::{PageTimeout, Pages, Router};
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use rdb_proto::kv;
use rdb_proto::raft::backup_reply::Pinned;
use rdb_proto::raft::backup_step::{Open, Report, Step};
use rdb_proto::raft::{BackupReply, BackupStep, NamespaceRow};
use rdb_region::layout;
use rdb_region::meta::shards;
use rdb_region::sharding::overlap;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{NamespaceId, Reason, StoreId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_SESSIONS: usize = 128;
const QUEUED_STEPS: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

type Request = (Step, Instant, oneshot::Sender<Result<BackupReply, Error>>);

/// The backups that this store supplies, by coordinator and id.
#[derive(Default)]
pub(in crate::api) struct Sessions(Mutex<BTreeMap<(StoreId, u64), mpsc::Sender<Request>>>);

impl Sessions {
    /// Queues a step before it returns.
    pub(in crate::api) fn serve(
        &self,
        router: &Router,
        from: StoreId,
        BackupStep { id, step }: BackupStep,
        deadline: Instant,
    ) -> impl Future<Output = Result<BackupReply, Error>> + use<> {
        let (reply, answer) = oneshot::channel();
        let mut sessions = self.0.lock();
        match step {
            Some(Step::Close(_)) | None => {
                sessions.remove(&(from, id));
                drop(reply.send(Ok(BackupReply::default())));
            }
            Some(Step::MarkForMs(keep_ms)) => {
                let regions = router.regions().clone();
                router.regions().context().tasks.spawn(async move {
                    let marked = regions.mark_and_label(id, Duration::from_millis(keep_ms)).await;
                    drop(reply.send(marked.map(|()| BackupReply::default())));
                });
            }
            Some(Step::Open(open)) => {
                sessions.retain(|_, session| !session.is_closed());
                if sessions.len() < MAX_SESSIONS {
                    let (session, requests) = mpsc::channel(QUEUED_STEPS);
                    drop(session.try_send((Step::Open(open), deadline, reply)));
                    sessions.insert((from, id), session);
                    let context = router.regions().context();
                    let is_remote = from != context.me;
                    context.tasks.spawn(Session::new(router.clone(), is_remote).run(requests));
                } else {
                    let text = "too many backups are reading from this store; try again later";
                    let error = Error::new(Reason::Overloaded, text).with("limit", MAX_SESSIONS);
                    drop(reply.send(Err(error)));
                }
            }
            Some(step) => {
                if let Some(session) = sessions.get(&(from, id)) {
                    drop(session.try_send((step, deadline, reply)));
                }
            }
        }
        async move { answer.await.unwrap_or_else(|_| Err(ended())) }
    }
}

fn ended() -> Error {
    let text = "a store no longer has its snapshot, because it restarted or was cut off; try again";
    Error::new(Reason::NotReady, text)
}

struct Session {
    router: Router,
    is_remote: bool,
    /// Each with its regions, in key order.
    namespaces: Vec<(NamespaceRow, Option<Region>)>,
    is_stale: bool,
    skips_restoring: bool,
    export_prefix: Option<Bytes>,
    /// Set for the point of an archive.
    point: Option<changes::Point>,
    pinned: Option<(Cut, Pages<BackupReply>)>,
    pages_read: u64,
    /// Kept for a coordinator whose connection broke.
    last_page: Option<BackupReply>,
}

impl Session {
    fn new(router: Router, is_remote: bool) -> Session {
        Session {
            router,
            is_remote,
            namespaces: Vec::new(),
            is_stale: false,
            skips_restoring: false,
            export_prefix: None,
            point: None,
            pinned: None,
            pages_read: 0,
            last_page: None,
        }
    }

    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        while let Ok(Some((step, deadline, reply))) = timeout(IDLE_TIMEOUT, requests.recv()).await {
            let result = match step {
                Step::Open(open) => self.open(open, deadline).await,
                Step::Pin(_) => self.pin(deadline).await,
                Step::Confirm(_) => self.confirm(deadline).await,
                Step::Read(number) => self.read(number).await,
                Step::KeepAlive(_) | Step::Close(_) | Step::MarkForMs(_) => {
                    Ok(BackupReply::default())
                }
            };
            let has_failed = result.is_err();
            // The coordinator may have given up.
            drop(reply.send(result));
            if has_failed {
                return;
            }
        }
    }

    async fn open(&mut self, open: Open, deadline: Instant) -> Result<BackupReply, Error> {
        (self.is_stale, self.skips_restoring) = (open.stale, open.skips_restoring);
        self.export_prefix = open.export_prefix;
        for row in open.namespaces {
            let region = match self.router.regions().holding(&row) {
                Err(_) if open.changes.is_some() => None,
                region => Some(region?),
            };
            self.namespaces.push((row, region));
        }
        if let Some(changes) = open.changes {
            self.point = Some(changes::Point::mark(self.router.regions(), changes).await?);
        }
        let regions = self.regions_to_wait_for(|_| true);
        try_join_all(regions.iter().map(|region| region.barrier(deadline))).await?;
        let by_id = BTreeMap::from_iter(self.namespaces.iter().map(|(row, it)| (row.id, it)));
        for report in &open.reports {
            let region = report.namespace.as_ref().and_then(|it| by_id.get(&it.namespace_id));
            if let Some(Some(region)) = region {
                catch_up(region, report, deadline).await?;
            }
        }
        Ok(BackupReply::default())
    }

    fn regions_to_wait_for(&self, is_wanted: impl Fn(&NamespaceRow) -> bool) -> Vec<Region> {
        let wanted = self.namespaces.iter().filter(|(row, _)| !self.is_stale && is_wanted(row));
        let regions = wanted.flat_map(|(_, region)| region);
        BTreeMap::from_iter(regions.map(|it| (it.id(), it.clone()))).into_values().collect()
    }

    async fn pin(&mut self, deadline: Instant) -> Result<BackupReply, Error> {
        let strong = self.regions_to_wait_for(|row| row.mode() == kv::Mode::Strong);
        let cut = Cut::of(strong, deadline).await?;
        if let Some(point) = self.point.take() {
            let (regions, shards) = (self.router.regions(), std::mem::take(&mut self.namespaces));
            let (changes, readers) = point.pin(regions, &shards).await?;
            self.start_reading(cut, readers)?;
            return Ok(BackupReply { changes, ..BackupReply::default() });
        }
        // The barriers are done.
        let mut options = kv::ReadOptions::default();
        options.set_consistency(kv::Consistency::Stale);
        let mut namespaces = std::mem::take(&mut self.namespaces);
        namespaces.retain(|(row, region)| {
            let mut states = region.iter().filter_map(|it| it.namespace(NamespaceId(row.id)));
            !(self.skips_restoring && states.any(|state| state.is_restoring()))
        });
        let (mut all, mut waits) = (Vec::new(), Waits::until(deadline));
        let wanted = KeyRange::prefix(self.export_prefix.as_deref().unwrap_or_default());
        let keys_of = |row: &NamespaceRow| overlap(&wanted, &shards::range(row));
        for (row, region) in &namespaces {
            let keys = layout::global_range(NamespaceId(row.id), &keys_of(row));
            // A stale backup saves what a survivor has, even if it has missed a switch.
            let saves_any = self.is_stale && self.export_prefix.is_none();
            let settled_attempt = if saves_any { 0 } else { row.settled_attempt };
            let row = &NamespaceRow { settled_attempt, ..row.clone() };
            let region = region.as_ref().ok_or_else(Error::joining)?;
            let part = region.scan(self.router.regions(), row, keys, &options, &mut waits).await?;
            all.push((NamespaceId(row.id), Ok(part)));
        }
        let snapshots = Snapshot::take_each(all).into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut pinned = Vec::new();
        for ((row, region), snapshot) in namespaces.iter().zip(&snapshots) {
            region.iter().try_for_each(|region| region.check_still_holds(row))?;
            pinned.push(Pinned {
                namespace_id: row.id,
                revision: region.as_ref().map_or(0, Region::revision),
                has_collections: snapshot.has_collections()?,
            });
        }
        let (mut snapshots, mut readers) = (snapshots.into_iter(), VecDeque::new());
        for shards in namespaces
            .chunk_by(|one, next| self.export_prefix.is_some() && interleave(&one.0, &next.0))
        {
            let keys = shards.iter().map(|(row, _)| keys_of(row)).zip(snapshots.by_ref());
            if self.export_prefix.is_some() {
                let walks = keys.map(|(keys, snapshot)| Walk::new(snapshot, keys));
                readers.push_back(Reader::Export(MergedWalk::new(walks.collect())));
                continue;
            }
            readers.extend(keys.map(|(keys, snapshot)| {
                let records = snapshot.live_records(snapshot.shard(&keys));
                let lead = snapshot.clock_lead();
                Reader::Backup(snapshot, records.with_clock_lead(lead))
            }));
        }
        self.start_reading(cut, readers)?;
        Ok(BackupReply { pinned, ..BackupReply::default() })
    }

    fn start_reading(&mut self, cut: Cut, mut readers: VecDeque<Reader>) -> Result<(), Error> {
        // This store's turn may come hours later. The end of the session ends the stream.
        let timeout = PageTimeout(Duration::MAX);
        self.pinned = Some((cut, self.router.stream(move || next_page(&mut readers), timeout)?));
        Ok(())
    }

    async fn confirm(&mut self, deadline: Instant) -> Result<BackupReply, Error> {
        let (cut, _) = self.pinned.as_mut().ok_or_else(ended)?;
        Ok(BackupReply { is_confirmed: cut.confirm(deadline).await?, ..BackupReply::default() })
    }

    async fn read(&mut self, number: u64) -> Result<BackupReply, Error> {
        if number != self.pages_read + 1 {
            return self.last_page.clone().filter(|_| number == self.pages_read).ok_or_else(ended);
        }
        let (_, pages) = self.pinned.as_mut().ok_or_else(ended)?;
        let page = pages.next().await.ok_or_else(ended)??;
        self.pages_read = number;
        self.last_page = self.is_remote.then(|| page.clone());
        Ok(page)
    }
}

/// Waits until this replica has the eventual writes that another one reported.
async fn catch_up(region: &Region, report: &Report, deadline: Instant) -> Result<(), Error> {
    while report.namespace.as_ref().is_some_and(|it| region.lacks_writes_of(it)) {
        // The error must reach the coordinator before the deadline does.
        if Instant::now() + POLL_INTERVAL * 5 >= deadline {
            let text = format!(
                "this store has not received all eventual writes of store {} yet; check the lag with `flaredb status`, or allow a longer timeout",
                report.store_id
            );
            return Err(Error::new(Reason::StaleReplica, text).with("region", region.id()));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
