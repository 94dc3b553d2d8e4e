//! The fairness section: the write latency of a quiet namespace while another of the same mode is flooded.
//!
//! It uses only the Redis port and namespace creation, so `--rdb-server` can name an older server.

use super::{Suite, large};
use crate::flaredb::{FlareDb, Setup};
use crate::floor::{Bound, Floor};
use crate::host;
use crate::record::{Record, Sample};
use crate::resp::{Database, Driver};
use crate::summary::Spread;
use crate::target::{Access, Target};
use rdb_client::NamespaceOptions;
use rdb_load::{Load, Measurement, Workload};
use rdb_testkit::Error;
use rdb_types::{Durability, Mode};
use std::time::Duration;

/// Databases 0 and 1.
const QUIET: &str = "quiet";
const FLOODED: &str = "flooded";
/// The number of keys with small values in each namespace.
const KEYS: u64 = 1000;
const SYSTEM: &str = "FlareDB";

/// A load on the flooded namespace.
enum Flood {
    Pipelined(Driver, Database<'static>),
    /// 1 MB values from this many connections.
    Large(Target, usize),
}

pub(super) async fn measure(suite: &Suite, record: &mut Record) -> Result<(), Error> {
    let driver = host::find_or_report("valkey-benchmark").map(|program| Driver {
        connections: suite.callers_or(50),
        keys: KEYS,
        ..suite.driver(program)
    });
    for (mode, durability) in [("strong", None), ("relaxed", Some(Durability::Relaxed))] {
        let setup = Setup {
            resp: true,
            database_0: Some(QUIET),
            database_1: Some(FLOODED),
            ..Setup::default()
        };
        let stores = FlareDb::start_with(&suite.server, setup).await?;
        for name in [QUIET, FLOODED] {
            if let Some(durability) = durability {
                stores.eventual(name, durability).await?;
            } else {
                stores.client.create_namespace(name, NamespaceOptions::new(Mode::Strong)).await?;
            }
        }
        let addr = stores.resp_addrs().await?[0];
        let servers = stores.servers(&format!("FlareDB, {mode} floods"));
        let (access, value_bytes) = (Access::Resp(addr, 0), suite.value_bytes as usize);
        let quiet = Target::preloaded(servers.clone(), access, 1, value_bytes).await?;
        let database = Database { addr, number: 1, ca: None };
        let mut floods = Vec::from_iter(driver.clone().map(|it| Flood::Pipelined(it, database)));
        let target = large::preloaded(servers, addr, 1).await?;
        floods.push(Flood::Large(target, suite.callers_or(large::CONNECTIONS)));
        compare(suite, mode, &quiet, &floods, record).await?;
    }
    Ok(())
}

/// Samples the quiet namespace alone and during each flood, and adds a floor for each flood.
async fn compare(
    suite: &Suite,
    mode: &str,
    quiet: &Target,
    floods: &[Flood],
    record: &mut Record,
) -> Result<(), Error> {
    // The quiet writer runs in the middle two thirds of a flood, when the queues are full.
    let duration = Duration::from_secs_f64(suite.rounds.seconds.ceil());
    let (margin, load) = (duration / 6, writes(duration * 2 / 3));
    let servers = &quiet.servers;
    let alone = format!("fairness, {mode}: quiet, alone");
    for round in suite.rounds.each() {
        record.sample(round, &alone, SYSTEM, servers, quiet.measure(load, 1)).await?;
    }
    for flood in floods {
        let (name, mut ratios) = (flood.name(), Vec::new());
        for round in suite.rounds.each() {
            let mut measured = Measurement::default();
            let writing = async {
                tokio::time::sleep(margin).await;
                quiet.measure(load, 1).await
            };
            let measuring = async {
                let (flooded, written) = tokio::try_join!(flood.run(duration), writing)?;
                ratios.push(median_ratio(&written, &flooded));
                measured = written;
                Ok::<_, Error>(flooded)
            };
            let workload = format!("fairness, {mode}: {name}");
            record.sample(round, &workload, SYSTEM, servers, measuring).await?;
            // The servers' CPU time and disk writes are attributed to the flood.
            let workload = format!("fairness, {mode}: quiet, in {name}");
            record.add(Sample {
                round,
                workload,
                system: SYSTEM.to_owned(),
                measured,
                ..Sample::default()
            });
            host::wait_idle(&servers.pids, duration).await;
        }
        let ratios: Option<Vec<f64>> = ratios.into_iter().collect();
        let ratio = ratios.and_then(Spread::of).map_or(f64::NAN, |it| it.median);
        let name = format!("quiet median over flooded median, {mode}, {name}");
        record.floors.push(Floor::new(name, ratio, "x", Bound::AtMost(0.2)));
    }
    Ok(())
}

/// `None` if a quiet write failed or either side has no median. This misses the floor.
fn median_ratio(quiet: &Measurement, flooded: &Measurement) -> Option<f64> {
    let is_valid = quiet.errors == 0 && quiet.operations > 0 && flooded.operations > 0;
    is_valid.then(|| quiet.p50_us as f64 / flooded.p50_us as f64)
}

fn writes(duration: Duration) -> Load {
    Load { workload: Workload::Put, duration, rate: None }
}

impl Flood {
    fn name(&self) -> &'static str {
        match self {
            Flood::Pipelined(..) => "pipelined flood",
            Flood::Large(..) => "1 MB flood",
        }
    }

    async fn run(&self, duration: Duration) -> Result<Measurement, Error> {
        match self {
            Flood::Pipelined(driver, database) => driver.flood(*database).await,
            Flood::Large(target, connections) => {
                target.measure(writes(duration), *connections).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flood_may_be_rejected() {
        let with = |operations, errors, p50_us| Measurement {
            operations,
            errors,
            p50_us,
            ..Measurement::default()
        };
        assert_eq!(median_ratio(&with(9, 0, 10), &with(9, 5, 40)), Some(0.25));
        assert_eq!(median_ratio(&with(9, 1, 10), &with(9, 0, 40)), None);
        assert_eq!(median_ratio(&with(0, 0, 0), &with(9, 0, 40)), None);
        assert_eq!(median_ratio(&with(9, 0, 10), &with(0, 5, 0)), None);
    }
}
