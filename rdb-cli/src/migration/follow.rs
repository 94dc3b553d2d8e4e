//! Keeps the target up to date until a signal arrives, then drains and compares.
//!
//! Invariant: after a failure, the keys that were being copied are marked again. If changes may have gone unreported, or the target
//! may have lost writes, all keys are.

use super::changes::{Changes, Keys};
use super::compare::Comparison;
use super::copier::{Copier, keys_in};
use super::database::{BATCH_KEYS, Database, MAX_UNSURE_KEYS};
use super::side::Continuity;
use super::table::Id;
use crate::exit::{self, Error};
use crate::text;
use rdb_types::Reason;
use std::time::Duration;

/// Changes within this time share one round.
const ROUND: Duration = Duration::from_millis(50);
/// How often both sides are checked for a failover and the target for other writers, and how soon a failure is retried.
const REFRESH: Duration = Duration::from_secs(1);
/// The least time after the drain in which a running writer can show.
const QUIET: Duration = Duration::from_millis(300);
/// A change has usually been reported after this long.
const REPORT_DELAY_MS: u64 = 1000;
/// After the signal, failures are retried for this many times `--timeout`.
const DRAIN_TIMEOUTS: u32 = 3;

struct Follower {
    copier: Copier,
    /// They include the follower's own writes.
    target_changes: Changes,
    refreshed_ms: u64,
    /// Whether to warn of the first key that another client creates.
    warns: bool,
}

pub(super) fn run(copier: Copier) -> Result<Comparison, Error> {
    let (status, timeout, warns) =
        (copier.status.clone(), copier.options.timeout, !copier.options.mode.merge);
    let mut follower =
        Follower { copier, target_changes: Changes::default(), refreshed_ms: 0, warns };
    // A source that cannot report changes is an error at once.
    follower.refresh()?;
    let mut failure = None::<(u64, String)>;
    loop {
        let signal_ms = status.lock().signal_ms;
        match follower.step(signal_ms, failure.is_some()).map_err(|it| follower.reconsider(it)) {
            Ok(Some(comparison)) => {
                status.lock().is_cut_over = comparison.is_equal();
                return Ok(comparison);
            }
            Ok(None) => failure = None,
            Err(error) => {
                let (since_ms, shown) =
                    failure.get_or_insert_with(|| (follower.now_ms(), String::new()));
                if !may_pass(&error)
                    || (signal_ms.is_some()
                        && follower.elapsed(*since_ms) / DRAIN_TIMEOUTS >= timeout)
                {
                    return Err(error);
                }
                if std::mem::replace(shown, error.to_string()) != *shown {
                    status.lock().note(&format!("retrying after a failure: {error}"));
                }
            }
        }
        status.lock().failing_since_ms = failure.as_ref().map(|(since_ms, _)| *since_ms);
        follower.copier.target.host.sleep(if failure.is_some() { REFRESH } else { ROUND });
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
                || ["max number", "non local key", "cluster is down"]
                    .iter()
                    .any(|it| text.contains(it))
        }
        _ => false,
    }
}

impl Follower {
    fn now_ms(&self) -> u64 {
        self.copier.target.host.now_ms()
    }

