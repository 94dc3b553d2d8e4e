//! A three-store FlareDB cluster on loopback, called through `rdb-client`.

use crate::NODES;
use crate::target::{Caller, Kind, Target};
use bytes::Bytes;
use rdb_client::{Client, ClientOptions, PutOptions, ReadOptions};
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::metrics::{Sample, scrape};
use rdb_testkit::node::Node;
use rdb_testkit::security;
use rdb_types::{Durability, Mode, Policies};
use std::path::Path;
use std::time::Duration;

/// The namespace of everything; it is strong, and exists from the start.
pub(crate) const NAMESPACE: &str = "default";

/// A running cluster. As a [`Target`], it uses the strong default namespace.
pub struct FlareDb {
    pub(crate) cluster: Cluster,
    pub(crate) client: Client,
    version: String,
    _mesh: Option<Mesh>,
}

/// A namespace of it.
pub struct FlareNamespace<'a> {
    whole: &'a FlareDb,
    kind: Kind,
}

/// A caller.
#[derive(Clone)]
pub struct FlareCaller {
    client: Client,
    namespace: &'static str,
    read: fn() -> ReadOptions,
}

/// What a kind of target is called in the cluster.
fn namespace_of(kind: Kind) -> &'static str {
    match kind {
        Kind::Eventual => "eventual",
        Kind::Relaxed => "relaxed",
        Kind::FlareDb | Kind::Etcd | Kind::Redis => NAMESPACE,
    }
}

impl FlareDb {
    /// Creates the namespace of a kind, and waits until it takes writes.
    ///
    /// # Errors
    /// It does not.
    pub async fn namespace(&self, kind: Kind) -> Result<FlareNamespace<'_>, Error> {
        let namespace = namespace_of(kind);
        if namespace != NAMESPACE {
            let policies = Policies {
                durability: if kind == Kind::Relaxed {
                    Durability::Relaxed
                } else {
                    Durability::Sync
                },
                ..Policies::default()
            };
            self.client
                .create_namespace(namespace, Some(Mode::Eventual), Some(policies))
                .await
                .map_err(|error| Error::because("no eventual namespace", error))?;
        }
        let put = self
            .client
            .put(namespace, "ready", "yes", PutOptions::default());
        put.await
            .map_err(|error| Error::because(format!("{kind} rejects writes"), error))?;
        Ok(FlareNamespace { whole: self, kind })
    }

    /// The metrics of all stores.
    pub async fn metrics(&self) -> Result<Vec<Sample>, Error> {
        let mut samples = Vec::new();
        for store in NODES {
            let page = scrape(self.cluster.http_addr(store)).await;
            samples.extend(page.map_err(|error| Error::because("cannot read metrics", error))?);
        }
        Ok(samples)
    }

    /// Starts it, and waits until it takes writes. `batch`: callers share the batch stream (the
    /// client's default), or each call is a plain gRPC call.
    pub async fn start(program: &Path, batch: bool) -> Result<FlareDb, Error> {
        Self::start_apart(program, batch, Duration::ZERO).await
    }

    /// As [`FlareDb::start`], with stores that are a round trip apart from each other, as between data centres.
    /// Clients are beside every store.
    pub async fn start_apart(
        program: &Path,
        batch: bool,
        round_trip: Duration,
    ) -> Result<FlareDb, Error> {
        let mut cluster = Cluster::prepare(program, NODES.len(), &["--log-level", "warn"])?;
        let mesh = match round_trip {
            Duration::ZERO => None,
            _ => Some(Mesh::between(&mut cluster.nodes, round_trip / 2).await?),
        };
        cluster.nodes.iter_mut().try_for_each(Node::launch)?;
        let client = security::client(ClientOptions {
            batch,
            ..ClientOptions::new(cluster.endpoints())
        })?;
        let probe = async || {
            let options = PutOptions {
                timeout: Some(Duration::from_secs(1) + 4 * round_trip),
                ..PutOptions::default()
            };
            let put = client.put(NAMESPACE, "ready", "yes", options).await;
            put.map_err(|error| error.to_string())
        };
        cluster.wait_for(&NODES, "FlareDB is ready", probe).await?;
        let mut stores = client.cluster_status().await?.stores.into_iter();
        let version = stores.find_map(|it| it.status).unwrap_or_default().version;
        Ok(FlareDb {
            cluster,
            client,
            version,
            _mesh: mesh,
        })
    }
}

impl Target for FlareDb {
    type Caller = FlareCaller;

    fn kind(&self) -> Kind {
        Kind::FlareDb
    }

    fn version(&self) -> String {
        self.version.clone()
    }

    async fn callers(&self, count: usize) -> Result<Vec<FlareCaller>, Error> {
        Ok(self.callers_of(Kind::FlareDb, count))
    }

    fn resident_bytes(&self) -> Vec<u64> {
        self.cluster.resident_bytes()
    }
}

impl FlareDb {
    fn callers_of(&self, kind: Kind, count: usize) -> Vec<FlareCaller> {
        let caller = FlareCaller {
            client: self.client.clone(),
            namespace: namespace_of(kind),
            read: if kind == Kind::FlareDb {
                ReadOptions::linearizable
            } else {
                ReadOptions::default
            },
        };
        vec![caller; count]
    }
}

impl Target for FlareNamespace<'_> {
    type Caller = FlareCaller;

    fn kind(&self) -> Kind {
        self.kind
    }

    fn version(&self) -> String {
        self.whole.version.clone()
    }

    async fn callers(&self, count: usize) -> Result<Vec<FlareCaller>, Error> {
        Ok(self.whole.callers_of(self.kind, count))
    }

    fn resident_bytes(&self) -> Vec<u64> {
        self.whole.cluster.resident_bytes()
    }
}

impl Caller for FlareCaller {
    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), String> {
        let put = self
            .client
            .put(self.namespace, key, value, PutOptions::default());
        put.await.map(drop).map_err(|error| error.to_string())
    }

    async fn get(&self, key: Bytes) -> Result<usize, String> {
        let answer = self
            .client
            .get(self.namespace, key, (self.read)())
            .await
            .map_err(|error| error.to_string())?;
        if answer.found {
            Ok(answer.value.len())
        } else {
            Err("a preloaded key is missing".to_owned())
        }
    }
}
