//! Follows one mode switch, and reports its progress and its end.

use super::Switching;
use crate::api::namespaces::voters;
use crate::api::{ApiError, ApiResult};
use crate::stores::poll_interval;
use rdb_proto::raft::{ModeChange, NamespaceRow, RegionReport, SwitchEnd};
use rdb_region::members::stores_to_wire;
use rdb_region::meta;
use rdb_region::meta::modes::{is_rolling_back, is_switching};
use rdb_region::modes::reconciler::{progress_of, why_of};
use rdb_region::modes::{RegionView, mode_name, regions, state, write_pause_us};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, Reason, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How often a watcher polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for an aborted switch to be undone before reporting it, so that the caller can
/// retry at once.
const UNDO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for all replicas to catch up, so that each one's write pause is counted.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// A watcher gives up when no region has switched for twice `switch_timeout` (the switch and its undo) plus this.
const WATCH_GRACE: Duration = Duration::from_secs(30);

/// Watches one switch for one caller.
pub(super) struct Watcher {
    pub(super) switching: Switching,
    pub(super) id: NamespaceId,
    pub(super) attempt: u64,
    pub(super) target: i32,
    /// The stores accepted as missing.
    pub(super) accept_missing: Vec<u32>,
    pub(super) changes: mpsc::Sender<ApiResult<ModeChange>>,
    /// The latest reports of the other stores.
    pub(super) others: Vec<RegionReport>,
    /// The last progress message sent.
    pub(super) last: Option<ModeChange>,
}

impl Watcher {
    pub(super) async fn run(mut self, requested_row: NamespaceRow) {
        let timeout = {
            let config = self.switching.regions.context().config.load();
            config.consistency.switch_timeout
        };
        let sender = self.changes.clone();
        let ended = tokio::select! {
            biased;
            () = sender.closed() => return,
            ended = self.watch(requested_row, timeout * 2 + WATCH_GRACE) => ended,
        };
        if ended.is_none() {
            let text =
                "the switch is still in progress and continues; `flaredb ns modes` shows its state";
            let error = Error::new(Reason::DeadlineExceeded, text).outcome(Outcome::Unknown);
            // This fails only if the caller is gone.
            let _ = sender.send(Err(ApiError::idempotent(error))).await;
        }
    }

    /// Returns `None` if no region has switched for `timeout`.
    async fn watch(&mut self, requested_row: NamespaceRow, timeout: Duration) -> Option<()> {
        let (mut regions_done, mut progressed_at) = (0, Instant::now());
        let mut row = requested_row;
        let mut fetch_reports = self.switching.fetch_reports(&row);
        let mut next_fetch_at = Instant::now();
        let mut aborted_at = None;
        loop {
            let index = self.switching.namespaces.applied_index();
            let tables = self.switching.namespaces.tables();
            // Ignore a local row that is older than the one that the request returned.
            if let Some(known) = tables.namespaces.get(&self.id)
                && known.attempt >= row.attempt
            {
                row = known.clone();
            }
            if row.deleted {
                let error = meta::not_found(&row.name).without_outcome();
                let _ = self.changes.send(Err(ApiError::idempotent(error))).await;
                break;
            }
            let views = self.switching.views(&row, &tables, &self.others);
            match attempt_state(&row, self.attempt) {
                AttemptState::Running(attempt) => {
                    self.attempt = attempt;
                    self.accept_missing.clone_from(&row.accept_missing);
                    self.report(progress(&row, &views)).await;
                }
                AttemptState::Done => {
                    self.done(&row).await;
                    break;
                }
                AttemptState::Aborted(end) => {
                    let since = *aborted_at.get_or_insert_with(Instant::now);
                    if !is_switching(&row) || since.elapsed() >= UNDO_TIMEOUT {
                        self.aborted(&row, &end, &views).await;
                        break;
                    }
                    self.report(progress(&row, &views)).await;
                }
            }
            match self.last.as_ref().map_or(0, |change| change.regions_done) {
                done if done != regions_done => {
                    (regions_done, progressed_at) = (done, Instant::now())
                }
                _ if progressed_at.elapsed() >= timeout => return None,
                _ => {}
            }
            tokio::select! {
                biased;
                others = &mut fetch_reports, if next_fetch_at <= Instant::now() => {
                    self.others = others;
                    fetch_reports = self.switching.fetch_reports(&row);
                    next_fetch_at = Instant::now() + poll_interval(POLL_INTERVAL, self.others.len());
                }
                () = self.switching.namespaces.changed(index, POLL_INTERVAL) => {}
            }
        }
        Some(())
    }

