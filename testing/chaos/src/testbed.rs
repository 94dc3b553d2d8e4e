//! A three-store [`Cluster`] with a network that can be partitioned and disks that can be filled.
//!
//! Network namespaces drop packets, but need root, Linux and iproute2. TCP proxies stall connections
//! and work everywhere. With either, clients can always reach every store.
//!
//! A *host* is a network namespace with a disk. One host is spare, for a store that joins. A new store
//! takes over the index of the store that it succeeds, so an index does not determine the store id.

use crate::disks::Disks;
use crate::netns::Namespaces;
use crate::run_dir::{KEPT, RunDir, command};
use rdb_client::{Client, ClientOptions, RetryPolicy};
use rdb_proto::raft::RegionReport;
use rdb_testkit::Error;
use rdb_testkit::cluster::{Cluster, DATA};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::node::Node;
use rdb_testkit::ports::Port;
use rdb_testkit::security;
use rdb_testkit::workload;
use rdb_testkit::workload::History;
use rdb_testkit::workload::registers::FlareDb;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::time::Duration;

/// The number of stores.
pub const STORES: usize = 3;
const HOSTS: usize = STORES + 1;
/// The arguments of every store.
const ARGS: [&str; 2] = ["--log-level", "info"];
/// Makes a store exit with the harness, even if that is killed with SIGKILL.
const SETPRIV: &str = "setpriv --pdeathsig KILL --";

/// How the stores are connected.
#[derive(clap::ValueEnum, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NetworkKind {
    /// Network namespaces if available, otherwise TCP proxies
    #[default]
    Auto,
    /// Network namespaces; fail if they are unavailable
    Namespaces,
    /// TCP proxies
    Proxies,
}

enum Network {
    Namespaces(Namespaces),
    Proxies(Mesh),
}

/// How to build a testbed.
#[derive(Clone, Debug)]
pub struct TestbedOptions {
    /// The `rdb-server` binary.
    pub program: PathBuf,
    /// The parent of the run directory.
    pub parent: PathBuf,
    /// The kind of network.
    pub network: NetworkKind,
    /// Gives each store its own file system. It is backed by a file, which doubles the disk writes.
    pub own_disks: bool,
}

/// A running testbed. The field order matters: processes must exit before their disks are unmounted.
pub struct Testbed {
    cluster: Cluster,
    disks: Result<Disks, String>,
    network: Network,
    run_dir: RunDir,
    /// The host of each store.
    hosts: Vec<usize>,
    clients: Vec<Client>,
    /// The Redis port of each host, if the hosts have no network namespaces.
    resp_ports: Vec<Port>,
    /// Describes the network and disks in use.
    pub description: String,
}

impl Deref for Testbed {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Testbed {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Testbed {
    /// Starts the stores and waits until they are ready.
    pub async fn start(options: &TestbedOptions) -> Result<Testbed, Error> {
        let run_dir = RunDir::make(&options.parent)?;
        let dir = run_dir.path();
        let mut cluster = Cluster::prepare_in(&options.program, dir, STORES, &ARGS)?;
        cluster.timeout = Duration::from_secs(60);
        let namespaces = match options.network {
            NetworkKind::Proxies => Err("as requested".to_owned()),
            _ => Namespaces::make(HOSTS),
        };
        let (network, name) = match namespaces {
            Ok(it) => (Network::Namespaces(it), "network namespaces".to_owned()),
            Err(why) if options.network == NetworkKind::Namespaces => {
                return Err(Error::because("no network namespaces", why));
            }
            Err(why) => {
                let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await?;
                (Network::Proxies(mesh), format!("TCP proxies ({why})"))
            }
        };
        let mounts = Vec::from_iter((1..=HOSTS).map(|id| dir.join(format!("disk-{id}"))));
        let disks = match options.own_disks {
            true => Disks::mount(&mounts),
            false => Err("no disk is filled".to_owned()),
        };
        let description = match &disks {
            Ok(disks) => format!("network: {name}; disks: {}", disks.kind()),
            Err(why) => format!("network: {name}; disks: the host's ({why})"),
        };
        let mut testbed = Testbed {
            cluster,
            disks,
            network,
            run_dir,
            hosts: Vec::new(),
            clients: Vec::new(),
            resp_ports: (0..HOSTS).map(|_| Port::take()).collect::<Result<_, _>>()?,
            description,
        };
        (0..STORES).try_for_each(|host| testbed.place_next(host))?;
        if let Network::Namespaces(net) = &testbed.network {
            let peers = Vec::from_iter((0..STORES).map(|host| net.addr(host)));
            for node in &mut testbed.cluster.nodes {
                node.set_peers(&peers);
            }
        }
        testbed.start_all().await?;
        Ok(testbed)
    }

    /// Gives the first store that has no host yet the network and disk of `host`.
    fn place_next(&mut self, host: usize) -> Result<(), Error> {
        let store = self.hosts.len();
        self.hosts.push(host);
        let resp_addr = self.resp_addr(store).to_string();
        let node = self.cluster.node_mut(store);
        node.set_flag("--resp-addr", &resp_addr);
        let mut wrapper = Vec::new();
        if let Network::Namespaces(net) = &self.network {
            node.set_addrs(net.addr(host), net.http_addr(host));
            if security::everywhere().is_none() {
                node.add_args(&["--insecure".to_owned()]);
            }
            wrapper = net.wrapper(host);
        }
        if command(&format!("{SETPRIV} true")).is_ok() {
            wrapper.extend(SETPRIV.split(' ').map(str::to_owned));
        }
        node.set_wrapper(wrapper);
        if let Ok(disks) = &self.disks {
            node.set_data_dir(disks.path(host).join("data"));
        }
        self.clients.push(security::client(
            ClientOptions::new([node.addr().to_string()])
                .with_request_timeout(Duration::from_secs(3))
                .with_retry(RetryPolicy::default().with_max_attempts(1)),
        )?);
        Ok(())
    }

