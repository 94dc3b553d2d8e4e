//! A recovery from three stores, which may be done wrongly first and then redone.
//!
//! Each store's part may be killed and run again. The stores then start in any order, and at first may not reach each other.
//! A recovery rewrites the logs, so the observers do not run.

use super::{KEYS, World, get};
use crate::client_network::ClientNetwork;
use crate::disk::Point;
use crate::features::{Counts, Feature};
use crate::network::Network;
use crate::operator::{Done, eventually};
use crate::plan::Keep;
use crate::store::SimStore;
use crate::trace::Trace;
use crate::workload::audit::{call_with_retries, failed_at};
use crate::workload::requests;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rdb_proto::raft::SurvivorReport;
use rdb_runtime::tasks::{Blocking, Tasks};
use rdb_server::store::StartError;
use rdb_server::store::recovery::Survivor;
use rdb_storage::Committer;
use rdb_types::Mode;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

const NAME: &str = "a recovery leaves one cluster";
const TIMEOUT: Duration = Duration::from_secs(60);
const NAMESPACES: [(&str, Mode); 2] = [("saved", Mode::Strong), ("saved-eventual", Mode::Eventual)];

/// The contents of a survivors file.
#[derive(Clone)]
struct File {
    reports: Vec<SurvivorReport>,
    cluster_id: String,
    begun_unix_ms: u64,
}

struct Recovery {
    survivors: Vec<SimStore>,
    network: Network,
    net: ClientNetwork,
    rng: Xoshiro256PlusPlus,
    trace: Trace,
    counts: Counts,
}

impl World {
    pub(super) async fn recover(&mut self) -> Option<()> {
        let (mut rng, mut ids) =
            (Xoshiro256PlusPlus::seed_from_u64(self.options.seed ^ 0x4ec0), self.ids());
        for (name, mode) in NAMESPACES {
            self.create(name, mode).await?;
        }
        self.during(sleep(Duration::from_secs(2))).await?;
        let holders = [self.holders(NAMESPACES[0].0)?.0, self.holders(NAMESPACES[1].0)?.0];
        ids.shuffle(&mut rng);
        while !holders.iter().all(|stores| ids[..3].iter().any(|it| stores.contains(it))) {
            ids.shuffle(&mut rng);
        }
        let names = Vec::from_iter(
            self.operator
                .tables()
                .namespaces
                .values()
                .filter(|it| !it.deleted)
                .map(|it| it.name.clone()),
        );
        for id in &ids {
            self.crash(*id, Keep::Some, Duration::ZERO).await;
        }
        let mut recovery = Recovery {
            survivors: ids[..3].iter().filter_map(|id| self.stores.remove(id)).collect(),
            network: self.network.clone(),
            net: self.client_net.clone(),
            rng,
            trace: self.trace.clone(),
            counts: self.counts.clone(),
        };
        self.findings.check(NAME, recovery.run(&names).await);
        self.stores.extend(recovery.survivors.into_iter().map(|it| (it.id, it)));
        self.counts.exercise(Feature::Recovery);
        Some(())
    }
}

impl Recovery {
    async fn run(&mut self, names: &[String]) -> Done {
        let mut reports = Vec::new();
        for store in &self.survivors {
            reports.extend(offline(store, None, async |it| it.describe().await).await?);
        }
        let whole = self.file(&reports, 1);
        let mistake = match self.rng.random_range(0..3) {
            0 => Some([0, 1, 2].map(|at| self.file(&reports[at..=at], at as u64 + 1))),
            1 => Some([whole.clone(), self.file(&reports[..2], 1), whole]),
            _ => None,
        };
        if let Some(files) = mistake {
            self.recover_wrongly(&files).await?;
        }
        let file = self.file(&reports, 10);
        self.recover_and_start(&[file.clone(), file.clone(), file]).await?;
        let give_up = Instant::now() + TIMEOUT;
        for store in self.survivors.iter().map(|it| it.id) {
            for (name, _) in NAMESPACES {
                let read =
                    call_with_retries(&self.net, store, give_up, || get(name, KEYS[0])).await;
                read.map_err(failed_at(store, name))?
                    .found
                    .then_some(())
                    .ok_or(format!("store {store} lacks a key of {name}"))?;
            }
            for name in names {
                // A quota may reject a put, but no delete.
                let request = || {
                    requests::delete(rdb_proto::kv::DeleteRequest {
                        namespace: name.clone(),
                        key: KEYS[1].into(),
                        ..Default::default()
                    })
                };
                call_with_retries(&self.net, store, give_up, request)
                    .await
                    .map_err(failed_at(store, name))?;
            }
        }
        self.survivors.iter().find_map(SimStore::failure).map_or(Ok(()), Err)
    }

