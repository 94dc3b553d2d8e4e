//! A three-store [`Cluster`] with a network that can be partitioned and disks that can be filled.
//!
//! Network namespaces drop packets, but need root, Linux and iproute2. TCP proxies stall connections
//! and work everywhere. With either, clients can always reach every store.

use crate::disks::Disks;
use crate::netns::Namespaces;
use crate::run_dir::{KEPT, RunDir, command};
use rdb_client::{Client, ClientOptions, RetryPolicy};
use rdb_proto::raft::RegionReport;
use rdb_testkit::Error;
use rdb_testkit::cluster::{Cluster, DATA};
use rdb_testkit::mesh::Mesh;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::time::Duration;

/// The number of stores.
pub const STORES: usize = 3;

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
    clients: Vec<Client>,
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
        let (dir, args) = (run_dir.path(), ["--log-level", "info"]);
        let mut cluster = Cluster::prepare_in(&options.program, dir, STORES, &args)?;
        cluster.timeout = Duration::from_secs(60);
        let namespaces = match options.network {
            NetworkKind::Proxies => Err("as requested".to_owned()),
            _ => Namespaces::make(STORES),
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
        let mounts = Vec::from_iter((1..=STORES).map(|id| dir.join(format!("disk-{id}"))));
        let disks = match options.own_disks {
            true => Disks::mount(&mounts),
            false => Err("no disk is filled".to_owned()),
        };
        let description = match &disks {
            Ok(disks) => format!("network: {name}; disks: {}", disks.kind()),
            Err(why) => format!("network: {name}; disks: the host's ({why})"),
        };
        // Makes the stores exit with the harness, even if it is killed with SIGKILL.
        let setpriv = "setpriv --pdeathsig KILL --";
        let has_setpriv = command(&format!("{setpriv} true")).is_ok();
        let mut clients = Vec::new();
        for (store, node) in cluster.nodes.iter_mut().enumerate() {
            let mut wrapper = Vec::new();
            if let Network::Namespaces(net) = &network {
                node.set_addrs(net.addr(store), net.http_addr(store));
                node.set_peers(&Vec::from_iter((0..STORES).map(|peer| net.addr(peer))));
                wrapper = net.wrapper(store);
            }
            if has_setpriv {
                wrapper.extend(setpriv.split(' ').map(str::to_owned));
            }
            node.set_wrapper(wrapper);
            if disks.is_ok() {
                node.set_data_dir(mounts[store].join("data"));
            }
            clients.push(Client::new(ClientOptions {
                request_timeout: Duration::from_secs(3),
                retry: RetryPolicy {
                    max_attempts: Some(1),
                    ..RetryPolicy::default()
                },
                ..ClientOptions::new([node.addr().to_string()])
            })?);
        }
        let mut testbed = Testbed {
            cluster,
            disks,
            network,
            run_dir,
            clients,
            description,
        };
        testbed.start_all().await?;
        Ok(testbed)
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
            Network::Namespaces(namespaces) => namespaces.block(from, to)?,
            Network::Proxies(mesh) => mesh.block(from, to),
        }
        Ok(())
    }

    /// Partitions a store from all others.
    pub fn isolate(&self, store: usize) -> Result<(), Error> {
        let mut others = (0..STORES).filter(|other| *other != store);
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
        let (index, digests) = (
            reports[0].applied_index,
            Vec::from_iter(reports.iter().map(digests)),
        );
        if digests.iter().any(|it| *it != digests[0]) {
            return Err(Error::Broken(format!(
                "replicas differ at index {index}: {digests:?}"
            )));
        }
        let keys: u64 = digests[0].iter().map(|(_, _, keys)| keys).sum();
        Ok(format!("equal digests at index {index} ({keys} keys)"))
    }
}