    /// A store's address for Redis clients.
    pub fn resp_addr(&self, store: usize) -> SocketAddr {
        match &self.network {
            Network::Namespaces(net) => net.resp_addr(self.hosts[store]),
            Network::Proxies(_) => self.resp_ports[self.hosts[store]].addr(),
        }
    }

    /// Whether a store that joins can be partitioned. Proxies connect only the initial stores.
    pub fn supports_joins(&self) -> bool {
        matches!(self.network, Network::Namespaces(_))
    }

    /// Launches a new store at index [`STORES`]. It joins on the spare host, or on the host of the dead
    /// store that it `replaces`.
    pub fn launch_joiner(&mut self, replaces: Option<usize>) -> Result<(), Error> {
        let newest = self.ids().into_iter().max().unwrap_or_default();
        let mut node = Node::new(self.node(0).program(), self.dir(), newest as usize, &ARGS)?;
        let mut seeds = self.endpoints();
        if let Some(dead) = replaces {
            seeds.remove(dead);
            node.set_flag("--replace", &self.node(dead).id().to_string());
        }
        node.set_flag("--join", &seeds.join(","));
        let spare = (0..HOSTS).find(|host| !self.hosts.contains(host));
        let host = replaces.map(|dead| self.hosts[dead]).or(spare);
        let host = host.ok_or_else(|| Error::Harness("no host is spare".to_owned()))?;
        self.nodes.push(node);
        self.place_next(host)?;
        self.launch(STORES)
    }

    /// Drops a removed store, and moves the joiner to its index.
    pub fn succeed(&mut self, removed: usize) {
        self.nodes.swap_remove(removed);
        self.hosts.swap_remove(removed);
        self.clients.swap_remove(removed);
    }

    /// Kills a store and deletes its data.
    pub fn destroy(&mut self, store: usize) -> Result<(), Error> {
        self.kill(store);
        let dir = self.node(store).data_dir();
        std::fs::remove_dir_all(dir).map_err(|error| Error::because(dir.display(), error))
    }

    /// The id of the store at each index.
    pub fn ids(&self) -> Vec<u32> {
        self.nodes.iter().map(Node::id).collect()
    }

    /// A store's host, which is also the number of its disk.
    pub fn host_of(&self, store: usize) -> usize {
        self.hosts[store]
    }

    /// Keeps the run directory after exit, and records the reason in it.
    pub fn keep(&mut self, why: &str) {
        self.run_dir.keep();
        // Best effort: the reason is also printed.
        let _ = std::fs::write(self.dir().join(KEPT), format!("{why}\n"));
    }

    /// The stores' own disks, or the reason why they have none.
    pub fn disks(&self) -> Result<&Disks, &str> {
        self.disks.as_ref().map_err(String::as_str)
    }

    /// A client that uses one store and does not retry.
    pub fn client_of(&self, store: usize) -> &Client {
        &self.clients[store]
    }

    /// Blocks traffic from one store to another. Proxies stall only the connections that `from`
    /// opened, whereas one-way packet loss stalls those of both stores.
    pub fn block(&self, from: usize, to: usize) -> Result<(), Error> {
        match &self.network {
            Network::Namespaces(namespaces) => {
                namespaces.block(self.hosts[from], self.hosts[to])?
            }
            Network::Proxies(mesh) => mesh.block(from, to),
        }
        Ok(())
    }

    /// Partitions a store from all others.
    pub fn isolate(&self, store: usize) -> Result<(), Error> {
        let mut others = (0..self.len()).filter(|other| self.hosts[*other] != self.hosts[store]);
        others.try_for_each(|other| self.block(store, other).and(self.block(other, store)))
    }

    /// Removes all partitions.
    pub fn heal(&self) -> Result<(), Error> {
        match &self.network {
            Network::Namespaces(namespaces) => namespaces.heal()?,
            Network::Proxies(mesh) => mesh.heal(),
        }
        Ok(())
    }

    /// Checks that all replicas have equal digests once they have caught up. Writes must have stopped.
    pub async fn replicas_agree(&self) -> Result<String, Error> {
        let reports = self.wait_caught_up(DATA).await?;
        let digests = |report: &RegionReport| {
            let namespaces = report.namespaces.iter();
            Vec::from_iter(namespaces.map(|it| (it.namespace_id, it.digest.clone(), it.keys)))
        };
        let (index, digests) =
            (reports[0].applied_index, Vec::from_iter(reports.iter().map(digests)));
        if digests.iter().any(|it| *it != digests[0]) {
            return Err(Error::Broken(format!("replicas differ at index {index}: {digests:?}")));
        }
        let keys: u64 = digests[0].iter().map(|(_, _, keys)| keys).sum();
        Ok(format!("equal digests at index {index} ({keys} keys)"))
    }

    /// Returns one reader of a workload's namespace for each store.
    pub(crate) fn readers(&self, history: &History) -> Result<Vec<FlareDb>, Error> {
        workload::readers(&self.endpoints(), &history.options)
    }

    /// Waits until every store has a workload's acknowledged unique keys.
    pub(crate) async fn converged(&self, history: &History) -> Result<(), Error> {
        history.converged(&self.readers(history)?).await
    }
}
