//! Expiry while a replica is down, on slow links, and through a store with a wrong clock.

use super::{FOR_GOOD_MS, World};
use crate::clock::EPOCH_MS;
use crate::features::Feature;
use crate::network::Weather;
use crate::outages::Outage;
use crate::plan::{Fault, Keep};
use crate::workload::jobs::run;
use rdb_proto::raft::{Eviction, SetQuota};
use rdb_redis::reply::Reply;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::sleep;

const EVICTS: &str = "a cache evicts no more than it must";
const STARVED: &str = "a lone client is not starved";
const DEADLINES: &str = "one wrong clock moves no deadline";
const LIFETIMES: &str = "a corrected clock moves deadlines, but no lifetime";

impl World {
    /// An expired key counts until all replicas are in contact. It must not displace those that are live.
    pub(super) async fn expire_in_cache_during_outage(&mut self) -> Option<()> {
        let (name, operator) = ("expiring-cache", self.operator.clone());
        self.create(name, Mode::Eventual).await?;
        let policy = [Eviction::AllkeysLru, Eviction::VolatileLru, Eviction::VolatileTtl]
            [self.options.seed as usize % 3];
        let quota = SetQuota {
            namespace: name.to_owned(),
            max_keys: Some(20),
            evict: Some(policy.into()),
            ..SetQuota::default()
        };
        self.command(|| operator.set_quota(quota.clone())).await?;
        let holders = self.holders(name)?.0;
        self.run_job(name, holders[0], "SET live 1 EX 99999").await?;
        self.outages.begin(Outage::Crash, &holders[1..2], FOR_GOOD_MS);
        for job in ["SADD K m; PEXPIRE K 20", "SET K v PX 20", "HSETEX K PX 20 FIELDS 1 f v"] {
            for _ in 0..25 {
                self.run_job(name, holders[0], &job.replace('K', &self.trace.now_ms().to_string()))
                    .await?;
                self.during(sleep(Duration::from_millis(30))).await?;
            }
            let found = self.run_job(name, holders[0], "EXISTS live").await?;
            self.expect(
                EVICTS,
                found == [true.into()],
                format!("{policy:?} took a live key, after {job}"),
            )?;
        }
        self.counts.add("caches in outages");
        self.heal().await;
        self.settle_map().await
    }

    /// The lowest replica evicts. Only one other may take its place.
    pub(super) async fn evict_without_lowest_replica(&mut self) -> Option<()> {
        let (name, operator) = ("shrinking-cache", self.operator.clone());
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let holders = self.holders(name)?.0;
        let sets = Vec::from_iter((0..200).map(|at| format!("SET {at} v")));
        self.run_job(name, holders[1], &sets.join(";")).await?;
        self.during(sleep(Duration::from_secs(3))).await?;
        self.outages.begin(Outage::Isolate, &holders[..1], FOR_GOOD_MS);
        let quota =
            SetQuota { namespace: name.to_owned(), max_keys: Some(120), ..SetQuota::default() };
        let quota = quota.with_policy("allkeys-random")?;
        self.command(|| operator.set_quota(quota.clone())).await?;
        self.during(sleep(Duration::from_secs(10))).await?;
        let found = self.run_job(name, holders[1], "DBSIZE").await?;
        self.expect(
            EVICTS,
            matches!(found[..], [Reply::Integer(100..=120)]),
            format!("{found:?} of 120 keys are left"),
        )?;
        self.heal().await;
        self.settle_map().await
    }

    /// Each removal of a field changes the version of its hash, more often than a job can commit.
    pub(super) async fn write_among_expiring_fields(&mut self) -> Option<()> {
        let (name, store) = ("expiring-fields", self.pick(&self.ids()));
        self.create(name, Mode::Strong).await?;
        let fields =
            Vec::from_iter((1..120).map(|at| format!("HSETEX h PX {} FIELDS 1 {at} v", 50 * at)));
        self.run_job(name, store, &fields.join(";")).await?;
        self.network.set_weather(Weather {
            fastest_us: 60_000,
            slowest_us: 70_000,
            ..Weather::HEALTHY
        });
        for count in 1..=4 {
            let result = self.call(store, || run(name, "HINCRBY h count 1")).await?;
            let mut is_applied = result.is_ok();
            // Simulated sockets carry one segment at a time, which doubles a round trip. The pinned attempt can then commit late.
            if self.has(Feature::Grpc) && result.as_ref().is_err_and(|it| it.maybe_applied) {
                self.during(sleep(Duration::from_secs(1))).await?;
                is_applied = self.run_job(name, store, "HMGET h count").await?
                    == [Reply::bulks([count.to_string().into()])];
            }
            self.expect(
                STARVED,
                is_applied,
                format!("a write among expiring fields got {result:?}"),
            )?;
        }
        self.counts.add("writes among expiring fields");
        self.network.set_weather(Weather::HEALTHY);
        Some(())
    }