    fn elapsed(&self, since_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms().abs_diff(since_ms))
    }

    fn note(&self, text: &str) {
        self.copier.status.lock().note(text);
    }

    fn step(
        &mut self,
        signal_ms: Option<u64>,
        has_failed: bool,
    ) -> Result<Option<Comparison>, Error> {
        if has_failed || self.elapsed(self.refreshed_ms) >= REFRESH {
            // The application often moves just when the source is shut down.
            let refreshed = self.refresh();
            if refreshed.as_ref().err().is_none_or(may_pass)
                && let Err(error) = self.check_target()
                && (refreshed.is_ok() || !may_pass(&error))
            {
                return Err(error);
            }
            refreshed?;
            self.refreshed_ms = self.now_ms();
        }
        match signal_ms {
            Some(signal_ms) => self.finish(signal_ms),
            None => self.round().map(|()| None),
        }
    }

    /// A failover of the target looks like another client's write, until a refresh has noticed it.
    fn reconsider(&mut self, error: Error) -> Error {
        if self.copier.status.lock().has_foreign_write
            && self.refresh_target().is_ok_and(|it| it >= Continuity::FailedOver)
        {
            self.copier.status.lock().has_foreign_write = false;
            return Error::Io("the target has failed over".to_owned());
        }
        error
    }

    fn refresh_target(&mut self) -> Result<Continuity, Error> {
        let continuity = self.copier.target.side.refresh()?;
        // Another client's writes may have gone unreported.
        if continuity > Continuity::Unbroken && !self.copier.options.is_import {
            self.copier.changes.lose();
        }
        if continuity >= Continuity::FailedOver {
            self.copier.changes.lose();
            for database in &mut self.copier.databases {
                database.ledger.roll_back();
            }
            self.copier.libraries.clear();
        }
        Ok(continuity)
    }

    fn refresh(&mut self) -> Result<(), Error> {
        self.refresh_target()?;
        self.copier.target.host.check_lease()?;
        match self.copier.source.refresh()? {
            Continuity::Unbroken => {}
            Continuity::Reconnected => self.copier.changes.lose(),
            gap => {
                self.copier.gap = self.copier.gap.max(gap);
                self.copier.changes.lose();
            }
        }
        self.copier.add_new_databases()?;
        let Copier { source, databases, changes, .. } = &mut self.copier;
        databases.iter().try_for_each(|it| source.follow(&it.pair, changes))
    }

    /// Stops early if the target reports another client's write. Safety does not depend on these reports.
    fn check_target(&mut self) -> Result<(), Error> {
        if self.target_changes.take_wiped() {
            self.copier.changes.lose();
        }
        let keys = self.target_changes.take().unwrap_or_default();
        self.audit(&keys).inspect_err(|_| self.target_changes.put_back(Some(keys)))?;
        if self.copier.changes.is_lost() { Ok(()) } else { self.follow_target() }
    }

    fn follow_target(&mut self) -> Result<(), Error> {
        let Copier { target, databases, .. } = &mut self.copier;
        databases.iter().try_for_each(|it| target.side.follow(&it.pair, &self.target_changes))?;
        if self.target_changes.is_lost() {
            self.target_changes.take();
        }
        Ok(())
    }

    fn audit(&mut self, keys: &Keys) -> Result<(), Error> {
        let Copier { target, databases, status, .. } = &mut self.copier;
        for Database { pair, ledger, .. } in databases {
            let mut keys = keys_in(keys, pair);
            keys.retain(|it| {
                ledger.is_copied(Id::of(it))
                    || ((!status.lock().has_foreign_keys || ledger.may_be_reordered)
                        && !ledger.knows(Id::of(it)))
            });
            for keys in keys.chunks(BATCH_KEYS) {
                if let Some(key) = target.audit(pair, ledger, keys)?
                    && !std::mem::replace(&mut status.lock().has_foreign_keys, true)
                    && self.warns
                {
                    status.lock().predict_failure(&format!(
                        "another client has created {:.200} in database {} of the target. Its keys are kept, and --merge accepts them",
                        text::cell(&key), pair.database
                    ));
                }
            }
        }
        Ok(())
    }

    /// Copies the keys that are marked.
    fn round(&mut self) -> Result<(), Error> {
        let Copier { source, target, databases, changes, .. } = &mut self.copier;
        let (began_ms, taken) = (target.host.now_ms(), changes.take());
        let synced_ms = began_ms - if taken.is_some() { REPORT_DELAY_MS } else { 0 };
        match &taken {
            Some(keys) => databases
                .iter_mut()
                .try_for_each(|it| it.copy(&mut **source, target, &keys_in(keys, &it.pair))),
            None => self.copy_all(),
        }
        .inspect_err(|_| self.copier.changes.put_back(taken))?;
        self.copier.changes.confirm();
        let mut progress = self.copier.status.lock();
        progress.synced_ms = progress.synced_ms.max(Some(synced_ms));
        Ok(())
    }

    fn copy_all(&mut self) -> Result<(), Error> {
        if self.copier.status.lock().following.is_some() {
            // The report of a flush may be among those changes.
            self.refresh()?;
            self.copier.changes.take();
            self.note("copying everything again, because changes may have been missed");
        }
        self.copier.copy_all()?;
        // Its own writes may have overrun the target's feed.
        self.target_changes.take_wiped();
        self.follow_target()?;
        self.copier.status.lock().follow(&self.copier.changes);
        Ok(())
    }

    /// Marks the keys that may differ although no change of them is waiting.
    fn mark_unsure(&self) {
        let Copier { options, databases, changes, .. } = &self.copier;
        for Database { pair, unsure, .. } in databases.iter().filter(|_| options.is_import) {
            match unsure.len() < MAX_UNSURE_KEYS {
                true => unsure.iter().for_each(|key| changes.mark(Some(pair.database), key, 0)),
                false => changes.lose(),
            }
        }
    }

    fn catch_up(&mut self) -> Result<(), Error> {
        self.copier.await_source()?;
        self.copier.source.catch_up();
        self.copier.source.confirm_primary();
        self.copier.target.side.confirm_primary();
        self.refresh()
    }

    /// Drains and compares. Returns `None` if that has to be repeated.
    fn finish(&mut self, signal_ms: u64) -> Result<Option<Comparison>, Error> {
        let (began_ms, changes) = (self.now_ms(), self.copier.changes.clone());
        self.catch_up()?;
        self.mark_unsure();
        self.round()?;
        self.copier.copy_libraries()?;
        self.note(&format!(
            "drained in {:.2} s; comparing both sides",
            self.elapsed(began_ms).as_secs_f64()
        ));
        let (drained_ms, mut comparison) = (self.now_ms(), self.copier.compare()?);
        let compared = self.elapsed(drained_ms);
        self.copier.target.host.sleep(QUIET.saturating_sub(compared));
        self.catch_up()?;
        match changes.take() {
            // Keys that have expired meanwhile are gone on both sides.
            Some(keys) if keys.is_empty() || changes.newest_ms() > signal_ms => {
                let late = self.copier.compare_some(&keys, &mut comparison);
                if late.inspect_err(|_| changes.put_back(Some(keys)))? {
                    self.note(
                        "the source is still being written: stop all writers before the signal",
                    );
                }
            }
            // The reports of earlier writes were late, or were lost.
            taken => {
                changes.put_back(taken);
                return Ok(None);
            }
        }
        self.note(&format!("compared in {:.2} s", compared.as_secs_f64()));
        // A rerun must know whether another client has caused the differences.
        self.warns = false;
        let differing = comparison.differences.keys().map(|(_, key)| (None, key.clone())).collect();
        if let Err(Error::Stopped(why)) = self.audit(&differing) {
            self.note(&why);
        }
        Ok(Some(comparison))
    }
}
