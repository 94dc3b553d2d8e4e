//! Three replicas that merge counters and collections with the real appliers, in simulated time.
//!
//! [`model`] runs random schedules against [`specification`], and [`scenarios`] has one example for each rule. Every batch
//! is followed by the checks in [`store`], and by a comparison with every earlier digest of the same writes.

mod commands;
mod model;
mod scenarios;
mod specification;
mod store;

use super::*;
use crate::eventual::Merged;
use crate::eventual::applier::expired_collections;
use commands::{Command, KEYS, Value};
use rdb_types::RegionId;
use store::Store;
use tokio::time::Instant;

const REGION: RegionId = RegionId(2);
const ALL: [usize; 3] = [0, 1, 2];
/// A time to live that no test outlasts.
const LONG_MS: u64 = 3_600_000;

struct Cluster {
    stores: [Store; 3],
    /// The time since `T0`.
    now_ms: u64,
    /// The digests and key counts of this period, by vector, time, and whether they are from a checkpoint.
    digests: HashMap<(VersionVector, u64, bool), (Digest, u64)>,
}

impl Cluster {
    /// A strong namespace on stores whose clocks are ahead by these amounts.
    fn strong(skews_ms: [u64; 3]) -> Cluster {
        let stores = ALL.map(|at| Store::new(at, skews_ms[at]));
        Cluster { stores, now_ms: 0, digests: HashMap::default() }
    }

    fn open(&mut self) {
        for store in &mut self.stores {
            store.replica.open();
            store.reload();
        }
    }

    fn clock_ms(&self, at: usize) -> u64 {
        T0 + self.now_ms + self.stores[at].skew_ms
    }

    fn next_timestamp(&self, at: usize) -> Timestamp {
        let store = &self.stores[at];
        Timestamp::pack(self.clock_ms(at), 0, store.me).at_least_after(store.local.last_timestamp)
    }

