//! Measures write pauses during mode switches, at several namespace sizes.
//!
//! The client-side figure is the longest gap between two acknowledgements to one caller, so it is
//! never below the latency of a write. It is also measured without a switch, just before each one and
//! for about as long. The run fails if a call fails or a key lacks its last acknowledged value.

use crate::flaredb::{FlareDb, Server};
use bytes::Bytes;
use rdb_client::{Client, ClientError, NamespaceOptions, PutOptions, ReadOptions};
use rdb_testkit::Error;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The number of callers that write during a switch.
const WRITERS: u64 = 16;
/// The number of keys that each writer cycles through.
const KEYS: u64 = 1000;
/// Writes in flight while keys are loaded.
const LOADERS: u64 = 256;
/// How long the gaps are measured before a switch, and after its end.
const CALM: Duration = Duration::from_millis(500);
/// The most that a switch should add to the longest gap.
const TARGET: Duration = Duration::from_millis(10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const NAMESPACE: &str = "switched";

/// The cost of one switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Switched {
    to: Mode,
    /// The longest time between two acknowledgements of one caller.
    gap: Duration,
    /// The same before the switch.
    calm_gap: Duration,
    /// The write pause that the stores reported.
    pause: Duration,
}

/// The switches at one number of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switches {
    keys: u64,
    switches: Vec<Switched>,
    acknowledged: u64,
}

impl fmt::Display for Switches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys:", self.keys)?;
        for to in [Mode::Strong, Mode::Eventual] {
            let of = |what: fn(&Switched) -> Duration| {
                Spread::of(self.switches.iter().filter(|switch| switch.to == to).map(what))
            };
            let (gap, calm_gap) = (of(|switch| switch.gap), of(|switch| switch.calm_gap));
            write!(f, "\n  to {to}: longest client wait {gap}; without a switch {calm_gap}")?;
            if to == Mode::Strong {
                write!(f, "; server write pause {}", of(|switch| switch.pause))?;
            }
            let added = gap.worst.saturating_sub(calm_gap.worst);
            let verdict = if added <= TARGET { "met" } else { "MISSED" };
            write!(
                f,
                "; the worst is {:.1} ms longer, target {} ms: {verdict}",
                ms(added),
                ms(TARGET)
            )?;
        }
        write!(f, "\n  {} other writes acknowledged, none failed, none lost", self.acknowledged)
    }
}

/// The median and the maximum of some times.
struct Spread {
    median: Duration,
    worst: Duration,
}

impl Spread {
    fn of(times: impl Iterator<Item = Duration>) -> Spread {
        let mut times: Vec<Duration> = times.collect();
        times.sort();
        Spread {
            median: times.get(times.len() / 2).copied().unwrap_or_default(),
            worst: times.last().copied().unwrap_or_default(),
        }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "median {:.1} ms, worst {:.1} ms", ms(self.median), ms(self.worst))
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Number of repetitions
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    times: u32,
    /// Namespace sizes to measure, in increasing order
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1000,100000,1000000", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: Vec<u64>,
    /// Size of each value that is written meanwhile
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    value_bytes: u32,
    #[command(flatten)]
    server: Server,
}

/// Runs the benchmark and passes a line for each switch to `progress`, then one for each size.
///
/// # Errors
/// The cluster does not start, or a write failed or was lost.
pub async fn measure(args: &Args, progress: impl Fn(String)) -> Result<(), Error> {
    let (times, value_bytes) = (args.times, args.value_bytes as usize);
    let stores = FlareDb::start(&args.server).await?;
    let client = stores.client.clone();
    client
        .create_namespace(NAMESPACE, NamespaceOptions::new(Mode::Eventual))
        .await
        .map_err(|error| Error::because("no namespace to switch", error))?;
    let (mut loaded, mut found) = (0, Vec::new());
    for &keys in &args.keys {
        load(&client, loaded, keys).await?;
        loaded = loaded.max(keys);
        let there = client
            .describe_namespace(NAMESPACE)
            .await
            .map_err(|error| Error::because("the namespace cannot be described", error))?;
        found.push(switches(&client, times, there.keys, value_bytes, &progress).await?);
    }
    progress(String::new());
    found.iter().for_each(|it| progress(it.to_string()));
    Ok(())
}

async fn load(client: &Client, first: u64, last: u64) -> Result<(), Error> {
    let next = Arc::new(AtomicU64::new(first));
    let mut loaders = JoinSet::new();
    for _ in 0..LOADERS {
        let (client, next) = (client.clone(), next.clone());
        let value = Bytes::from_static(&[b'x'; 100]);
        loaders.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= last {
                    return Ok(());
                }
                put(&client, format!("key/{number:010}"), value.clone()).await?;
            }
        });
    }
    while let Some(ended) = loaders.join_next().await {
        ended
            .map_err(|error| Error::because("a loader panicked", error))?
            .map_err(|error: ClientError| Error::because("a key is not loaded", error))?;
    }
    Ok(())
}

async fn switches(
    client: &Client,
    times: u32,
    keys: u64,
    value_bytes: usize,
    progress: &impl Fn(String),
) -> Result<Switches, Error> {
    let load = Writers::start(client, value_bytes);
    let mut switches = Vec::new();
    // The first writes are slow, which would flatter the comparison.
    sleep(CALM).await;
    for round in 1..=times {
        for to in [Mode::Strong, Mode::Eventual] {
            load.waits.begin();
            sleep(CALM).await;
            let calm_gap = load.waits.longest();
            load.waits.begin();
            let pause = switch(client, NAMESPACE, to).await?;
            // A write that was blocked by the switch is acknowledged after the switch ends.
            sleep(CALM).await;
            let gap = load.waits.longest();
            progress(format!(
                "{keys} keys, {round:>3}/{times} to {to}: longest client wait {:.1} ms, without a switch {:.1} ms, server write pause {:.1} ms",
                ms(gap),
                ms(calm_gap),
                ms(pause)
            ));
            switches.push(Switched { to, gap, calm_gap, pause });
        }
    }
    let acknowledged = load.stop(client).await?;
    Ok(Switches { keys, switches, acknowledged })
}

