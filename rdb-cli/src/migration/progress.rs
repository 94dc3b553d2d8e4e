//! Counts the keys of a copy, and shows its progress on stderr: one changing line on a terminal, and otherwise a
//! line every few seconds.

use super::changes::Changes;
use crate::exit;
use crate::records::Record;
use crate::records::now_ms;
use crate::text;
use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use rdb_proto::migrations::migration::State;
use std::io::{self, IsTerminal};
use std::net::TcpStream;
use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) type Status = Arc<Mutex<Progress>>;

#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) copied: u64,
    /// Keys that have expired, or were deleted during the copy.
    pub(crate) expired: u64,
    /// Keys that were listed, because they were not copied.
    pub(crate) not_copied: u64,
    /// Keys that were only read.
    pub(crate) compared: u64,
    /// Whether the target may have been changed.
    pub(crate) is_writing: bool,
    /// The collection of which only some parts are written.
    pub(super) incomplete: Option<Bytes>,
    /// The Unix time at which the user asked for the drain.
    pub(super) signal_ms: Option<u64>,
    /// Set once everything has been copied.
    pub(super) following: Option<Changes>,
    pub(super) failing_since_ms: Option<u64>,
    pub(super) has_foreign_write: bool,
    pub(super) has_foreign_keys: bool,
    pub(super) has_lost_source: bool,
    /// The target has every write from before this Unix time.
    pub(super) synced_ms: Option<u64>,
    /// The Unix time of the last write to the target.
    pub(super) written_ms: Option<u64>,
    /// Whether a follower has ended with both sides equal.
    pub(super) is_cut_over: bool,
    /// The connections on which a server sends without being asked.
    pub(super) feeds: Vec<Weak<TcpStream>>,
    /// The loads that have begun and are not published: their targets and ids.
    pub(super) loads: Vec<(rdb_client::Client, String, u64)>,
    /// The number of its part that was sent last.
    pub(super) part: u64,
    /// The elements of `incomplete` so far.
    elements: u64,
    phase: Option<Phase>,
    bar: Option<ProgressBar>,
}

/// One pass over the keys.
struct Phase {
    label: &'static str,
    total: Option<u64>,
    done_before: u64,
    started: Instant,
    printed: Instant,
}

impl Progress {
    pub(crate) fn begin(&mut self, label: &'static str, total: Option<u64>) {
        self.bar = self.bar.take().or_else(|| {
            io::stderr().is_terminal().then(ProgressBar::new_spinner).filter(|bar| !bar.is_hidden())
        });
        let (started, done_before) = (Instant::now(), self.done());
        (self.phase, self.following) =
            (Some(Phase { label, total, done_before, started, printed: started }), None);
    }

    /// Ends a copy of everything. From now on the line shows the lag.
    pub(super) fn follow(&mut self, changes: &Changes) {
        if let Some(Phase { done_before, started, .. }) =
            self.phase.as_ref().filter(|_| self.signal_ms.is_none())
        {
            let (keys, seconds) =
                (super::keys(self.done() - done_before), started.elapsed().as_secs_f64());
            if self.not_copied > 0 {
                self.predict_failure("what is listed above was not copied. Remove it from the source, or fix the cause");
            }
            self.note(&format!("read {keys} in {seconds:.2} s; following changes. To finish, stop the writers, then press Ctrl-C"));
        }
        self.following = Some(changes.clone());
    }

    /// Returns false if the user has asked before.
    pub(super) fn ask_to_drain(&mut self) -> bool {
        let is_first = self.signal_ms.replace(now_ms()).is_none();
        if is_first {
            self.note("copying the rest, then comparing. Another Ctrl-C gives up");
        }
        is_first
    }

    /// Notes that a part of a large collection is being written.
    pub(super) fn begin_part(&mut self, record: &Record) {
        self.elements = record.elements().len() as u64
            + if record.is_continuation() { self.elements } else { 0 };
        self.part = record.part.as_ref().map_or(0, |it| it.number);
        self.incomplete = self.is_writing.then(|| record.key.clone());
    }

