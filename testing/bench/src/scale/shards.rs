//! Sharded namespaces: the pause of a split by key, a switch of many regions, and a load larger than one store's share.

use super::{Args, CALLERS, REPLICAS, Stores, VALUE_BYTES, ZONES, idle, mib, poll};
use futures::{StreamExt, TryStreamExt, stream};
use rdb_client::{NamespaceOptions, PutOptions, ScanOptions, Sharding};
use rdb_load::Generator;
use rdb_testkit::Error;
use rdb_testkit::metrics::scrape;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;
use std::cell::Cell;
use std::collections::BTreeMap;
use tokio::time::Instant;

const NAME: &str = "sharded";
/// Writes in flight during the large load.
const LOADERS: usize = 1024;
/// The size of a key and its value in the large load.
const RECORD_BYTES: u64 = 32;
/// The large load fills about this many regions to their limit, so it ends with more.
const FULL_REGIONS: u64 = 12;

impl Stores {
    async fn create_sharded(&self, mode: Mode) -> Result<(), Error> {
        let options =
            NamespaceOptions::new(mode).with_replicas(REPLICAS).with_sharding(Sharding::RANGES);
        self.client.create_namespace(NAME, options).await?;
        self.wait_settled().await.map(drop)
    }

    async fn split(&self, key: String) -> Result<(), Error> {
        while !self.client.split_namespace(NAME, key.clone()).await?.is_finished {}
        Ok(())
    }
}

/// The timed key moves to the child in each split.
pub(super) async fn measure_splits(args: &Args) -> Result<(), Error> {
    for mode in [Mode::Strong, Mode::Eventual] {
        let stores = Stores::start(&args.server, REPLICAS as usize).await?;
        stores.create_sharded(mode).await?;
        Generator::new(args.keys, VALUE_BYTES)
            .preload(vec![stores.namespace(NAME); CALLERS])
            .await?;
        let unchanged_ms = stores.slowest_write_ms(NAME, async { Ok(()) }).await?;
        for round in 1..=args.rounds {
            let moved = args.keys >> round.min(63);
            let split = stores.split(format!("key/{:010}", args.keys - moved));
            let pause_ms = stores.slowest_write_ms(NAME, split).await?;
            println!(
                "{mode} split that moves {moved} keys: the slowest write took {pause_ms:.0} ms, and {unchanged_ms:.0} ms before (goal: 100)"
            );
        }
    }
    Ok(())
}

pub(super) async fn measure_switch(args: &Args) -> Result<(), Error> {
    let (stores, count) =
        (Stores::start(&args.server, REPLICAS as usize).await?, args.idle_replicas);
    stores.create_sharded(Mode::Strong).await?;
    let began = Instant::now();
    for number in 1..count {
        stores
            .split(format!("key/{:010}", args.keys * u64::from(number) / u64::from(count)))
            .await?;
    }
    let split_s = began.elapsed().as_secs_f64();
    let (percent, _) = idle::cost(&stores, args.duration()).await?;
    println!(
        "{count} empty regions, split in {split_s:.1} s: a store uses {percent:.1}% of a core"
    );
    Generator::new(args.keys, VALUE_BYTES).preload(vec![stores.namespace(NAME); CALLERS]).await?;
    for to in [Mode::Eventual, Mode::Strong].repeat(args.rounds.into()) {
        let measured = Cell::default();
        let change = async {
            let began = Instant::now();
            let pause = switch(&stores.client, NAME, to).await?;
            measured.set((began.elapsed().as_millis(), pause.as_millis()));
            Ok(())
        };
        let slowest_ms = stores.slowest_write_ms(NAME, change).await?;
        let (total_ms, pause_ms) = measured.get();
        println!(
            "{count} regions switch to {to} in {total_ms} ms: the longest pause of a region is {pause_ms} ms, and the slowest write took {slowest_ms:.0} ms"
        );
    }
    Ok(())
}

