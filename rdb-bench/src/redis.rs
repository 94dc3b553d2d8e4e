//! A Redis primary with two replicas on loopback, using `appendfsync everysec`.
//!
//! Redis acknowledges a write before it is synced or replicated.

use crate::NODES;
use crate::target::{Caller, Kind, Target};
use bytes::Bytes;
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::wait::ensure;
use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use std::path::Path;

/// The servers.
pub struct Redis {
    cluster: Cluster,
    connection: MultiplexedConnection,
    version: String,
}

/// A caller. All share a connection, on which their commands follow each other without waiting, as those
/// of FlareDB's callers do.
#[derive(Clone)]
pub struct RedisCaller(MultiplexedConnection);

impl Redis {
    /// Starts the servers and waits until both replicas are online.
    pub async fn start(program: &Path) -> Result<Redis, Error> {
        let mut cluster = Cluster::prepare(program, NODES.len(), &[])?;
        let primary = cluster.addr(0);
        for node in &mut cluster.nodes {
            let (port, dir) = (node.addr().port(), node.data_dir().display().to_string());
            std::fs::create_dir_all(&dir).map_err(|error| Error::because(&dir, error))?;
            node.replace_flags(&[
                ("--port", &port.to_string()),
                ("--bind", "127.0.0.1"),
                ("--dir", &dir),
                ("--appendonly", "yes"),
                ("--appendfsync", "everysec"),
                ("--save", ""),
                ("--repl-diskless-sync-delay", "0"),
            ]);
            if node.addr() != primary {
                node.set_flag("--replicaof", &format!("127.0.0.1 {}", primary.port()));
            }
            node.launch()?;
        }
        let client = redis::Client::open(format!("redis://{primary}"))
            .map_err(|error| Error::because("cannot create a Redis client", error))?;
        let probe = async || {
            let (connection, info) = info(&client).await.map_err(|error| error.to_string())?;
            let online = info.matches("state=online").count();
            ensure(online == 2, format!("{online} replicas are online"))?;
            let version = info
                .lines()
                .find_map(|it| it.strip_prefix("redis_version:"));
            Ok((connection, version.unwrap_or_default().trim().to_owned()))
        };
        let (connection, version) = cluster.wait_for(&NODES, "Redis is ready", probe).await?;
        Ok(Redis {
            cluster,
            connection,
            version,
        })
    }
}

async fn info(
    client: &redis::Client,
) -> Result<(MultiplexedConnection, String), redis::RedisError> {
    let mut connection = client.get_multiplexed_async_connection().await?;
    let info = redis::cmd("INFO").query_async(&mut connection).await?;
    Ok((connection, info))
}

impl Target for Redis {
    type Caller = RedisCaller;

    fn kind(&self) -> Kind {
        Kind::Redis
    }

    fn version(&self) -> String {
        self.version.clone()
    }

    async fn callers(&self, count: usize) -> Result<Vec<RedisCaller>, Error> {
        Ok(vec![RedisCaller(self.connection.clone()); count])
    }

    fn resident_bytes(&self) -> Vec<u64> {
        self.cluster.resident_bytes()
    }
}

impl Caller for RedisCaller {
    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), String> {
        let mut connection = self.0.clone();
        let put: Result<(), _> = connection.set(&key[..], &value[..]).await;
        put.map_err(|error| error.to_string())
    }

    async fn get(&self, key: Bytes) -> Result<usize, String> {
        let mut connection = self.0.clone();
        let got: Result<Option<Vec<u8>>, _> = connection.get(&key[..]).await;
        match got {
            Ok(Some(value)) => Ok(value.len()),
            Ok(None) => Err("a preloaded key is missing".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
