//! A recovery from three stores of a settled cluster, which may be done wrongly first and then redone.
//!
//! Each store's part may be killed and run again. The stores then start in any order, and at first may not reach each other.

use super::World;
use super::host::{Host, Request};
use crate::disk::Point;
use crate::trace::Trace;
use rand::RngExt;
use rand::seq::SliceRandom;
use rdb_proto::raft::SurvivorReport;
use rdb_runtime::tasks::{Blocking, Tasks};
use rdb_server::store::StartError;
use rdb_server::store::discovery::admitted_member;
use rdb_server::store::recovery::Survivor;
use rdb_storage::Committer;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// The survivors are the first hosts.
const SURVIVORS: usize = 3;

/// The contents of a survivors file.
#[derive(Clone)]
struct File {
    reports: Vec<SurvivorReport>,
    cluster_id: String,
    begun_unix_ms: u64,
}

impl World {
    pub(super) fn recover(&mut self) -> Result<(), String> {
        self.hosts.shuffle(&mut self.rng);
        self.write_and_find("before")?;
        self.run_for(2_000)?;
        self.crash_all();
        let mut reports = Vec::new();
        for host in &self.hosts[..SURVIVORS] {
            reports.extend(offline(host, None, async |it| it.describe().await)?);
        }
        let whole = self.file(&reports, 1);
        match self.rng.random_range(0..3) {
            0 => {
                let alone = [0, 1, 2].map(|at| self.file(&reports[at..=at], at as u64 + 1));
                self.recover_wrongly(&alone)?;
            }
            1 => {
                let earlier_copy = self.file(&reports[..2], 1);
                self.recover_wrongly(&[whole.clone(), earlier_copy, whole])?;
            }
            _ => {}
        }
        let file = self.file(&reports, 10);
        self.recover_and_start(&vec![file; SURVIVORS], &[])?;
        (0..SURVIVORS).try_for_each(|at| self.call(at, Request::Find("before")))?;
        self.write_and_find("after")
    }

    /// Checks that exactly one of the resulting clusters continues. Then puts the volumes back, as `--undo` does.
    fn recover_wrongly(&mut self, files: &[File]) -> Result<(), String> {
        let volumes = self.hosts[..SURVIVORS].iter().map(|host| host.copy_volume());
        let volumes = volumes.collect::<Result<Vec<_>, _>>().map_err(|it| it.to_string())?;
        self.recover_and_start(files, &["was recovered twice"])?;
        let clusters = |world: &World| {
            let running = world.hosts.iter().zip(files).filter(|(it, _)| !*it.has_stopped.lock());
            BTreeSet::from_iter(running.map(|(_, file)| &file.cluster_id)).len()
        };
        self.run_until("two recovered clusters kept running", |world| clusters(world) <= 1)?;
        self.run_for(2_000)?;
        if clusters(self) == 0 {
            return Err("every recovered cluster stopped".to_owned());
        }
        self.tally.rivals += self.hosts.iter().filter(|it| *it.has_stopped.lock()).count() as u64;
        self.crash_all();
        self.hosts.iter().zip(volumes).for_each(|(host, volume)| host.disk.lock().0 = volume);
        Ok(())
    }

    fn recover_and_start(
        &mut self,
        files: &[File],
        allowed_endings: &'static [&'static str],
    ) -> Result<(), String> {
        let mut survivors = self.hosts[..SURVIVORS].to_vec();
        for (host, file) in survivors.iter().zip(files) {
            *host.allowed_endings.lock() = allowed_endings;
            let point = Point::ALL[self.rng.random_range(0..Point::ALL.len())];
            if recover_store(host, file, Some((point, self.rng.random_range(0..8))))?.is_none() {
                self.tally.interrupted_recoveries += 1;
                recover_store(host, file, None)?;
            }
        }
        survivors.shuffle(&mut self.rng);
        let pairs = [[0, 1], [0, 2], [1, 2]].map(|pair| pair.map(|at| survivors[at].name.clone()));
        for [one, other] in pairs.clone() {
            if self.rng.random_bool(0.5) {
                self.sim.partition(one, other);
            }
        }
        for host in &survivors {
            self.sim.bounce(host.name.clone());
            let pause_ms = 1 << self.rng.random_range(0..13);
            self.run_for(pause_ms)?;
        }
        pairs.into_iter().for_each(|[one, other]| self.sim.repair(one, other));
        Ok(())
    }

    fn file(&mut self, reports: &[SurvivorReport], begun_unix_ms: u64) -> File {
        let cluster_id = Uuid::from_u128(self.rng.random()).to_string();
        File { reports: reports.to_vec(), cluster_id, begun_unix_ms }
    }

    fn write_and_find(&mut self, key: &'static str) -> Result<(), String> {
        self.call(0, Request::Put(key))?;
        (0..SURVIVORS).try_for_each(|at| self.call(at, Request::Find(key)))
    }

    fn call(&mut self, at: usize, request: Request) -> Result<(), String> {
        let host = self.hosts[at].clone();
        *host.request.lock() = Some(request);
        let failure = format!("{request:?} kept failing on {}", host.name);
        self.run_until(&failure, |_| host.request.lock().is_none())
    }

    fn crash_all(&mut self) {
        for host in &self.hosts {
            self.sim.crash(host.name.clone());
            host.crash();
        }
    }
}

fn recover_store(
    host: &Host,
    file: &File,
    stop_at: Option<(Point, u32)>,
) -> Result<Option<()>, String> {
    let File { reports, cluster_id, begun_unix_ms } = file.clone();
    offline(host, stop_at, async |survivor| {
        if survivor.describe().await?.cluster_id == cluster_id {
            return Ok(());
        }
        let plan = survivor.plan(reports)?;
        survivor.recover(&plan, cluster_id, begun_unix_ms, "interrupted", || Ok(())).await
    })
}

/// Runs a command on the volume of a stopped store. The power fails when it ends, or at `stop_at`, which gives `None`.
fn offline<T>(
    host: &Host,
    stop_at: Option<(Point, u32)>,
    command: impl AsyncFnOnce(Survivor) -> Result<T, StartError>,
) -> Result<Option<T>, String> {
    let id = admitted_member(&host.state.lock()).and_then(|it| StoreId::new(it.store_id.into()));
    let (me, (disk, spool)) = (id.ok_or("the store has no id")?, host.disk.lock().clone());
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let tasks = Tasks::new(0, Blocking::Inline);
    disk.configure(|it| it.stop_at = stop_at);
    let result = runtime.map_err(|it| it.to_string())?.block_on(tasks.enter(async {
        let (engine, power) = (disk.engine.clone(), CancellationToken::new());
        let (committer, driver) = Committer::manual(engine.clone(), Box::new(|_| ()));
        let switch = power.clone();
        tasks.spawn(disk.clone().drive(me, driver, Trace::new(false), move |_| switch.cancel()));
        power.run_until_cancelled(command(Survivor { me, engine, committer, spool })).await
    }));
    disk.configure(|it| it.stop_at = None);
    host.crash();
    result.transpose().map_err(|error| format!("{}: {error}", host.name))
}