/// Consecutive numbers get keys that are far apart.
fn key_of(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Loads six stores while the namespace splits and switches both ways, and then checks every key.
pub(super) async fn measure_load(args: &Args) -> Result<(), Error> {
    let region_bytes = (args.keys * RECORD_BYTES / FULL_REGIONS).max(1024);
    let server = args.server.clone().with_arg(format!("--region-size={region_bytes}"));
    let server = server.with_arg("--slowlog-threshold=1s".to_owned());
    let stores = Stores::start(&server, 2 * ZONES).await?;
    stores.create_sharded(Mode::Strong).await?;
    let (began, client, written) = (Instant::now(), &stores.client, Cell::new(0));
    let (slowest, slow_writes) = (Cell::new(std::time::Duration::ZERO), Cell::new(0));
    let put = async |number: u64| {
        let sent = Instant::now();
        let options = PutOptions::default().with_timeout(super::TIMEOUT);
        client.put(NAME, key_of(number), format!("{number:016}"), options).await.map(|_| {
            slowest.set(slowest.get().max(sent.elapsed()));
            slow_writes.update(|count| count + u64::from(sent.elapsed().as_secs() >= 1));
        })
    };
    let load = stream::iter(0..args.keys).map(put).buffer_unordered(LOADERS).map_err(Error::from);
    let load = load.try_for_each(|_| {
        written.set(written.get() + 1);
        std::future::ready(Ok(()))
    });
    let switches = async {
        for (thirds, to) in [(1, Mode::Eventual), (2, Mode::Strong)] {
            while written.get() < args.keys * thirds / 3 {
                tokio::time::sleep(super::POLL_INTERVAL).await;
            }
            let asked = Instant::now();
            switch(client, NAME, to).await?;
            println!(
                "switched to {to} in {} ms, after {} keys and {} s",
                asked.elapsed().as_millis(),
                written.get(),
                began.elapsed().as_secs()
            );
        }
        Ok(())
    };
    tokio::try_join!(load, switches)?;
    println!(
        "loaded {} keys in {} s; {} writes took over 1 s, and the slowest {} ms",
        args.keys,
        began.elapsed().as_secs(),
        slow_writes.get(),
        slowest.get().as_millis()
    );
    report_stalls(&stores).await?;
    read_back(&stores, args.keys).await?;
    report_shares(&stores, args).await
}

/// Explains slow writes.
async fn report_stalls(stores: &Stores) -> Result<(), Error> {
    let mut stalled_s = 0.0_f64;
    for store in 0..stores.cluster.nodes.len() {
        let page = scrape(stores.cluster.http_addr(store)).await;
        let page = page.map_err(|error| Error::because("cannot read metrics", error))?;
        let stalls =
            page.iter().filter(|it| it.name == "flaredb_storage_write_stall_seconds_total");
        stalled_s = stalled_s.max(stalls.map(|it| it.number).sum());
    }
    println!("RocksDB stalled the writes of one store for up to {stalled_s:.1} s in all");
    let logs = stores.client.slow_requests(None).await?;
    for slowest in logs.iter().filter_map(|it| it.requests.iter().max_by_key(|it| it.duration_us)) {
        let phases =
            slowest.phases.iter().map(|it| format!("{} {} ms", it.name, it.duration_us / 1000));
        println!("a store's slowest {}: {}", slowest.operation, Vec::from_iter(phases).join(", "));
    }
    Ok(())
}

/// Distinct keys that each match their value, and are as many as were written, are all of them.
async fn read_back(stores: &Stores, keys: u64) -> Result<(), Error> {
    let (began, mut pairs) = (Instant::now(), stores.client.scan(NAME, ScanOptions::default()));
    let (mut count, mut last) = (0, bytes::Bytes::new());
    while let Some(pair) = pairs.try_next().await? {
        let number = str::from_utf8(&pair.value).ok().and_then(|it| it.parse().ok());
        if pair.key <= last || number.is_none_or(|it| it >= keys || key_of(it) != pair.key) {
            return Err(Error::Broken(format!("the scan gave {pair:?} after {last:?}")));
        }
        (count, last) = (count + 1, pair.key);
    }
    if count != keys {
        return Err(Error::Broken(format!("{count} of {keys} keys were read back")));
    }
    println!("read all keys back in {} s", began.elapsed().as_secs());
    Ok(())
}

async fn report_shares(stores: &Stores, args: &Args) -> Result<(), Error> {
    let (known, changed_at) = (Cell::new(BTreeMap::new()), Cell::new(Instant::now()));
    let (regions, total, fullest) = poll("no more replicas move", async || {
        let mut regions = stores.regions().await?;
        regions.retain(|region| region.shard.is_some());
        let mut held = BTreeMap::<u32, u64>::new();
        for region in &regions {
            region.stores.iter().for_each(|store| *held.entry(*store).or_default() += region.bytes);
        }
        let fullest = held.values().copied().max().unwrap_or(0);
        if known.replace(held.clone()) != held || !regions.iter().all(super::is_settled) {
            changed_at.set(Instant::now());
        }
        ensure(
            changed_at.get().elapsed().as_secs() >= args.quiet_seconds.into(),
            format!("{held:?}"),
        )?;
        Ok((regions.len(), regions.iter().map(|it| it.bytes).sum::<u64>() as f64, fullest as f64))
    })
    .await?;
    println!(
        "{regions} regions hold {:.0} MiB, and the fullest store {:.2} of it (goal: 0.6)",
        mib(total),
        fullest / total
    );
    Ok(())
}
