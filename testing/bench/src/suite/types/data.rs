//! Builds collections with bulk commands. Members have the 12 digits that `valkey-benchmark` generates.

use rdb_load::Measurement;
use rdb_testkit::Error;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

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
        // Without it, the kernel holds a command back until the reply to the previous one.
        let no_delay = redis::io::tcp::TcpSettings::default().set_nodelay(true);
        let info = redis::IntoConnectionInfo::into_connection_info(format!("redis://{addr}"));
        let info = info.map_err(failed)?.set_tcp_settings(no_delay);
        let client = redis::Client::open(info).map_err(failed)?;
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

    /// Sends a pipeline again and again, at least once. Each counts as one operation.
    pub(super) async fn repeat(
        &self,
        lines: &[impl AsRef<str>],
        duration: Duration,
    ) -> Result<Measurement, Error> {
        let mut pipeline = redis::pipe();
        for line in lines {
            pipeline.add_command(Cmd::new()).arg(Vec::from_iter(line.as_ref().split(' ')));
        }
        let (began, mut times_us) = (Instant::now(), Vec::new());
        while times_us.is_empty() || began.elapsed() < duration {
            let sent = Instant::now();
            pipeline
                .exec_async(&mut self.connection.clone())
                .await
                .map_err(|error| Error::because("a command failed", error))?;
            times_us.push(sent.elapsed().as_micros() as u64);
        }
        let (operations, per_second) =
            (times_us.len() as u64, times_us.len() as f64 / began.elapsed().as_secs_f64());
        times_us.sort_unstable();
        let [p50_us, p99_us, max_us] =
            [50, 99, 100].map(|percent| times_us[(times_us.len() - 1) * percent / 100]);
        Ok(Measurement { operations, per_second, p50_us, p99_us, max_us, ..Measurement::default() })
    }

    /// Sends commands one after another. Each counts as one operation, and the times are those of the last.
    pub(super) async fn each_once(&self, lines: &[String]) -> Result<Measurement, Error> {
        let mut last = Measurement::default();
        for line in lines {
            last = self.repeat(&[line], Duration::ZERO).await?;
        }
        Ok(Measurement { operations: lines.len() as u64, ..last })
    }

    /// Runs a command on the members with these numbers, a thousand at a time.
    pub(super) async fn call_each(
        &self,
        command: &str,
        numbers: Range<u64>,
        suffix: &str,
    ) -> Result<(), Error> {
        for first in numbers.clone().step_by(1000) {
            self.call::<()>(&with_members(command, first..numbers.end.min(first + 1000), suffix))
                .await?;
        }
        Ok(())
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

/// Appends the members with these numbers to a command, each followed by `suffix`.
pub(super) fn with_members(command: &str, numbers: Range<u64>, suffix: &str) -> String {
    numbers.fold(command.to_owned(), |line, number| line + &format!(" {number:012}{suffix}"))
}
