//! Runs `valkey-benchmark` against any server of the Redis protocol.
//!
//! It writes the same value to every key, so an engine that compresses blocks stores little.

use rdb_load::Measurement;
use rdb_testkit::Error;
use rdb_testkit::process::clean;
use rdb_testkit::security::ROOT_TOKEN;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// `valkey-benchmark` with the parameters of a run.
#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) program: PathBuf,
    pub(crate) connections: usize,
    pub(crate) keys: u64,
    pub(crate) value_bytes: u32,
    pub(crate) seconds: u64,
}

/// A database on a server.
#[derive(Clone, Copy)]
pub(crate) struct Database<'a> {
    pub(crate) addr: SocketAddr,
    pub(crate) number: u32,
    /// The CA of a store that requires TLS and the root token.
    pub(crate) ca: Option<&'a Path>,
}

impl Driver {
    /// Writes every key once.
    pub(crate) async fn preload(&self, database: Database<'_>) -> Result<(), Error> {
        let flags = format!("-t set --sequential -P 16 -r {0} -n {0}", self.keys);
        self.run(database, &flags).await.map(drop)
    }

    /// Measures `SET` or `GET` of uniformly chosen keys, or `INCR` of one key.
    pub(crate) async fn measure(
        &self,
        database: Database<'_>,
        command: &str,
    ) -> Result<Measurement, Error> {
        let mut flags = format!("-t {command} --duration {}", self.seconds);
        if command != "INCR" {
            flags += &format!(" -r {}", self.keys);
        }
        self.sample(database, &flags).await
    }

    /// Measures `SET` in pipelines of 100.
    ///
    /// A rejected write ends the program, so it counts as one error and the program starts again. If no
    /// run that starts within the duration completes, the result has only errors.
    pub(crate) async fn flood(&self, database: Database<'_>) -> Result<Measurement, Error> {
        let flags = format!("-t set -P 100 -r {} --duration {}", self.keys, self.seconds);
        let (began, mut errors, mut error) = (Instant::now(), 0, None);
        while began.elapsed() < Duration::from_secs(self.seconds) {
            let failure = match self.sample(database, &flags).await {
                Ok(measured) => return Ok(Measurement { errors, error, ..measured }),
                Err(failure) => failure,
            };
            let text = failure.to_string();
            if !text.contains("OVERLOADED") && !text.contains("TRYAGAIN") {
                return Err(failure);
            }
            errors += 1;
            error = Some(text);
        }
        Ok(Measurement { errors, error, ..Measurement::default() })
    }

    /// Measures the command in `args`, which follows any flags and `--`. Each command of a sequence is one operation.
    pub(crate) async fn timed(&self, addr: SocketAddr, args: &str) -> Result<Measurement, Error> {
        let flags = format!("--duration {} {args}", self.seconds);
        self.sample(Database { addr, number: 0, ca: None }, &flags).await
    }

    /// Like [`Driver::timed`], for a fixed number of operations.
    pub(crate) async fn counted(
        &self,
        addr: SocketAddr,
        operations: u64,
        args: &str,
    ) -> Result<Measurement, Error> {
        let flags = format!("-n {operations} {args}");
        let measured = self.sample(Database { addr, number: 0, ca: None }, &flags).await?;
        Ok(Measurement { operations, ..measured })
    }

    async fn sample(&self, database: Database<'_>, flags: &str) -> Result<Measurement, Error> {
        let csv = self.run(database, flags).await?;
        parse(&csv, self.seconds)
            .ok_or_else(|| Error::because("unexpected output of valkey-benchmark", csv))
    }

    async fn run(&self, database: Database<'_>, flags: &str) -> Result<String, Error> {
        let Database { addr, number, ca } = database;
        let (host, port) = (addr.ip(), addr.port());
        let (connections, bytes) = (self.connections, self.value_bytes);
        let flags = format!(
            "-h {host} -p {port} --dbnum {number} -c {connections} -d {bytes} --csv {flags}"
        );
        let mut command = tokio::process::Command::from(clean(&self.program));
        command.args(flags.split(' ')).kill_on_drop(true);
        if let Some(ca) = ca {
            command.args(["-a", ROOT_TOKEN, "--tls", "--cacert"]).arg(ca);
        }
        let what = format!("valkey-benchmark {flags}");
        let output = command.output().await;
        let output = output.map_err(|error| Error::because(&what, error))?;
        let [out, err] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        if output.status.success() {
            return Ok(out.into_owned());
        }
        let text = format!("{err}{out}");
        let start = Vec::from_iter(text.lines().take(3)).join("\n");
        Err(Error::because(format!("{what} (needs Valkey 9.1)"), start))
    }
}

/// Reads the last row of the output. An error reply ends the program, so the row has no error count.
fn parse(csv: &str, seconds: u64) -> Option<Measurement> {
    // The first cell is the command, which may contain commas.
    let cells = csv.lines().last()?.rsplit(',').take(7);
    let numbers = cells.map(|cell| cell.trim_matches('"').parse().ok());
    let numbers: Vec<f64> = numbers.collect::<Option<_>>()?;
    let [max, p99, _p95, p50, _min, _mean, per_second] = numbers[..] else {
        return None;
    };
    let [p50_us, p99_us, max_us] = [p50, p99, max].map(|ms| (ms * 1e3).round() as u64);
    Some(Measurement {
        operations: (per_second * seconds as f64) as u64,
        per_second,
        p50_us,
        p99_us,
        max_us,
        ..Measurement::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_row_is_the_result() {
        let header = r#""test","rps","avg_latency_ms","min_latency_ms","p50_latency_ms","p95_latency_ms","p99_latency_ms","max_latency_ms""#;
        let row = r#""EVAL f(1,2) 0","1500.50","2.000","0.100","1.503","4.000","8.007","20.015""#;
        let found = parse(&format!("{header}\n{row}\n"), 2).unwrap();
        let numbers = [found.operations, found.p50_us, found.p99_us, found.max_us];
        assert_eq!(numbers, [3001, 1503, 8007, 20_015]);
        assert!(parse(header, 2).is_none());
    }
}
