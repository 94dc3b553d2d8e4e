//! Valkey and Kvrocks servers on loopback. Both acknowledge a write before replicating it.

use crate::host;
use crate::record::Servers;
use bytes::Bytes;
use rdb_load::Caller;
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::wait::ensure;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, AsyncConnectionConfig, ErrorKind, RedisError};
use std::net::SocketAddr;
use std::time::Duration;

/// The longest wait for a connection or a reply. The client's defaults are too short for a flooded server.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A server and its configuration.
pub(crate) struct Flavor {
    pub(crate) name: &'static str,
    program: &'static str,
    replicas: usize,
    durability: &'static str,
    flags: &'static [(&'static str, &'static str)],
    /// The field of `INFO` that holds the version.
    version: &'static str,
}

pub(crate) const KVROCKS: Flavor = Flavor {
    name: "Kvrocks",
    program: "kvrocks",
    replicas: 2,
    durability: "2 asynchronous replicas; the WAL is not synced",
    flags: &[("--log-dir", "stdout")],
    version: "kvrocks_version:",
};

pub(crate) const SINGLE_KVROCKS: Flavor = Flavor {
    name: "Kvrocks, 1 node",
    replicas: 0,
    durability: "no replica; the WAL is not synced",
    ..KVROCKS
};

pub(crate) const SYNCED_KVROCKS: Flavor = Flavor {
    name: "Kvrocks, synced",
    durability: "no replica; the WAL is synced",
    flags: &[("--log-dir", "stdout"), ("--rocksdb.write_options.sync", "yes")],
    ..SINGLE_KVROCKS
};

pub(crate) const SMALL_KVROCKS: Flavor = Flavor {
    name: "Kvrocks, 64 MiB of cache",
    flags: &[("--log-dir", "stdout"), ("--rocksdb.block_cache_size", "64")],
    ..SINGLE_KVROCKS
};

pub(crate) const VALKEY: Flavor = Flavor {
    name: "Valkey",
    program: "valkey-server",
    replicas: 2,
    durability: "2 asynchronous replicas; appendfsync everysec",
    flags: &[
        ("--save", ""),
        ("--appendonly", "yes"),
        ("--appendfsync", "everysec"),
        ("--repl-diskless-sync-delay", "0"),
    ],
    version: "valkey_version:",
};

pub(crate) const SYNCED_VALKEY: Flavor = Flavor {
    name: "Valkey, 1 node",
    replicas: 0,
    durability: "no replica; appendfsync always",
    flags: &[("--save", ""), ("--appendonly", "yes"), ("--appendfsync", "always")],
    ..VALKEY
};

pub(crate) const VOLATILE_VALKEY: Flavor =
    Flavor { durability: "no replica; nothing on disk", flags: &[("--save", "")], ..SYNCED_VALKEY };

/// A primary and its replicas.
pub(crate) struct Primary {
    cluster: Cluster,
    pub(crate) servers: Servers,
    pub(crate) connection: Connection,
}

/// A connection that callers share without waiting for each other, as FlareDB's callers do.
#[derive(Clone)]
pub(crate) struct Connection(MultiplexedConnection);

impl Flavor {
    /// Starts the servers and waits for the replicas. Returns `None` if the program is not installed.
    pub(crate) async fn start(&self) -> Result<Option<Primary>, Error> {
        let Some(program) = host::find_or_report(self.program) else {
            return Ok(None);
        };
        let mut cluster = Cluster::prepare(&program, 1 + self.replicas, &[])?;
        let addrs = Vec::from_iter(cluster.nodes.iter().map(|node| node.addr()));
        for node in &mut cluster.nodes {
            let (port, dir) = (node.addr().port(), node.data_dir().display().to_string());
            std::fs::create_dir_all(&dir).map_err(|error| Error::because(&dir, error))?;
            node.replace_flags(self.flags);
            node.set_flag("--bind", "127.0.0.1");
            node.set_flag("--port", &port.to_string());
            node.set_flag("--dir", &dir);
            if node.addr() != addrs[0] {
                node.set_flag("--slaveof", &format!("127.0.0.1 {}", addrs[0].port()));
            }
            node.launch()?;
        }
        let probe = async || {
            for replica in &addrs[1..] {
                let (_, info) = info(*replica).await.map_err(|error| error.to_string())?;
                ensure(info.contains("master_link_status:up"), "a replica is not connected")?;
            }
            info(addrs[0]).await.map_err(|error| error.to_string())
        };
        let (all, what) = (Vec::from_iter(0..addrs.len()), format!("{} is ready", self.name));
        let (connection, info) = cluster.wait_for(&all, &what, probe).await?;
        let version = info.lines().find_map(|it| it.strip_prefix(self.version));
        let version = version.unwrap_or_default().trim();
        Ok(Some(Primary {
            servers: Servers::of(&cluster, self.name, version, self.durability),
            cluster,
            connection,
        }))
    }
}

impl Primary {
    pub(crate) fn addr(&self) -> SocketAddr {
        self.cluster.addr(0)
    }

    pub(crate) async fn run(&self, commands: &redis::Pipeline) -> Result<(), Error> {
        let mut connection = self.connection.0.clone();
        connection.set_response_timeout(std::time::Duration::from_mins(10));
        commands
            .exec_async(&mut connection)
            .await
            .map_err(|error| Error::because("a command has failed", error))
    }

    /// Writes an RDB file, and returns its path.
    pub(crate) async fn save_as(&self, name: &str) -> Result<std::path::PathBuf, Error> {
        self.run(redis::pipe().cmd("SAVE")).await?;
        let [saved, path] = ["dump.rdb", name].map(|it| self.cluster.node(0).data_dir().join(it));
        std::fs::rename(saved, &path).map(|()| path).map_err(|error| Error::because(name, error))
    }
}

/// Opens `count` connections to a database of any server of the Redis protocol.
pub(crate) async fn callers(
    addr: SocketAddr,
    database: u32,
    count: usize,
) -> Result<Vec<Connection>, Error> {
    let failed = |error: RedisError| Error::because(format!("cannot connect to {addr}"), error);
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    let client = redis::Client::open(format!("redis://{addr}/{database}")).map_err(failed)?;
    let mut connections = Vec::new();
    for _ in 0..count {
        let connecting = client.get_multiplexed_async_connection_with_config(&config);
        connections.push(Connection(connecting.await.map_err(failed)?));
    }
    Ok(connections)
}

async fn info(addr: SocketAddr) -> Result<(Connection, String), RedisError> {
    let client = redis::Client::open(format!("redis://{addr}"))?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let info = redis::cmd("INFO").query_async(&mut connection).await?;
    Ok((Connection(connection), info))
}

impl Connection {
    /// Sends a pipeline, and fails if any of its commands does.
    pub(crate) async fn send(&self, commands: &redis::Pipeline) -> Result<(), RedisError> {
        commands.exec_async(&mut self.0.clone()).await
    }
}

impl Caller for Connection {
    type Error = RedisError;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), RedisError> {
        self.0.clone().set(&key[..], &value[..]).await
    }

    async fn get(&self, key: Bytes) -> Result<bool, RedisError> {
        let value: Option<Vec<u8>> = self.0.clone().get(&key[..]).await?;
        Ok(value.is_some())
    }

    async fn scan(&self, _: Bytes, _: Bytes) -> Result<bool, RedisError> {
        Err((ErrorKind::Client, "Valkey has no ordered scan").into())
    }
}
