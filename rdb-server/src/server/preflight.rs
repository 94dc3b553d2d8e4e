//! Finds what would stop a store from starting on this machine, for `--check-config`.
//!
//! Invariants:
//! - Nothing is created or changed, and no port accepts connections.
//! - The check passes while the store itself runs, because it precedes a reload.

use super::StartError;
use crate::cluster::roster::is_wildcard;
use crate::config::{AUTO_STORE_ID, Config, EngineKind};
use crate::store::joining::same_members;
use prost::Message;
use rdb_proto::raft::{BootstrapConfig, Roster};
use rdb_runtime::store_keys;
use rdb_storage::{DataDir, DataDirError, Family};
use rustix::fs::{Access, access};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// The result of [`check`].
#[derive(Debug, Default)]
pub struct Findings {
    /// Each of these would stop a start.
    pub errors: Vec<StartError>,
    /// Checks that were skipped or inconclusive, with the reasons.
    pub warnings: Vec<String>,
}

/// Returns a warning if `storage.memory` is more than the process may use.
pub fn memory_warning(config: &Config) -> Option<String> {
    let (memory, limit) = (config.storage.memory, rdb_runtime::host::memory_limit_bytes()?);
    (memory.as_bytes() > limit).then(|| {
        format!("storage.memory is {memory}, but the host or cgroup has only {} MiB: the store may be killed once its caches fill", limit >> 20)
    })
}

/// Checks the certificates, the data directory and the listen addresses.
pub fn check(config: &Config) -> Findings {
    let (mut findings, mut config) = (Findings::default(), config.clone());
    if let (AUTO_STORE_ID, Ok(Some(id))) = (config.store.id, DataDir::owner(&config.store.data_dir))
    {
        config.store.id = id as u16;
    }
    let config = &config;
    match crate::security::load(config) {
        // Such a store takes its address from the list.
        Ok(_) if is_wildcard(&config.advertised_addr()) && !config.cluster.join.is_empty() => {}
        Ok(tls) => findings.warnings.extend(
            tls.and_then(|tls| crate::security::name_warning(&tls, &config.advertised_addr())),
        ),
        Err(error) => findings.errors.push(StartError::Disk(error)),
    }
    findings.errors.extend(crate::api::check_first_load(config).err().map(StartError::Disk));
    let store = &config.store;
    // A store in memory takes no lock, so nothing tells whether it is the one that holds the ports.
    let mut may_be_running = store.engine == EngineKind::Memory;
    if store.engine == EngineKind::Rocksdb {
        match DataDir::inspect(&store.data_dir, u32::from(store.id)) {
            Ok(identity) => {
                let in_cluster = identity.is_some_and(|identity| identity.cluster_id.is_some());
                findings.errors.extend(writable(&store.data_dir).err());
                if in_cluster {
                    check_members(config, &mut findings);
                }
            }
            Err(DataDirError::InUse { path, pid }) => {
                may_be_running = true;
                findings.warnings.push(format!(
                    "store {} is running in {} (pid {pid}): a second process cannot start there, and its members were not checked",
                    store.id,
                    path.display()
                ));
            }
            Err(error) => findings.errors.push(error.into()),
        }
    }
    findings.errors.extend(super::redis_ports::check(config).err());
    for (addr, key, flag) in
        [(store.addr, "store.addr", "addr"), (store.http_addr, "store.http_addr", "http-addr")]
            .into_iter()
            .chain(config.resp.ports().into_iter().map(|(_, port)| port))
    {
        match bind(addr) {
            Ok(()) => {}
            Err(source) if may_be_running && source.kind() == io::ErrorKind::AddrInUse => {
                findings
                    .warnings
                    .push(format!("{addr} ({key}) is in use, presumably by this store"));
            }
            Err(source) => findings.errors.push(StartError::Listen { addr, key, flag, source }),
        }
    }
    findings
}

/// Binds without listening, which on Linux does not obstruct a store that starts at this moment.
fn bind(addr: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&addr.into())
}

/// Checks that this user can create the directory, or write to it and to its entries.
fn writable(dir: &Path) -> Result<(), StartError> {
    let exists = |path: &&Path| path.symlink_metadata().is_ok();
    let nearest = dir.ancestors().find(exists).unwrap_or(Path::new("."));
    let entries = ["LOCK", "db"].map(|name| dir.join(name));
    for path in entries.iter().map(AsRef::as_ref).filter(exists).chain([nearest]) {
        access(path, Access::WRITE_OK).map_err(|errno| DataDirError::Io {
            doing: "write to",
            path: path.to_owned(),
            source: errno.into(),
        })?;
    }
    Ok(())
}

/// Compares the configured peers with the members that the data directory records.
fn check_members(config: &Config, findings: &mut Findings) {
    let (bootstrap, roster) = match stored_cluster(&config.store.data_dir) {
        Ok(Some(rows)) => rows,
        Ok(None) => return,
        // A start can repair some of what a read-only open cannot.
        Err(error) => {
            return findings.warnings.push(format!("the members were not checked: {error}"));
        }
    };
    if !config.cluster.peers.is_empty() {
        let listed = config.members().into_keys().map(u32::from).collect();
        findings.errors.extend(same_members(&bootstrap, roster.as_ref(), &listed).err());
    } else if config.cluster.join.is_empty() {
        let members = roster.map_or(bootstrap.members, |roster| roster.members);
        let checked = crate::security::check_peers(config, &members);
        findings.errors.extend(checked.err().map(StartError::Disk));
    }
}

/// What a data directory knows of its cluster. `None` if it is in none yet.
fn stored_cluster(dir: &Path) -> Result<Option<(BootstrapConfig, Option<Roster>)>, String> {
    let keys = ["plan", "roster"].map(store_keys::row);
    let rows = DataDir::read_rows(dir, Family::Region, keys.each_ref().map(|it| &it[..]));
    let [bootstrap, roster] = rows.map_err(|it| it.to_string())?;
    let bootstrap = bootstrap.and_then(|row| BootstrapConfig::decode(row.as_slice()).ok());
    Ok(bootstrap.map(|it| (it, roster.and_then(|row| Roster::decode(row.as_slice()).ok()))))
}

/// Whether a data directory knows of other stores.
pub(crate) fn has_other_members(dir: &Path) -> bool {
    let cluster = stored_cluster(dir).ok().flatten();
    cluster.is_some_and(|(bootstrap, roster)| {
        roster.map_or(bootstrap.members, |it| it.members).len() > 1
    })
}
