//! The sections in which `valkey-benchmark` drives every system through the Redis protocol.

use super::{Section, Suite};
use crate::flaredb::{FlareDb, RELAXED, Setup};
use crate::host;
use crate::record::{Record, SETTLE_AFTER_PRELOAD, Servers};
use crate::resp::Database;
use crate::valkey::{Flavor, KVROCKS, SYNCED_VALKEY, VALKEY};
use rdb_testkit::Error;
use rdb_types::Durability;
use std::path::Path;
use std::time::Instant;

/// The eventual and redis sections. `ca` is set if the stores require TLS and auth.
pub(super) async fn measure(
    suite: &Suite,
    peers: bool,
    ca: Option<&Path>,
    record: &mut Record,
) -> Result<(), Error> {
    let sections = [Section::Eventual, Section::Redis].into_iter();
    for section in sections.filter(|it| suite.runs(*it)) {
        let Some(program) = host::find_or_report("valkey-benchmark") else {
            break;
        };
        let driver = suite.driver(program);
        let setup = Setup { resp: true, ..Setup::default() };
        let stores = FlareDb::start_with(&suite.server, setup).await?;
        let (number, name, flavors, commands): (_, _, &[Flavor], &[_]) = match section {
            Section::Eventual => {
                stores.eventual(RELAXED, Durability::Relaxed).await?;
                let commands = &[("relaxed", "SET"), ("eventual", "GET")];
                (1, "FlareDB, relaxed RESP", &[KVROCKS, VALKEY], commands)
            }
            _ => {
                let commands = &[("strong", "SET"), ("strong", "GET"), ("one-key", "INCR")];
                (0, "FlareDB, strong RESP", &[SYNCED_VALKEY], commands)
            }
        };
        let mut primaries = Vec::new();
        for flavor in flavors.iter().filter(|_| peers) {
            primaries.extend(flavor.start().await?);
        }
        let (ours, addr) = (stores.servers(name), stores.resp_addrs().await?[0]);
        let database = Database { addr, number, ca };
        let mut targets: Vec<(&str, &Servers, _)> = vec![("FlareDB", &ours, database)];
        for primary in &primaries {
            let database = Database { addr: primary.addr(), number: 0, ca: None };
            targets.push((&primary.servers.name, &primary.servers, database));
        }
        for (_, servers, database) in &targets {
            println!("{}: writing {} keys", servers.name, suite.keys);
            let began = Instant::now();
            driver.preload(*database).await?;
            host::wait_idle(&servers.pids, SETTLE_AFTER_PRELOAD.min(began.elapsed())).await;
        }
        for round in suite.rounds.each() {
            for &(kind, command) in commands.iter().filter(|it| suite.sends(it.1)) {
                let workload = format!("{kind} {command}, {} connections", driver.connections);
                for (system, servers, database) in &targets {
                    let measuring = driver.measure(*database, command);
                    record.sample(round, &workload, system, servers, measuring).await?;
                }
                // A contended counter should keep up with writes to many keys.
                if command == "INCR" {
                    let measuring = driver.measure(database, "SET");
                    record.sample(round, &workload, "FlareDB SET", &ours, measuring).await?;
                }
            }
        }
    }
    Ok(())
}
