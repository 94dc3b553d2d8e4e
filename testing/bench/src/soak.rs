//! Runs a job queue, a cache and expiring sessions for a long time, and checks that what the stores consume levels off.

mod cap;

use crate::flaredb::Server;
use bytes::Bytes;
use cap::Cap;
use futures::future::join_all;
use rdb_load::{Caller, Generator, Load, Workload};
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::ports::Port;
use redis::aio::MultiplexedConnection;
use std::time::Duration;

/// The connections of each application.
const CONNECTIONS: usize = 12;
/// Nearly every key is new, so only eviction and expiry bound the data.
const KEYS: u64 = 1_000_000_000;
const SAMPLES: usize = 30;
/// A figure has levelled off if its last third exceeds its second by at most this factor, plus its slack.
const MAX_GROWTH: f64 = 1.15;
/// The title and the slack of each figure. The first three are those of the highest store.
const FIGURES: [(&str, f64); 6] = [
    ("Memory, MiB", 16.0),
    ("Disk, MiB", 32.0),
    ("Open files", 8.0),
    ("Job p99, ms", 10.0),
    ("Cache p99, ms", 10.0),
    ("Session p99, ms", 10.0),
];

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// How long to run
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Jobs, cache misses and sessions a second, each
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The memory limit of each store, which needs root. 0 sets none
    #[arg(long, value_name = "N", default_value_t = 1024)]
    cap_mib: u64,
    #[command(flatten)]
    server: Server,
}

#[derive(Clone, Copy)]
enum Application {
    Jobs,
    Cache,
    Sessions,
}

/// By database number: the application, its namespace, and the flags that create that.
const APPLICATIONS: [(Application, &str, &str); 3] = [
    (Application::Jobs, "jobs", "--mode strong"),
    (Application::Cache, "cache", "--mode eventual --max-bytes 64MiB --evict allkeys-lru"),
    (Application::Sessions, "sessions", "--mode strong"),
];

#[derive(Clone)]
struct Connection(Application, MultiplexedConnection);

impl Caller for Connection {
    type Error = redis::RedisError;

    /// Runs one job, fills one cache miss or starts one session.
    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Self::Error> {
        let (key, value, mut steps) = (&key[..], &value[..], redis::pipe());
        match self.0 {
            Application::Jobs => steps
                .hset(key, "data", value)
                .lpush("waiting", key)
                .cmd("BLMOVE")
                .arg(&["waiting", "active", "RIGHT", "LEFT", "5"])
                .rpop("active", None)
                .del(key)
                .cmd("XADD")
                .arg(&["events", "MAXLEN", "~", "10000", "*", "completed"])
                .arg(key),
            Application::Cache => steps.get(key).set(key, value),
            Application::Sessions => steps.hset(key, "cart", value).expire(key, 120).hgetall(key),
        };
        steps.exec_async(&mut self.1.clone()).await
    }

    async fn get(&self, key: Bytes) -> Result<bool, Self::Error> {
        redis::cmd("EXISTS").arg(&key[..]).query_async(&mut self.1.clone()).await
    }

    async fn scan(&self, _: Bytes, _: Bytes) -> Result<bool, Self::Error> {
        Err((redis::ErrorKind::Client, "these applications do not scan").into())
    }
}

async fn connect(ports: &[Port], database: usize) -> Result<Vec<Connection>, redis::RedisError> {
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    let mut connections = Vec::new();
    for port in ports.iter().cycle().take(CONNECTIONS) {
        let client = redis::Client::open(format!("redis://{}/{database}", port.addr()))?;
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        connections.push(Connection(APPLICATIONS[database].0, connection));
    }
    Ok(connections)
}

