//! The large section: 1 MB values in a relaxed namespace, against Kvrocks and Valkey.
//!
//! The load comes from `rdb-load`, because `valkey-benchmark` repeats one value and exits at the first error reply.

use super::Suite;
use crate::flaredb::{FlareDb, RELAXED, Setup};
use crate::record::{Record, Servers};
use crate::target::{Access, Target};
use crate::valkey::{KVROCKS, VALKEY};
use rdb_load::{Load, Workload};
use rdb_testkit::Error;
use rdb_types::Durability;
use std::net::SocketAddr;

/// The default number of connections.
pub(super) const CONNECTIONS: usize = 32;
/// Few keys, to bound disk use.
const KEYS: u64 = 32;
const VALUE_BYTES: usize = 1_000_000;

pub(super) async fn measure(suite: &Suite, peers: bool, record: &mut Record) -> Result<(), Error> {
    let setup = Setup { resp: true, ..Setup::default() };
    let stores = FlareDb::start_with(&suite.server, setup).await?;
    stores.eventual(RELAXED, Durability::Relaxed).await?;
    let addr = stores.resp_addrs().await?[0];
    let ours = preloaded(stores.servers("FlareDB, 1 MB values"), addr, 1).await?;
    let mut targets = vec![Target { system: "FlareDB".to_owned(), ..ours }];
    let mut primaries = Vec::new();
    for flavor in [KVROCKS, VALKEY].iter().filter(|_| peers) {
        primaries.extend(flavor.start().await?);
    }
    for primary in &primaries {
        let system = primary.servers.name.clone();
        let servers = Servers { name: format!("{system}, 1 MB values"), ..primary.servers.clone() };
        targets.push(Target { system, ..preloaded(servers, primary.addr(), 0).await? });
    }
    let connections = suite.callers_or(CONNECTIONS);
    for round in suite.rounds.each() {
        let commands = [("SET", Workload::Put), ("GET", Workload::Get)];
        for (command, workload) in commands.into_iter().filter(|it| suite.sends(it.0)) {
            let name = format!("1 MB {command}, {connections} connections");
            let load = Load { workload, duration: suite.rounds.duration(), rate: None };
            for target in &targets {
                target.sample(record, round, &name, load, connections).await?;
            }
        }
    }
    Ok(())
}

/// Writes the large values to a database.
pub(super) async fn preloaded(
    servers: Servers,
    addr: SocketAddr,
    database: u32,
) -> Result<Target, Error> {
    Target::preloaded(servers, Access::Resp(addr, database), KEYS, VALUE_BYTES).await
}
