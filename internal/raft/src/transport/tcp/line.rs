//! The client of one lane to one store. Its stream is idle, opening, open or backing off after a
//! failure.
//!
//! A call enters [`Calls`] under a lock, which fixes its order, and wakes the stream's
//! task. That takes requests only when the connection has capacity, so only taken requests may have
//! been sent.
//!
//! One task per stream connects through its [`Link`], performs the handshake and routes
//! responses. It exits when the stream ends. The first call after the backoff starts a new task, so
//! an unused lane costs nothing.
//!
//! # Invariants
//!
//! - `attempt` numbers the streams. Work from an older attempt exits without changing state.
//! - No request is taken before the phase is `Open`.
//! - Calls and the task exist only in the `Opening` and `Open` phases.

mod framed;

use super::MAX_WAIT;
use super::calls::{CallResult, Calls, Waiting};
use super::frames::Frames;
use super::link::{Link, NoStream};
use crate::transport::MAX_LONG_POLLS;
use crate::transport::{Lane, TransportError};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use rand::RngExt;
use rdb_proto::raft::{PeerRequest, PeerResponse, peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::RegionId;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// One lane to one store.
pub(super) struct LaneClient {
    lane: Lane,
    link: Link,
    state: Mutex<State>,
    /// The open connection and its attempt. Locked before `state`.
    frames: Mutex<Option<(u64, Frames)>>,
    /// A lane that connects as soon as this one has a connection.
    companion: Option<Arc<LaneClient>>,
}

struct State {
    phase: Phase,
    attempt: u64,
    calls: Calls,
    /// Consecutive attempts that got no response or were rejected by either side.
    failures: u32,
    /// Why the last stream ended.
    why: String,
    /// Wakes the task when a request is queued.
    outbound: Option<Waker>,
    task: Option<AbortHandle>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// No stream yet: the next call opens one.
    Idle,
    /// Connecting or in the handshake. Calls wait.
    Opening,
    /// Requests are being sent.
    Open,
    /// The stream ended. Calls fail immediately until `until`, and the next one reconnects.
    Backoff { until: Instant },
    /// Shut down permanently.
    ShutDown,
}

impl LaneClient {
    pub(super) fn new(
        lane: Lane,
        link: Link,
        companion: Option<Arc<LaneClient>>,
    ) -> Arc<LaneClient> {
        let state = State {
            phase: Phase::Idle,
            attempt: 0,
            calls: Calls::new(),
            failures: 0,
            why: String::new(),
            outbound: None,
            task: None,
        };
        let (state, frames) = (Mutex::new(state), Mutex::new(None));
        Arc::new(LaneClient { lane, link, state, frames, companion })
    }

    /// See [`crate::transport::Transport::call`].
    pub(super) fn call(
        self: Arc<LaneClient>,
        region: RegionId,
        body: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, CallResult> {
        let timeout = timeout.min(MAX_WAIT);
        let deadline = Instant::now() + timeout;
        let (id, answer) = match self.enqueue(region, body, deadline) {
            Ok(enqueued) => enqueued,
            Err(error) => return Box::pin(std::future::ready(Err(error))),
        };
        // Created outside the future, so that its `Drop` runs even if the future is never polled.
        let mut call = Call { client: self, id, is_pending: true };
        Box::pin(async move {
            let outcome = timeout_at(deadline, answer).await;
            call.is_pending = false;
            match outcome {
                Ok(Ok(answer)) => answer,
                // Senders are never dropped unanswered. If one were, the request may have been sent.
                Ok(Err(_dropped)) => Err(call.client.no_answer("the call was dropped")),
                Err(_elapsed) => Err(call.client.time_out(call.id, timeout)),
            }
        })
    }

    /// Queues a request, and opens a stream if needed.
    fn enqueue(
        self: &Arc<LaneClient>,
        region: RegionId,
        body: peer_request::Body,
        deadline: Instant,
    ) -> Result<(u64, oneshot::Receiver<CallResult>), TransportError> {
        let request =
            PeerRequest { region_id: region.0, body: Some(body), ..PeerRequest::default() };
        let (size_bytes, limit_bytes) =
            (request.encoded_len(), self.link.options.max_message_bytes);
        if size_bytes > limit_bytes {
            return Err(TransportError::Refused(Error::over_limit(
                "request",
                limit_bytes as u64,
                size_bytes as u64,
            )));
        }

        let mut state = self.state.lock();
        match state.phase {
            Phase::ShutDown => return Err(self.unreachable("this store is shutting down")),
            Phase::Backoff { until } if Instant::now() < until => {
                return Err(self.unreachable(&state.why));
            }
            Phase::Idle | Phase::Backoff { .. } | Phase::Opening | Phase::Open => {}
        }
        let in_flight = state.calls.len();
        let long_polls = if self.lane == Lane::Forward { MAX_LONG_POLLS } else { 0 };
        if in_flight >= self.link.options.max_in_flight + long_polls {
            return Err(self.unreachable(&format!(
                "too many requests in flight ({in_flight}) on its {:?} lane",
                self.lane
            )));
        }
        let enqueued = state.calls.enqueue(request, deadline);
        if state.phase != Phase::Open {
            self.connect(&mut state);
            return Ok(enqueued);
        }
        drop(state);
        // While other calls are in flight, the task collects several requests for each write.
        if !(in_flight == 0 && self.send_directly(size_bytes)) {
            let outbound = self.state.lock().outbound.take();
            outbound.into_iter().for_each(Waker::wake);
        }
        Ok(enqueued)
    }

    /// Starts to open a stream, unless there is one.
    fn connect(self: &Arc<LaneClient>, state: &mut State) {
        if matches!(state.phase, Phase::Idle | Phase::Backoff { .. }) {
            state.attempt += 1;
            state.phase = Phase::Opening;
            state.task = Some(tasks::spawn(Arc::clone(self).run(state.attempt)).abort_handle());
        }
    }

    /// Runs one stream until it ends.
    async fn run(self: Arc<LaneClient>, attempt: u64) {
        let why = match self.link.open().await {
            Ok(frames) => {
                self.companion.iter().for_each(|it| it.connect(&mut it.state.lock()));
                NoStream::Broken(self.run_frames(attempt, frames).await)
            }
            Err(why) => why,
        };
        self.on_stream_ended(attempt, &why);
    }

    /// Starts sending requests after the handshake.
    fn on_opened(&self, attempt: u64) {
        let mut state = self.state.lock();
        if state.attempt == attempt && state.phase == Phase::Opening {
            (state.phase, state.failures) = (Phase::Open, 0);
            tracing::debug!(store = %self.link.to, lane = ?self.lane, "connected");
        }
    }

    /// Polls for the next request to send. `Ready(None)` ends the stream.
    fn next(&self, attempt: u64, context: &Context<'_>) -> Poll<Option<PeerRequest>> {
        let mut state = self.state.lock();
        if state.attempt != attempt || state.phase != Phase::Open {
            return Poll::Ready(None);
        }
        if let Some(request) = state.calls.take(Instant::now()) {
            return Poll::Ready(Some(request));
        }
        match &mut state.outbound {
            Some(waker) => waker.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// Routes a response to its caller, or drops it if the caller is gone.
    fn on_response(&self, attempt: u64, response: PeerResponse) {
        let sender = {
            let mut state = self.state.lock();
            if state.attempt != attempt {
                return;
            }
            state.calls.take_responder(response.id)
        };
        let Some(sender) = sender else { return };
        // The caller may just have stopped waiting.
        let _ = sender.send(match response.body {
            Some(peer_response::Body::Error(error)) => {
                Err(TransportError::Refused(Error::from_wire(error)))
            }
            Some(body) => Ok(body),
            None => Err(self.no_answer("it sent a response type that this build does not know")),
        });
    }

    /// Fails all pending calls and starts the backoff.
    fn on_stream_ended(&self, attempt: u64, no_stream: &NoStream) {
        let why = no_stream.why();
        let (waiting, was_open, failures) = {
            let mut state = self.state.lock();
            if state.attempt != attempt || state.phase == Phase::ShutDown {
                return;
            }
            let was_open = state.phase == Phase::Open;
            match no_stream {
                // The store responded, so retry soon to notice when it is ready.
                NoStream::NotYet(_) => state.failures = 0,
                _ if was_open => {}
                _ => state.failures = state.failures.saturating_add(1),
            }
            state.phase = Phase::Backoff { until: Instant::now() + backoff(state.failures) };
            state.why = why.to_owned();
            let (waiting, _this_task) = state.end();
            (waiting, was_open, state.failures)
        };
        // Log each state change once. Retries are logged at debug level.
        match no_stream {
            _ if !was_open && failures > 1 => {
                tracing::debug!(store = %self.link.to, lane = ?self.lane, why, failures, "still not connected");
            }
            NoStream::Refused(_) => {
                tracing::warn!(store = %self.link.to, lane = ?self.lane, why, "refused");
            }
            NoStream::NotYet(_) => {
                tracing::debug!(store = %self.link.to, lane = ?self.lane, why, "handshake not ready yet");
            }
            NoStream::Broken(_) => {
                tracing::info!(store = %self.link.to, lane = ?self.lane, why, "disconnected");
            }
        }
        self.fail_calls(waiting, why);
    }

    /// Permanently closes the stream and aborts its task.
    pub(super) fn shut_down(&self) {
        let (waiting, task) = {
            let mut state = self.state.lock();
            state.phase = Phase::ShutDown;
            state.end()
        };
        if let Some(task) = task {
            task.abort();
        }
        self.fail_calls(waiting, "this store is shutting down");
    }

    fn fail_calls(&self, waiting: Vec<Waiting>, why: &str) {
        for Waiting { answer, taken } in waiting {
            if let Some(sender) = answer {
                let error = if taken { self.no_answer(why) } else { self.unreachable(why) };
                let _ = sender.send(Err(error)); // its caller may just have stopped waiting
            }
        }
    }

    fn time_out(&self, id: u64, after: Duration) -> TransportError {
        let after_ms = after.as_millis();
        if self.state.lock().calls.cancel(id) {
            self.no_answer(&format!("timed out after {after_ms} ms"))
        } else {
            self.unreachable(&format!("the request could not be sent within {after_ms} ms"))
        }
    }

    fn no_answer(&self, why: &str) -> TransportError {
        TransportError::NoAnswer { to: self.link.to, why: why.to_owned() }
    }

    fn unreachable(&self, why: &str) -> TransportError {
        TransportError::Unreachable { to: self.link.to, why: why.to_owned() }
    }
}

impl State {
    /// Ends the current attempt. Returns its pending calls and its task.
    fn end(&mut self) -> (Vec<Waiting>, Option<AbortHandle>) {
        self.attempt += 1;
        (self.calls.drain(), self.task.take())
    }
}

/// A call in flight. Dropping it discards the response, but the request is still sent. Queued appends are the
/// exception: Raft resends from the follower's position, so duplicates would saturate a slow link.
struct Call {
    client: Arc<LaneClient>,
    id: u64,
    is_pending: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_pending {
            return;
        }
        let calls = &mut self.client.state.lock().calls;
        match self.client.lane {
            Lane::Append => drop(calls.cancel(self.id)),
            _ => calls.abandon(self.id),
        }
    }
}

/// Exponential backoff from 20 ms to 500 ms, jittered over the upper half so that stores do not reconnect
/// simultaneously.
fn backoff(failures: u32) -> Duration {
    let full = BACKOFF_MIN.saturating_mul(1 << failures.min(8)).min(BACKOFF_MAX);
    full / 2 + (full / 2).mul_f64(tasks::random().random())
}
