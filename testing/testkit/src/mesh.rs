//! Network partitions between stores, made with one [`proxy`] for each ordered pair.

use crate::Error;
use crate::node::Node;
use crate::ports::Port;
use crate::proxy::{self, Link};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The proxies of a cluster. Client traffic does not pass through them.
#[derive(Default)]
pub struct Mesh {
    links: BTreeMap<(usize, usize), watch::Sender<bool>>,
    ports: Vec<Port>,
    tasks: JoinSet<()>,
    shared: Arc<proxy::Shared>,
}

impl Mesh {
    /// Starts proxies with a one-way `delay`. The nodes dial them from their next launch on.
    pub async fn between(nodes: &mut [Node], delay: Duration) -> Result<Mesh, Error> {
        let mut mesh = Mesh::default();
        let addrs: Vec<_> = nodes.iter().map(Node::addr).collect();
        for (from, node) in nodes.iter_mut().enumerate() {
            let mut peers = addrs.clone();
            for to in (0..addrs.len()).filter(|to| *to != from) {
                let port = Port::take()?;
                let listener = TcpListener::bind(port.addr())
                    .await
                    .map_err(|error| Error::because("cannot start a proxy", error))?;
                let (control, blocked) = watch::channel(false);
                mesh.serve(listener, addrs[to], move |_| {
                    Some(Link { delay, blocked: blocked.clone() })
                });
                peers[to] = port.addr();
                mesh.links.insert((from, to), control);
                mesh.ports.push(port);
            }
            node.set_peers(&peers);
        }
        Ok(mesh)
    }

    /// Starts proxies for servers that give all their peers the same address, as Valkey does. Each node must announce its
    /// [`Mesh::host`], where both of its ports are proxied, and connect from it. Needs Linux's loopback range.
    pub async fn by_source(nodes: &[Node], delay: Duration) -> Result<Mesh, Error> {
        let mut mesh = Mesh::default();
        for (to, node) in nodes.iter().enumerate() {
            let mut links = BTreeMap::new();
            for from in 0..nodes.len() {
                let (control, blocked) = watch::channel(false);
                links.insert(Mesh::host(from), Link { delay, blocked });
                mesh.links.insert((from, to), control);
            }
            for target in [node.addr(), node.http_addr()] {
                let listener = TcpListener::bind((Mesh::host(to), target.port()))
                    .await
                    .map_err(|error| Error::because("cannot start a proxy", error))?;
                let links = links.clone();
                let link_from = move |source| links.get(&source).cloned();
                mesh.serve(listener, target, link_from);
            }
        }
        Ok(mesh)
    }

    fn serve(
        &mut self,
        listener: TcpListener,
        target: std::net::SocketAddr,
        link_from: impl Fn(IpAddr) -> Option<Link> + Send + 'static,
    ) {
        let shared = self.shared.clone();
        self.tasks.spawn(async move {
            proxy::serve_by_source(listener, target, link_from, &shared).await
        });
    }

    /// Closes the open connections between all stores, and loses what they have in flight.
    pub fn reset(&self) {
        self.shared.reset.notify_waiters();
    }

    /// The bytes that all links have carried.
    pub fn relayed_bytes(&self) -> usize {
        self.shared.relayed_bytes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// A node's own loopback address in [`Mesh::by_source`].
    pub fn host(node: usize) -> IpAddr {
        IpAddr::from([127, 0, 0, 2 + node as u8])
    }

    /// Partitions a store from all others.
    pub fn isolate(&self, store: usize) {
        self.set(true, |from, to| from == store || to == store);
    }

    /// Partitions two stores from each other.
    pub fn partition(&self, one: usize, other: usize) {
        self.block(one, other);
        self.block(other, one);
    }

    /// Blocks a store's outgoing connections. It still receives and answers requests.
    pub fn mute(&self, store: usize) {
        self.set(true, |from, _| from == store);
    }

    /// Blocks the connections that `from` opens to `to`.
    pub fn block(&self, from: usize, to: usize) {
        self.set(true, |one, other| (one, other) == (from, to));
    }

    /// Reopens the links between two stores.
    pub fn reconnect(&self, one: usize, other: usize) {
        self.set(false, |from, to| [(one, other), (other, one)].contains(&(from, to)));
    }

    /// Reopens every link.
    pub fn heal(&self) {
        self.set(false, |_, _| true);
    }

    fn set(&self, blocked: bool, which: impl Fn(usize, usize) -> bool) {
        for ((from, to), control) in &self.links {
            if which(*from, *to) {
                control.send_replace(blocked);
            }
        }
    }
}
