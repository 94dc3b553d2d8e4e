//! Binds the Redis ports, and decides the addresses under which they are announced.
//!
//! Invariant: a wildcard is never announced.

use super::{StartError, listen};
use crate::config::Config;
use rdb_proto::raft::RedisAddresses;
use rdb_redis_server::{Listener, Port};
use rdb_tls::Tls;
use socket2::{Domain, SockAddr, Socket, Type};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use tokio::net::{TcpListener, UnixListener};

/// The listen addresses of the ports that are on.
pub(super) type Bound = BTreeMap<Port, SocketAddr>;

pub(super) async fn bind(config: &Config) -> Result<BTreeMap<Port, Vec<Listener>>, StartError> {
    check(config)?;
    let mut listeners = BTreeMap::<_, Vec<_>>::new();
    for (port, (addr, key, flag)) in config.resp.ports() {
        listeners.entry(port).or_default().push(Listener::Tcp(listen(addr, key, flag).await?));
    }
    let directives = &config.resp.directives;
    for &(addr, is_optional) in &directives.more_addrs {
        match listen_apart(addr) {
            Ok(listener) => listeners.entry(Port::Data).or_default().push(Listener::Tcp(listener)),
            Err(error) if is_optional && error.kind() != ErrorKind::AddrInUse => {
                tracing::debug!(%addr, %error, "this machine lacks an optional address of `bind`");
            }
            Err(source) => {
                return Err(StartError::Listen { addr, key: "bind", flag: "bind", source });
            }
        }
    }
    if let Some((path, mode)) = &directives.unix_socket {
        let failed =
            |error| StartError::Disk(format!("cannot listen on {}: {error}", path.display()));
        let listener = listen_on_path(path, *mode).map_err(failed)?;
        listeners.entry(Port::Data).or_default().push(Listener::Unix(listener));
    }
    Ok(listeners)
}

fn listening(socket: Socket) -> io::Result<Socket> {
    socket.set_nonblocking(true)?;
    socket.listen(1024).map(|()| socket)
}

/// Listens on an address without claiming its port for the other version of IP.
fn listen_apart(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if addr.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&addr.into())?;
    TcpListener::from_std(listening(socket)?.into())
}

/// Replaces a socket that nobody listens on. The mode is set before anyone can connect.
fn listen_on_path(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket());
    let is_dead =
        || UnixStream::connect(path).is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused);
    if is_socket && is_dead() {
        std::fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    if mode != 0 {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    }
    UnixListener::from_std(std::os::fd::OwnedFd::from(listening(socket)?).into())
}

/// Checks the announced addresses before the store opens. One that joins may not know its own host yet.
pub(super) fn check(config: &Config) -> Result<(), StartError> {
    if config.cluster.join.is_empty() {
        let bound = config.resp.ports().into_iter().map(|(port, (addr, ..))| (port, addr));
        announced(config, &config.advertised_addr(), &bound.collect())?;
    }
    Ok(())
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').filter(|_| !address.ends_with(']')).map_or(address, |it| it.0)
}

/// Returns `None` for a store without a Sentinel or Cluster port. `store_address` is its advertised gRPC address.
pub(super) fn announced(
    config: &Config,
    store_address: &str,
    bound: &Bound,
) -> Result<Option<RedisAddresses>, StartError> {
    let resp = &config.resp;
    let of = |port, given: &Option<String>| {
        let is_announced = port != Port::Data || bound.contains_key(&Port::Sentinel);
        let Some(addr) = bound.get(&port).filter(|_| is_announced) else {
            return Ok(String::new());
        };
        let needs_name = config.tls.cert.is_some() || addr.ip().is_unspecified();
        let named = given
            .as_deref()
            .or(resp.advertise_addr.as_deref())
            .or(needs_name.then_some(store_address));
        let address = match (given, named) {
            (Some(given), _) if host_of(given) != given => given.clone(),
            (_, Some(named)) => format!("{}:{}", host_of(named), addr.port()),
            (_, None) => addr.to_string(),
        };
        if address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_unspecified()) {
            return Err(StartError::Disk(format!(
                "Redis clients cannot be sent to {address}: set --resp-advertise-addr to a host at which they reach this store"
            )));
        }
        Ok(address)
    };
    let addresses = RedisAddresses {
        data: of(Port::Data, &resp.advertise_addr)?,
        sentinel: of(Port::Sentinel, &resp.sentinel_advertise_addr)?,
        cluster: of(Port::Cluster, &resp.cluster_advertise_addr)?,
        sentinel_name: bound
            .get(&Port::Sentinel)
            .map(|_| resp.sentinel_name.clone())
            .unwrap_or_default(),
    };
    Ok(Some(addresses).filter(|it| *it != RedisAddresses::default()))
}

/// Logs the addresses, and warns of those that the certificate lacks.
pub(super) fn log(addresses: &RedisAddresses, tls: Option<&Tls>) {
    let RedisAddresses { data, sentinel, cluster, .. } = addresses;
    tracing::info!(data, sentinel, cluster, "addresses announced to Redis clients");
    for address in [data, sentinel, cluster] {
        if !address.is_empty() && tls.is_some_and(|it| !it.covers(address)) {
            tracing::warn!(
                "the certificate does not cover {address}, which is announced to Redis clients: reissue it with that --host, or set --resp-advertise-addr"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announced_address_is_one_that_clients_can_dial() {
        let bound =
            [(Port::Data, "10.0.0.1:1"), (Port::Sentinel, "0.0.0.0:2"), (Port::Cluster, "[::1]:3")];
        let bound = bound.map(|(port, addr)| (port, addr.parse().unwrap())).into();
        let shown = |config: &Config| {
            let it = announced(config, "store:9", &bound).unwrap().unwrap();
            [it.data, it.sentinel, it.cluster].join(" ")
        };
        let mut config = Config::default();
        assert_eq!(shown(&config), "10.0.0.1:1 store:2 [::1]:3");
        assert!(announced(&config, "[::]:9", &bound).is_err());
        config.tls.cert = Some("store.pem".into());
        assert_eq!(shown(&config), "store:1 store:2 store:3");
        config.resp.advertise_addr = Some("nat:7".into());
        config.resp.cluster_advertise_addr = Some("[fd00::1]".into());
        assert_eq!(shown(&config), "nat:7 nat:2 [fd00::1]:3");
    }
}
