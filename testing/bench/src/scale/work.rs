//! The cost of a put at a fixed rate, on the busiest store and in total, as the cluster grows.

use super::{Args, CALLERS, Stores, VALUE_BYTES, mib};
use crate::host;
use comfy_table::{Table, presets};
use rdb_load::{Generator, Load, Workload};
use rdb_testkit::Error;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A run is starved of CPU if it achieves less than this fraction of the rate.
const MIN_RATE: f64 = 0.97;
const COLUMNS: [&str; 5] =
    ["CPU µs/put", "less idle µs/put", "disk B/put", "sent B/put", "stored MiB"];

/// The values of [`COLUMNS`] for one store. NaN if the system does not report one.
type Costs = [f64; COLUMNS.len()];

/// The microseconds of CPU time, the bytes written to disk and the bytes sent of each process so far.
fn counters(pids: &[u32]) -> Vec<[f64; 3]> {
    let sent = host::sent_bytes();
    let of = |pid: &u32| {
        let cpu_us = host::cpu_time(&[*pid]).map(|time| time.as_micros() as u64);
        let sent = sent.as_ref().and_then(|sent| sent.get(pid).copied());
        [cpu_us, host::disk_bytes(&[*pid]), sent].map(|it| it.map_or(f64::NAN, |it| it as f64))
    };
    pids.iter().map(of).collect()
}

/// Runs one cluster. Returns each store's costs, or `None` if the run was starved.
async fn run(args: &Args, count: u16, regions: u16) -> Result<Option<Vec<Costs>>, Error> {
    let stores = Stores::start(&args.server, count.into()).await?;
    let generator = Generator::new(args.keys, VALUE_BYTES);
    let callers = vec![stores.fill(regions, &generator).await?; CALLERS];
    let (reports, pids) = (stores.wait_asleep().await?, stores.pids());

    let (idle_start, idle_time) = (counters(&pids), args.duration() / 2);
    sleep(idle_time).await;
    let idle_end = counters(&pids);

    let load = |duration| Load { workload: Workload::Put, duration, rate: Some(args.rate.into()) };
    // Wakes the regions, and lets the client find their leaders.
    generator.measure(callers.clone(), load(Duration::from_secs(1))).await;
    let (start, began) = (counters(&pids), Instant::now());
    let measured = generator.measure(callers, load(args.duration())).await;
    let (idle_periods, end) = (began.elapsed().div_duration_f64(idle_time), counters(&pids));
    measured.error.map_or(Ok(()), |error| Err(Error::Broken(error)))?;

    let is_starved = measured.per_second < f64::from(args.rate) * MIN_RATE;
    println!(
        "{count} stores, {regions} regions: {:.0} puts/s, p99 {:.1} ms{}",
        measured.per_second,
        measured.p99_us as f64 / 1000.0,
        if is_starved { "; discarded, because it missed the rate" } else { "" }
    );
    let puts = measured.operations as f64;
    let costs = reports.iter().enumerate().map(|(store, reports)| {
        let [cpu, disk, sent] = [0, 1, 2].map(|at| end[store][at] - start[store][at]);
        let idle = (idle_end[store][0] - idle_start[store][0]) * idle_periods;
        let stored: u64 = reports.iter().flat_map(|it| &it.namespaces).map(|it| it.bytes).sum();
        [cpu / puts, (cpu - idle) / puts, disk / puts, sent / puts, mib(stored as f64)]
    });
    Ok((!is_starved).then(|| costs.collect()))
}

/// The medians over the runs of a column's highest value and of its sum.
fn busiest_and_total(runs: &[Vec<Costs>], column: usize) -> (f64, f64) {
    let median = |combine: fn(f64, f64) -> f64| {
        let of_run = |run: &Vec<Costs>| run.iter().map(|costs| costs[column]).reduce(combine);
        let mut values: Vec<f64> = runs.iter().filter_map(of_run).collect();
        values.sort_by(f64::total_cmp);
        f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
    };
    (median(f64::max), median(|a, b| a + b))
}

pub(super) async fn measure(args: &Args) -> Result<(), Error> {
    let mut results: BTreeMap<(u16, u16), Vec<Vec<Costs>>> = BTreeMap::new();
    for _ in 0..args.rounds {
        for regions in BTreeSet::from([1, args.regions]) {
            for count in args.stores.iter().copied() {
                if let Some(costs) = run(args, count, regions).await? {
                    results.entry((regions, count)).or_default().push(costs);
                }
            }
        }
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["regions", "stores"].iter().chain(&COLUMNS));
    for ((regions, count), runs) in &results {
        let cells = (0..COLUMNS.len()).map(|column| {
            let (busiest, total) = busiest_and_total(runs, column);
            format!("{busiest:.1} / {total:.1}")
        });
        table.add_row([regions.to_string(), count.to_string()].into_iter().chain(cells));
    }
    println!("\nBusiest store / all stores, at {} puts/s:\n{table}", args.rate);
    let mut sizes = results.iter().filter(|((regions, _), _)| *regions == args.regions);
    if let (Some(((_, fewest), small)), Some(((_, most), large))) =
        (sizes.next(), sizes.next_back())
    {
        let [cpu, less_idle, stored] =
            [0, 1, 4].map(|at| busiest_and_total(large, at).0 / busiest_and_total(small, at).0);
        println!(
            "The busiest of {most} stores, relative to {fewest}: stored bytes {stored:.2}, CPU {cpu:.2}, or {less_idle:.2} less idle (goals for 9 and 3: 0.4 and 0.5)\n"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_run_has_its_own_busiest_store() {
        let run = |cpu: [f64; 2]| cpu.map(|cpu| [cpu, 0.0, 0.0, 0.0, 0.0]).to_vec();
        let runs = [run([1.0, 4.0]), run([6.0, 2.0]), run([90.0, 90.0])];
        assert_eq!(busiest_and_total(&runs, 0), (6.0, 8.0));
        assert_eq!(busiest_and_total(&runs[..2], 0), (5.0, 6.5));
    }
}
