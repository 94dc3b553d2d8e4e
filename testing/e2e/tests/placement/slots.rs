//! Tests namespaces that are sharded by slot. Of four shards, the keys `b`, `c`, `d` and `a` are in the first to the last.

mod cluster_port;
mod copies;
mod native;

use super::shard_outages::flaredb;
use super::shards::{regions, switch};
use super::*;
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use rdb_types::Sharding;

/// Database 0.
const NAME: &str = "app";
const KEYS: [&str; 4] = ["b", "c", "d", "a"];

/// Stores with a Redis port and a Cluster port.
pub(crate) struct Stores {
    pub(crate) cluster: Cluster,
    pub(crate) admin: Client,
    pub(crate) plain: Vec<Port>,
    pub(crate) nodes: Vec<Port>,
}

impl Stores {
    /// Starts stores whose database 0 is created with these flags of `ns create`. Placement is paused.
    pub(crate) async fn start(count: usize, args: &[&str], flags: &str) -> Stores {
        let mut cluster = prepare(count, &[args, &["--resp-db", "0=app"]].concat());
        let [plain, nodes] =
            ["--resp-addr", "--resp-cluster-addr"].map(|it| resp::add_ports_as(&mut cluster, it));
        cluster.add_mesh(Duration::ZERO).await;
        cluster.start_all().await.unwrap();
        let stores = Stores { admin: enable(&cluster, true).await, cluster, plain, nodes };
        stores.run(&format!("ns create {NAME} {flags}")).await.unwrap();
        stores.owners().await;
        stores
    }

    async fn run(&self, command: &str) -> Result<String, String> {
        flaredb(&self.cluster, &Vec::from_iter(command.split(' ').chain(["--timeout", "30s"])))
            .await
    }

    async fn connect(&self, store: usize) -> Resp {
        Resp::connect(self.plain[store].addr()).await
    }

    async fn node(&self, store: usize) -> Resp {
        Resp::connect(self.nodes[store].addr()).await
    }

    /// The shards by number, once they have settled.
    pub(crate) async fn shards(&self) -> Vec<RegionInfo> {
        let mut all = regions(&self.admin, NAME, 2).await;
        all.sort_by_key(|it| it.shard.as_ref().unwrap().number);
        all
    }

    /// Waits until every running store names the same owner of each shard: its leader, or if it is eventual a replica.
    pub(crate) async fn owners(&self) -> Vec<usize> {
        eventually(SETTLE, "the stores agree on the owners", async || {
            let request = ListRegionsRequest { namespace: NAME.to_owned(), region_id: 0 };
            let mut shards =
                self.admin.list_regions(request).await.map_err(|it| it.to_string())?.regions;
            shards.sort_by_key(|it| it.shard.as_ref().unwrap().number);
            let is_strong =
                self.admin.describe_namespace(NAME).await.map_err(|it| it.to_string())?.mode()
                    == rdb_proto::kv::Mode::Strong;
            let mut maps = Vec::new();
            for store in (0..self.nodes.len()).filter(|it| self.cluster.is_running(*it)) {
                maps.push(
                    self.owners_in(
                        &self.node(store).await.run("CLUSTER NODES").await,
                        shards.len(),
                    ),
                );
            }
            let serves = |(shard, owner): (&RegionInfo, &Option<usize>)| {
                let id =
                    owner.filter(|it| self.cluster.is_running(*it)).map_or(0, |it| it as u32 + 1);
                shard.stores.contains(&id) && (shard.leader == id || !is_strong)
            };
            let is_spread = maps[0].iter().any(|it| *it != maps[0][0]) || is_strong;
            ensure(
                is_spread
                    && maps.iter().all(|it| *it == maps[0])
                    && shards.iter().zip(&maps[0]).all(serves),
                format!("{maps:?}"),
            )?;
            Ok(maps[0].iter().flatten().copied().collect())
        })
        .await
    }

    fn owners_in(&self, nodes: &str, count: usize) -> Vec<Option<usize>> {
        let (sharding, mut owners) = (Sharding::of(count as u32), vec![None; count]);
        for line in nodes.split("\\n") {
            let store = self.nodes.iter().position(|it| line.contains(&format!("{}@", it.addr())));
            for (first, last) in line.split(' ').skip(8).filter_map(|run| run.split_once('-')) {
                let [first, last] =
                    [first, last].map(|it| sharding.shard_of_slot(it.parse().unwrap()) as usize);
                owners[first..=last].fill(store);
            }
        }
        owners
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_reads_across_shards_find_no_expired_key() {
    let stores = Stores::start(1, &[], "--slot-shards 4").await;
    let mut redis = stores.connect(0).await;
    redis.expect(&[("SET c kept", "+OK")]).await;
    // An expired key is stored only until its shard's next expiry pass.
    for _ in 0..20 {
        redis.pipeline(&[("SET a v PX 1", "+OK"), ("SET b v PX 1", "+OK")]).await;
        crate::redis::modes::tick(&mut redis).await;
        redis.pipeline(&[("GET a", "$-1"), ("GET c", r#""kept""#), ("GET b", "$-1")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_client_is_told_to_reload_its_map_when_its_database_changes() {
    let stores = Stores::start(3, &[], "--slot-shards 6").await;
    let (mut idle, mut subscriber) = (stores.node(0).await, stores.node(0).await);
    idle.expect(&[("DBSIZE", ":0")]).await;
    subscriber.run("SUBSCRIBE news").await;
    stores.run("cluster databases 0=default --yes").await.unwrap();
    assert_eq!(subscriber.reply().await, "closed");
    let reply = idle.run("DBSIZE").await;
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
}
