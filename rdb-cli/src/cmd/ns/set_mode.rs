//! `flaredb ns set-mode`: starts, follows, cancels or plans a mode switch.
//!
//! Text formats show progress on stderr (a spinner on a terminal, otherwise a line per step) and
//! print the last step as the result. JSON formats print every step. A long step is repeated
//! periodically.
//!
//! If the store fails, the command sends the same request to another store, which joins the switch
//! in progress. Ctrl-C ends only the command, which says so.

use super::{mode, mode_parser, state};
use crate::args::Shared;
use crate::escape::escaped;
use crate::exit::{self, Error};
use crate::output::{self, Item, Output};
use crate::signals;
use clap::Args;
use indicatif::ProgressBar;
use rdb_client::{Client, ClientError, ModeChanges, Outcome, Reason};
use rdb_proto::convert;
use rdb_proto::raft::{Impact, ModeChange, Plan, UpdateNamespaceModeRequest, Usage};
use rdb_server::json;
use rdb_types::Mode;
use serde_json::json;
use std::cmp::Reverse;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tonic::Code;

#[derive(Args, Debug)]
pub(crate) struct SetMode {
    /// The namespace
    name: String,
    /// The mode to switch to
    #[arg(value_parser = mode_parser(), required_unless_present = "cancel")]
    mode: Option<Mode>,
    /// Only show the plan; exit with code 1 if the switch would fail
    #[arg(long)]
    dry_run: bool,
    /// Proceed without this store (repeatable); its unreplicated writes are quarantined when it
    /// returns, up to the conflict_log limit
    #[arg(long, value_name = "ID")]
    accept_missing: Vec<u32>,
    /// Cancel the switch in progress and return to the previous mode. Exits with code 4 if that
    /// makes no progress for --timeout
    #[arg(long, conflicts_with_all = ["dry_run", "accept_missing"])]
    cancel: bool,
    /// Return as soon as the target mode is recorded
    #[arg(long)]
    no_wait: bool,
}

/// How often a long step is reported again when there is no terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between reports that differ only in the awaited stores.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// Retries of a request whose outcome is unknown.
const MAX_RETRIES: u32 = 5;
/// The delay between attempts while no store responds.
const RETRY_DELAY: Duration = Duration::from_millis(200);

const CHANGE: &[&str] = &["STATE", "MODE", "EPOCH", "STEP", "REGIONS", "WRITE PAUSE"];

impl SetMode {
    pub(super) async fn run(self, shared: &Shared, client: &Client) -> Result<ExitCode, Error> {
        let is_accepted = AtomicBool::new(false);
        let listens = !self.dry_run && !signals::is_ignored(libc::SIGINT);
        tokio::select! {
            // The handler is installed before the request is sent.
            biased;
            Ok(()) = tokio::signal::ctrl_c(), if listens => {}
            ended = self.follow(shared, client, &is_accepted) => return ended,
        }
        exit::note(&self.interruption_note(is_accepted.load(Relaxed)));
        // Ending by the signal also stops a calling shell script.
        let _ = signal_hook::low_level::emulate_default_handler(libc::SIGINT);
        Ok(ExitCode::from(130))
    }

    fn interruption_note(&self, is_accepted: bool) -> String {
        let state = if is_accepted { "continues" } else { "may have started" };
        let progress =
            "the same command shows its progress again, `flaredb ns modes` shows its state";
        match self.cancel {
            true => format!("flaredb: interrupted, but the cancellation {state}: {progress}"),
            false => format!(
                "flaredb: interrupted, but the switch {state}: {progress}, and `flaredb ns set-mode {} --cancel` cancels it",
                self.name
            ),
        }
    }

