//! Wraps the test kit's cluster so that it runs this build's `rdb-server` and panics on failure.

use crate::process::server;
use crate::wait::eventually;
use rdb_client::{Client, ClientOptions};
use rdb_proto::admin::SetMemberRoleRequest;
use rdb_proto::placement::EnablePlacementRequest;
use rdb_testkit::cluster;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::node::Node;
use rdb_testkit::process::faketime_env;
use rdb_testkit::wait::ensure;
use std::ops::{Deref, DerefMut};
use std::process::ExitStatus;
use std::time::Duration;

pub use rdb_testkit::cluster::{DATA, META, START};

/// For tests that assert that no election happens. A busy machine may starve a store for longer than the default
/// timeouts.
pub const SLOW_ELECTIONS: [&str; 4] = ["--election-min", "800ms", "--election-max", "1600ms"];

/// Prepares stores of the server under test, with a small disk reserve. On tmpfs, the kernel zeroes it at every start.
pub fn prepare(count: usize, args: &[&str]) -> cluster::Cluster {
    let mut cluster = cluster::Cluster::prepare(server(), count, args).unwrap();
    for node in &mut cluster.nodes {
        node.set_env(vec![("FLAREDB_STORAGE__RESERVE".to_owned(), "4MiB".to_owned())]);
    }
    cluster
}

