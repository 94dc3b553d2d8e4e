//! Measures the hit rate of `allkeys-lru` in both modes, and of a Valkey that holds as many keys.
//!
//! Clients read Zipf keys through all stores, and write each key that they miss. A refused write fails the part.

use super::data::Loader;
use super::{System, Testbed};
use crate::floor::{Bound, Floor};
use crate::record::Record;
use futures::future::try_join_all;
use rand::{RngExt, SeedableRng};
use rand_distr::Zipf;
use rdb_testkit::Error;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

const CLIENTS: u64 = 48;
const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 256;
/// The reads of one pass, for each key that the cache holds. The first pass is a warm-up.
const READS_PER_KEY: u64 = 8;

pub(super) async fn measure(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let quota = testbed.suite.types.elements / 100;
    let mut rates = Vec::new();
    let ours = Loader::connect(testbed.ours.addrs[0], 0).await?;
    limit(&ours, quota * (KEY_BYTES + VALUE_BYTES)).await?;
    for mode in [Mode::Strong, Mode::Eventual] {
        ours.call::<()>("FLUSHDB").await?;
        if mode == Mode::Eventual {
            switch(&testbed.stores.client, "default", mode).await?;
        }
        hit_percent(&testbed.ours, quota, 0).await?;
        let (percent, keys) = hit_percent(&testbed.ours, quota, 1).await?;
        println!("FlareDB, {mode}: {percent:.1}% hits with {keys} keys, and no write refused");
        rates.push((mode, percent));
    }
    let Some(valkey) = testbed.peers.iter().find(|it| it.servers.name.contains("Valkey")) else {
        return Ok(());
    };
    let (theirs, wanted) =
        (Loader::connect(valkey.addrs[0], 0).await?, ours.call::<i64>("DBSIZE").await?);
    theirs.call::<()>("CONFIG SET appendonly no").await?;
    // Its limit includes the server's own memory, so it is found by trial.
    let mut bytes = (4 << 20) + quota * 2 * VALUE_BYTES;
    for pass in 2..8 {
        limit(&theirs, bytes).await?;
        let (_, keys) = hit_percent(valkey, quota, pass).await?;
        bytes = bytes.saturating_add_signed((wanted - keys) * (VALUE_BYTES as i64 + 64));
    }
    let (percent, keys) = hit_percent(valkey, quota, 1).await?;
    println!("Valkey: {percent:.1}% hits with {keys} keys");
    let floor = |(mode, ours): (Mode, f64)| {
        Floor::new(
            format!("Valkey's hit rate, less that of a cache that is {mode}"),
            percent - ours,
            " points",
            Bound::AtMost(5.0),
        )
    };
    record.floors.extend(rates.into_iter().map(floor));
    Ok(())
}

async fn limit(server: &Loader, bytes: u64) -> Result<(), Error> {
    server.call(&format!("CONFIG SET maxmemory {bytes} maxmemory-policy allkeys-lru")).await
}

/// Also returns the number of keys at the end.
async fn hit_percent(system: &System, quota: u64, pass: u64) -> Result<(f64, i64), Error> {
    let ranks = Zipf::new(10.0 * quota as f64, 0.99)
        .map_err(|it| Error::because("too few --elements", it))?;
    let (reads, value) =
        ((quota * READS_PER_KEY).div_ceil(CLIENTS), "x".repeat(VALUE_BYTES as usize));
    let client = async |number: u64| {
        let server = Loader::connect(system.addrs[number as usize % system.addrs.len()], 0).await?;
        let (mut rng, mut hits) = (rand::rngs::StdRng::seed_from_u64(pass * CLIENTS + number), 0);
        for _ in 0..reads {
            let key =
                format!("{:016x}", (rng.sample(ranks) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
            match server.call::<Option<String>>(&format!("GET {key}")).await? {
                Some(_) => hits += 1,
                None => server.call::<()>(&format!("SET {key} {value}")).await?,
            }
        }
        Ok::<_, Error>((hits, server))
    };
    let clients: Vec<(u64, Loader)> = try_join_all((0..CLIENTS).map(client)).await?;
    let hits: u64 = clients.iter().map(|it| it.0).sum();
    Ok((100.0 * hits as f64 / (reads * CLIENTS) as f64, clients[0].1.call("DBSIZE").await?))
}