    /// Sends the request and reports its progress. Sets `is_accepted` at the first reply.
    async fn follow(
        &self,
        shared: &Shared,
        client: &Client,
        is_accepted: &AtomicBool,
    ) -> Result<ExitCode, Error> {
        let request = UpdateNamespaceModeRequest {
            namespace: self.name.clone(),
            mode: self.mode.map_or(0, convert::mode_to_wire),
            dry_run: self.dry_run,
            accept_missing: self.accept_missing.clone(),
            wait: !self.no_wait,
            cancel: self.cancel,
        };
        let mut changes = request_switch(client, &request).await.map_err(note_may_have_started)?;
        if self.mode == Some(Mode::Eventual) && !self.cancel {
            super::replicas::warn_of_switch(client, &self.name).await;
        }
        if self.dry_run {
            return show_plan(shared, &mut changes).await;
        }
        let mut screen = Screen::new(shared);
        let mut last_reply = Instant::now();
        let ended = loop {
            // The store sends each change only once. A change that was debounced is reported once it has lasted.
            let next = tokio::select! {
                next = changes.next() => next,
                () = tokio::time::sleep(DEBOUNCE) => {
                    screen.refresh()?;
                    if self.cancel && last_reply.elapsed() > shared.timeout {
                        let advice = rdb_status::text::stuck_rollback(&self.name);
                        exit::note(&format!("flaredb: the rollback is blocked, and continues in the cluster: {advice}"));
                        screen.last = None;
                        break Ok(ExitCode::from(exit::UNAVAILABLE));
                    }
                    continue;
                }
            };
            let lost = match next {
                Ok(Some(mut change)) => {
                    if change.nothing_to_cancel && is_accepted.load(Relaxed) {
                        // This command's first request cancelled it, before its store failed.
                        (change.nothing_to_cancel, change.why) = (false, String::new());
                    } else if change.nothing_to_cancel {
                        change.step = "nothing to cancel".to_owned();
                    }
                    last_reply = Instant::now();
                    is_accepted.store(true, Relaxed);
                    screen.add(change)?;
                    continue;
                }
                Ok(None) if self.no_wait || screen.is_done() => break Ok(ExitCode::SUCCESS),
                // A store that shuts down may end the stream cleanly while the switch continues.
                Ok(None) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    None
                }
                Err(error) => Some(error),
            };
            let again = match lost {
                Some(error) if !is_store_lost(&error) => Err(error),
                _ => request_until(client, &request, last_reply + shared.timeout).await,
            };
            match again {
                Ok(again) => changes = again,
                Err(error) => {
                    // The last progress report is not a result, so do not print it as one.
                    screen.last = None;
                    let is_lost = is_store_lost(&error);
                    let error = match is_accepted.load(Relaxed) && is_lost {
                        true => goes_on(error),
                        false => note_may_have_started(error),
                    };
                    break Err(error.into());
                }
            }
        };
        screen.end()?;
        ended
    }
}

/// Sends the request to any store. Retrying is safe: a repeated request joins a switch that a failed store may have
/// started.
async fn request_switch(
    client: &Client,
    request: &UpdateNamespaceModeRequest,
) -> Result<ModeChanges, ClientError> {
    let mut retries = 0;
    loop {
        match client.update_mode(request.clone()).await {
            // Those that are away are not there at once again.
            Err(error)
                if is_store_lost(&error)
                    && error.outcome == Outcome::Unknown
                    && retries < MAX_RETRIES =>
            {
                retries += 1;
            }
            answered => return answered,
        }
    }
}

/// Retries after store failures until a store responds or `until` passes.
async fn request_until(
    client: &Client,
    request: &UpdateNamespaceModeRequest,
    until: Instant,
) -> Result<ModeChanges, ClientError> {
    loop {
        match client.update_mode(request.clone()).await {
            Err(error) if is_store_lost(&error) && Instant::now() < until => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            answered => return answered,
        }
    }
}

/// Whether the store failed, as opposed to the switch.
fn is_store_lost(error: &ClientError) -> bool {
    error.reason == Some(Reason::ConnectionLost)
        || matches!(error.code, Code::Unavailable | Code::Cancelled)
}

/// Rewords an unknown outcome in terms of a switch instead of a write.
fn note_may_have_started(error: ClientError) -> ClientError {
    match error.outcome {
        Outcome::Unknown => with(
            error,
            "the switch may have started: check `flaredb ns modes`, or run the command again, which is safe",
        ),
        _ => error,
    }
}

/// Notes that the switch was recorded and continues, although no store can report its progress.
fn goes_on(error: ClientError) -> ClientError {
    with(error, "the switch was requested and continues: `flaredb ns modes` shows its progress")
}

/// Appends the switch's status to an error, and drops the last request's outcome, which is irrelevant.
fn with(mut error: ClientError, what: &str) -> ClientError {
    error.outcome = Outcome::NotAWrite;
    error.message = format!("{}; {what}", error.message);
    error
}

/// Displays the progress of a switch.
struct Screen {
    out: Output,
    bar: Option<ProgressBar>,
    /// The last reported change and its time. Unused with a spinner.
    reported: Option<(ModeChange, Instant)>,
    /// The latest change, which becomes the result.
    last: Option<ModeChange>,
}

