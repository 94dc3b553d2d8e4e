//! The `search` command: runs seeds, and reports what they covered.

use super::{RunArgs, list};
use parking_lot::Mutex;
use rdb_sim::features::{Feature, Pairs};
use rdb_sim::search::{Totals, in_parallel, record_next, resume_from};
use rdb_sim::world::run;
use std::io;
use std::path::PathBuf;
use std::time::Instant;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The number of seeds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Start no seed after this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// The first seed. By default, the search resumes from --state.
    #[arg(long)]
    first: Option<u64>,
    /// File that records the search position.
    #[arg(long)]
    state: Option<PathBuf>,
    /// Start no seed after one has failed.
    #[arg(long)]
    stop: bool,
    /// Pass if this percentage of the pairs of features met. At 100, every rare event must happen too.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(..=100))]
    coverage: u8,
    /// Print how often each pair of features met.
    #[arg(long)]
    pairs: bool,
    #[command(flatten)]
    size: RunArgs,
}

impl Arguments {
    /// Returns whether every seed passed, and they covered enough.
    pub(crate) fn run(&self) -> io::Result<bool> {
        let first = match (self.first, &self.state) {
            (None, Some(file)) => resume_from(file)?,
            (first, _) => first.unwrap_or(1),
        };
        let (began, totals) = (Instant::now(), Mutex::new(Totals::default()));
        // A search that is interrupted resumes at its first unfinished seed.
        let finished = Mutex::new((first, std::collections::BTreeSet::new()));
        let goes_on = |_: &u64| {
            self.minutes.is_none_or(|it| began.elapsed().as_secs() / 60 < it)
                && (!self.stop || totals.lock().failed.is_empty())
        };
        in_parallel((first..first.saturating_add(self.seeds)).take_while(goes_on), |seed| {
            let options = self.size.options(seed)?;
            let report = run(&options)?;
            totals.lock().add(&report);
            if let Some(violation) = report.violations.first() {
                println!(
                    "seed {seed} failed at {} ms: {violation}\n  replay: {}",
                    report.simulated_ms,
                    options.replay_command()
                );
            }
            let (next, later) = &mut *finished.lock();
            later.insert(seed);
            while later.remove(next) {
                *next += 1;
            }
            self.state.as_ref().map_or(Ok(()), |file| record_next(file, *next))
        })?;
        let totals = totals.into_inner();
        if self.pairs {
            print_pairs(&totals.pairs);
        }
        let (possible, gaps) = (totals.pairs.0.len(), totals.gaps());
        let met = possible - totals.pairs.missing().len();
        println!("{}\n{met} of {possible} pairs of features met", list(&totals.counts));
        println!(
            "{} seeds from {first}, {} failed; {} s simulated in {} s",
            totals.seeds,
            totals.failed.len(),
            totals.simulated.as_secs(),
            began.elapsed().as_secs()
        );
        let is_covered = gaps.is_empty()
            || (self.coverage < 100 && 100 * met >= usize::from(self.coverage) * possible);
        if !is_covered {
            eprintln!(
                "rdb-sim: the search never had: {}\nrdb-sim: run more seeds, or lower --coverage",
                gaps.join(", ")
            );
        }
        Ok(totals.seeds > 0 && totals.failed.is_empty() && is_covered)
    }
}

/// Prints a triangle, whose columns are the features of the rows above.
fn print_pairs(pairs: &Pairs) {
    for row in Feature::all() {
        for column in Feature::all().take_while(|it| *it < row) {
            print!("{:>4}", pairs.0[&(column, row)]);
        }
        println!("   {row}");
    }
}
