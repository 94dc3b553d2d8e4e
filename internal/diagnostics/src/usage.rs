//! Counts the recent operations that this store has served, by namespace, token and kind, for the dry run of a switch.
//!
//! The counts live in memory, in buckets of ten minutes. The window is the current bucket and the six before it.
//!
//! Invariant: memory is bounded. A full bucket first drops the names of further tokens, and then further namespaces.

mod classify;

pub use classify::{of_read, of_txn, of_write};

use parking_lot::Mutex;
use rdb_proto::raft::{StoreUsage, store_usage};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::Instant;

pub use rdb_proto::raft::store_usage::Kind;

const BUCKET_MS: u64 = 10 * 60 * 1000;
const PAST_BUCKETS: u64 = 6;
const MAX_STRIPES: usize = 16;
/// The most namespaces in a bucket.
const MAX_NAMESPACES: usize = 4096;
/// The most pairs of namespace and token in a bucket.
const MAX_TOKENS: usize = 2048;
const MAX_TOKENS_PER_NAMESPACE: usize = 64;

/// A number of operations for each [`Kind`].
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Counts([u64; Kind::CrossGroupWatch as usize + 1]);

impl FromIterator<Kind> for Counts {
    fn from_iter<I: IntoIterator<Item = Kind>>(kinds: I) -> Counts {
        let mut counts = Counts::default();
        kinds.into_iter().for_each(|kind| counts.0[kind as usize] += 1);
        counts
    }
}

impl Counts {
    fn add(&mut self, other: &Counts) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }
}

#[derive(Default)]
struct Namespace {
    /// Operations without a token, and those whose token did not fit.
    unnamed: Counts,
    /// Boxed, because a map with one entry has room for eleven.
    tokens: BTreeMap<String, Box<Counts>>,
}

#[derive(Default)]
struct Bucket {
    namespaces: BTreeMap<u32, Namespace>,
    tokens: usize,
    has_dropped_namespaces: bool,
}

impl Bucket {
    fn add(&mut self, namespace: u32, token: Option<&str>, counts: &Counts) {
        if self.namespaces.len() >= MAX_NAMESPACES && !self.namespaces.contains_key(&namespace) {
            self.has_dropped_namespaces = true;
            return;
        }
        let Namespace { unnamed, tokens } = self.namespaces.entry(namespace).or_default();
        let Some(token) = token else { return unnamed.add(counts) };
        if let Some(sum) = tokens.get_mut(token) {
            sum.add(counts);
        } else if self.tokens < MAX_TOKENS && tokens.len() < MAX_TOKENS_PER_NAMESPACE {
            self.tokens += 1;
            tokens.insert(token.to_owned(), Box::new(*counts));
        } else {
            unnamed.add(counts);
        }
    }
}

/// The recent operations of one store.
pub struct Usage {
    started: Instant,
    /// Each thread counts in one, so that requests share no lock.
    stripes: Vec<Stripe>,
}

/// Buckets by the number of periods since the start, in a cache line of their own.
#[derive(Default)]
#[repr(align(128))]
struct Stripe(Mutex<BTreeMap<u64, Bucket>>);

impl Usage {
    /// Starts counting at `started`.
    pub fn new(started: Instant) -> Usage {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Usage { started, stripes: (0..cores.min(MAX_STRIPES)).map(|_| Stripe::default()).collect() }
    }