pub struct Cluster {
    /// The store that has the replicas; see [`Cluster::start_all`]. It stops before its directory is removed.
    hidden: Option<Node>,
    inner: cluster::Cluster,
    mesh: Option<Mesh>,
}

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl Cluster {
    /// Starts `count` stores with extra arguments and waits until they are ready.
    pub async fn start(count: usize, args: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(count, args);
        cluster.start_all().await.unwrap();
        cluster
    }

    /// Like [`Cluster::start`], with proxies between the stores.
    pub async fn start_meshed(count: usize, args: &[&str]) -> Cluster {
        Cluster::start_delayed(count, args, Duration::ZERO).await
    }

    /// Like [`Cluster::start_meshed`], with a one-way delay.
    pub async fn start_delayed(count: usize, args: &[&str], delay: Duration) -> Cluster {
        let mut cluster = Cluster::prepare(count, args);
        cluster.add_mesh(delay).await;
        cluster.start_all().await.unwrap();
        cluster
    }

    /// Puts proxies between stores that have not started yet.
    pub async fn add_mesh(&mut self, delay: Duration) {
        self.mesh = Some(Mesh::between(&mut self.nodes, delay).await.unwrap());
    }

    pub fn prepare(count: usize, args: &[&str]) -> Cluster {
        Cluster { inner: prepare(count, args), mesh: None, hidden: None }
    }

    /// Launches all stores and waits until they are ready. With `FLAREDB_TEST_FORWARDING` set, a single store then gives
    /// its namespaces to a hidden second one, so that it forwards the test's requests.
    pub async fn start_all(&mut self) -> Result<(), rdb_testkit::Error> {
        self.inner.start_all().await?;
        if self.len() > 1 || std::env::var_os("FLAREDB_TEST_FORWARDING").is_none() {
            return Ok(());
        }
        let client = self.client();
        let args = self.nodes[0].args().to_vec();
        let shared = ["--max-", "--request-", "--namespace-mode", "--default-mode", "--script-"];
        let shared = args.windows(2).filter(|it| shared.iter().any(|flag| it[0].starts_with(flag)));
        self.inner.join(0, &Vec::from_iter(shared.flatten().map(String::as_str)))?;
        self.wait_ready(1).await;
        eventually(START, "only the hidden store votes", async || {
            let demote = SetMemberRoleRequest { store_id: 1, non_voting: true };
            client.set_member_role(demote).await.map_err(|error| error.to_string())?;
            let enable = EnablePlacementRequest { default_replicas: Some(1), dry_run: false };
            client.enable_placement(enable).await.map_err(|error| error.to_string())
        })
        .await;
        for namespace in client.list_namespaces().await.unwrap() {
            client.set_replicas(&namespace.name, 1, false).await.unwrap();
        }
        eventually(START, "the first store holds no namespace", async || {
            let listed = client.list_regions(Default::default()).await;
            let regions = listed.map_err(|error| error.to_string())?.regions;
            let mut used = regions.iter().filter(|it| !it.namespaces.is_empty());
            ensure(used.all(|it| it.stores == [2] && it.pending.is_empty()), format!("{regions:?}"))
        })
        .await;
        self.hidden = self.nodes.pop();
        Ok(())
    }

    /// Shards a namespace and splits it at a key. Returns the two regions, in key order.
    pub async fn split(&self, namespace: &str, key: &'static str) -> [u64; 2] {
        let client = self.client();
        client.shard_namespace(namespace, false).await.unwrap();
        client.set_placement_paused(true).await.unwrap();
        let right = eventually(START, "the split finishes", async || {
            let split =
                client.split_namespace(namespace, key).await.map_err(|it| it.to_string())?;
            ensure(split.is_finished, format!("{split:?}")).map(|()| split.region_id)
        })
        .await;
        eventually(START, "every store knows both regions", async || {
            for store in 0..self.len() {
                let status = self.cluster_status(store).await.map_err(|it| it.to_string())?;
                let has_split = status.plans.iter().any(|it| it.id == right && !it.is_splitting);
                ensure(has_split, format!("{:?}", status.plans))?;
            }
            Ok(())
        })
        .await;
        [right - 1, right]
    }

    pub fn launch(&mut self, store: usize) {
        self.inner.launch(store).unwrap();
    }

    pub async fn stop(&mut self, store: usize) -> ExitStatus {
        self.inner.stop(store).await.unwrap()
    }

    pub async fn restart(&mut self, store: usize) {
        self.inner.restart(store).await.unwrap();
    }

    /// Restarts stores that need each other to become ready.
    pub async fn restart_all(&mut self, stores: &[usize]) {
        stores.iter().for_each(|store| self.launch(*store));
        for store in stores {
            self.wait_ready(*store).await;
        }
    }

    pub async fn wait_ready(&mut self, store: usize) {
        self.inner.wait_ready(store).await.unwrap();
    }

    pub async fn wait_all_ready(&mut self) {
        self.inner.wait_all_ready().await.unwrap();
    }

    pub async fn leader_of(&self, region: u64) -> usize {
        self.inner.leader_of(region).await.unwrap()
    }

    pub async fn leader_among(&self, region: u64, stores: &[usize]) -> usize {
        self.inner.leader_among(region, stores).await.unwrap()
    }

    pub async fn move_leader(&self, region: u64, to: usize) {
        self.inner.move_leader(region, to).await.unwrap();
    }

    /// Restarts a store with a clock offset such as `+3600s`. Without libfaketime, returns `false`
    /// and does nothing.
    pub async fn restart_with_clock(&mut self, store: usize, offset: &str) -> bool {
        let Some(env) = faketime_env(&[("FAKETIME", offset)]) else {
            rdb_skip::skip(rdb_skip::Missing::Tool("libfaketime"));
            return false;
        };
        self.kill(store);
        self.node_mut(store).set_env(env);
        self.restart(store).await;
        true
    }

    pub fn mesh(&self) -> &Mesh {
        self.mesh.as_ref().expect("started with start_meshed")
    }

    /// The client endpoints, starting with the given store.
    pub fn endpoints_from(&self, first: usize) -> Vec<String> {
        (0..self.len()).map(|turn| self.addr((first + turn) % self.len()).to_string()).collect()
    }

    /// A client of the whole cluster.
    pub fn client(&self) -> Client {
        Client::new(ClientOptions::new(self.endpoints_from(0))).unwrap()
    }

    /// Sends SIGSTOP. The process freezes and its connections stay open.
    pub fn pause(&self, store: usize) {
        self.nodes[store].signal("STOP").unwrap();
    }

    /// SIGCONT.
    pub fn resume(&self, store: usize) {
        self.nodes[store].signal("CONT").unwrap();
    }

    pub fn is_running(&self, store: usize) -> bool {
        self.nodes[store].is_running()
    }

    /// Any store but these.
    pub fn other_than(&self, stores: &[usize]) -> usize {
        (0..self.len()).find(|store| !stores.contains(store)).expect("a store is left")
    }

    /// Everything that a store has logged since its first start. A running store logs asynchronously, so use
    /// [`Self::says`] to wait for a line.
    pub fn log(&self, store: usize) -> String {
        self.nodes[store].log()
    }

    /// Waits until a store has logged `words`, and returns its log.
    pub async fn says(&self, store: usize, words: &str) -> String {
        self.wait_for_log_after(store, 0, words).await
    }

    /// Runs `flaredb` against a store until it prints `words`, wherever it breaks the lines. Returns the output in one line.
    pub async fn cli_says(&self, store: usize, args: &[&str], words: &str) -> String {
        eventually(START, words, async || {
            let mut command = tokio::process::Command::new(crate::process::cli());
            command.args(args).args(["--endpoints", &self.addr(store).to_string()]);
            let output = command.output().await.unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            let line = Vec::from_iter(text.split_whitespace()).join(" ");
            if line.contains(words) { Ok(line) } else { Err(text) }
        })
        .await
    }

    /// Like [`Self::says`], but ignores the first `before` bytes of the log.
    pub async fn wait_for_log_after(&self, store: usize, before: usize, words: &str) -> String {
        let what = format!("store {} logs {words:?}", store + 1);
        eventually(Duration::from_secs(30), &what, async || {
            let log = self.log(store);
            if log[before..].contains(words) { Ok(log) } else { Err(log) }
        })
        .await
    }
}
