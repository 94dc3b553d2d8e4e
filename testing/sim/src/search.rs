//! Runs consecutive seeds, and shrinks a failing plan to the faults that it needs.
//!
//! A search records its position so that the next one can resume there.

use crate::world::{Layout, Report, RunOptions, run};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// The limits of a search.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of seeds.
    pub seeds: u64,
    /// Maximum real time.
    pub time: Duration,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub struct SearchResult {
    /// Seeds that were run.
    pub seeds: u64,
    /// Total simulated time.
    pub simulated: Duration,
    /// Total namespace switches: region mode changes divided by the number of regions.
    pub switches: u64,
    /// Aborted seals.
    pub aborted: u64,
    /// Installed snapshots.
    pub snapshots: usize,
    /// Stores that were started to join, stores that left, and seals for a removal.
    pub members: [u64; 3],
    /// Runs that violated an invariant.
    pub failed: Vec<Report>,
}

/// Runs consecutive seeds from `first`. `each` receives every report, and returns whether to continue.
///
/// # Errors
/// The async runtime cannot be created.
pub fn search(
    base: &RunOptions,
    first: u64,
    limits: &Limits,
    mut each: impl FnMut(&Report) -> bool,
) -> io::Result<SearchResult> {
    let began = Instant::now();
    let mut searched = SearchResult::default();
    while searched.seeds < limits.seeds && began.elapsed() < limits.time {
        let options = RunOptions { seed: first + searched.seeds, ..base.clone() };
        let report = run(&options)?;
        searched.seeds += 1;
        searched.simulated += Duration::from_millis(report.simulated_ms);
        let changes = report.switches.opened + report.switches.sealed;
        searched.switches += changes / Layout::of_run(&options).regions();
        searched.aborted += report.switches.aborted;
        searched.snapshots += report.coverage.snapshots;
        let members = [report.members.0, report.members.1, report.switches.fenced];
        searched.members = std::array::from_fn(|at| searched.members[at] + members[at]);
        let proceed = each(&report);
        if !report.violations.is_empty() {
            searched.failed.push(report);
        }
        if !proceed {
            break;
        }
    }
    Ok(searched)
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
