//! Repeats the steps of `restore --all` or `dismiss --all`, and reports the progress if they stop early.

use crate::exit::{self, Error};
use crate::signals::Signals;
use rdb_client::{ClientError, Outcome};
use rdb_proto::raft::{DismissConflictsResponse, RestoreConflictResponse};
use std::process::ExitCode;

/// Further warnings about single conflicts would be repetitive.
const MAX_WARNINGS: usize = 20;

/// The totals of the finished steps.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) done: u64,
    pub(super) skipped: u64,
    pub(super) warnings: Vec<String>,
}

impl From<RestoreConflictResponse> for Totals {
    fn from(it: RestoreConflictResponse) -> Totals {
        Totals { done: it.restored, skipped: it.skipped, warnings: it.warnings }
    }
}

impl From<DismissConflictsResponse> for Totals {
    fn from(it: DismissConflictsResponse) -> Totals {
        Totals { done: it.dismissed, skipped: 0, warnings: it.warnings }
    }
}

impl Totals {
    fn add(&mut self, step: Totals) {
        self.done += step.done;
        self.skipped += step.skipped;
        for warning in step.warnings {
            let fits = self.warnings.len() < MAX_WARNINGS || warning.starts_with("store ");
            if fits && !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
    }

    fn progress(&self, verb: &str, is_exact: bool) -> String {
        let more = if is_exact { "" } else { ", and possibly more in the last step" };
        format!("conflicts {verb} so far: {}{more}; run the command again to continue", self.done)
    }
}

/// Calls `step` with each cursor until it returns none. The inner `Err` is the exit code of a failure or an
/// interruption that has been reported.
pub(super) async fn run(
    verb: &str,
    step: impl AsyncFn(Option<String>) -> Result<(Totals, Option<String>), ClientError>,
) -> Result<Result<Totals, ExitCode>, Error> {
    let (mut signals, mut totals, mut cursor) = (Signals::listen()?, Totals::default(), None);
    let (code, is_exact) = loop {
        let is_first = cursor.is_none();
        let mut running = std::pin::pin!(step(cursor.take()));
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
            Ok((done, next)) => {
                totals.add(done);
                cursor = next;
            }
            Err(error) if is_first && error.outcome != Outcome::Unknown => return Err(error.into()),
            Err(error) => {
                let is_exact = error.outcome != Outcome::Unknown;
                break (exit::report(&without_outcome(error).into()), is_exact);
            }
        }
        if cursor.is_none() {
            return Ok(Ok(totals));
        }
        if let Some(code) = signal {
            break (ExitCode::from(code), true);
        }
    };
    for line in totals.warnings.iter().chain([&totals.progress(verb, is_exact)]) {
        exit::note(&format!("flaredb: {}", super::with_flag_names(line)));
    }
    Ok(Err(code))
}

/// Removes the advice for a single write, which [`Totals::progress`] replaces.
fn without_outcome(mut error: ClientError) -> ClientError {
    if let Some(at) = error.message.find(", and it may have been applied") {
        error.message.truncate(at);
    }
    error.metadata.remove("outcome");
    ClientError { outcome: Outcome::NotAWrite, ..error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_client::ErrorKind;
    use rdb_types::Reason;

    fn timed_out() -> ClientError {
        ClientError {
            reason: Some(Reason::DeadlineExceeded),
            code: tonic::Code::DeadlineExceeded,
            message: "the deadline passed, and it may have been applied: read the key".into(),
            metadata: [("outcome".to_owned(), "unknown".to_owned())].into(),
            outcome: Outcome::Unknown,
            attempts: 1,
            kind: ErrorKind::Refused,
            operation: "restoring conflicts",
            request_id: None,
        }
    }

    #[test]
    fn a_failed_step_reports_the_count_instead_of_advice_for_one_write() {
        let text = Error::from(without_outcome(timed_out())).to_string();
        assert!(text.ends_with("the deadline passed"), "{text}");
        let mut totals = Totals::default();
        for done in [3, 4] {
            totals.add(Totals { done, skipped: 1, warnings: vec!["store 3 is away".into()] });
        }
        assert_eq!((totals.skipped, totals.warnings.len()), (2, 1));
        assert_eq!(
            totals.progress("restored", false),
            "conflicts restored so far: 7, and possibly more in the last step; run the command again to continue"
        );
    }
}
