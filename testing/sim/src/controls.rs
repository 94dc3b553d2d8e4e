//! Checks that each planted bug is caught: some seed fails with it, and passes without it.

use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use rdb_sim::bugs::Bug;
use rdb_sim::search::in_parallel;
use rdb_sim::world::{RunOptions, run};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Maximum number of seeds per bug.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// File that records the seed that caught each bug. Other seeds are tried only if that one no longer catches it.
    #[arg(long)]
    known: Option<PathBuf>,
    /// Test only these bugs.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Bug>,
}

impl Arguments {
    /// Prints a line for each bug, with its seed and the invariants that it breaks. Returns whether all were caught.
    pub(crate) fn run(&self) -> io::Result<bool> {
        let file = self.known.as_ref().filter(|file| file.exists());
        let recorded = file.map(std::fs::read_to_string).transpose()?.unwrap_or_default();
        let parse = |line: &str| {
            let (name, seed) = line.split_once(' ')?;
            Some((Bug::from_str(name, false).ok()?, seed.parse().ok()?))
        };
        let seeds = Mutex::new(BTreeMap::<Bug, u64>::from_iter(recorded.lines().filter_map(parse)));
        let bugs = if self.only.is_empty() { Bug::value_variants() } else { &self.only };
        let (passed, caught) = (Mutex::default(), Mutex::new(0));
        in_parallel(bugs.iter(), |bug| {
            let known = seeds.lock().get(bug).copied();
            let (seed, text) = self.catch(*bug, known, &passed)?;
            println!(
                "{:<32} {:>6}  {text}",
                bug.to_string(),
                seed.map_or("none".to_owned(), |seed| seed.to_string())
            );
            let (Some(seed), mut seeds) = (seed, seeds.lock()) else { return Ok(()) };
            *caught.lock() += 1;
            let Some(file) = self.known.as_ref().filter(|_| seeds.insert(*bug, seed) != Some(seed))
            else {
                return Ok(());
            };
            std::fs::write(
                file,
                Vec::from_iter(seeds.iter().map(|(bug, seed)| format!("{bug} {seed}\n"))).concat(),
            )
        })?;
        let caught = caught.into_inner();
        println!("{caught} of {} bugs caught", bugs.len());
        Ok(caught == bugs.len())
    }

    /// `passed` holds the runs without a bug that need no repeat.
    fn catch(
        &self,
        bug: Bug,
        known: Option<u64>,
        passed: &Mutex<BTreeSet<String>>,
    ) -> io::Result<(Option<u64>, String)> {
        for seed in known.into_iter().chain((1..=self.seeds).filter(|seed| Some(*seed) != known)) {
            let broken = BTreeSet::from_iter(
                run(&bug.options(seed))?.violations.iter().map(|it| it.invariant),
            );
            if broken.is_empty() {
                continue;
            }
            let healthy = RunOptions { bug: None, ..bug.options(seed) };
            let replay = healthy.replay_command();
            let has_passed = passed.lock().contains(&replay);
            if !has_passed && let Some(violation) = run(&healthy)?.violations.first() {
                return Ok((None, format!("BROKEN without the bug, too: {violation}: {replay}")));
            }
            passed.lock().insert(replay);
            return Ok((Some(seed), Vec::from_iter(broken).join(", ")));
        }
        Ok((None, format!("not caught in {} seeds", self.seeds)))
    }
}
