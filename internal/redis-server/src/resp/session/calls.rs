//! Pairs each command with its reply, and reports it to the statistics and to `MONITOR`.
//!
//! Invariant: [`Session::send`] is called once for each command, in order.

use super::{Reply, Session};
use crate::resp::stats::{Ending, Entry};
use rdb_redis::command::Command;
use rdb_redis::monitoring::describe;
use rdb_redis::parse::Args;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The errors of a command that was not allowed to run.
const REJECTIONS: [&str; 9] = [
    "ERR wrong number of arguments",
    "CROSSSLOT",
    "MOVED",
    "NOAUTH",
    "NOPERM",
    "NOSPACE",
    "OVERLOADED",
    "QUOTAEXCEEDED",
    "WRONGMODE",
];

#[derive(Default)]
pub(in crate::resp) struct Calls {
    /// `None` is an unknown command. It is not shown, because it may be a mistyped `AUTH`.
    unanswered: VecDeque<Option<Call>>,
    /// The commands of the open transaction.
    queued: Vec<Call>,
    last: Option<Entry>,
    /// The start of the running batch.
    started: Option<Instant>,
    /// The duration of the last batch. A blocked command's wait does not count.
    elapsed: Duration,
    /// The commands that the batch's scripts have called.
    pub(in crate::resp) of_scripts: Vec<String>,
}

struct Call {
    entry: Entry,
    /// Set if the store had a monitor when the command arrived.
    args: Option<Args>,
}

impl Calls {
    pub(super) fn begin_batch(&mut self, now: Instant) {
        self.started = Some(now);
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.elapsed
    }
}

impl Session {
    /// Notes a command that has been parsed, and returns it if it is known.
    pub(in crate::resp) fn receive(&mut self, args: &Args) -> Option<&'static Command> {
        self.calls.last = Entry::of(args, self.calls.last);
        self.calls.unanswered.push_back(self.calls.last.map(|entry| {
            // Their arguments may be passwords.
            let is_shown = self.shared.redis.monitors.is_active()
                && !matches!(entry.command.name, "acl" | "config" | "monitor");
            Call { entry, args: is_shown.then(|| args.clone()) }
        }));
        self.calls.last.map(|entry| entry.command)
    }

    /// Stops the clock, unless a reply has.
    fn stop_clock(&mut self) {
        if let Some(started) = self.calls.started.take() {
            self.calls.elapsed = started.elapsed();
        }
    }

    pub(super) fn end_batch(&mut self) {
        self.stop_clock();
        let redis = &self.shared.redis;
        let threshold = redis.store.settings().latency_threshold;
        if !threshold.is_zero() && self.calls.elapsed >= threshold {
            let second = redis.store.cluster_ms().unsigned_abs() / 1000;
            redis.stats.spikes.add(second, self.calls.elapsed.as_millis() as u64);
        }
        self.show_script_calls();
        // A command that blocks is shown when it begins to wait.
        if self.blocked.is_some()
            && let Some(Some(Call { entry, args })) = self.calls.unanswered.front_mut()
            && let Some(line) = args.take().map(|args| describe(entry.command, &args))
        {
            self.show(self.origin.address, &line);
        }
    }

    /// Reports the oldest unanswered command.
    pub(super) fn report(&mut self, reply: &Reply) {
        self.stop_clock();
        let Some(Some(call)) = self.calls.unanswered.pop_front() else { return };
        if self.multi.is_some() && matches!(reply, Reply::Status(text) if text == "QUEUED") {
            return self.calls.queued.push(call);
        }
        if self.multi.is_none() && !self.calls.queued.is_empty() {
            let queued = std::mem::take(&mut self.calls.queued);
            if let Reply::Array(replies) = reply {
                queued.iter().zip(replies).for_each(|(call, reply)| self.report_call(call, reply));
                self.show_script_calls();
            }
        }
        self.report_call(&call, reply);
    }

    fn report_call(&self, Call { entry, args }: &Call, reply: &Reply) {
        let ending = match reply {
            Reply::Error(text) if REJECTIONS.iter().any(|it| text.starts_with(it)) => {
                Ending::Rejected
            }
            Reply::Error(_) => Ending::Failed,
            _ => Ending::Succeeded,
        };
        self.shared.redis.stats.commands.record(*entry, ending, self.calls.elapsed);
        if let Some(args) = args.as_ref().filter(|_| ending != Ending::Rejected) {
            self.show(self.origin.address, &describe(entry.command, args));
        }
    }

    fn show_script_calls(&mut self) {
        std::mem::take(&mut self.calls.of_scripts).iter().for_each(|line| self.show("lua", line));
    }
}
