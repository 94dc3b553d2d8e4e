//! Network partitions between stores, made with one [`proxy`] for each ordered pair.

use crate::Error;
use crate::node::Node;
use crate::ports::Port;
use crate::proxy::{self, Link};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The proxies of a cluster. Client traffic does not pass through them.
#[derive(Default)]
pub struct Mesh {
    links: BTreeMap<(usize, usize), (Port, watch::Sender<bool>)>,
    tasks: JoinSet<()>,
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
                mesh.tasks.spawn(proxy::serve(listener, addrs[to], Link { delay, blocked }));
                peers[to] = port.addr();
                mesh.links.insert((from, to), (port, control));
            }
            node.set_peers(&peers);
        }
        Ok(mesh)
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
        for ((from, to), (_, control)) in &self.links {
            if which(*from, *to) {
                control.send_replace(blocked);
            }
        }
    }
}
