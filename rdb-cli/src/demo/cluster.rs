//! Three embedded stores that communicate over TCP, with injectable partitions.

use super::failed;
use super::node::Node;
use crate::exit::Error;
use crate::text;
use bytes::Bytes;
use futures::future::try_join_all;
use rdb_check::convergence::Replica;
use rdb_client::{Client, ClientError, ClientOptions, ReadOptions, RetryPolicy, ScanOptions};
use rdb_server::transport::faults::Faults;
use rdb_types::StoreId;
use rdb_workload::wait::{ensure, eventually};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(super) const STORES: u16 = 3;

/// The timeout for starting, electing and catching up. It allows for a busy machine.
const START: Duration = Duration::from_secs(30);
/// The timeout for anything that the cluster does on its own, such as an election.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// The seed has no effect: the demo only partitions links, and never drops or delays messages at random.
const SEED: u64 = 1;

pub(super) struct Cluster {
    nodes: Vec<Node>,
    /// The addresses of the initial stores.
    peers: BTreeMap<u16, String>,
    faults: Arc<Faults>,
}

impl Cluster {
    /// Prepares three stores with directories under `dir`, without starting them.
    pub(super) fn new(dir: &Path) -> Result<Cluster, Error> {
        let ids = (1..=STORES).filter_map(|id| StoreId::new(id.into()));
        let nodes = ids
            .map(|id| Node::reserve(id, dir.join(format!("store-{id}"))))
            .collect::<Result<Vec<_>, _>>()?;
        let peers = nodes.iter().map(|node| (node.id().get(), node.addr().to_string())).collect();
        Ok(Cluster { nodes, peers, faults: Faults::new(SEED) })
    }

    /// Every store, in the order of the endpoints.
    pub(super) fn ids(&self) -> Vec<StoreId> {
        self.nodes.iter().map(Node::id).collect()
    }

    /// The URL of each store's web console.
    pub(super) fn consoles(&self) -> impl Iterator<Item = (StoreId, String)> {
        let console = |node: &Node| (node.id(), format!("http://{}/ui/", node.http_addr()));
        self.nodes.iter().map(console)
    }

    pub(super) fn addr(&self, store: StoreId) -> String {
        let node = self.nodes.iter().find(|node| node.id() == store);
        node.map(|node| node.addr().to_string()).unwrap_or_default()
    }

    pub(super) fn is_running(&self, store: StoreId) -> bool {
        self.nodes.iter().any(|node| node.id() == store && node.is_running())
    }

    /// Starts the stopped stores, and waits until all are ready.
    pub(super) async fn start(&mut self) -> Result<(), Error> {
        let (peers, faults) = (&self.peers, &self.faults);
        try_join_all(self.nodes.iter_mut().map(|node| node.start(peers, faults))).await?;
        for node in &self.nodes {
            let what = format!("store {} is ready", node.id());
            eventually(START, &what, async || ensure(node.is_ready(), "not yet")).await?;
        }
        Ok(())
    }

    /// Starts one store and waits until it listens. Does not wait for a quorum.
    pub(super) async fn start_one(&mut self, store: StoreId) -> Result<(), Error> {
        match self.nodes.iter_mut().find(|node| node.id() == store) {
            Some(node) => node.start(&self.peers, &self.faults).await,
            None => Ok(()),
        }
    }

    /// Kills a store abruptly.
    pub(super) fn kill(&mut self, store: StoreId) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.id() == store) {
            node.kill();
        }
    }

    /// Kills a store and deletes its data. Returns the id of its replacement, which [`Cluster::start`] starts.
    pub(super) async fn destroy(&mut self, store: StoreId) -> Result<StoreId, Error> {
        let newest = self.ids().into_iter().max();
        let next = newest.and_then(|id| StoreId::new(u64::from(id.get()) + 1));
        let node = self.nodes.iter_mut().find(|node| node.id() == store);
        let (node, next) =
            node.zip(next).ok_or_else(|| failed(format!("cannot replace store {store}")))?;
        node.destroy(next).await?;
        Ok(next)
    }

    /// Partitions a store from the others. Clients still reach every store.
    pub(super) fn isolate(&self, store: StoreId) {
        self.faults.isolate(store, &self.ids());
    }

    /// Removes all partitions.
    pub(super) fn heal(&self) {
        self.faults.heal();
    }

    /// The other stores that this one cannot talk to because of a partition.
    pub(super) fn partitioned_from(&self, store: StoreId) -> Vec<StoreId> {
        self.ids().into_iter().filter(|&other| self.faults.is_cut(store, other)).collect()
    }

    /// Shuts down the running stores gracefully.
    pub(super) async fn stop(&mut self) {
        futures::future::join_all(self.nodes.iter_mut().map(Node::stop)).await;
    }

    /// A client of the whole cluster, configured like an application's.
    pub(super) fn client(&self) -> Result<Client, ClientError> {
        Client::new(self.options(&self.ids()).with_discover(true))
    }

    /// A client that uses only these stores, without discovery.
    pub(super) fn client_of(&self, stores: &[StoreId]) -> Result<Client, ClientError> {
        Client::new(self.options(stores))
    }

    /// Scans a store's local replica of a namespace. The value of a collection is its type and size.
    pub(super) async fn replica<D>(
        &self,
        store: StoreId,
        namespace: &str,
        digest: Result<D, String>,
    ) -> Result<Replica<D, Bytes, Bytes>, ClientError> {
        let options = ScanOptions::default().with_read(ReadOptions::stale());
        let mut pages = self.probe(store)?.scanner(namespace, options).with_collections();
        let scan = async {
            let mut found = Vec::new();
            while let Some(page) = pages.next().await {
                found.extend(page?.entries.iter().map(|it| (it.key.clone(), text::value_of(it))));
            }
            Ok::<_, ClientError>(found)
        };
        Ok(Replica {
            name: format!("store {store}"),
            digest,
            scan: scan.await.map_err(|error| error.to_string()),
        })
    }

    fn options(&self, stores: &[StoreId]) -> ClientOptions {
        ClientOptions::new(stores.iter().map(|&store| self.addr(store)))
            .with_retry(RetryPolicy::default().with_max_backoff(Duration::from_millis(100)))
            .with_discover(false)
    }

    /// A client of one store that does not retry, so every result is that store's own response.
    pub(super) fn probe(&self, store: StoreId) -> Result<Client, ClientError> {
        Client::new(
            ClientOptions::new([self.addr(store)])
                .with_request_timeout(Duration::from_secs(10))
                .with_connect_timeout(Duration::from_millis(500))
                .with_retry(RetryPolicy::default().with_max_attempts(1))
                .with_wait_for_ready(false)
                .with_discover(false),
        )
    }
}