    /// Checks that exactly one of the resulting clusters continues. Then puts the volumes back, as `--undo` does.
    async fn recover_wrongly(&mut self, files: &[File; 3]) -> Done {
        let volumes = self
            .survivors
            .iter()
            .map(|it| it.disk.copy())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|it| it.to_string())?;
        self.recover_and_start(files).await?;
        let is_one = async || {
            let running = self.survivors.iter().zip(files).filter(|(it, _)| it.failure().is_none());
            let count = BTreeSet::from_iter(running.map(|(_, file)| &file.cluster_id)).len();
            (count == 1).then_some(()).ok_or(format!("{count} recovered clusters run"))
        };
        eventually(TIMEOUT, is_one).await?;
        sleep(Duration::from_secs(2)).await;
        is_one().await?;
        for (store, volume) in self.survivors.iter_mut().zip(volumes) {
            store
                .failure()
                .filter(|why| !why.contains("was recovered twice"))
                .map_or(Ok(()), Err)?;
            store.crash(&self.network, &self.trace, None).await;
            store.disk = volume;
        }
        self.counts.add("recoveries redone");
        Ok(())
    }

    async fn recover_and_start(&mut self, files: &[File; 3]) -> Done {
        for (store, file) in self.survivors.iter().zip(files) {
            let point = Point::ALL[self.rng.random_range(0..Point::ALL.len())];
            if recover_store(store, file, Some((point, self.rng.random_range(0..8))))
                .await?
                .is_none()
            {
                self.counts.add("recoveries killed");
                recover_store(store, file, None).await?;
            }
        }
        let pairs = [[0, 1], [0, 2], [1, 2]].map(|pair| pair.map(|at| self.survivors[at].id));
        let cut = pairs.into_iter().filter(|_| self.rng.random_bool(0.5));
        self.network.set_cuts(cut.flat_map(|[one, other]| [(one, other), (other, one)]).collect());
        let mut order = Vec::from_iter(&mut self.survivors);
        order.shuffle(&mut self.rng);
        for store in order {
            store.config.lock().cluster.peers.clear();
            self.net.open(store.id, store.start_unobserved(&self.network, &self.trace)?);
            sleep(Duration::from_millis(1 << self.rng.random_range(0..13))).await;
        }
        self.network.set_cuts(BTreeSet::new());
        Ok(())
    }

    fn file(&mut self, reports: &[SurvivorReport], begun_unix_ms: u64) -> File {
        let cluster_id = Uuid::from_u128(self.rng.random()).to_string();
        File { reports: reports.to_vec(), cluster_id, begun_unix_ms }
    }
}

async fn recover_store(
    store: &SimStore,
    file: &File,
    stop_at: Option<(Point, u32)>,
) -> Result<Option<()>, String> {
    let File { reports, cluster_id, begun_unix_ms } = file.clone();
    let recover = async |survivor: Survivor| {
        if survivor.describe().await?.cluster_id == cluster_id {
            return Ok(());
        }
        let plan = survivor.plan(reports)?;
        survivor.recover(&plan, cluster_id, begun_unix_ms, "interrupted", || Ok(())).await
    };
    offline(store, stop_at, recover).await
}

/// Runs a command on the volume of a stopped store. The power fails when it ends, or at `stop_at`, which gives `None`.
async fn offline<T>(
    store: &SimStore,
    stop_at: Option<(Point, u32)>,
    command: impl AsyncFnOnce(Survivor) -> Result<T, StartError>,
) -> Result<Option<T>, String> {
    let (me, disk, tasks) = (store.id, &store.disk, Tasks::new(0, Blocking::Inline));
    disk.configure(|it| it.stop_at = stop_at);
    let (engine, power) = (disk.engine.clone(), CancellationToken::new());
    let ((committer, driver), switch) =
        (Committer::manual(engine.clone(), Box::new(|_| ())), power.clone());
    tasks.spawn(disk.clone().drive(me, driver, Trace::new(false), move |_| switch.cancel()));
    let survivor = Survivor { me, engine, committer, spool: store.spool.clone() };
    let result = tasks.enter(power.run_until_cancelled(command(survivor))).await;
    tasks.abort_all();
    disk.configure(|it| it.stop_at = None);
    disk.crash(disk.some_unsynced());
    result.transpose().map_err(|error| format!("store {me}: {error}"))
}
