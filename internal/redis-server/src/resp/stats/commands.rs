//! Calls and latencies by command, for `INFO commandstats` and `latencystats`. Recording takes no lock.

use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::command::Command;
use rdb_redis::reply::Reply;
use rdb_redis::table;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

/// Each power of two has `1 << PRECISION_BITS` buckets, so a percentile is at most 6.25% too high.
const PRECISION_BITS: u32 = 4;
const BUCKETS: usize = bucket_of(u32::MAX) + 1;

/// Numbers the commands, and their subcommands.
static NUMBERS: LazyLock<BTreeMap<[&str; 2], usize>> = LazyLock::new(|| {
    let names_of =
        |it: &'static Command| table::subcommands(it).chain([""]).map(|sub| [it.name, sub]);
    table::all().flat_map(names_of).zip(0..).collect()
});

/// A known command, or one of its subcommands.
#[derive(Clone, Copy)]
pub(in crate::resp) struct Entry {
    pub(in crate::resp) command: &'static Command,
    number: usize,
    has_subcommands: bool,
}

impl Entry {
    /// `last` saves the lookup if the command is the same.
    pub(in crate::resp) fn of(args: &[Bytes], last: Option<Entry>) -> Option<Entry> {
        let name = args.first()?;
        let is_same = |it: &Entry| {
            !it.has_subcommands && name.eq_ignore_ascii_case(it.command.name.as_bytes())
        };
        last.filter(is_same).or_else(|| {
            let command = table::named(name)?;
            let number = NUMBERS[&[command.name, table::subcommand(command, args).unwrap_or("")]];
            Some(Entry {
                command,
                number,
                has_subcommands: table::subcommands(command).next().is_some(),
            })
        })
    }
}

/// How a call ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::resp) enum Ending {
    Succeeded,
    Failed,
    /// It did not run.
    Rejected,
}

struct Counters {
    total_us: AtomicU64,
    failed: AtomicU64,
    rejected: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

/// By number. A command gets its counters at its first call.
pub(in crate::resp) struct Commands(Vec<OnceLock<Box<Counters>>>);

impl Default for Commands {
    fn default() -> Commands {
        Commands(NUMBERS.iter().map(|_| OnceLock::new()).collect())
    }
}

const fn bucket_of(micros: u32) -> usize {
    let shift = (micros | 1).ilog2().saturating_sub(PRECISION_BITS);
    ((shift << PRECISION_BITS) + (micros >> shift)) as usize
}

/// The longest time in a bucket.
fn bound_of(bucket: usize) -> u64 {
    let shift = (bucket >> PRECISION_BITS).saturating_sub(1);
    (((bucket - (shift << PRECISION_BITS) + 1) as u64) << shift) - 1
}

fn percentile(buckets: &[u64], per_mille: u64) -> u64 {
    let mut left = (buckets.iter().sum::<u64>() * per_mille).div_ceil(1000);
    let reaches = |count: &u64| {
        left = left.saturating_sub(*count);
        left == 0
    };
    buckets.iter().position(reaches).map_or(0, bound_of)
}

impl Commands {
    pub(in crate::resp) fn record(&self, entry: Entry, ending: Ending, time: Duration) {
        let counters = self.0[entry.number].get_or_init(|| {
            let (total_us, failed, rejected) = Default::default();
            Box::new(Counters {
                total_us,
                failed,
                rejected,
                buckets: [const { AtomicU64::new(0) }; BUCKETS],
            })
        });
        if ending == Ending::Rejected {
            counters.rejected.fetch_add(1, Relaxed);
            return;
        }
        if ending == Ending::Failed {
            counters.failed.fetch_add(1, Relaxed);
        }
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        counters.total_us.fetch_add(micros.into(), Relaxed);
        counters.buckets[bucket_of(micros)].fetch_add(1, Relaxed);
    }

    pub(super) fn reset(&self) {
        for it in self.0.iter().filter_map(OnceLock::get) {
            let all = it.buckets.iter().chain([&it.total_us, &it.failed, &it.rejected]);
            all.for_each(|counter| counter.store(0, Relaxed));
        }
    }

