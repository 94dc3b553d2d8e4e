//! The cpu section: the servers' CPU time for one command, which is what limits a store under load.
//!
//! One store and three are measured in both modes and over every protocol. The peers are one Valkey and one Kvrocks that sync
//! every write, so that all systems are equally durable. A baseline is another build of FlareDB, which no row may be slower than.

mod http;
mod rows;

use super::Suite;
use crate::flaredb::{FlareDb, NAMESPACE, Setup};
use crate::floor::{Bound, Floor, quotient};
use crate::host;
use crate::record::{Record, SETTLE_AFTER_PRELOAD, Servers};
use crate::valkey::{SYNCED_KVROCKS, SYNCED_VALKEY};
use clap::ValueEnum;
use rdb_load::{Caller, Generator, Load, Namespace, Workload};
use rdb_testkit::Error;
use rdb_types::Durability;
pub(super) use rows::VALUE_BYTES;
use rows::{MANY, ROWS, Row, Shape};
use std::net::SocketAddr;

/// The namespace of database 1.
const EVENTUAL: &str = "eventual";

/// The flags of the section.
#[derive(clap::Args, Debug)]
#[group(id = "cpu")]
pub(super) struct Flags {
    /// Numbers of stores in the cpu section: 1 or 3
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_values_t = [1, 3], value_parser = stores)]
    stores: Vec<usize>,
    /// Modes in the cpu section
    #[arg(long, value_name = "MODE,...", value_delimiter = ',', value_enum, default_values_t = [Mode::Strong, Mode::Eventual])]
    modes: Vec<Mode>,
    /// Only the workloads of the cpu section whose names start with one of these, such as "SET 50x1," or gRPC [default: all]
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
}

fn stores(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|count| [1, 3].contains(count)).ok_or("expected 1 or 3")
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Strong,
    Eventual,
}

/// A server of the Redis protocol, and the database to use.
#[derive(Clone)]
struct System {
    servers: Servers,
    addr: SocketAddr,
    database: u32,
}

/// The servers for one number of stores in one mode.
struct Testbed<'a> {
    suite: &'a Suite,
    stores: usize,
    mode: Mode,
    /// This build, and then the baselines.
    clusters: Vec<FlareDb>,
    /// One for each cluster, and then the peers.
    systems: Vec<System>,
}

pub(super) async fn measure(suite: &Suite, peers: bool, record: &mut Record) -> Result<(), Error> {
    for &stores in &suite.cpu.stores {
        for &mode in &suite.cpu.modes {
            let mut testbed = Testbed::start(suite, stores, mode).await?;
            let mut primaries = Vec::new();
            for flavor in [SYNCED_VALKEY, SYNCED_KVROCKS].iter().filter(|_| peers) {
                primaries.extend(flavor.start().await?);
            }
            testbed.systems.extend(primaries.iter().map(|it| System {
                servers: it.servers.clone(),
                addr: it.addr(),
                database: 0,
            }));
            for row in ROWS.iter().filter(|it| it.merges || mode == Mode::Strong) {
                testbed.measure_row(row, record).await?;
            }
            testbed.measure_native(record).await?;
        }
    }
    Ok(())
}