impl Screen {
    fn new(shared: &Shared) -> Screen {
        let out = Output::list(shared.output, CHANGE);
        let bar = (out.is_text() && io::stderr().is_terminal()).then(|| {
            let bar = ProgressBar::new_spinner();
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Screen { out, bar, reported: None, last: None }
    }

    fn add(&mut self, change: ModeChange) -> Result<(), Error> {
        match &self.bar {
            Some(bar) => bar.set_message(escaped(progress_line(&change))),
            None if should_report(self.reported.as_ref(), &change, Instant::now()) => {
                self.reported = Some((change.clone(), Instant::now()));
                if self.out.is_text() {
                    exit::note(&format!("flaredb: {}", progress_line(&change)));
                } else {
                    self.out.add(change_item(&change))?;
                    self.out.flush()?;
                }
            }
            None => {}
        }
        self.last = Some(change);
        Ok(())
    }

    /// Whether the latest change says that the switch is done.
    fn is_done(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.step == "done" || last.nothing_to_cancel)
    }

    fn refresh(&mut self) -> Result<(), Error> {
        self.last.take().map_or(Ok(()), |last| self.add(last))
    }

    fn end(mut self) -> Result<(), Error> {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        let is_reported = self.reported.as_ref().map(|(change, _)| change) == self.last.as_ref();
        match &self.last {
            // In JSON, the last change was already printed like the others.
            Some(_) if is_reported && !self.out.is_text() => {}
            Some(last) => self.out.add(change_item(last))?,
            // Do not print a table that has only a header.
            None if self.out.is_text() => return Ok(()),
            None => {}
        }
        self.out.end()
    }
}

/// Whether to report a change: it is a new step, it waits for different stores, or the last report is old.
fn should_report(
    reported: Option<&(ModeChange, Instant)>,
    change: &ModeChange,
    now: Instant,
) -> bool {
    reported.is_none_or(|(reported, at)| {
        let since = now.duration_since(*at);
        reported.step != change.step
            || (reported.waiting_for != change.waiting_for && since >= DEBOUNCE)
            || since >= REPORT_INTERVAL
    })
}

/// Formats a change as one line.
fn progress_line(change: &ModeChange) -> String {
    if change.nothing_to_cancel {
        return change.why.clone();
    }
    let mut line = change.step.clone();
    // The region count is meaningless for an aborted switch. The released form of that step is `aborted: REASON`.
    if !change.step.starts_with("aborted") {
        line.push_str(&format!(
            ", {} of {} regions done",
            change.regions_done, change.regions_total
        ));
    }
    if change.remaining_writes > 0 {
        line.push_str(&format!(", {} writes to be exchanged", change.remaining_writes));
    }
    if !change.waiting_for.is_empty() {
        let stores: Vec<String> = change.waiting_for.iter().map(u32::to_string).collect();
        let noun = if stores.len() == 1 { "store" } else { "stores" };
        line.push_str(&format!(", waiting for {noun} {}", stores.join(", ")));
    }
    if !change.why.is_empty() {
        line.push_str(&format!(" ({})", change.why));
    }
    line
}

async fn show_plan(shared: &Shared, changes: &mut ModeChanges) -> Result<ExitCode, Error> {
    let Some(change) = changes.next().await? else {
        return Err(Error::Io("the store returned no plan".to_owned()));
    };
    let plan = change.plan.clone().unwrap_or_default();
    let mut out = Output::one(shared.output, CHANGE);
    if out.is_table() {
        drop(out);
        output::line(&output::table(&["WHAT", "PLAN"], plan_rows(&change, &plan)))?;
        if let Some(usage) = plan.usage.as_ref().filter(|usage| !usage.impacts.is_empty()) {
            let header = ["RECENT OPERATIONS", "COUNT", "AFTER THE SWITCH", "TOKENS"];
            let rows = usage.impacts.iter().map(impact_row).collect();
            output::line(&format!("\n{}", output::table(&header, rows)))?;
        }
    } else {
        let raw = if plan.would_succeed { "yes" } else { "no" };
        out.add(Item { raw: raw.into(), ..change_item(&change) })?;
        out.end()?;
    }
    Ok(if plan.would_succeed { ExitCode::SUCCESS } else { ExitCode::from(exit::ERROR) })
}

fn plan_rows(change: &ModeChange, plan: &Plan) -> Vec<Vec<String>> {
    let unreachable: Vec<String> = plan.unreachable_stores.iter().map(u32::to_string).collect();
    let listed = |lines: &[String]| match lines {
        [] => "nothing".to_owned(),
        lines => lines.join("\n"),
    };
    let pause = Duration::from_micros(plan.estimated_write_pause_us);
    let rows = [
        ("would succeed", if plan.would_succeed { "yes" } else { "no" }.to_owned()),
        ("obstacles", listed(&plan.obstacles)),
        ("current mode", format!("{}, epoch {}", mode(change.mode), change.epoch)),
        (
            "unreachable stores",
            if unreachable.is_empty() { "none".to_owned() } else { unreachable.join(", ") },
        ),
        ("writes to exchange", plan.writes_to_exchange.to_string()),
        ("estimated write pause", pause_text(pause)),
        ("conflicts so far", plan.conflicts.to_string()),
        ("largest clock skew", format!("{:.1} ms", plan.clock_skew_us.unsigned_abs() as f64 / 1e3)),
        ("stops working", listed(&plan.stops_working)),
        ("starts working", listed(&plan.starts_working)),
        ("operations affected", usage_summary(plan.usage.as_ref())),
    ];
    let rows = rows.into_iter();
    rows.map(|(what, is)| vec![what.to_owned(), is]).collect()
}

pub(super) fn usage_summary(usage: Option<&Usage>) -> String {
    let Some(usage) = usage else { return "0".to_owned() };
    let total = usage.impacts.iter().map(|impact| impact.count).fold(0, u64::saturating_add);
    format!("{total} in {}", usage.coverage)
}

/// Lists the busiest token first.
pub(super) fn impact_row(impact: &Impact) -> Vec<String> {
    let mut tokens: Vec<_> = impact.tokens.iter().collect();
    tokens.sort_by_key(|(_, count)| Reverse(**count));
    let mut lines: Vec<_> =
        tokens.iter().map(|(name, count)| format!("{name} ({count})")).collect();
    match impact.tokens.values().copied().fold(impact.count, u64::saturating_sub) {
        _ if lines.is_empty() => lines.push("-".to_owned()),
        0 => {}
        rest => lines.push(format!("{rest} more")),
    }
    vec![
        impact.operations.clone(),
        impact.count.to_string(),
        impact.consequence.clone(),
        lines.join("\n"),
    ]
}

/// Zero means that there was no pause, or that the store that measured it is gone.
fn pause_text(pause: Duration) -> String {
    match pause {
        Duration::ZERO => "-".to_owned(),
        pause => format!("{:.1} ms", pause.as_secs_f64() * 1e3),
    }
}

fn change_item(change: &ModeChange) -> Item {
    let mut json = json!(json::ModeChange::from(change.clone()));
    json["mode"] = mode(change.mode).into();
    json["state"] = state(change.state).into();
    json["plan"] = json!(change.plan.clone().map(json::Plan::from));
    let pause = Duration::from_micros(change.write_pause_us);
    Item {
        row: vec![
            state(change.state).to_owned(),
            mode(change.mode).to_owned(),
            change.epoch.to_string(),
            change.step.clone(),
            format!("{}/{}", change.regions_done, change.regions_total),
            pause_text(pause),
        ],
        json,
        raw: change.step.clone().into_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_behind_has_a_positive_skew() {
        let plan = Plan { clock_skew_us: -20_000, ..Plan::default() };
        let rows = plan_rows(&ModeChange::default(), &plan);
        assert!(rows.iter().any(|row| *row == ["largest clock skew", "20.0 ms"]), "{rows:?}");
    }

    #[test]
    fn progress_line_shows_progress_and_blockers() {
        let mut change = ModeChange {
            step: "sealing".into(),
            regions_done: 1,
            regions_total: 2,
            ..Default::default()
        };
        assert_eq!(progress_line(&change), "sealing, 1 of 2 regions done");
        change.step = "draining".into();
        change.remaining_writes = 12;
        change.waiting_for = vec![2, 3];
        change.why = "they do not answer".into();
        assert_eq!(
            progress_line(&change),
            "draining, 1 of 2 regions done, 12 writes to be exchanged, waiting for stores 2, 3 (they do not answer)"
        );
        let aborted =
            ModeChange { step: "aborted: it took too long".into(), ..ModeChange::default() };
        assert_eq!(progress_line(&aborted), "aborted: it took too long");
    }

    #[test]
    fn reports_new_steps_at_once_and_throttles_repeats() {
        let change = |step: &str, waiting_for: Vec<u32>, remaining_writes| ModeChange {
            step: step.into(),
            waiting_for,
            remaining_writes,
            ..Default::default()
        };
        let mut reported = None;
        let mut should_report = |change: ModeChange, now: Instant| {
            let news = should_report(reported.as_ref(), &change, now);
            if news {
                reported = Some((change, now));
            }
            news
        };
        let now = Instant::now();
        assert!(should_report(change("draining", vec![], 9), now));
        assert!(!should_report(change("draining", vec![], 8), now));
        assert!(!should_report(change("draining", vec![3], 8), now + DEBOUNCE / 2));
        let now = now + DEBOUNCE;
        assert!(should_report(change("draining", vec![3], 8), now));
        assert!(!should_report(change("draining", vec![3], 7), now + REPORT_INTERVAL / 2));
        assert!(should_report(change("draining", vec![3], 7), now + REPORT_INTERVAL));
        assert!(should_report(change("sealing", vec![3], 0), now + REPORT_INTERVAL));
    }
}
