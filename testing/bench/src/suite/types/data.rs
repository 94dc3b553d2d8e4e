//! Builds collections with bulk commands. Members have the 12 digits that `valkey-benchmark` generates.

use rdb_testkit::Error;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

/// The longest wait for a reply, or for a state that a part needs.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// A type that has a bulk command.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    List,
    Hash,
    Set,
    SortedSet,
}

/// A connection for setup and for light loads.
pub(super) struct Loader {
    connection: MultiplexedConnection,
    value: Vec<u8>,
}

impl Loader {
    pub(super) async fn connect(addr: SocketAddr, value_bytes: u32) -> Result<Loader, Error> {
        let failed = |error| Error::because(format!("cannot connect to {addr}"), error);
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(Some(TIMEOUT));
        let client = redis::Client::open(format!("redis://{addr}")).map_err(failed)?;
        let connecting = client.get_multiplexed_async_connection_with_config(&config);
        let connection = connecting.await.map_err(failed)?;
        Ok(Loader { connection, value: vec![b'x'; value_bytes as usize] })
    }

    /// Runs a command whose arguments are separated by spaces.
    pub(super) async fn call<T: FromRedisValue>(&self, line: &str) -> Result<T, Error> {
        let mut command = Cmd::new();
        command.arg(Vec::from_iter(line.split(' ')));
        let reply = command.query_async(&mut self.connection.clone()).await;
        reply.map_err(|error| Error::because(line, error))
    }

    /// Adds the elements with these numbers. A sorted set's score is the number.
    pub(super) async fn fill(
        &self,
        kind: Kind,
        key: &str,
        numbers: Range<u64>,
    ) -> Result<(), Error> {
        let batch = ((1 << 20) / self.value.len()).clamp(1, 1000);
        let name = match kind {
            Kind::List => "RPUSH",
            Kind::Hash => "HSET",
            Kind::Set => "SADD",
            Kind::SortedSet => "ZADD",
        };
        for first in numbers.clone().step_by(batch) {
            let mut command = redis::cmd(name);
            command.arg(key);
            for number in first..numbers.end.min(first + batch as u64) {
                let member = format!("{number:012}");
                match kind {
                    Kind::List => command.arg(&self.value[..]),
                    Kind::Hash => command.arg(member).arg(&self.value[..]),
                    Kind::Set => command.arg(member),
                    Kind::SortedSet => command.arg(number).arg(member),
                };
            }
            let added = command.exec_async(&mut self.connection.clone()).await;
            added.map_err(|error| Error::because(format!("cannot fill {key}"), error))?;
        }
        Ok(())
    }
}
