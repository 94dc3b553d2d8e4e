//! Repeats the steps of `restore --all` or `dismiss --all`, and reports the progress if they stop early.

use crate::exit::{self, Error};
use crate::signals::Signals;
use rdb_client::{ClientError, ConflictSelection, Outcome, Resolved};
use std::process::ExitCode;

/// Further warnings about single conflicts would be repetitive.
const MAX_WARNINGS: usize = 20;

/// The totals of the finished steps.
#[derive(Default)]
struct Totals(Resolved);

impl Totals {
    fn add(&mut self, step: Resolved) {
        self.0.count += step.count;
        self.0.skipped += step.skipped;
        for warning in step.warnings {
            let fits = self.0.warnings.len() < MAX_WARNINGS || warning.starts_with("store ");
            if fits && !self.0.warnings.contains(&warning) {
                self.0.warnings.push(warning);
            }
        }
    }

    fn progress(&self, verb: &str, is_exact: bool) -> String {
        let more = if is_exact { "" } else { ", and possibly more in the last step" };
        format!(
            "conflicts {verb} so far: {}{more}; run the command again to continue",
            self.0.count
        )
    }
}

/// Calls `step` with the rest of the selection until there is none. The inner `Err` is the exit code of a failure or an
/// interruption that has been reported.
pub(super) async fn run(
    verb: &str,
    selection: ConflictSelection,
    step: impl AsyncFn(ConflictSelection) -> Result<Resolved, ClientError>,
) -> Result<Result<Resolved, ExitCode>, Error> {
    let (mut signals, mut totals) = (Signals::listen()?, Totals::default());
    let (mut rest, mut is_first) = (selection.in_steps(), true);
    let (code, is_exact) = loop {
        let mut running = std::pin::pin!(step(rest));
        // The first signal waits for the step, so that the count is exact.
        let (result, signal) = tokio::select! {
            result = &mut running => (result, None),
            code = signals.next() => {
                exit::note("flaredb: interrupted; finishing the current step");
                tokio::select! {
                    result = &mut running => (result, Some(code)),
                    _ = signals.next() => break (ExitCode::from(code), false),
                }
            }
        };
        match result {
            Ok(mut done) => {
                let next = done.rest.take();
                totals.add(done);
                let Some(next) = next else { return Ok(Ok(totals.0)) };
                (rest, is_first) = (next, false);
            }
            Err(error) if is_first && error.outcome != Outcome::Unknown => return Err(error.into()),
            Err(error) => {
                let is_exact = error.outcome != Outcome::Unknown;
                break (exit::report(&without_outcome(error).into()), is_exact);
            }
        }
        if let Some(code) = signal {
            break (ExitCode::from(code), true);
        }
    };
    for line in totals.0.warnings.iter().chain([&totals.progress(verb, is_exact)]) {
        exit::note(&format!("flaredb: {}", super::with_flag_names(line)));
    }
    Ok(Err(code))
}

/// Removes the advice for a single write, which [`Totals::progress`] replaces.
fn without_outcome(mut error: ClientError) -> ClientError {
    if let Some(at) = error.message.find(", and it may have been applied") {
        error.message.truncate(at);
    }
    error.outcome = Outcome::NotAWrite;
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_step_reports_the_count_instead_of_advice_for_one_write() {
        let message = "the deadline passed, and it may have been applied: read the key";
        let text =
            Error::from(without_outcome(exit::tests::error(message, Outcome::Unknown))).to_string();
        assert!(text.ends_with("the deadline passed"), "{text}");
        let mut totals = Totals::default();
        for done in [3, 4] {
            let mut step = Resolved::default();
            (step.count, step.skipped, step.warnings) = (done, 1, vec!["store 3 is away".into()]);
            totals.add(step);
        }
        assert_eq!((totals.0.skipped, totals.0.warnings.len()), (2, 1));
        assert_eq!(
            totals.progress("restored", false),
            "conflicts restored so far: 7, and possibly more in the last step; run the command again to continue"
        );
    }
}