/// Tracks the gaps between each caller's acknowledgements.
struct Waits {
    began: Instant,
    /// The longest gap since [`Waits::begin`].
    longest_us: AtomicU64,
    /// The time of each caller's last acknowledgement, relative to `began`.
    last_us: [AtomicU64; WRITERS as usize],
}

impl Waits {
    fn new() -> Waits {
        Waits { began: Instant::now(), longest_us: AtomicU64::new(0), last_us: Default::default() }
    }

    fn begin(&self) {
        self.longest_us.store(0, Ordering::Relaxed);
    }

    fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    fn acknowledged(&self, writer: u64) {
        let now_us = self.now_us();
        if let Some(last_us) = self.last_us.get(writer as usize) {
            let waited_us = now_us - last_us.swap(now_us, Ordering::Relaxed);
            self.longest_us.fetch_max(waited_us, Ordering::Relaxed);
        }
    }

    /// The longest gap, including those of callers that are still waiting.
    fn longest(&self) -> Duration {
        let now_us = self.now_us();
        let lasts = self.last_us.iter().map(|at| at.load(Ordering::Relaxed));
        let still_us = lasts.map(|last_us| now_us.saturating_sub(last_us)).max();
        let longest_us = self.longest_us.load(Ordering::Relaxed);
        Duration::from_micros(longest_us.max(still_us.unwrap_or(0)))
    }
}

/// Closed-loop writers.
struct Writers {
    stop: Arc<AtomicBool>,
    waits: Arc<Waits>,
    writers: JoinSet<Result<(u64, u64), ClientError>>,
}

impl Writers {
    fn start(client: &Client, value_bytes: usize) -> Writers {
        let (stop, waits) = (Arc::<AtomicBool>::default(), Arc::new(Waits::new()));
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let (client, stop, waits) = (client.clone(), stop.clone(), waits.clone());
            writers.spawn(async move {
                let mut count = 0;
                while !stop.load(Ordering::Relaxed) {
                    put(&client, key(writer, count), value(count, value_bytes)).await?;
                    waits.acknowledged(writer);
                    count += 1;
                }
                Ok((writer, count))
            });
        }
        Writers { stop, waits, writers }
    }

    /// Stops the load and checks that every key has its last acknowledged value. Returns the number of acknowledged
    /// writes.
    async fn stop(mut self, client: &Client) -> Result<u64, Error> {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = 0;
        let mut readers = JoinSet::new();
        while let Some(ended) = self.writers.join_next().await {
            let (writer, count) = ended
                .map_err(|error| Error::because("a writer panicked", error))?
                .map_err(|error| Error::because("a write failed", error))?;
            acknowledged += count;
            readers.spawn(check(client.clone(), writer, count));
        }
        while let Some(ended) = readers.join_next().await {
            ended.map_err(|error| Error::because("a reader panicked", error))??;
        }
        Ok(acknowledged)
    }
}

/// Checks that each of a writer's keys has the last value written to it.
async fn check(client: Client, writer: u64, count: u64) -> Result<(), Error> {
    for number in count.saturating_sub(KEYS)..count {
        let key = key(writer, number);
        let answer = client
            .get(NAMESPACE, key.clone(), ReadOptions::default())
            .await
            .map_err(|error| Error::because("cannot read what was written", error))?;
        if !answer.value.starts_with(&number.to_be_bytes()) {
            return Err(Error::Harness(format!(
                "LOST: write {number} was the last to {key} that was acknowledged, and it is not there"
            )));
        }
    }
    Ok(())
}

/// Keys are reused, so that the size of the namespace stays constant.
fn key(writer: u64, number: u64) -> String {
    format!("load/{writer}/{}", number % KEYS)
}

/// A value that starts with the write's number.
fn value(number: u64, bytes: usize) -> Bytes {
    let mut value = number.to_be_bytes().to_vec();
    value.resize(bytes.max(value.len()), b'x');
    value.into()
}

async fn put(client: &Client, key: String, value: Bytes) -> Result<(), ClientError> {
    let options = PutOptions::default().with_timeout(WRITE_TIMEOUT);
    client.put(NAMESPACE, key, value, options).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_covers_both_directions() {
        let switched = |to, gap, pause| Switched {
            to,
            gap: Duration::from_millis(gap),
            calm_gap: Duration::from_millis(4),
            pause: Duration::from_millis(pause),
        };
        let found = Switches {
            keys: 1000,
            switches: vec![
                switched(Mode::Strong, 20, 12),
                switched(Mode::Eventual, 3, 0),
                switched(Mode::Strong, 40, 30),
                switched(Mode::Strong, 30, 14),
            ],
            acknowledged: 7,
        };
        let text = found.to_string();
        assert!(
            text.contains("to strong: longest client wait median 30.0 ms, worst 40.0 ms"),
            "{text}"
        );
        assert!(text.contains("server write pause median 14.0 ms, worst 30.0 ms"), "{text}");
        assert!(text.contains("to eventual: longest client wait median 3.0 ms"), "{text}");
        assert!(text.contains("without a switch median 4.0 ms, worst 4.0 ms"), "{text}");
        assert!(text.contains("36.0 ms longer, target 10 ms: MISSED"), "{text}");
        assert!(text.contains("is 0.0 ms longer, target 10 ms: met"), "{text}");
    }
}