impl Testbed<'_> {
    async fn start(suite: &Suite, stores: usize, mode: Mode) -> Result<Testbed<'_>, Error> {
        let baselines = (1..).zip(&suite.baseline).map(|(number, program)| {
            (format!("baseline {number}"), suite.server.clone().with_program(program.clone()))
        });
        let (mut clusters, mut systems) = (Vec::new(), Vec::new());
        for (name, server) in
            [("FlareDB".into(), suite.server.clone())].into_iter().chain(baselines)
        {
            let setup = Setup {
                is_alone: stores == 1,
                resp: true,
                database_1: Some(EVENTUAL),
                ..Setup::default()
            };
            let cluster = FlareDb::start_with(&server, setup).await?;
            if mode == Mode::Eventual {
                cluster.eventual(EVENTUAL, Durability::default()).await?;
            }
            let (servers, addr) = (cluster.servers(&name), cluster.resp_addrs().await?[0]);
            systems.push(System { servers, addr, database: (mode == Mode::Eventual).into() });
            clusters.push(cluster);
        }
        Ok(Testbed { suite, stores, mode, clusters, systems })
    }

    /// The full name of a workload, unless the flags leave it out.
    fn chosen(&self, name: &str, shape: Shape) -> Option<String> {
        let mode = if self.mode == Mode::Strong { "strong" } else { "eventual" };
        let stores = if self.stores == 1 { "1 store" } else { "3 stores" };
        let (name, only) = (format!("{name} {shape}, {mode}, {stores}"), &self.suite.cpu.only);
        (only.is_empty() || only.iter().any(|it| name.starts_with(it))).then_some(name)
    }

    fn load(&self, workload: Workload) -> Load {
        Load { workload, duration: self.suite.rounds.duration(), rate: None }
    }

    async fn measure_row(&self, row: &'static Row, record: &mut Record) -> Result<(), Error> {
        let shapes = row.shapes.iter().filter_map(|it| Some((*it, self.chosen(row.name, *it)?)));
        let (shapes, keys) = (Vec::from_iter(shapes), self.suite.keys);
        let is_measured =
            |it: &&System| row.runs_on_kvrocks || it.servers.name != SYNCED_KVROCKS.name;
        let systems = Vec::from_iter(self.systems.iter().filter(is_measured));
        for System { servers, addr, database } in systems.iter().filter(|_| !shapes.is_empty()) {
            row.fill((*addr, *database), keys).await.map_err(|it| it.within(&servers.name))?;
            host::wait_idle(&servers.pids, SETTLE_AFTER_PRELOAD).await;
        }
        for (shape, name) in shapes {
            for round in self.suite.rounds.each() {
                for System { servers, addr, database } in &systems {
                    let callers = row.callers((*addr, *database), keys, shape).await?;
                    let measuring = async {
                        let load = self.load(Workload::Put);
                        Ok(shape.per_command(Generator::new(1, 0).measure(callers, load).await))
                    };
                    record.sample(round, &name, &servers.name, servers, measuring).await?;
                }
            }
            for (peer, most) in row.floors(self.stores, shape).filter(|_| self.mode == Mode::Strong)
            {
                limit(record, [(&name, "FlareDB"), (&name, peer)], peer, most);
            }
            let is_target = (shape, self.mode) == (MANY, Mode::Strong);
            self.limit_by_baselines(
                record,
                &name,
                if is_target { row.most_of_baseline } else { 1.0 },
            );
            if let Some(few) = row.level_with.filter(|it| *it != shape)
                && let Some(other) = self.chosen(row.name, few)
            {
                limit(record, [(&name, "FlareDB"), (&other, "FlareDB")], &few.to_string(), 1.5);
            }
        }
        Ok(())
    }

    fn limit_by_baselines(&self, record: &mut Record, name: &str, most: f64) {
        for System { servers, .. } in &self.systems[1..self.clusters.len()] {
            limit(record, [(name, "FlareDB"), (name, &servers.name)], &servers.name, most);
        }
    }

    async fn measure_native(&self, record: &mut Record) -> Result<(), Error> {
        let is_eventual = self.mode == Mode::Eventual;
        let name = if is_eventual { EVENTUAL } else { NAMESPACE };
        for (protocol, unary) in [("gRPC", false), ("unary gRPC", true)] {
            let connect = |it: &FlareDb| {
                Ok(Namespace { name: name.into(), is_eventual, ..it.strong(unary)? })
            };
            let callers = self.clusters.iter().map(connect).collect::<Result<_, Error>>()?;
            self.measure_protocol(protocol, callers, record).await?;
        }
        let callers =
            self.clusters.iter().map(|it| http::Client::new(it.cluster.http_addr(0), name));
        self.measure_protocol("HTTP", callers.collect(), record).await
    }

    /// Takes a caller for each cluster.
    async fn measure_protocol<C: Caller + Clone>(
        &self,
        protocol: &str,
        callers: Vec<C>,
        record: &mut Record,
    ) -> Result<(), Error> {
        let all = [Workload::Put, Workload::Get].into_iter().flat_map(|workload| {
            [rows::ONE, MANY].map(|shape| {
                Some((workload, shape, self.chosen(&format!("{protocol} {workload}"), shape)?))
            })
        });
        let all = Vec::from_iter(all.flatten());
        let generator = Generator::new(self.suite.keys, VALUE_BYTES);
        for caller in callers.iter().filter(|_| !all.is_empty()) {
            let loaded = generator.preload(vec![caller.clone(); MANY.connections]).await;
            loaded.map_err(|error| Error::because("cannot write the keys", error))?;
        }
        for (workload, shape, name) in all {
            for round in self.suite.rounds.each() {
                for (caller, System { servers, .. }) in callers.iter().zip(&self.systems) {
                    let callers = vec![caller.clone(); shape.connections];
                    let measuring =
                        async { Ok(generator.measure(callers, self.load(workload)).await) };
                    record.sample(round, &name, &servers.name, servers, measuring).await?;
                }
            }
            self.limit_by_baselines(record, &name, 1.0);
        }
        Ok(())
    }
}

/// Adds a floor for the CPU time of the first line over that of the second, if both were measured.
fn limit(record: &mut Record, lines: [(&str, &str); 2], over: &str, most: f64) {
    let ratio = quotient(&record.samples, lines, |it| it.cpu_us_per_op);
    let name = format!("CPU of {}, over {over}", lines[0].0);
    record.floors.extend(ratio.map(|it| Floor::new(name, it, "x", Bound::AtMost(most))));
}