    pub(super) async fn start_with_wrong_clock(&mut self) -> Option<()> {
        let name = "wrong-clock";
        self.create(name, Mode::Strong).await?;
        let store = self.pick(&self.holders(name)?.0);
        let by_ms = if self.options.seed.is_multiple_of(2) { 3_600_000 } else { -3_600_000 };
        self.inject(&Fault::ClockJump(store, by_ms)).await;
        self.crash(store, Keep::Some, Duration::ZERO).await;
        let deadline_ms = EPOCH_MS + self.trace.now_ms() + 600_000;
        // READONLY keeps a transaction on its own store.
        let write =
            format!("READONLY; HSETEX {{k}}h EX 600 FIELDS 1 f v; SET {{k}}s v PXAT {deadline_ms}");
        for reader in self.ids() {
            self.run_job(name, store, &write).await?;
            let found = self.run_job(name, reader, "TTL {k}s; HTTL {k}h FIELDS 1 f").await?;
            let is_right = matches!(&found[..], [Reply::Integer(550..650), Reply::Array(it)] if matches!(it[..], [Reply::Integer(550..650)]));
            self.expect(
                DEADLINES,
                is_right,
                format!(
                    "store {store} is off by {by_ms} ms, and store {reader} has the TTLs {found:?}"
                ),
            )?;
        }
        self.counts.add("starts with a wrong clock");
        Some(())
    }

    /// All clocks step back by two hours, one after the other, or while the stores are stopped until past a date. Later all machines reboot.
    pub(super) async fn correct_all_clocks(&mut self) -> Option<()> {
        let names = [("corrected-strong", Mode::Strong), ("corrected-eventual", Mode::Eventual)];
        for (name, mode) in names {
            self.create(name, mode).await?;
        }
        // Unless it moves, it passes during the drill.
        let date_ms = EPOCH_MS + self.trace.now_ms() + 25_000;
        for (name, _) in names {
            let write = format!(
                "SET {{k}}old v EX 600; SET {{k}}date 1 PXAT {date_ms}; INCR {{k}}date; \
                 HSETEX {{k}}hash PXAT {date_ms} FIELDS 3 a 1 b 1 c 1; PEXPIREAT {{k}}hash {date_ms}; \
                 SET {{k}}kept v PXAT {date_ms}"
            );
            self.run_job(name, self.pick(&self.ids()), &write).await?;
        }
        let by_ms = -7_200_000;
        let stop = Duration::from_secs(self.options.seed % 2 * 30);
        for store in self.ids().into_iter().filter(|_| !stop.is_zero()) {
            self.crash(store, Keep::Everything, stop).await;
        }
        for store in self.ids() {
            self.inject(&Fault::ClockJump(store, by_ms)).await;
            self.during(sleep(Duration::from_millis(self.options.seed % 5 * 400))).await?;
        }
        self.during(sleep(stop)).await?;
        // These race with the moves, and must win.
        for (name, _) in names {
            self.during(sleep(Duration::from_millis(self.options.seed % 7 * 100))).await?;
            let write = "SET {k}kept w; HSET {k}hash c 2";
            self.run_job(name, self.pick(&self.ids()), write).await?;
        }
        for reboots in [false, true] {
            for store in self.ids().into_iter().filter(|_| reboots) {
                self.crash(store, Keep::Some, Duration::ZERO).await;
            }
            self.during(sleep(Duration::from_secs(6))).await?;
            for (name, _) in names {
                let store = self.pick(&self.ids());
                let at_ms = (EPOCH_MS + self.trace.now_ms() + 600_000).saturating_add_signed(by_ms);
                let write = format!("SET {{k}}new v PXAT {at_ms}; SET {{k}}lock v PX 500");
                self.run_job(name, store, &write).await?;
                self.during(sleep(Duration::from_secs(4))).await?;
                let read = "TTL {k}old; TTL {k}new; EXISTS {k}lock";
                let found = self.run_job(name, store, read).await?;
                let is_right = matches!(
                    found[..],
                    [Reply::Integer(400..600), Reply::Integer(500..620), Reply::Integer(0)]
                );
                let what =
                    format!("after a step of {by_ms} ms, store {store} has {found:?} in {name}");
                self.expect(LIFETIMES, is_right, what)?;
            }
        }
        for (name, _) in names {
            let store = self.pick(&self.ids());
            let read = "PEXPIRETIME {k}date; PEXPIRETIME {k}hash; HPEXPIRETIME {k}hash FIELDS 3 a b c; \
                        PEXPIRETIME {k}kept";
            let (found, date) = (self.run_job(name, store, read).await?, date_ms.cast_signed());
            let fields = Reply::Array([date, date, -1].map(Reply::Integer).to_vec());
            let expected = [Reply::Integer(date), Reply::Integer(date), fields, Reply::Integer(-1)];
            let what = format!("store {store} has {found:?} in {name}, for the date {date}");
            self.expect(LIFETIMES, found == expected, what)?;
        }
        self.counts.add("corrections of all clocks");
        Some(())
    }
}