    /// Sends the progress to the caller if it has changed.
    async fn report(&mut self, change: ModeChange) {
        if self.last.as_ref() != Some(&change) {
            self.last = Some(change.clone());
            // This fails only if the caller is gone, which also ends this watcher.
            let _ = self.changes.send(Ok(change)).await;
        }
    }

    /// Sends the final message, with the write pause, after every region has switched.
    async fn done(&mut self, row: &NamespaceRow) {
        let began = Instant::now();
        let tables = self.switching.namespaces.tables();
        let views = loop {
            let others = self.switching.fetch_reports(row).await;
            let views = regions(self.id, &tables.regions_of(row), others.iter());
            let all_caught_up = views.values().all(|view| view.replicas_at_epoch == view.replicas);
            if all_caught_up || began.elapsed() >= CATCH_UP_TIMEOUT {
                break views;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let change = ModeChange {
            step: "done".to_owned(),
            mode: self.target,
            write_pause_us: write_pause_us(self.target, &views),
            ..progress(row, &views)
        };
        self.report(change).await;
    }

    async fn aborted(
        &mut self,
        row: &NamespaceRow,
        end: &SwitchEnd,
        views: &BTreeMap<RegionId, RegionView>,
    ) {
        let change = ModeChange {
            step: format!("aborted: {}", end.why),
            waiting_for: end.waiting_for.clone(),
            ..progress(row, views)
        };
        self.report(change).await;
        let voters = stores_to_wire(&voters(&self.switching.namespaces.tables(), row));
        let error = ApiError::idempotent(aborted(row, end, &self.accept_missing, &voters));
        let _ = self.changes.send(Err(error)).await;
    }
}

/// Builds the progress message for a namespace's switch.
pub(super) fn progress(row: &NamespaceRow, views: &BTreeMap<RegionId, RegionView>) -> ModeChange {
    let in_progress = is_switching(row);
    let pending_regions = || {
        let pending_regions = views.values();
        pending_regions.filter(|view| !view.followed(row.target, row.attempt))
    };
    let reported = || pending_regions().filter_map(|view| progress_of(view, row.attempt));
    let mut waiting_for: Vec<u32> =
        reported().flat_map(|progress| progress.waiting_for.clone()).collect();
    waiting_for.sort_unstable();
    waiting_for.dedup();
    // Shards are many, and mostly wait for the same stores.
    let why = reported().map(why_of).filter(|why| !why.is_empty());
    let why: Vec<&str> = why.take(if row.shard.is_some() { 1 } else { usize::MAX }).collect();
    let step = match reported().next() {
        _ if !in_progress => "done",
        _ if is_rolling_back(row) => "undoing",
        Some(progress) => &progress.step,
        None if pending_regions().next().is_none() => "installing",
        None => "recorded",
    };
    ModeChange {
        plan: None,
        state: state(in_progress, views) as i32,
        mode: row.mode,
        epoch: views.values().map(|view| view.epoch).max().unwrap_or(0),
        step: step.to_owned(),
        remaining_writes: if in_progress {
            reported().map(|progress| progress.remaining_writes).sum()
        } else {
            0
        },
        regions_done: (views.len() - pending_regions().count()) as u32,
        regions_total: views.len() as u32,
        write_pause_us: 0,
        waiting_for: if in_progress { waiting_for } else { Vec::new() },
        why: if in_progress { why.join("; ") } else { String::new() },
        nothing_to_cancel: false,
    }
}

/// The state of an attempt, according to the cluster metadata.
#[derive(Debug, PartialEq)]
enum AttemptState {
    /// Still running, under this attempt number.
    Running(u64),
    /// All regions have followed.
    Done,
    /// The attempt was aborted or cancelled.
    Aborted(SwitchEnd),
}

fn attempt_state(row: &NamespaceRow, attempt: u64) -> AttemptState {
    if row.attempt < attempt {
        // This store has not applied the attempt yet.
        return AttemptState::Running(attempt);
    }
    match &row.last_switch {
        Some(end) if end.attempt >= attempt && !end.done => AttemptState::Aborted(end.clone()),
        _ if row.settled_attempt >= attempt => AttemptState::Done,
        // A later attempt that accepts more missing stores continues the same switch.
        _ => AttemptState::Running(row.attempt),
    }
}

/// The error for the caller of an aborted switch. `accept_missing` lists the stores already accepted as missing, and `voters`
/// those that vote in the namespace's regions.
fn aborted(row: &NamespaceRow, end: &SwitchEnd, accept_missing: &[u32], voters: &[u32]) -> Error {
    let (name, from, to) = (&row.name, mode_name(end.from), mode_name(end.to));
    let stores: Vec<String> = end.waiting_for.iter().map(u32::to_string).collect();
    let suggested_missing: BTreeSet<u32> =
        end.waiting_for.iter().chain(accept_missing).copied().collect();
    let missing_voters = voters.iter().filter(|voter| suggested_missing.contains(voter)).count();
    let suggested_missing: Vec<String> = suggested_missing.iter().map(u32::to_string).collect();
    let (undone, outcome) = if is_rolling_back(row) {
        let text = format!(
            "it is being undone, and keys may be {to} until `flaredb ns modes` shows the namespace as stable"
        );
        (text, Outcome::Unknown)
    } else {
        (format!("the namespace is {from} as before"), Outcome::NotApplied)
    };
    let mut hint = String::new();
    if !stores.is_empty() && to != "eventual" {
        let (noun, are, have) = match stores.len() {
            1 => ("store", "is", "has"),
            _ => ("stores", "are", "have"),
        };
        let stores = stores.join(", ");
        hint = format!(
            "; retry once {noun} {stores} {are} reachable and {have} caught up (`flaredb status`)"
        );
        // Suggest this only if a majority remains, or the switch would be rejected.
        if missing_voters * 2 < voters.len() {
            hint.push_str(&format!(
                ", or proceed now and quarantine the writes that only {noun} {stores} {have}: `flaredb ns \
                 set-mode {name} {to} --accept-missing {}`",
                suggested_missing.join(" --accept-missing ")
            ));
        }
    }
    let text = format!(
        "the switch of {name} from {from} to {to} was aborted: {}; {undone}{hint}",
        end.why
    );
    Error::new(Reason::SwitchAborted, text)
        .with("namespace", name)
        .with("from", from)
        .with("to", to)
        .with("why", &end.why)
        .with("stores", stores.join(","))
        .outcome(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::SwitchProgress;

    const STRONG: i32 = 1;
    const EVENTUAL: i32 = 2;

    fn row(mode: i32, target: i32, attempt: u64, settled_attempt: u64) -> NamespaceRow {
        NamespaceRow {
            name: "logs".into(),
            mode,
            target,
            attempt,
            settled_attempt,
            ..Default::default()
        }
    }

    fn end(attempt: u64, done: bool) -> SwitchEnd {
        SwitchEnd {
            attempt,
            from: EVENTUAL,
            to: STRONG,
            done,
            why: if done { "" } else { "region 2 waits for store 3" }.into(),
            waiting_for: if done { vec![] } else { vec![3] },
        }
    }

    fn with(row: NamespaceRow, end: SwitchEnd) -> NamespaceRow {
        NamespaceRow { last_switch: Some(end), ..row }
    }

    #[test]
    fn attempt_state_follows_the_row() {
        for (row, attempt, expected) in [
            // The local metadata does not have the attempt yet.
            (row(EVENTUAL, EVENTUAL, 3, 3), 4, AttemptState::Running(4)),
            (row(EVENTUAL, STRONG, 4, 3), 4, AttemptState::Running(4)),
            // An earlier failure does not affect this attempt.
            (with(row(EVENTUAL, STRONG, 4, 3), end(2, false)), 4, AttemptState::Running(4)),
            // Another caller joined the switch and accepted a missing store.
            (row(EVENTUAL, STRONG, 5, 3), 4, AttemptState::Running(5)),
            (with(row(STRONG, STRONG, 4, 4), end(4, true)), 4, AttemptState::Done),
            // A switch back has already started.
            (with(row(STRONG, EVENTUAL, 5, 4), end(4, true)), 4, AttemptState::Done),
            (
                with(row(EVENTUAL, EVENTUAL, 5, 3), end(4, false)),
                4,
                AttemptState::Aborted(end(4, false)),
            ),
            (
                with(row(EVENTUAL, EVENTUAL, 5, 5), end(4, false)),
                4,
                AttemptState::Aborted(end(4, false)),
            ),
            // The caller that cancelled watches the rollback.
            (with(row(EVENTUAL, EVENTUAL, 5, 3), end(4, false)), 5, AttemptState::Running(5)),
            (with(row(EVENTUAL, EVENTUAL, 5, 5), end(4, false)), 5, AttemptState::Done),
        ] {
            assert_eq!(attempt_state(&row, attempt), expected, "{row:?}");
        }
    }

    #[test]
    fn abort_error_gives_reason_stores_and_remedy() {
        let row = with(row(EVENTUAL, EVENTUAL, 5, 5), end(4, false));
        let error = aborted(&row, &end(4, false), &[], &[1, 2, 3]);
        assert_eq!(error.reason, Reason::SwitchAborted);
        let meta = |key: &str| error.metadata[key].as_str();
        assert_eq!((meta("from"), meta("to")), ("eventual", "strong"));
        assert_eq!(meta("stores"), "3");
        assert_eq!(meta("why"), "region 2 waits for store 3");
        assert!(error.message.contains("--accept-missing 3"), "{error}");
        assert!(error.message.contains("eventual as before"), "{error}");
        // Stores already accepted as missing are named again, or the next attempt would wait for them.
        let error = aborted(&row, &end(4, false), &[2], &[1, 2, 3, 4, 5]);
        let again = "--accept-missing 2 --accept-missing 3`";
        assert!(error.message.contains(again), "{error}");
        assert_eq!(error.metadata["stores"], "3");
        // Without both there would be no majority.
        let error = aborted(&row, &end(4, false), &[2], &[1, 2, 3]);
        assert!(!error.message.contains("--accept-missing"), "{error}");
        assert!(error.message.contains("once store 3 is reachable"), "{error}");
    }

    #[test]
    fn an_aborted_switch_is_not_applied_only_once_it_is_rolled_back() {
        let is_unknown = |settled_attempt| {
            aborted(&row(EVENTUAL, EVENTUAL, 5, settled_attempt), &end(4, false), &[], &[])
                .is_unknown()
        };
        assert!(is_unknown(3) && !is_unknown(5));
    }

    #[test]
    fn progress_reports_the_remaining_regions() {
        let view = |mode, attempt, progress| RegionView {
            mode,
            attempt,
            epoch: attempt,
            progress,
            replicas: 3,
            ..Default::default()
        };
        let draining = SwitchProgress {
            step: "draining".into(),
            remaining_writes: 7,
            waiting_for: vec![3],
            why: "store 3 does not answer".into(),
            attempt: 4,
            ..Default::default()
        };
        let views: BTreeMap<_, _> = [
            (RegionId(2), view(STRONG, 4, None)),
            (RegionId(3), view(EVENTUAL, 3, Some(draining.clone()))),
        ]
        .into();
        let in_progress = progress(&row(EVENTUAL, STRONG, 4, 3), &views);
        assert_eq!((in_progress.regions_done, in_progress.regions_total), (1, 2));
        assert_eq!((in_progress.step.as_str(), in_progress.remaining_writes), ("draining", 7));
        assert_eq!((in_progress.waiting_for, in_progress.epoch), (vec![3], 4));
        let back = progress(&row(EVENTUAL, EVENTUAL, 5, 3), &views);
        assert_eq!(back.step, "undoing");
        let views = [(RegionId(2), view(EVENTUAL, 3, Some(draining)))].into();
        let completed = progress(&row(EVENTUAL, EVENTUAL, 3, 3), &views);
        assert_eq!((completed.step.as_str(), completed.remaining_writes), ("done", 0));
        let unreported = progress(&row(EVENTUAL, STRONG, 5, 3), &views);
        assert_eq!(unreported.step, "recorded");
    }
}
