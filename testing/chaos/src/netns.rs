//! Puts each store in its own network namespace, bridged to this process. Requires root and iproute2.
//!
//! A partition needs no firewall: the sender's neighbour entry points to an unused MAC address, which
//! silently drops packets in that direction only.

use crate::run_dir::{bridge, command, namespace};
use rdb_testkit::Error;
use std::net::SocketAddr;

/// Every store uses the same ports, each in its own network namespace.
const PORT: u16 = 50051;
const HTTP_PORT: u16 = 50052;
const RESP_PORT: u16 = 6379;
/// An unused, locally administered MAC address.
const BLACKHOLE_MAC: &str = "02:00:00:00:de:ad";

/// A set of bridged network namespaces, removed on drop.
pub struct Namespaces {
    count: usize,
    /// The subnet prefix, `10.213.N`.
    net: String,
}

impl Namespaces {
    /// Creates `count` namespaces and their bridge.
    ///
    /// # Errors
    /// The process is not root, iproute2 is missing, or the kernel lacks bridges.
    pub fn make(count: usize) -> Result<Namespaces, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("network namespaces need root".to_owned());
        }
        let used = command("ip -4 -o addr show")?;
        let first = std::process::id() % 256;
        let net = (first..first + 256)
            .map(|turn| format!("10.213.{}", turn % 256))
            .find(|net| !used.contains(&format!(" {net}.")))
            .ok_or("every network 10.213.N.0/24 is in use")?;
        // Construct this first, so that its drop cleans up if `connect` fails.
        let namespaces = Namespaces { count, net };
        namespaces.connect()?;
        Ok(namespaces)
    }

    fn connect(&self) -> Result<(), String> {
        let (net, bridge) = (&self.net, bridge());
        command(&format!("ip link add {bridge} type bridge"))?;
        command(&format!("ip addr add {net}.254/24 dev {bridge}"))?;
        command(&format!("ip link set {bridge} up"))?;
        for store in 0..self.count {
            let (namespace, number) = (namespace(store), store + 1);
            let veth = format!("{bridge}v{number}");
            command(&format!("ip netns add {namespace}"))?;
            command(&format!("ip link add {veth} type veth peer name eth0 netns {namespace}"))?;
            command(&format!("ip link set {veth} master {bridge} up"))?;
            command(&format!("ip -n {namespace} addr add {net}.{number}/24 dev eth0"))?;
            command(&format!("ip -n {namespace} link set eth0 up"))?;
            command(&format!("ip -n {namespace} link set lo up"))?;
        }
        Ok(())
    }

    /// A store's gRPC address, for clients and other stores.
    pub fn addr(&self, store: usize) -> SocketAddr {
        self.at(store, PORT)
    }

    /// A store's HTTP address, for probes.
    pub fn http_addr(&self, store: usize) -> SocketAddr {
        self.at(store, HTTP_PORT)
    }

    /// A store's address for Redis clients.
    pub fn resp_addr(&self, store: usize) -> SocketAddr {
        self.at(store, RESP_PORT)
    }

    fn at(&self, store: usize, port: u16) -> SocketAddr {
        let octet = |text: &str| text.parse().unwrap_or_default();
        let mut octets = self.net.split('.').map(octet);
        let mut next = || octets.next().unwrap_or_default();
        SocketAddr::from(([next(), next(), next(), store as u8 + 1], port))
    }

    /// The command prefix that runs a process in a store's namespace.
    pub fn wrapper(&self, store: usize) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net=/run/netns/{}", namespace(store))]
    }

    /// Drops all packets from `from` to `to`.
    ///
    /// # Errors
    /// The `ip` command fails.
    pub fn block(&self, from: usize, to: usize) -> Result<(), Error> {
        let (namespace, ip) = (namespace(from), self.at(to, 0).ip());
        command(&format!(
            "ip -n {namespace} neigh replace {ip} lladdr {BLACKHOLE_MAC} dev eth0 nud permanent"
        ))
        .map(drop)
        .map_err(Error::Harness)
    }

    /// Unblocks every link.
    ///
    /// # Errors
    /// The `ip` command fails.
    pub fn heal(&self) -> Result<(), Error> {
        for from in 0..self.count {
            let namespace = namespace(from);
            let flush = format!("ip -n {namespace} neigh flush nud permanent dev eth0");
            command(&flush).map_err(Error::Harness)?;
        }
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // Deleting a namespace also deletes its veth pair.
        for store in 0..self.count {
            let _ = command(&format!("ip netns del {}", namespace(store)));
        }
        let _ = command(&format!("ip link del {}", bridge()));
    }
}