    /// Runs one batch on a store, and checks the result.
    fn batch<T>(&mut self, at: usize, work: impl FnOnce(&mut EventualApplier<'_>) -> T) -> T {
        let store = &mut self.stores[at];
        let result = store.with_applier(work);
        let local = &store.local;
        let is_comparable = local.partial.is_empty() && local.unswept_rows == 0;
        let current = is_comparable.then(|| {
            ((local.vector.clone(), local.expired_through_ms, false), (local.digest, local.keys))
        });
        let checkpoint = store.checkpoints.of(ONE);
        let checkpoint =
            checkpoint.map(|it| ((it.vector.clone(), it.at_ms, true), (it.digest, it.keys)));
        for (writes, totals) in current.into_iter().chain(checkpoint) {
            let earlier = *self.digests.entry(writes.clone()).or_insert(totals);
            assert_eq!(totals, earlier, "store {at} has another digest for {writes:?}");
        }
        result
    }

    /// The value that a client of a store sees.
    fn read(&self, at: usize, key: usize) -> Option<Value> {
        let store = &self.stores[at];
        store.read(key, self.next_timestamp(at).unix_ms().max(store.local.expired_through_ms))
    }

    fn accept(&mut self, at: usize, op: &WriteOp) -> Applied {
        let (epoch, now) = (self.stores[at].replica.namespace().epoch, self.next_timestamp(at));
        self.batch(at, |it| it.accept(op, epoch, (now, 0), RETENTION_MS).unwrap().unwrap())
    }

    /// Returns the timestamp of the write, or `None` if the command does not fit the key.
    fn write(&mut self, at: usize, key: usize, command: Command, number: u64) -> Option<Timestamp> {
        let op = command.to_op(KEYS[key], number, self.read(at, key))?;
        Some(Timestamp(self.accept(at, &op).version))
    }

    fn write_strong(&mut self, key: usize, command: Command, number: u64) {
        for store in &mut self.stores {
            let tick = raft::Tick { timestamp: timestamp(self.now_ms).0, ..Default::default() };
            store.replica.region.run(command::Kind::Tick(tick));
            let current = store.read(key, store.replica.region.state.last_timestamp.unix_ms());
            if let Some(op) = command.to_op(KEYS[key], number, current) {
                store.replica.write(self.now_ms, op);
            }
        }
    }

    /// Delivers up to `count` entries of an origin's log.
    fn push(&mut self, from: usize, to: usize, origin: usize, count: usize) {
        let origin = self.stores[origin].me;
        let entries = self.stores[from].entries(origin, self.stores[to].local.vector.get(origin));
        if entries.is_empty() {
            return;
        }
        self.batch(to, |applier| {
            for (entry, encoded) in entries.into_iter().take(count) {
                let merged = applier.merge(ONE, origin, &entry, encoded, RETENTION_MS).unwrap();
                if merged == Merged::Gap {
                    break;
                }
            }
        });
    }

    /// Runs an anti-entropy sync. If `interrupt_after` is set, only that many records arrive.
    fn sync(&mut self, from: usize, to: usize, interrupt_after: Option<usize>) {
        let (source, conflicts) = (self.stores[from].local.clone(), self.stores[from].conflicts());
        let records = self.stores[from].records().into_iter();
        let records = records.take(interrupt_after.unwrap_or(usize::MAX));
        let (before, mut synced) = (self.stores[to].local.vector.clone(), source.vector.clone());
        synced.join(&source.partial);
        self.batch(to, |applier| {
            assert!(applier.merge_synced(ONE, records, &source.vector, &source.partial).unwrap());
            if interrupt_after.is_none() {
                applier.adopt_conflicts(ONE, &conflicts, &before, &synced).unwrap();
                applier.finish_sync(ONE, &source.vector);
            }
        });
    }

    /// Gives a store all the writes of another, through the logs if possible, and its report.
    fn deliver(&mut self, from: usize, to: usize) {
        for origin in ALL {
            self.push(from, to, origin, usize::MAX);
        }
        if !self.stores[to].local.vector.covers(&self.stores[from].local.vector) {
            self.sync(from, to, None);
        }
        self.report(from, to);
    }

    fn exchange(&mut self) {
        for (from, to) in [(1, 0), (2, 0), (0, 1), (0, 2), (2, 1), (1, 2)] {
            self.deliver(from, to);
        }
    }

    fn report(&mut self, from: usize, to: usize) {
        let (sender, report) = (self.stores[from].me, self.stores[from].report());
        if from != to {
            self.stores[to].reports.record_report(ONE, sender, report, 0, Instant::now());
        }
    }

    fn expire(&mut self, at: usize) {
        let (store, now_ms) = (&self.stores[at], self.clock_ms(at));
        let epoch = store.replica.namespace().epoch;
        let elsewhere_ms = store.reports.expired_through_ms(ONE, epoch, now_ms);
        self.batch(at, |applier| {
            assert!(applier.expire(ONE, now_ms).unwrap());
            applier.expired_elsewhere(ONE, elsewhere_ms);
        });
    }

    /// Returns whether no hidden rows were left.
    fn sweep(&mut self, at: usize) -> bool {
        self.batch(at, |applier| applier.sweep(ONE).unwrap())
    }

    fn collect_garbage(&mut self, at: usize) {
        let store = &mut self.stores[at];
        let (report, others) = (store.report(), store.others());
        if let Some(stable) = store.reports.causally_stable(ONE, &report, 0, &others) {
            self.batch(at, |applier| applier.collect_garbage(ONE, &stable).unwrap());
        }
    }

    fn finalize(&mut self, at: usize) {
        let store = &self.stores[at];
        let (report, engine) = (store.report(), &store.replica.region.engine);
        let through_ms = store.reports.expired_everywhere_ms(ONE, &report, &store.others());
        let keys = expired_collections(engine, REGION, ONE, through_ms).unwrap();
        for key in keys {
            let now = (report.epoch, self.next_timestamp(at));
            self.batch(at, |applier| applier.finalize_indexed(key, through_ms, now).unwrap());
        }
    }

    /// Runs all of a store's background work once.
    fn maintain(&mut self, at: usize) {
        self.expire(at);
        while !self.sweep(at) {}
        self.collect_garbage(at);
        self.finalize(at);
    }

    /// Replicates and maintains until every store satisfies `is_done`.
    fn run_until(&mut self, goal: &str, is_done: impl Fn(&Store) -> bool) {
        for _ in 0..20 {
            self.exchange();
            if self.stores.iter().all(&is_done) {
                return;
            }
            for at in ALL {
                self.maintain(at);
            }
        }
        panic!("no {goal}: {:?}", self.stores.each_ref().map(Store::records));
    }

    /// Lets all short deadlines pass, and checks that the replicas converge and keep no garbage.
    fn settle(&mut self) {
        self.now_ms += 10_000;
        let now_ms = T0 + self.now_ms;
        self.run_until("quiescence", |store| store.is_clean(now_ms));
        let [a, b, c] = self.stores.each_ref().map(|store| store.local.digest);
        assert_eq!([b, c], [a, a]);
    }

    fn abort_seal(&mut self) {
        for store in &mut self.stores {
            store.replica.begin();
            store.replica.step(Step::AbortSeal(AbortSeal::default()));
        }
    }

    fn seal(&mut self, reopen: bool) {
        self.run_until("end of the sweeps", |store| store.local.unswept_rows == 0);
        let max = |of: fn(&Store) -> u64| self.stores.iter().map(of).max().unwrap();
        let expiry_cutoff_ms = max(|store| store.local.expired_through_ms);
        let last_timestamp = max(|store| store.local.last_timestamp.0);
        for at in ALL {
            self.stores[at].replica.begin();
            self.batch(at, |applier| assert!(applier.expire(ONE, expiry_cutoff_ms).unwrap()));
        }
        let seal = Seal {
            reopen,
            fence: convert::vector_to_wire(&self.stores[0].local.vector),
            digest: self.stores[0].local.digest.to_bytes().to_vec().into(),
            expiry_cutoff_ms,
            last_timestamp,
            participants: vec![1, 2, 3],
        };
        for store in &mut self.stores {
            let namespace = store.replica.namespace();
            crate::switching::check_can_seal(namespace, store.me, &seal, &store.local).unwrap();
            store.replica.step(Step::Seal(seal.clone()));
            store.reload();
        }
        self.digests.clear();
    }
}
