//! Checks that each planted bug is caught: some seed fails with it, and passes without it.

use clap::{Args, ValueEnum};
use rdb_sim::invariants::Violation;
use rdb_sim::world::{self, RunOptions};
use rdb_sim::{bugs, placement, tcp};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Args)]
pub(crate) struct Arguments {
    /// Maximum number of seeds per bug.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// File that records the seed that caught each bug. Other seeds are tried only if that one no longer catches it.
    #[arg(long, conflicts_with = "only")]
    known: Option<PathBuf>,
    /// Test only these bugs. Those of the commands tonic and placement are named tonic:BUG and placement:BUG.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// With --only: the seed to try first.
    #[arg(long, requires = "only")]
    first: Option<u64>,
}

#[derive(Clone, Copy)]
enum Bug {
    Cluster(bugs::Bug),
    Tonic(tcp::bugs::Bug),
    Placement(placement::bugs::Bug),
}

/// The name that `--bug` accepts.
pub(crate) fn name(bug: impl ValueEnum) -> String {
    bug.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

impl Bug {
    fn all() -> Vec<(String, Bug)> {
        fn named<B: ValueEnum + Copy>(prefix: &str, wrap: fn(B) -> Bug) -> Vec<(String, Bug)> {
            B::value_variants()
                .iter()
                .map(|bug| (format!("{prefix}{}", name(*bug)), wrap(*bug)))
                .collect()
        }
        [named("placement:", Bug::Placement), named("", Bug::Cluster), named("tonic:", Bug::Tonic)]
            .concat()
    }

    /// The arguments of `rdb-sim` that run a seed without the bug.
    fn replay(self, seed: u64) -> String {
        let flag = |is_set, flag| if is_set { flag } else { "" };
        match self {
            Bug::Cluster(bug) => format!(
                "run --seed {seed} --seconds 30{}{}{}{}",
                flag(bug.is_about_members(), " --members"),
                flag(bug.is_about_transactions(), " --bank"),
                flag(bug.is_about_collections(), " --collections"),
                flag(bug.is_about_merging(), " --merging")
            ),
            Bug::Tonic(_) => format!("tonic --first {seed} --seeds 1"),
            Bug::Placement(bug) => format!(
                "placement --first {seed} --seeds 1{}",
                flag(bug.needs_shards(), " --sharded")
            ),
        }
    }

    fn run(self, seed: u64, is_planted: bool) -> io::Result<Vec<Violation>> {
        Ok(match self {
            Bug::Cluster(bug) => {
                let options = RunOptions {
                    bug: is_planted.then_some(bug),
                    members: bug.is_about_members(),
                    bank: bug.is_about_transactions(),
                    collections: bug.is_about_collections(),
                    merging: bug.is_about_merging(),
                    stores: 3,
                    fault_s: 30,
                    rate: 200,
                    ..RunOptions::new(seed)
                };
                world::run(&options)?.violations
            }
            Bug::Tonic(bug) => {
                let options = tcp::Options {
                    bug: is_planted.then_some(bug),
                    fault_s: 30,
                    rate: 200,
                    ..tcp::Options::new(seed)
                };
                tcp::run(&options).violations
            }
            Bug::Placement(bug) => {
                let options = placement::Options {
                    seed,
                    stores: 9,
                    idle: 0,
                    fault_s: 20,
                    sharded: bug.needs_shards(),
                    bug: is_planted.then_some(bug),
                    measures: false,
                    print: false,
                };
                placement::run(&options)?.violations
            }
        })
    }
}

impl Arguments {
    /// Prints a line for each bug, with its seed and the invariants that it breaks. Returns whether all were caught.
    pub(crate) fn run(&self) -> io::Result<bool> {
        if self.only.is_empty() {
            return self.run_all();
        }
        let (bugs, mut passed, mut all_caught) =
            (BTreeMap::from_iter(Bug::all()), BTreeSet::new(), true);
        for name in &self.only {
            let bug = bugs
                .get(name)
                .ok_or_else(|| io::Error::other(format!("there is no bug {name}")))?;
            let (seed, text) = self.catch(*bug, &mut passed)?;
            all_caught &= seed.is_some();
            println!(
                "{name:<40} {:>6}  {text}",
                seed.map_or("none".to_owned(), |seed| seed.to_string())
            );
        }
        Ok(all_caught)
    }

    /// `passed` holds the runs without a bug that need no repeat.
    fn catch(&self, bug: Bug, passed: &mut BTreeSet<String>) -> io::Result<(Option<u64>, String)> {
        let others = (1..=self.seeds).filter(|seed| Some(*seed) != self.first);
        for seed in self.first.into_iter().chain(others) {
            let broken = BTreeSet::from_iter(bug.run(seed, true)?.iter().map(|it| it.invariant));
            if broken.is_empty() {
                continue;
            }
            let replay = bug.replay(seed);
            if !passed.contains(&replay) && !bug.run(seed, false)?.is_empty() {
                return Ok((None, format!("BROKEN without the bug, too: rdb-sim {replay}")));
            }
            passed.insert(replay);
            return Ok((Some(seed), Vec::from_iter(broken).join(", ")));
        }
        Ok((None, format!("not caught in {} seeds", self.seeds)))
    }

    /// Uses a process for each core, because a run installs a process-wide panic hook.
    fn run_all(&self) -> io::Result<bool> {
        let file = self.known.as_ref().filter(|file| file.exists());
        let recorded = file.map(std::fs::read_to_string).transpose()?.unwrap_or_default();
        let (bugs, mut seeds) = (Bug::all(), seeds_in(&recorded));
        // The bugs that share their run without a bug go to one process.
        let mut groups = BTreeMap::<(String, u64), Vec<&str>>::new();
        for (name, bug) in &bugs {
            let seed = seeds.get(&**name).copied().unwrap_or(1);
            groups.entry((bug.replay(seed), seed)).or_default().push(name);
        }
        let next = AtomicUsize::new(0);
        let work = || {
            let mut lines = String::new();
            while let Some(((_, seed), names)) =
                groups.iter().nth(next.fetch_add(1, Ordering::Relaxed))
            {
                let mut child = Command::new(std::env::current_exe()?);
                child.args(["bugs", "--only", &names.join(","), "--first", &seed.to_string()]);
                let output = child
                    .args(["--seeds", &self.seeds.to_string()])
                    .stderr(Stdio::inherit())
                    .output()?;
                let text = String::from_utf8_lossy(&output.stdout);
                print!("{text}");
                lines += &text;
            }
            Ok(lines)
        };
        let lines = std::thread::scope(|scope| {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let workers = Vec::from_iter((0..cores).map(|_| scope.spawn(work)));
            workers.into_iter().flat_map(|worker| worker.join()).collect::<io::Result<String>>()
        })?;
        let caught = seeds_in(&lines);
        seeds.extend(&caught);
        let line = |(name, _): &(String, Bug)| Some(format!("{name} {}\n", seeds.get(&**name)?));
        let updated: String = bugs.iter().filter_map(line).collect();
        if let Some(file) = self.known.as_ref().filter(|_| updated != recorded) {
            std::fs::write(file, updated)?;
            println!("recorded in {}", file.display());
        }
        let count = bugs.iter().filter(|(name, _)| caught.contains_key(&**name)).count();
        println!("{count} of {} bugs caught", bugs.len());
        Ok(count == bugs.len())
    }
}

/// Parses the lines that start with a bug and a seed.
fn seeds_in(text: &str) -> BTreeMap<&str, u64> {
    let lines = text.lines().map(str::split_whitespace);
    lines.filter_map(|mut words| Some((words.next()?, words.next()?.parse().ok()?))).collect()
}
