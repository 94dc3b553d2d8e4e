//! Keeps the target up to date until a signal arrives, then drains and compares.
//!
//! Invariant: after a failure, the keys that were being copied are marked again. If changes may have gone unreported, or the target
//! may have lost writes, all keys are.

use super::compare::Comparison;
use super::copier::Copier;
use crate::exit::{self, Error};
use rdb_types::Reason;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Changes within this time share one round.
const ROUND: Duration = Duration::from_millis(50);
/// How often both sides are checked for a failover, and how soon a failure is retried.
const REFRESH: Duration = Duration::from_secs(1);
/// The least time after the drain in which a running writer can show.
const QUIET: Duration = Duration::from_millis(300);
/// After the signal, failures are retried for this many times `--timeout`.
const DRAIN_TIMEOUTS: u32 = 3;

pub(super) fn run(mut copier: Copier) -> Result<ExitCode, Error> {
    // A source that cannot report changes is an error at once.
    copier.refresh()?;
    let (mut refreshed, mut failure) = (Instant::now(), None::<(Instant, String)>);
    loop {
        let signal_ms = copier.status.lock().signal_ms;
        let mut step = || {
            if refreshed.elapsed() >= REFRESH {
                refreshed = Instant::now();
                copier.refresh()?;
            }
            match signal_ms {
                Some(signal_ms) => copier.finish(signal_ms),
                None => copier.round().map(|()| None),
            }
        };
        match step() {
            Ok(Some(comparison)) => return comparison.report(&copier),
            Ok(None) => failure = None,
            Err(error) => {
                let (since, shown) = failure.get_or_insert_with(|| (Instant::now(), String::new()));
                if !may_pass(&error)
                    || (signal_ms.is_some()
                        && since.elapsed() / DRAIN_TIMEOUTS >= copier.migration.shared.timeout)
                {
                    return Err(error);
                }
                if std::mem::replace(shown, error.to_string()) != *shown {
                    copier.status.lock().note(&format!("retrying after a failure: {error}"));
                }
            }
        }
        copier.status.lock().failing_since = failure.as_ref().map(|(since, _)| *since);
        sleep(if failure.is_some() { REFRESH } else { ROUND });
    }
}

fn may_pass(error: &Error) -> bool {
    match error {
        Error::Client(it) => {
            exit::code(error) == exit::UNAVAILABLE
                || it.outcome == rdb_client::Outcome::Unknown
                || it.is_rate_limited()
                || matches!(
                    it.reason,
                    Some(Reason::ModeChanged | Reason::Compacted | Reason::RequestIdExpired)
                )
        }
        Error::Io(text) => {
            !["NOPERM", "OOM", "ERR"].iter().any(|code| text.contains(&format!("replied: {code}")))
                || text.contains("max number")
        }
        _ => false,
    }
}

impl Copier {
    fn refresh(&mut self) -> Result<(), Error> {
        let (changes, (source, target, _)) = (self.changes.clone(), self.sides());
        for side in [source, target] {
            if side.refresh()? {
                changes.lose();
            }
        }
        self.add_new_databases()?;
        let (source, _, databases) = self.sides();
        databases.iter().try_for_each(|it| source.follow(&it.pair, &changes))
    }

    /// Copies the keys that are marked.
    fn round(&mut self) -> Result<(), Error> {
        let taken = self.changes.take();
        match &taken {
            Some(keys) => self.copy(keys),
            None => {
                if self.status.lock().following.is_some() {
                    self.status
                        .lock()
                        .note("copying everything again, because changes may have been missed");
                }
                self.copy_all().map(|()| self.status.lock().follow(&self.changes))
            }
        }
        .inspect_err(|_| self.changes.put_back(taken))?;
        self.changes.confirm();
        Ok(())
    }

    fn catch_up(&mut self) -> Result<(), Error> {
        let (source, target, _) = self.sides();
        source.catch_up()?;
        target.catch_up()?;
        self.refresh()
    }

    /// Drains and compares. Returns `None` if that has to be repeated.
    fn finish(&mut self, signal_ms: u64) -> Result<Option<Comparison>, Error> {
        let began = Instant::now();
        self.catch_up()?;
        self.mark_unsure();
        self.round()?;
        self.copy_libraries()?;
        self.status.lock().note(&format!(
            "drained in {:.2} s; comparing both sides",
            began.elapsed().as_secs_f64()
        ));
        let (drained, mut comparison) = (Instant::now(), self.compare(None)?);
        let compared = drained.elapsed();
        sleep(QUIET.saturating_sub(compared));
        self.catch_up()?;
        match self.changes.take() {
            // Keys that have expired meanwhile are gone on both sides.
            Some(keys) if keys.is_empty() || self.changes.newest_ms() > signal_ms => {
                let late =
                    self.compare(Some(&keys)).inspect_err(|_| self.changes.put_back(Some(keys)))?;
                if !late.is_equal() {
                    self.status.lock().note(
                        "the source is still being written: stop all writers before the signal",
                    );
                }
                comparison.merge(late);
            }
            // The reports of earlier writes were late, or were lost.
            taken => {
                self.changes.put_back(taken);
                return Ok(None);
            }
        }
        self.status.lock().note(&format!("compared in {:.2} s", compared.as_secs_f64()));
        Ok(Some(comparison))
    }
}