    pub(crate) fn note(&self, text: &str) {
        let print = || exit::note(&format!("flaredb: {text}"));
        self.bar.as_ref().map_or_else(print, |bar| bar.suspend(print));
    }

    /// Warns of a difference while the application still runs.
    pub(super) fn predict_failure(&self, why: &str) {
        self.note(&format!("warning: this will fail the comparison at the end of --follow: {why}"));
    }

    /// What the cluster should remember of a follower that ends now.
    pub(super) fn outcome(&self) -> State {
        match self {
            Progress { is_writing: false, .. } => State::Discarded,
            Progress { has_foreign_write: true, .. } => State::TakenOver,
            Progress { has_lost_source: true, .. } => State::SourceLost,
            Progress { is_cut_over: true, .. } => State::CutOver,
            _ => State::Unfinished,
        }
    }

    /// Lists a key that is not copied.
    pub(crate) fn list(&mut self, key: &[u8], why: &str) {
        self.not_copied += 1;
        self.note(&format!("not copied: {:.1000}: {why}", text::cell(key)));
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        if self.not_copied == 0 { ExitCode::SUCCESS } else { ExitCode::from(exit::ERROR) }
    }

    pub(super) fn show(&mut self) {
        let line = self.phase.as_ref().map(|it| self.line(it, it.started.elapsed()));
        match (&self.bar, line.zip(self.phase.as_mut())) {
            (Some(bar), Some((line, _))) => bar.set_message(line),
            (None, Some((line, phase))) if phase.printed.elapsed() >= LINE_INTERVAL => {
                phase.printed = Instant::now();
                self.note(&line);
            }
            _ => {}
        }
    }

    /// Removes the changing line.
    pub(crate) fn finish(&mut self) {
        self.phase = None;
        self.bar.take().inspect(ProgressBar::finish_and_clear);
    }

    fn done(&self) -> u64 {
        self.copied + self.expired + self.not_copied + self.compared
    }

    fn line(&self, phase: &Phase, elapsed: Duration) -> String {
        let (done, label) = (self.done() - phase.done_before, phase.label);
        let rate = done as f64 / elapsed.as_secs_f64().max(0.001);
        let mut line = match (
            self.following.as_ref().map(Changes::lag),
            self.failing_since_ms,
            phase.total.filter(|it| *it >= done.max(1)),
        ) {
            (Some(_), Some(since_ms), _) => {
                format!("retrying: at least {} s behind", now_ms().saturating_sub(since_ms) / 1000)
            }
            (Some((keys, lag)), ..) => {
                format!("following: {} and {:.1} s behind", super::keys(keys), lag.as_secs_f64())
            }
            (.., Some(total)) => format!(
                "{label}{done} of {} ({}%), {rate:.0} keys/s",
                super::keys(total),
                done * 100 / total
            ),
            _ => format!("{label}{}, {rate:.0} keys/s", super::keys(done)),
        };
        if self.incomplete.is_some() {
            line += &format!(", {} elements of a large collection", self.elements);
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_total_is_shown_until_the_source_outgrows_it_and_then_the_lag() {
        let line = |it: &Progress| it.line(it.phase.as_ref().unwrap(), Duration::from_secs(2));
        let (mut progress, changes) = (Progress::default(), Changes::default());
        progress.begin("", Some(200));
        progress.copied = 50;
        assert_eq!(line(&progress), "50 of 200 keys (25%), 25 keys/s");
        (progress.copied, progress.elements, progress.incomplete) = (300, 9, Some("k".into()));
        assert_eq!(line(&progress), "300 keys, 150 keys/s, 9 elements of a large collection");
        progress.follow(&changes);
        changes.mark(None, b"taken", 0);
        changes.take();
        changes.mark(None, b"waiting", 0);
        assert!(line(&progress).starts_with("following: 2 keys and "));
    }
}