async fn start(args: &Args, caps: &[Cap], ports: &[Port]) -> Result<Cluster, Error> {
    let program = args.server.program()?;
    let mut cluster = Cluster::prepare(&program, ports.len(), &args.server.args())?;
    for (node, port) in cluster.nodes.iter_mut().zip(ports) {
        node.set_flag("--resp-addr", &port.addr().to_string());
        let databases = APPLICATIONS.iter().enumerate();
        node.add_args(&Vec::from_iter(
            databases.map(|(at, it)| format!("--resp-db={at}={}", it.1)),
        ));
    }
    cluster.nodes.iter_mut().zip(caps).for_each(|(node, cap)| node.set_wrapper(cap.wrapper()));
    cluster.start_all().await?;
    for (_, name, flags) in APPLICATIONS {
        let mut command = rdb_testkit::process::clean(&program.with_file_name("flaredb"));
        command.args(["--endpoints", &cluster.endpoints().join(","), "ns", "create", name]);
        let output = command.args(flags.split(' ')).output();
        let output = output.map_err(|error| Error::because("cannot run flaredb", error))?;
        if !output.status.success() {
            return Err(Error::Harness(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
    }
    Ok(cluster)
}

/// The first three [`FIGURES`].
async fn consumption(cluster: &Cluster) -> Result<[f64; 3], Error> {
    let mut highest = [0.0; 3];
    for store in 0..cluster.len() {
        let mebibytes = async |name| {
            cluster.metric(store, name).await.map(|it| it / 1048576.0).map_err(Error::Broken)
        };
        let files = format!("/proc/{}/fd", cluster.node(store).pid().unwrap_or_default());
        let files = std::fs::read_dir(files).map_err(|it| Error::because("no open files", it))?;
        let own = [
            mebibytes("flaredb_process_anonymous_memory_bytes").await?,
            mebibytes("flaredb_storage_disk_bytes").await?,
            files.count() as f64,
        ];
        highest = std::array::from_fn(|at| own[at].max(highest[at]));
    }
    Ok(highest)
}

/// The medians of the second and the last third. The first is the warm-up.
fn thirds(mut samples: Vec<f64>) -> [f64; 2] {
    let third = samples.len() / 3;
    [third, 2 * third].map(|start| {
        let part = &mut samples[start..start + third];
        part.sort_by(f64::total_cmp);
        part[third / 2]
    })
}

fn is_level([earlier, later]: [f64; 2], slack: f64) -> bool {
    later <= earlier * MAX_GROWTH + slack
}

/// Runs the applications, and passes each line of the report to `print`.
///
/// # Errors
/// A store does not start or stops, or a command fails.
pub async fn measure(args: &Args, print: impl Fn(String)) -> Result<(), Error> {
    let capped = crate::NODES.iter().filter(|_| args.cap_mib > 0);
    let caps: Vec<Cap> = capped.map(|it| Cap::new(*it, args.cap_mib)).collect::<Result<_, _>>()?;
    let ports: Vec<Port> = crate::NODES.iter().map(|_| Port::take()).collect::<Result<_, _>>()?;
    let mut cluster = start(args, &caps, &ports).await?;
    let (generator, duration) = (Generator::new(KEYS, 1024), args.duration / SAMPLES as u32);
    let load = Load { workload: Workload::Put, duration, rate: Some(args.rate.into()) };
    print(format!("| Minute | {} |", FIGURES.map(|it| it.0).join(" | ")));
    print(format!("|--:|{}", "--:|".repeat(FIGURES.len())));
    let (mut samples, mut failure) = (Vec::<Vec<f64>>::new(), None);
    for number in 1..=SAMPLES {
        // New connections show whether closed ones leave anything behind.
        let runs = (0..APPLICATIONS.len()).map(async |database| {
            let connections = connect(&ports, database).await;
            let connections = connections.map_err(|it| Error::because("cannot connect", it))?;
            Ok::<_, Error>(generator.measure(connections, load).await)
        });
        let measured: Vec<_> = join_all(runs).await.into_iter().collect::<Result<_, _>>()?;
        cluster.nodes.iter_mut().try_for_each(|node| node.check_running())?;
        let latencies = measured.iter().map(|it| it.p99_us as f64 / 1000.0);
        let sample = Vec::from_iter(consumption(&cluster).await?.into_iter().chain(latencies));
        let cells = Vec::from_iter(sample.iter().map(|it| format!("{it:.0}"))).join(" | ");
        print(format!("| {:.1} | {cells} |", duration.as_secs_f64() * number as f64 / 60.0));
        samples.push(sample);
        failure = failure.or(measured.into_iter().find_map(|it| it.error));
    }
    for (at, (title, slack)) in FIGURES.into_iter().enumerate() {
        let [earlier, later] = thirds(samples.iter().map(|it| it[at]).collect());
        let verdict = if is_level([earlier, later], slack) { "level" } else { "GROWING" };
        print(format!("{title}: {earlier:.0}, then {later:.0}: {verdict}"));
    }
    failure.map_or(Ok(()), |error| Err(Error::Broken(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_growth_is_not_level_but_a_warm_up_and_a_spike_are() {
        let is_level = |figure: fn(u32) -> u32| {
            is_level(thirds((0..30).map(figure).map(f64::from).collect()), 8.0)
        };
        assert!(!is_level(|at| 100 + 5 * at));
        assert!(is_level(|at| 30 * at.min(9)) && is_level(|at| if at == 25 { 900 } else { 90 }));
    }
}
