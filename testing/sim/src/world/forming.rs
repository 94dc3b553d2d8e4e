//! Forms the cluster from stores that share one command line with `--store-id auto`.
//!
//! The stores start in any order, crash, lose their volumes and are partitioned, most often just after they have stored a
//! step. Some are not in the list. This phase checks that:
//!
//! - the volumes never hold two clusters,
//! - no store id is given to two directories,
//! - no store stops with an error,
//! - after the faults, exactly the current volumes are the voters.

use super::RunOptions;
use crate::disk::Disk;
use crate::features::{Counts, Feature};
use crate::network::sockets::{Owner, Sockets};
use crate::network::{Network, Weather};
use crate::operator::Done;
use crate::store::SimStore;
use crate::trace::Trace;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::raft::{Candidacy, MemberState};
use rdb_region::Summary;
use rdb_server::config::AUTO_STORE_ID;
use rdb_server::server::{join_client, serve_candidate};
use rdb_server::store::discovery::{Discovery, admitted_member, install};
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use uuid::Uuid;

pub(super) const NAME: &str = "one cluster forms";
const TICK_MS: u64 = 4;
const FAULTS_MS: u64 = 10_000;
const TIMEOUT_MS: u64 = 60_000;

struct Host {
    store: SimStore,
    /// The `CANDIDATE` file, and its contents at the last check.
    file: Arc<Mutex<Candidacy>>,
    seen: Candidacy,
    candidate: Option<(Owner, JoinHandle<Result<Candidacy, String>>)>,
    /// Its start time, if it is down.
    due_ms: Option<u64>,
}

struct Forming<'r> {
    hosts: Vec<Host>,
    network: Network,
    cuts: BTreeSet<(StoreId, StoreId)>,
    rng: Xoshiro256PlusPlus,
    /// Whether all but one listed volume may be lost, which can cost the quorum.
    is_reckless: bool,
    /// Whether the cluster has settled since it last lost a volume that it may count on.
    can_lose_volume: bool,
    /// The directory of each id that was assigned, by cluster.
    ids: BTreeMap<(String, u32), String>,
    trace: &'r Trace,
    counts: &'r Counts,
}

/// Leaves the stores stopped, with their ids. Returns `false` if the faults have rightly cost the quorum.
pub(super) async fn form(
    options: &RunOptions,
    stores: &mut Vec<SimStore>,
    trace: &Trace,
    counts: &Counts,
) -> Result<bool, String> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(options.seed ^ 0xf0e3);
    let network = Network::new(options.seed, trace.clone(), Vec::new());
    network
        .set_weather(Weather { slowest_us: rng.random_range(2_000..60_000), ..Weather::HEALTHY });
    let listed = Vec::from_iter(
        stores.iter().take(if stores.len() > 5 { 5 } else { 3 }).map(|it| it.address.clone()),
    );
    let replace_lost = rng.random_bool(0.5);
    let hosts = Vec::from_iter(stores.drain(..).map(|mut store| {
        store.joins(listed.clone(), false, None);
        store.is_wildcard = listed.contains(&store.address);
        store.config.lock().cluster.bootstrap_expect = Some(listed.len() as u16);
        store.config.lock().cluster.replace_lost = replace_lost;
        Host {
            store,
            file: Arc::default(),
            seen: Candidacy::default(),
            candidate: None,
            due_ms: Some(rng.random_range(0..1_000)),
        }
    }));
    let (is_reckless, cuts, ids) =
        (options.seed.is_multiple_of(4), BTreeSet::new(), BTreeMap::new());
    let mut forming = Forming {
        hosts,
        network,
        cuts,
        rng,
        is_reckless,
        can_lose_volume: true,
        ids,
        trace,
        counts,
    };
    let result = forming.run().await;
    for Host { mut store, .. } in forming.hosts {
        store.crash(&forming.network, trace, Some(usize::MAX)).await;
        store.node = store.id;
        stores.push(store);
    }
    counts.exercise(Feature::AutoIds);
    result
}

fn cluster_of(state: &Candidacy) -> Option<&String> {
    Some(&state.admission.as_ref()?.bootstrap.as_ref()?.cluster_id)
}