    fn buckets(&self) -> &Mutex<BTreeMap<u64, Bucket>> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD: usize = THREADS.fetch_add(1, Ordering::Relaxed));
        &self.stripes[THREAD.with(|it| it % self.stripes.len())].0
    }

    fn uptime_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started).as_millis() as u64
    }

    /// Counts operations of one caller.
    pub fn add(&self, namespace: u32, token: Option<&str>, counts: &Counts, now: Instant) {
        let current = self.uptime_ms(now) / BUCKET_MS;
        let mut buckets = self.buckets().lock();
        while buckets.first_key_value().is_some_and(|(at, _)| at + PAST_BUCKETS < current) {
            buckets.pop_first();
        }
        buckets.entry(current).or_default().add(namespace, token, counts);
    }

    /// Sums the window's operations in one namespace.
    pub fn report(&self, namespace: u32, now: Instant) -> StoreUsage {
        let uptime_ms = self.uptime_ms(now);
        let first = (uptime_ms / BUCKET_MS).saturating_sub(PAST_BUCKETS);
        let mut report =
            StoreUsage { window_ms: uptime_ms - first * BUCKET_MS, ..StoreUsage::default() };
        let mut sums: BTreeMap<String, Counts> = BTreeMap::new();
        let stripes = Vec::from_iter(self.stripes.iter().map(|it| it.0.lock()));
        for (_, bucket) in stripes.iter().flat_map(|it| it.range(first..)) {
            let Some(Namespace { unnamed, tokens }) = bucket.namespaces.get(&namespace) else {
                report.is_incomplete |= bucket.has_dropped_namespaces;
                continue;
            };
            sums.entry(String::new()).or_default().add(unnamed);
            for (token, counts) in tokens {
                sums.entry(token.clone()).or_default().add(counts);
            }
        }
        for (token, counts) in sums {
            let counts = (0..).zip(counts.0).filter(|(_, count)| *count > 0);
            let row = |(kind, count)| store_usage::Count { kind, token: token.clone(), count };
            report.counts.extend(counts.map(row));
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn rows(report: &StoreUsage) -> Vec<(&str, Kind, u64)> {
        report.counts.iter().map(|it| (it.token.as_str(), it.kind(), it.count)).collect()
    }

    #[test]
    fn operations_are_counted_for_an_hour() {
        let started = Instant::now();
        let at = |minutes: u64| started + Duration::from_secs(60 * minutes);
        let usage = Usage::new(started);
        let counts = Counts::from_iter([Kind::Read, Kind::Script, Kind::Read]);
        usage.add(7, Some("app"), &counts, at(1));
        usage.add(8, Some("other"), &counts, at(1));
        usage.add(7, Some("app"), &Counts::from_iter([Kind::Read]), at(30));
        usage.add(7, None, &Counts::from_iter([Kind::Write]), at(30));

        let report = usage.report(7, at(69));
        let all = [("", Kind::Write, 1), ("app", Kind::Read, 3), ("app", Kind::Script, 1)];
        assert_eq!((rows(&report), report.window_ms), (all.to_vec(), 69 * 60_000));
        let report = usage.report(7, at(70));
        let recent = vec![("", Kind::Write, 1), ("app", Kind::Read, 1)];
        assert_eq!((rows(&report), report.window_ms), (recent, 60 * 60_000));
        assert!(usage.report(7, at(100)).counts.is_empty());

        (100..300).for_each(|minute| usage.add(7, None, &counts, at(minute)));
        assert_eq!(usage.buckets().lock().len() as u64, PAST_BUCKETS + 1);
    }

    #[test]
    fn a_full_bucket_drops_token_names_and_then_namespaces() {
        let now = Instant::now();
        let (usage, read) = (Usage::new(now), Counts::from_iter([Kind::Read]));
        for token in 0..MAX_TOKENS_PER_NAMESPACE + 5 {
            usage.add(0, Some(&format!("t{token}")), &read, now);
        }
        let last = MAX_NAMESPACES as u32;
        (1..=last).for_each(|namespace| usage.add(namespace, Some("app"), &read, now));

        let crowded = usage.report(0, now);
        assert_eq!(rows(&crowded)[0], ("", Kind::Read, 5));
        assert_eq!(crowded.counts.len(), MAX_TOKENS_PER_NAMESPACE + 1);
        assert!(!crowded.is_incomplete);
        assert_eq!(rows(&usage.report(1, now)), [("app", Kind::Read, 1)]);
        assert_eq!(rows(&usage.report(last - 1, now)), [("", Kind::Read, 1)]);
        let dropped = usage.report(last, now);
        assert!(dropped.is_incomplete && dropped.counts.is_empty());
    }
}
