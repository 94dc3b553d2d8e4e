//! A three-store FlareDB cluster on loopback.

use crate::NODES;
use crate::record::Servers;
use rdb_client::{Client, ClientOptions, NamespaceOptions, PolicyChange, PutOptions};
use rdb_load::Namespace;
use rdb_testkit::Error;
use rdb_testkit::cluster::{Cluster, DATA};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::metrics::{Sample, scrape};
use rdb_testkit::node::Node;
use rdb_testkit::ports::Port;
use rdb_testkit::process::find_server;
use rdb_testkit::security;
use rdb_types::{Durability, Mode};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The strong namespace that every cluster has.
pub(crate) const NAMESPACE: &str = "default";
/// The namespace that database 1 of the Redis protocol maps to.
pub(crate) const RELAXED: &str = "relaxed";

/// How to run a store.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Server {
    /// The rdb-server to measure [default: next to this program]
    #[arg(long, value_name = "FILE")]
    rdb_server: Option<PathBuf>,
    /// An argument for every store, such as --server-arg=--engine=memory (repeatable)
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    server_arg: Vec<String>,
}

impl Server {
    pub(crate) fn program(&self) -> Result<PathBuf, Error> {
        find_server(self.rdb_server.as_deref())
    }

    pub(crate) fn with_program(self, program: PathBuf) -> Server {
        Server { rdb_server: Some(program), ..self }
    }

    pub(crate) fn with_arg(mut self, arg: String) -> Server {
        self.server_arg.push(arg);
        self
    }

    pub(crate) fn args(&self) -> Vec<&str> {
        let mut args = Vec::from_iter(self.server_arg.iter().map(String::as_str));
        if !args.iter().any(|arg| arg.starts_with("--log-level")) {
            args.extend(["--log-level", "warn"]);
        }
        args
    }
}

/// Optional cluster features.
#[derive(Default)]
pub(crate) struct Setup {
    /// The round trip between stores. Clients are not delayed.
    pub(crate) apart: Duration,
    /// Whether there is one store instead of three.
    pub(crate) is_alone: bool,
    /// Whether the stores serve the Redis protocol.
    pub(crate) resp: bool,
    /// Replaces [`NAMESPACE`] as database 0. Needs `resp`.
    pub(crate) database_0: Option<&'static str>,
    /// Replaces [`RELAXED`] as database 1. Needs `resp`.
    pub(crate) database_1: Option<&'static str>,
    /// Replaces the default `limits.max_connections`. Needs `resp`.
    pub(crate) max_connections: Option<u32>,
}

/// A running cluster.
pub(crate) struct FlareDb {
    pub(crate) cluster: Cluster,
    pub(crate) client: Client,
    /// The version, with any extra arguments.
    version: String,
    resp_ports: Vec<Port>,
    _mesh: Option<Mesh>,
}

impl FlareDb {
    /// Starts a cluster and waits until it accepts writes.
    pub(crate) async fn start(server: &Server) -> Result<FlareDb, Error> {
        FlareDb::start_with(server, Setup::default()).await
    }

    pub(crate) async fn start_with(server: &Server, setup: Setup) -> Result<FlareDb, Error> {
        let nodes = if setup.is_alone { &NODES[..1] } else { &NODES[..] };
        let mut cluster = Cluster::prepare(&server.program()?, nodes.len(), &server.args())?;
        let mesh = match setup.apart {
            Duration::ZERO => None,
            apart => Some(Mesh::between(&mut cluster.nodes, apart / 2).await?),
        };
        let mut resp_ports = Vec::new();
        for node in cluster.nodes.iter_mut().filter(|_| setup.resp) {
            let port = Port::take()?;
            node.set_flag("--resp-addr", &port.addr().to_string());
            node.add_args(&[format!("--resp-db=1={}", setup.database_1.unwrap_or(RELAXED))]);
            if let Some(name) = setup.database_0 {
                node.add_args(&[format!("--resp-db=0={name}")]);
            }
            if let Some(limit) = setup.max_connections {
                node.set_flag("--max-connections", &limit.to_string());
            }
            resp_ports.push(port);
        }
        cluster.nodes.iter_mut().try_for_each(Node::launch)?;
        let client = security::client(ClientOptions::new(cluster.endpoints()))?;
        let probe = async || {
            let options =
                PutOptions::default().with_timeout(Duration::from_secs(1) + 4 * setup.apart);
            let put = client.put(NAMESPACE, "ready", "yes", options).await;
            put.map_err(|error| error.to_string())
        };
        cluster.wait_for(nodes, "FlareDB is ready", probe).await?;
        let mut stores = client.cluster_status().await?.stores.into_iter();
        let version = stores.find_map(|it| it.status).unwrap_or_default().version;
        Ok(FlareDb {
            cluster,
            client,
            version: [&[version], &server.server_arg[..]].concat().join(" "),
            resp_ports,
            _mesh: mesh,
        })
    }

    pub(crate) fn servers(&self, name: &str) -> Servers {
        let durability = match self.cluster.len() {
            1 => "1 store; only relaxed writes are acknowledged before the sync",
            _ => {
                "3 stores; strong writes are synced on a quorum, eventual writes on one store, \
                 and relaxed writes are acknowledged before the sync"
            }
        };
        Servers::of(&self.cluster, name, &self.version, durability)
    }

    /// The default namespace. With `unary`, each operation is its own gRPC call.
    pub(crate) fn strong(&self, unary: bool) -> Result<Namespace, Error> {
        let client =
            security::client(ClientOptions::new(self.cluster.endpoints()).with_batch(!unary))?;
        Ok(Namespace { client, name: NAMESPACE.into(), is_eventual: false })
    }

    /// Creates an eventual namespace and waits until it accepts writes.
    pub(crate) async fn eventual(
        &self,
        name: &str,
        durability: Durability,
    ) -> Result<Namespace, Error> {
        let client = self.client.clone();
        let policies = PolicyChange::default().with_durability(durability);
        let created = client
            .create_namespace(name, NamespaceOptions::new(Mode::Eventual).with_policies(policies));
        created.await?;
        let options = PutOptions::default();
        client.put(name, "ready", "yes", options).await?;
        Ok(Namespace { client, name: name.into(), is_eventual: true })
    }

    /// The Redis protocol addresses, starting with the leader's. Needs [`Setup::resp`].
    pub(crate) async fn resp_addrs(&self) -> Result<Vec<SocketAddr>, Error> {
        let mut addrs = Vec::from_iter(self.resp_ports.iter().map(Port::addr));
        addrs.swap(0, self.cluster.leader_of(DATA).await?);
        Ok(addrs)
    }

    /// The metrics of all stores.
    pub(crate) async fn metrics(&self) -> Result<Vec<Sample>, Error> {
        let mut samples = Vec::new();
        for store in 0..self.cluster.len() {
            let page = scrape(self.cluster.http_addr(store)).await;
            samples.extend(page.map_err(|error| Error::because("cannot read metrics", error))?);
        }
        Ok(samples)
    }
}