impl Forming<'_> {
    async fn run(&mut self) -> Result<bool, String> {
        for now_ms in (0..FAULTS_MS + TIMEOUT_MS).step_by(TICK_MS as usize) {
            for host in &mut self.hosts {
                if host.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                    host.discover(self.network.sockets(host.store.node), self.rng.random());
                }
                host.advance(&self.network, self.trace).await?;
            }
            sleep(Duration::from_millis(TICK_MS)).await;
            let changed = self.check()?;
            let volumes =
                Some(BTreeSet::from_iter(self.hosts.iter().map(|it| it.seen.store_uuid.clone())));
            let is_settled = self.hosts.iter().all(|host| host.voters() == volumes);
            self.can_lose_volume |= is_settled;
            if now_ms < FAULTS_MS {
                self.inject(changed, now_ms).await;
            } else if is_settled || (self.is_reckless && now_ms > FAULTS_MS + 5_000) {
                return Ok(is_settled);
            } else {
                self.cuts.clear();
            }
            self.network.set_cuts(self.cuts.clone());
        }
        let states =
            Vec::from_iter(self.hosts.iter().map(|it| (admitted_member(&it.seen), it.voters())));
        Err(format!("the cluster did not settle: {states:?}"))
    }

    /// Checks the volumes. Returns a host whose stored state has just changed.
    fn check(&mut self) -> Result<Option<usize>, String> {
        let mut changed = None;
        for (at, host) in
            self.hosts.iter_mut().enumerate().filter(|(_, it)| *it.file.lock() != it.seen)
        {
            (host.seen, changed) = (host.file.lock().clone(), Some(at));
            if let (Some(cluster), Some(member)) =
                (cluster_of(&host.seen), admitted_member(&host.seen))
            {
                let owner = self.ids.entry((cluster.clone(), member.store_id));
                if *owner.or_insert_with(|| host.seen.store_uuid.clone()) != host.seen.store_uuid {
                    return Err(format!("two directories have the id {}", member.store_id));
                }
            }
        }
        let clusters = BTreeSet::from_iter(self.hosts.iter().filter_map(|it| cluster_of(&it.seen)));
        if clusters.len() > 1 {
            Err(format!("a second cluster has formed: {clusters:?}"))
        } else {
            Ok(changed)
        }
    }

    async fn inject(&mut self, changed: Option<usize>, now_ms: u64) {
        let (count, once_a_second) = (self.hosts.len(), TICK_MS as f64 / 1_000.0);
        if self.rng.random_bool(once_a_second) {
            let [one, other] =
                [(); 2].map(|()| self.hosts[self.rng.random_range(0..count)].store.node);
            self.cuts.extend([(one, other), (other, one)]);
        }
        if self.rng.random_bool(once_a_second) {
            self.cuts.clear();
        }
        let at = match changed.filter(|_| self.rng.random_bool(0.25)) {
            Some(at) => at,
            None if self.rng.random_bool(once_a_second / 2.0) => self.rng.random_range(0..count),
            None => return,
        };
        let host = &mut self.hosts[at];
        host.due_ms = Some(now_ms + self.rng.random_range(0..800));
        if let Some((sockets, task)) = host.candidate.take() {
            sockets.closed.cancel();
            task.abort();
        }
        host.store.crash(&self.network, self.trace, None).await;
        if self.rng.random_bool(0.6) && self.may_wipe(at) {
            let host = &mut self.hosts[at];
            self.trace.record(format_args!("{}: volume lost", host.store.address));
            (host.file, host.seen, host.store.spool) = Default::default();
            host.store.disk = Disk::new(self.rng.random());
            self.counts.add("volumes lost");
        }
    }

    fn may_wipe(&mut self, at: usize) -> bool {
        let state = &self.hosts[at].seen;
        let (is_member, has_promised) = (state.admission.is_some(), !state.promised.is_empty());
        let mut listed = self.hosts.iter().enumerate().filter(|(_, it)| it.store.is_wildcard);
        match self.is_reckless {
            true => {
                !is_member || listed.any(|(other, it)| other != at && it.seen.admission.is_some())
            }
            // The cluster may have admitted a candidate that does not know it yet.
            false if !is_member && !has_promised && self.ids.is_empty() => true,
            false => std::mem::take(&mut self.can_lose_volume),
        }
    }
}

impl Host {
    fn discover(&mut self, sockets: Sockets, seed: u64) {
        let (mut config, address) =
            (self.store.config.lock().clone(), self.store.configured_address());
        config.store.id = AUTO_STORE_ID;
        let (file, owner, port) =
            (self.file.clone(), sockets.owner.clone(), sockets.listen(self.store.address.clone()));
        let task = async move {
            let (rng, progress) =
                (Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)), watch::Sender::default());
            let (stored, stop) = (file.lock().clone(), sockets.owner.closed.clone());
            let discovery = Discovery {
                config: &config,
                address,
                http_address: String::new(),
                send: join_client(Arc::new(sockets)),
                save: &|state| {
                    file.lock().clone_from(state);
                    Ok(())
                },
                new_uuid: &|| Uuid::from_u128(rng.lock().random()),
                progress: &progress,
            };
            tokio::select! {
                biased;
                state = discovery.run(stored) => state.map_err(|it| it.to_string()),
                () = serve_candidate(port, None, true, progress.subscribe(), stop) => Err("the port closed".to_owned()),
            }
        };
        self.candidate = Some((owner, tokio::task::spawn_local(task)));
    }

    /// Starts the store once its candidate has been admitted.
    async fn advance(&mut self, network: &Network, trace: &Trace) -> Done {
        if let Some((sockets, task)) = self.candidate.take_if(|(_, task)| task.is_finished()) {
            sockets.closed.cancel();
            let (state, store) = (task.await.map_err(|it| it.to_string())??, &mut self.store);
            store.id = admitted_member(&state)
                .and_then(|it| StoreId::new(it.store_id.into()))
                .ok_or("the admission has no id")?;
            store.config.lock().store.id = store.id.get();
            install(store.disk.engine.as_ref(), &state).map_err(|it| it.to_string())?;
            store.uuid = state.store_uuid;
            store.start_unobserved(network, trace)?;
        }
        self.store
            .failure()
            .map_or(Ok(()), |why| Err(format!("{} stopped: {why}", self.store.address)))
    }

    /// The directories that may vote, as this store sees them, once every region has them all, and as many votes as it takes.
    fn voters(&self) -> Option<BTreeSet<String>> {
        let core = &self.store.process()?.core;
        let (tables, peers) = (core.namespaces().tables(), core.manager().peers());
        let voters = tables.voters();
        let votes = voters.len().min(tables.max_voters());
        let mut members = peers.iter().map(|peer| peer.cell().with(Summary::members));
        let is_settled = tables.stores.values().all(|row| row.state() == MemberState::Up)
            && members.all(|it| {
                it.all.is_superset(&voters)
                    && it.voters.is_subset(&voters)
                    && it.voters.len() == votes
            });
        let uuid = |id| Some(tables.member(id).ok()?.member.clone()?.store_uuid);
        voters.iter().copied().map(uuid).collect::<Option<_>>().filter(|_| is_settled)
    }
}
