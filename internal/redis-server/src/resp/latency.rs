//! `LATENCY`. Its only event is `command`: the longest batch of commands in each second, if that reached the threshold.

use super::failure::Outcome;
use super::session::Session;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_redis::args::word;
use rdb_redis::reply::{Reply, help, unknown_subcommand};
use rdb_request::operation::Operation;
use std::collections::VecDeque;

const EVENT: &str = "command";
const MAX_SAMPLES: usize = 160;

const HELP: &[&str] = &[
    "DOCTOR",
    "    Summarize the samples.",
    "HISTOGRAM [<command> ...]",
    "    Show the cumulative distribution of each command's times.",
    "HISTORY <event> | LATEST",
    "    Show the samples of the event `command`, or the last and the highest.",
    "RESET [<event> ...]",
    "    Remove them.",
];

/// The latest samples, each a Unix time in seconds and a duration in milliseconds, and the highest duration.
#[derive(Default)]
pub(in crate::resp) struct Spikes(Mutex<(VecDeque<[u64; 2]>, u64)>);

impl Spikes {
    pub(in crate::resp) fn add(&self, second: u64, millis: u64) {
        let (samples, highest) = &mut *self.0.lock();
        *highest = millis.max(*highest);
        match samples.back_mut().filter(|last| last[0] == second) {
            Some(last) => last[1] = millis.max(last[1]),
            None => samples.push_back([second, millis]),
        }
        samples.drain(..samples.len().saturating_sub(MAX_SAMPLES));
    }
}

impl Session {
    pub(super) async fn latency(&self, args: &[Bytes]) -> Outcome {
        let (redis, context) = (&self.shared.redis, self.context());
        redis.access.authorize(&context, &Operation::ListSlowRequests.into())?;
        let (samples, highest) = redis.stats.spikes.0.lock().clone();
        let is_event = |name: &Bytes| word(name) == EVENT;
        Ok(match (&*word(&args[1]), &args[2..]) {
            ("help", []) => help("LATENCY", HELP),
            ("histogram", names) => redis.stats.commands.histograms(names),
            ("history", [event]) => {
                let samples = samples.into_iter().filter(|_| is_event(event));
                Reply::Array(samples.map(|it| Reply::Array(it.map(Reply::from).into())).collect())
            }
            ("latest", []) => {
                let row = |[second, millis]: [u64; 2]| {
                    Reply::Array(vec![Reply::text(EVENT), second.into(), millis.into(), highest.into()])
                };
                Reply::Array(samples.back().copied().map(row).into_iter().collect())
            }
            ("doctor", []) if redis.store.settings().latency_threshold.is_zero() => Reply::Verbatim(
                "Latency monitoring is off. Turn it on with CONFIG SET latency-monitor-threshold <milliseconds>.\n".to_owned(),
            ),
            ("doctor", []) => Reply::Verbatim(format!(
                "{} samples, of at most {highest} ms. SLOWLOG GET shows where slow commands spent their time.\n",
                samples.len()
            )),
            ("reset", events) => {
                redis.admit_audited(&context, Operation::ResetStatistics)?;
                let resets = !samples.is_empty() && (events.is_empty() || events.iter().any(is_event));
                if resets {
                    *redis.stats.spikes.0.lock() = Default::default();
                }
                u64::from(resets).into()
            }
            _ => unknown_subcommand(args)?,
        })
    }
}
