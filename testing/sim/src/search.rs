//! Runs consecutive seeds, and shrinks a failing plan to the faults that it needs.
//!
//! A search records its position so that the next one can resume there.

use crate::features::Pairs;
use crate::world::RARE_EVENTS;
use crate::world::{Report, RunOptions, run};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The totals of a search.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Seeds that were run.
    pub seeds: u64,
    /// Total simulated time.
    pub simulated: Duration,
    /// How often each event of interest happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// The features that met.
    pub pairs: Pairs,
    /// Seeds that violated an invariant.
    pub failed: BTreeSet<u64>,
}

impl Totals {
    /// Adds a run.
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.simulated += Duration::from_millis(report.simulated_ms);
        self.pairs.record(&report.exercised);
        self.failed.extend(report.violations.first().map(|_| report.seed));
        let switches = report.switches;
        let more = [
            ("mode changes of regions", switches.opened + switches.sealed),
            ("aborted seals", switches.aborted),
            ("seals that reopened", switches.fenced),
            ("snapshots", report.coverage.snapshots as u64),
            ("interrupted replays", report.journal.interrupted_replays),
            ("failed journal writes", report.journal.failed_writes),
            ("torn journal records", report.journal.torn_records),
        ];
        for (event, count) in
            RARE_EVENTS.map(|it| (it, 0)).into_iter().chain(more).chain(report.counts.clone())
        {
            *self.counts.entry(event).or_default() += count;
        }
    }

    /// The pairs of features that never met, and the events that never happened.
    pub fn gaps(&self) -> Vec<String> {
        let pairs =
            self.pairs.missing().into_iter().map(|(one, other)| format!("{one} with {other}"));
        pairs
            .chain(
                self.counts
                    .iter()
                    .filter(|(_, count)| **count == 0)
                    .map(|(event, _)| (*event).to_owned()),
            )
            .collect()
    }
}

/// Calls `work` for each item, with a thread for each core.
///
/// # Errors
/// A call has failed.
pub fn in_parallel<T>(
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let items = Mutex::new(items);
    let worker = || std::iter::from_fn(|| items.lock().next()).try_for_each(&work);
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // Unoptimized futures need as much stack as a main thread has.
        let workers =
            Vec::from_iter((0..cores).map(|_| {
                std::thread::Builder::new().stack_size(8 << 20).spawn_scoped(scope, worker)
            }));
        workers
            .into_iter()
            .try_for_each(|it| it?.join().map_err(|_| io::Error::other("a worker panicked"))?)
    })
}

/// Removes faults from a failing run while it still violates the same invariant. Tries at most `runs` candidates.
///
/// # Errors
/// The async runtime cannot be created.
pub fn shrink(failing: &RunOptions, runs: usize) -> io::Result<RunOptions> {
    let first = run(failing)?;
    let Some(broken) = first.violations.first().map(|found| found.invariant) else {
        return Ok(failing.clone());
    };
    let mut remaining: Vec<usize> =
        (0..first.plan.len()).filter(|number| !failing.without.contains(number)).collect();
    let mut smallest = failing.clone();
    let mut runs_used = 0;
    // Halves first, then smaller pieces (delta debugging, Zeller and Hildebrandt).
    let mut piece = remaining.len().div_ceil(2);
    while piece > 0 && runs_used < runs {
        let mut at = 0;
        while at < remaining.len() && runs_used < runs {
            let removed: BTreeSet<usize> =
                remaining[at..(at + piece).min(remaining.len())].iter().copied().collect();
            let mut candidate = smallest.clone();
            candidate.without.extend(&removed);
            runs_used += 1;
            let still_fails =
                run(&candidate)?.violations.iter().any(|found| found.invariant == broken);
            if still_fails {
                remaining.retain(|number| !removed.contains(number));
                smallest = candidate;
            } else {
                at += piece;
            }
        }
        piece = if piece == 1 { 0 } else { piece.div_ceil(2) };
    }
    Ok(smallest)
}

/// Returns the next seed as recorded in `file`, or 1 if there is no file.
///
/// # Errors
/// The file is unreadable or does not contain a seed.
pub fn resume_from(file: &Path) -> io::Result<u64> {
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(1),
        Err(error) => Err(error),
        Ok(text) => text.trim().parse().map_err(|_| {
            io::Error::other(format!(
                "{} contains {text:?}, which is not a seed number; remove the file to start at seed 1",
                file.display()
            ))
        }),
    }
}

/// Records the seed at which the next search resumes.
///
/// # Errors
/// The file cannot be written.
pub fn record_next(file: &Path, next: u64) -> io::Result<()> {
    std::fs::write(file, format!("{next}\n"))
}
