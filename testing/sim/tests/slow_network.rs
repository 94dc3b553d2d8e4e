//! Tests clusters with default timers on slow and pausing networks, on simulated time.

mod bounded;
mod disks;
mod large;
mod left_out;
mod machines;
mod partial;
mod races;
mod retries;
mod sleeping;

use bytes::Bytes;
use futures::future::join_all;
use rdb_proto::convert::mode_to_wire;
use rdb_proto::kv::{GetRequest, PutRequest};
use rdb_proto::raft::SetTarget;
use rdb_raft::transport::Lane;
use rdb_server::api::{ApiResult, Caller, RequestContext};
use rdb_server::config::{Config, NamespaceConfig};
use rdb_server::peer::Peer;
use rdb_sim::network::{Network, Weather};
use rdb_sim::{
    bugs::Bugs, client_network::ClientNetwork, clock::MachineClock, crash_trigger::CrashTrigger,
    invariants::Findings, store::SimStore, switch_observer::SwitchObserver, trace::Trace,
};
use rdb_types::{Mode, NamespaceId, RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const DATA: RegionId = RegionId(2);
/// An eventual namespace, the one after `default`.
const CART: (&str, NamespaceId) = ("cart", NamespaceId(2));

struct Cluster {
    stores: Vec<SimStore>,
    network: Network,
    switches: SwitchObserver,
}

impl Cluster {
    /// Bootstraps a cluster whose round trips take between 90% and 100% of `round_trip_ms`.
    async fn start(seed: u64, size: u16, round_trip_ms: u64) -> Cluster {
        Cluster::start_with(seed, size, round_trip_ms, |_| {}).await
    }

    async fn start_with(
        seed: u64,
        size: u16,
        round_trip_ms: u64,
        configure: fn(&mut Config),
    ) -> Cluster {
        let trace = Trace::new(false);
        let network = Network::new(seed, trace.clone(), Vec::new());
        tokio::spawn(network.clone().run());
        let trigger = Arc::new(CrashTrigger::new(ClientNetwork::new(seed)));
        let switches = SwitchObserver::new(Findings::default(), trace.clone(), trigger);
        let mut cluster = Cluster { stores: Vec::new(), network, switches };
        cluster.set_round_trip(round_trip_ms);
        let peers = (1..=size).map(|id| (id, rdb_sim::network::sockets::address(id))).collect();
        for id in 1..=u64::from(size) {
            let (store, clock) = (StoreId::new(id).unwrap(), MachineClock::new(Instant::now()));
            let mut store = SimStore::new(store, seed * 10 + id, clock, &peers, |config| {
                let eventual =
                    NamespaceConfig { mode: Some(Mode::Eventual), ..NamespaceConfig::default() };
                config.namespaces.insert(CART.0.to_owned(), eventual);
                configure(config);
            });
            store.defers_rows = false;
            cluster.stores.push(store);
            cluster.launch(cluster.stores.len() - 1);
        }
        until("the namespaces exist", || cluster.all_in_mode(Mode::Eventual)).await;
        cluster.leader().await;
        cluster
    }

    fn launch(&mut self, store: usize) {
        let (trace, (ended, _)) = (Trace::new(false), tokio::sync::mpsc::channel(1));
        self.stores[store]
            .start(&self.network, &Bugs::new(None), &[&self.switches], &trace, &ended)
            .unwrap();
    }

    fn set_round_trip(&self, ms: u64) {
        self.network.set_weather(Weather {
            fastest_us: ms * 450,
            slowest_us: ms * 500,
            ..Weather::HEALTHY
        });
    }

    fn peers(&self, region: RegionId) -> impl Iterator<Item = Option<Arc<Peer>>> {
        let processes = self.stores.iter().filter_map(SimStore::process);
        processes.map(move |process| process.core.manager().peer(region))
    }

    /// Whether every replica has [`CART`] in this mode.
    fn all_in_mode(&self, mode: Mode) -> bool {
        let mode_at = |peer: Arc<Peer>| {
            let cell = peer.cell();
            cell.with(|summary| summary.namespaces.get(&CART.1).map(|state| state.mode))
        };
        self.peers(DATA).all(|peer| peer.and_then(mode_at) == Some(mode))
    }

    /// The term of every replica of both regions.
    fn terms(&self) -> Vec<u64> {
        let peers = self.peers(RegionId::META).chain(self.peers(DATA));
        peers.map(|peer| peer.unwrap().position().term).collect()
    }

    /// Waits until all running stores follow one of them, and returns its index.
    async fn leader(&self) -> usize {
        let agreed = || {
            let mut leaders = self.peers(DATA).map(|peer| peer?.quorum().leader());
            let first = leaders.next()??;
            let index = usize::from(first.get()) - 1;
            self.stores[index].process()?;
            leaders.all(|leader| leader == Some(first)).then_some(index)
        };
        until("a leader is elected", || agreed().is_some()).await;
        agreed().unwrap()
    }

    /// Writes without a request id, so that no layer can hide a failure by retrying.
    async fn put(&self, store: usize, namespace: &str, key: &str) -> ApiResult<()> {
        let process = self.stores[store].process().unwrap();
        let request = PutRequest {
            namespace: namespace.to_owned(),
            key: key.to_owned().into(),
            value: Bytes::from_static(b"value"),
            ..PutRequest::default()
        };
        let context = RequestContext::new(Caller::Local, None);
        let put = process.api.keys.put(&context, request);
        process.tasks.enter(put).await.map(drop)
    }

    async fn finds(&self, store: usize, namespace: &str, key: &str) -> bool {
        let process = self.stores[store].process().unwrap();
        let request =
            GetRequest { namespace: namespace.to_owned(), key: key.to_owned().into(), read: None };
        let context = RequestContext::new(Caller::Local, None);
        let get = process.api.keys.get(&context, request);
        process.tasks.enter(get).await.unwrap().found
    }

    /// Writes at every store for some time, and reads each write back at the next store.
    async fn work(&self, seconds: u64) {
        let (start, size) = (Instant::now(), self.stores.len());
        let client = async |store: usize| {
            while start.elapsed().as_secs() < seconds {
                let key = format!("{store}-{:?}", start.elapsed());
                self.put(store, "default", &key).await.unwrap();
                assert!(self.finds((store + 1) % size, "default", &key).await);
                sleep(Duration::from_millis(20)).await;
            }
        };
        join_all((0..size).map(client)).await;
    }
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed().as_secs() < 20, "still waiting until {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_distant_cluster_keeps_its_leaders_and_fails_no_request() {
    for (size, round_trip_ms) in [(3, 70), (3, 200), (5, 200)] {
        let cluster = Cluster::start(round_trip_ms, size, round_trip_ms).await;
        for store in &cluster.stores {
            store.disk.configure(|settings| settings.sync_us = 20_000);
        }
        let terms = cluster.terms();
        cluster.work(5).await;
        cluster.put(0, CART.0, "key").await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert!(cluster.finds(2, CART.0, "key").await);
        assert_eq!(cluster.terms(), terms, "{round_trip_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_takes_one_round_trip_at_any_store_even_among_others() {
    const ROUND_TRIP_MS: u64 = 40;
    let cluster = Cluster::start(1, 3, ROUND_TRIP_MS).await;
    cluster.put(0, "default", "key").await.unwrap();
    for (readers, most) in [(1, 1.1), (24, 1.3)] {
        let reader = async |number: u64| {
            let mut waited = Duration::ZERO;
            for read in 0..20 {
                sleep(Duration::from_millis((number * 7 + read * 11) % 30)).await;
                let began = Instant::now();
                assert!(cluster.finds(number as usize % 3, "default", "key").await);
                waited += began.elapsed();
            }
            waited.as_secs_f64() * 1000.0 / (20 * ROUND_TRIP_MS) as f64
        };
        for first in 0..3 {
            // The first reads may wake the region.
            reader(first).await;
            let round_trips = join_all((first..first + readers).map(reader)).await;
            println!("{readers} readers: {round_trips:.2?} round trips");
            assert!(round_trips.iter().all(|it| (0.9..most).contains(it)), "{round_trips:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_redis_write_does_not_wait_for_the_commits_of_other_keys() {
    const ROUND_TRIP_MS: u64 = 40;
    let cluster = Cluster::start(1, 3, ROUND_TRIP_MS).await;
    cluster.put(0, "default", "key").await.unwrap();
    let process = cluster.stores[cluster.leader().await].process().unwrap();
    let writer = async |number: u64| {
        let mut waited = Duration::ZERO;
        for write in 1..=20 {
            sleep(Duration::from_millis((number * 7 + write * 11) % 30)).await;
            let (began, command) = (Instant::now(), format!("HINCRBY {number} count 1"));
            let replies = rdb_sim::resp::run_job(&process.api, "default", &command);
            assert_eq!(process.tasks.enter(replies).await.unwrap(), [write.into()]);
            waited += began.elapsed();
        }
        waited.as_secs_f64() * 1000.0 / (20 * ROUND_TRIP_MS) as f64
    };
    let (alone, together) = (writer(99).await, join_all((0..24).map(writer)).await);
    assert!(
        together.iter().all(|it| *it < alone + 0.3),
        "{alone} round trips alone, and {together:.2?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_sudden_delay_or_a_short_pause_causes_no_election() {
    let cluster = Cluster::start(1, 3, 1).await;
    let terms = cluster.terms();
    let faults = async {
        for _ in 0..2 {
            sleep(Duration::from_secs(1)).await;
            for store in &cluster.stores {
                for lane in Lane::ALL {
                    cluster.network.clog(store.id, lane, Duration::from_millis(300));
                }
            }
            sleep(Duration::from_millis(60)).await;
            cluster.network.unclog();
        }
        sleep(Duration::from_secs(1)).await;
        cluster.set_round_trip(200);
    };
    tokio::join!(cluster.work(5), faults);
    assert_eq!(cluster.terms(), terms);
}

/// Simulated time is exact, so these bounds do not depend on the machine. Beyond `quorum_timeout`,
/// 2 s, waiting writes would fail.
#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_in_one_term() {
    for (round_trip_ms, limit_ms) in [(1, 600), (200, 1600)] {
        let mut outages = Vec::new();
        for seed in 1..=5 {
            let mut cluster = Cluster::start(seed, 3, round_trip_ms).await;
            cluster.put(0, "default", "before").await.unwrap();
            sleep(Duration::from_millis(500)).await;
            let (old, start) = (cluster.leader().await, Instant::now());
            let term = cluster.terms()[3];
            let trace = Trace::new(false);
            cluster.stores[old].crash(&cluster.network, &trace, None).await;
            let new = cluster.leader().await;
            cluster.put(new, "default", "after").await.unwrap();
            outages.push(start.elapsed().as_millis());
            assert_eq!(cluster.terms()[3], term + 1, "{round_trip_ms} ms, seed {seed}");
        }
        outages.sort_unstable();
        println!("{round_trip_ms} ms: {outages:?}");
        assert!(outages[2] < limit_ms, "{round_trip_ms} ms: {outages:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_distant_cluster_transfers_leadership_and_fails_no_request() {
    let cluster = Cluster::start(1, 3, 200).await;
    let transfers = async {
        for _ in 0..3 {
            sleep(Duration::from_millis(2100)).await;
            let old = cluster.leader().await;
            let to = cluster.stores[(old + 1) % 3].id;
            let peer = cluster.peers(DATA).nth(old).flatten().unwrap();
            assert!(peer.transfer_leader(Some(to)).await.unwrap());
            until("it leads", || peer.quorum().leader() == Some(to)).await;
        }
    };
    // One write every 20 ms, so that some are in flight at each stage of a transfer.
    let write = async |n: usize| {
        sleep(Duration::from_millis(20 * n as u64)).await;
        cluster.put(n % 3, "default", "key").await.unwrap();
    };
    tokio::join!(join_all((0..400).map(write)), transfers);
}

/// Three seconds leave no time for an aborted seal and a second attempt.
#[tokio::test(start_paused = true)]
async fn a_distant_cluster_switches_modes_under_load() {
    let cluster = Cluster::start(1, 3, 200).await;
    let process = cluster.stores[1].process().unwrap();
    for mode in [Mode::Strong, Mode::Eventual, Mode::Strong] {
        let target =
            SetTarget { name: CART.0.to_owned(), mode: mode_to_wire(mode), ..SetTarget::default() };
        let start = Instant::now();
        let set = process.core.namespaces().set_target(target, start + Duration::from_secs(5));
        process.tasks.enter(set).await.unwrap();
        let writer = async |store: usize| {
            while !cluster.all_in_mode(mode) {
                assert!(start.elapsed().as_secs() < 3, "no switch to {mode:?}");
                cluster.put(store, CART.0, "key").await.unwrap();
                sleep(Duration::from_millis(30)).await;
            }
        };
        join_all((0..3).map(writer)).await;
        sleep(Duration::from_secs(1)).await;
    }
}