    /// The reply to `LATENCY HISTOGRAM`. Its buckets end at powers of two.
    pub(in crate::resp) fn histograms(&self, wanted: &[Bytes]) -> Reply {
        let wanted = std::collections::BTreeSet::from_iter(wanted.iter().map(|it| word(it)));
        let histograms = NUMBERS.iter().filter_map(|(parts, at)| {
            let name = parts.join("|").trim_end_matches('|').to_owned();
            let is_wanted =
                wanted.is_empty() || wanted.contains(&name) || wanted.contains(parts[0]);
            let (mut calls, mut totals) = (0, std::collections::BTreeMap::new());
            for (bucket, count) in
                self.0[*at].get().filter(|_| is_wanted)?.buckets.iter().enumerate()
            {
                let count = count.load(Relaxed);
                calls += count;
                totals.extend((count > 0).then(|| (bound_of(bucket).next_power_of_two(), calls)));
            }
            let totals = totals.into_iter().map(|(bound, calls)| (bound.into(), calls.into()));
            let fields =
                [("calls", calls.into()), ("histogram_usec", Reply::Map(totals.collect()))];
            (calls > 0).then(|| (Reply::text(name), Reply::named(fields)))
        });
        Reply::Map(histograms.collect())
    }

    /// The lines of `commandstats`, and those of `latencystats`.
    pub(in crate::resp) fn sections(&self) -> (String, String) {
        let (mut counts, mut latencies) = (String::new(), String::new());
        for (name, it) in NUMBERS.iter().filter_map(|(name, at)| Some((name, self.0[*at].get()?))) {
            let (name, buckets) =
                (name.join("|"), it.buckets.each_ref().map(|it| it.load(Relaxed)));
            let (name, calls) = (name.trim_end_matches('|'), buckets.iter().sum::<u64>());
            let [usec, failed, rejected] =
                [&it.total_us, &it.failed, &it.rejected].map(|it| it.load(Relaxed));
            if calls + rejected > 0 {
                let mean = usec as f64 / calls.max(1) as f64;
                counts += &format!(
                    "cmdstat_{name}:calls={calls},usec={usec},usec_per_call={mean:.2},rejected_calls={rejected},failed_calls={failed}\n"
                );
            }
            if calls > 0 {
                let [median, high, highest] = [500, 990, 999].map(|it| percentile(&buckets, it));
                latencies += &format!(
                    "latency_percentiles_usec_{name}:p50={median}.000,p99={high}.000,p99.9={highest}.000\n"
                );
            }
        }
        (counts, latencies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_bounds_its_times_closely() {
        for micros in (0..5000).chain([1 << 20, u32::MAX]) {
            let (bound, micros) = (bound_of(bucket_of(micros)), u64::from(micros));
            assert!((micros..=micros + micros / 16).contains(&bound), "{micros}: {bound}");
        }
    }

    #[test]
    fn sections_have_the_counts_and_percentiles_of_each_subcommand() {
        let commands = Commands::default();
        let other = Entry::of(&["client".into(), "list".into()], None);
        let entry = Entry::of(&["CLIENT".into(), "ID".into()], other).unwrap();
        (0..99).for_each(|_| commands.record(entry, Ending::Succeeded, Duration::from_micros(10)));
        commands.record(entry, Ending::Failed, Duration::from_micros(1010));
        commands.record(entry, Ending::Rejected, Duration::from_secs(1));
        let (counts, latencies) = commands.sections();
        assert_eq!(
            counts,
            "cmdstat_client|id:calls=100,usec=2000,usec_per_call=20.00,rejected_calls=1,failed_calls=1\n"
        );
        assert_eq!(
            latencies,
            "latency_percentiles_usec_client|id:p50=10.000,p99=10.000,p99.9=1023.000\n"
        );
        commands.reset();
        assert_eq!(commands.sections(), Default::default());
    }
}
