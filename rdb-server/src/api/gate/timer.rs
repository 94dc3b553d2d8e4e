//! Times requests, and writes the slow ones to the slow log and to the store's log.
//!
//! # Invariants
//!
//! - A request below the threshold causes no allocation and takes no lock here.
//! - No value and no secret is kept. A log line has no key, and no other text that a client chose but a namespace's name.

use super::Gate;
use crate::api::ApiResult;
use crate::api::rate::Bucket;
use parking_lot::Mutex;
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::{Timeline, Timing};
use rdb_proto::slowlog::{Phase, SlowRequest};
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::Call;
use rdb_runtime::error::Error;
use rdb_types::Keys;
use std::cmp::Reverse;
use tokio::time::Instant;

const LINES_PER_SECOND: u64 = 1;

/// The limit on log lines, and the number of slow requests since the last line.
#[derive(Default)]
pub(in crate::api) struct LogLines(Mutex<(Bucket, u64)>);

impl LogLines {
    /// Returns the number of omitted lines if another may be written.
    fn admit(&self, now: Instant) -> Option<u64> {
        let (bucket, omitted) = &mut *self.0.lock();
        if bucket.take(1, LINES_PER_SECOND, now) == 0 {
            *omitted += 1;
            return None;
        }
        Some(std::mem::take(omitted))
    }
}

/// Times a gRPC or HTTP request until it is dropped. Without [`Timer::finish`], the request counts as cancelled.
pub(in crate::api) struct Timer<'a> {
    gate: &'a Gate,
    context: &'a RequestContext,
    pub(in crate::api) subject: Subject,
    pub(in crate::api) timeline: Timeline,
    is_finished: bool,
}

impl Timer<'_> {
    pub(in crate::api) fn finish(mut self, error: Option<&Error>) {
        self.end(error.map_or("OK", Error::reason_name));
    }

    fn end(&mut self, result: &str) {
        // The Redis front end times whole commands.
        if !std::mem::replace(&mut self.is_finished, true)
            && self.context.caller != Caller::Resp
            && self.timeline.is_slow(self.gate.config.load().slowlog.threshold)
        {
            self.gate.log_slow(self.context, &self.subject, &self.timeline, result, "");
        }
    }
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.end("CANCELLED");
    }
}

impl Gate {
    /// Starts timing a call. Its work must be recorded in the timer's timeline.
    pub(in crate::api) fn timer<'a>(
        &'a self,
        context: &'a RequestContext,
        call: &Call<'_>,
    ) -> Timer<'a> {
        let (Keys::Prefix(key) | Keys::Range(key, _)) = call.keys;
        let subject = Subject::new(call.operation.name(), call.name(), key);
        let timeline = Timeline::start(Instant::now());
        Timer { gate: self, context, subject, timeline, is_finished: false }
    }

    /// Like [`Gate::run_as`], with a timer, for a read that counts once against the rate.
    pub(in crate::api) async fn run_timed<T, F: Future<Output = Result<T, Error>>>(
        &self,
        context: &RequestContext,
        call: Call<'_>,
        work: impl FnOnce(Admitted) -> F,
    ) -> ApiResult<(Principal, T)> {
        let mut timer = self.timer(context, &call);
        let demand = Demand::of(call).counted();
        let result = self.run_admitted(context, &demand, work).recorded(&mut timer.timeline).await;
        timer.finish(result.as_ref().err().map(|failed| &failed.error));
        result
    }

    /// Records a slow request that has just ended. `result` must not be text that a client chose.
    #[cold]
    pub(crate) fn log_slow(
        &self,
        context: &RequestContext,
        subject: &Subject,
        timeline: &Timeline,
        result: &str,
        client_name: &str,
    ) {
        let (took, phases) = timeline.finish();
        let phase = |(name, micros): (&str, u32)| Phase {
            name: name.to_owned(),
            duration_us: micros.into(),
        };
        let mut phases: Vec<Phase> = phases.named().map(phase).collect();
        phases.sort_by_key(|phase| Reverse(phase.duration_us));
        let origin = context.credentials.origin.as_deref();
        let request = SlowRequest {
            started_at_ms: self
                .store
                .context()
                .clock
                .unix_ms()
                .saturating_sub(took.as_millis() as u64),
            duration_us: took.as_micros() as u64,
            phases,
            protocol: context.caller.protocol().to_owned(),
            result: result.to_owned(),
            client_address: origin.map(|origin| origin.address.to_string()).unwrap_or_default(),
            client_name: client_name.to_owned(),
            token: self.access.token_name(context).unwrap_or_default(),
            ..subject.to_request()
        };
        if let Some(omitted) = self.slow_lines.admit(Instant::now()) {
            tracing::warn!(
                protocol = request.protocol,
                operation = request.operation,
                namespace = request.namespace,
                operations = request.operations,
                result = request.result,
                duration_ms = took.as_millis() as u64,
                phases = request.describe_phases(),
                from = request.client_address,
                omitted,
                "slow request"
            );
        }
        self.store.slow_log().add(request, self.config.load().slowlog.max_len as usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn lines_are_limited_and_count_those_omitted() {
        let (lines, start) = (LogLines::default(), Instant::now());
        let admitted =
            [0, 1, 500, 1100, 9000].map(|ms| lines.admit(start + Duration::from_millis(ms)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), Some(0)]);
    }
}
