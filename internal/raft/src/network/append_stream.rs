//! Pipelines append requests to one follower, with at most `window` in flight.
//!
//! # Invariants
//!
//! - Requests are sent in order and responses are yielded in the same order, because openraft
//!   treats responses as cumulative.
//! - An error, a conflict or a higher vote ends the stream, since later requests depend on the
//!   failed one. openraft then opens a new stream at the follower's actual position.

use super::{Outbound, RpcError, rpc_error};
use crate::TypeConfig;
use crate::transport::TransportError;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use rdb_types::StoreId;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::time::{Instant, Sleep, sleep};

type Response = Result<AppendResult<TypeConfig>, RpcError>;

/// The timeout of the oldest request in flight. It follows the disk's speed, because a stream may last a whole term.
pub(crate) struct Timeouts {
    to: StoreId,
    outbound: Arc<Outbound>,
    started: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Timeouts {
    /// Starts the timer for requests to store `to`.
    pub(crate) fn new(to: StoreId, outbound: Arc<Outbound>) -> Timeouts {
        let timer = Box::pin(sleep(outbound.settings.append_timeout));
        Timeouts { to, outbound, started: Instant::now(), timer }
    }

    fn restart(&mut self) {
        self.started = Instant::now();
        self.timer.as_mut().reset(self.started + self.outbound.settings.append_timeout);
    }

    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<RpcError> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            let (now, deadline) = (Instant::now(), self.started + self.outbound.append_timeout());
            if now >= deadline {
                break;
            }
            self.timer.as_mut().reset(deadline.min(now + self.outbound.settings.append_timeout));
        }
        let (to, ms) = (self.to, self.outbound.append_timeout().as_millis());
        let why = format!("timed out after {ms} ms");
        Poll::Ready(rpc_error(TransportError::NoAnswer { to, why }))
    }
}

/// See the [module](self).
pub(crate) struct AppendStream<S, F> {
    /// `None` once the input has ended.
    requests: Option<S>,
    send: F,
    window: usize,
    /// `None` if each request has its own deadline.
    timeouts: Option<Timeouts>,
    in_flight: FuturesOrdered<BoxFuture<'static, Response>>,
    failed: bool,
}

impl<S, F> AppendStream<S, F>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    F: Fn(AppendEntriesRequest<TypeConfig>) -> BoxFuture<'static, Response>,
{
    /// `send` must queue the request before it returns.
    pub(crate) fn new(
        requests: S,
        window: usize,
        timeouts: Option<Timeouts>,
        send: F,
    ) -> AppendStream<S, F> {
        let window = window.max(1);
        AppendStream {
            requests: Some(requests),
            send,
            window,
            timeouts,
            in_flight: FuturesOrdered::new(),
            failed: false,
        }
    }

    /// Sends ready requests until the window is full.
    fn fill(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() < self.window
            && let Some(requests) = &mut self.requests
        {
            match requests.poll_next_unpin(context) {
                Poll::Ready(Some(request)) => {
                    if self.in_flight.is_empty()
                        && let Some(timeouts) = &mut self.timeouts
                    {
                        timeouts.restart();
                    }
                    self.in_flight.push_back((self.send)(request));
                }
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => return,
            }
        }
    }
}

impl<S, F> Stream for AppendStream<S, F>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    F: Fn(AppendEntriesRequest<TypeConfig>) -> BoxFuture<'static, Response> + Unpin,
{
    type Item = Response;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Response>> {
        let this = &mut *self;
        if this.failed {
            return Poll::Ready(None);
        }
        this.fill(context);
        let mut next = this.in_flight.poll_next_unpin(context);
        if let Some(timeouts) = &mut this.timeouts {
            match &next {
                Poll::Ready(_) => timeouts.restart(),
                Poll::Pending => {
                    let expired = timeouts.poll_expired(context);
                    next = expired.map(|error| Some(Err(error)));
                }
            }
        }
        match next {
            Poll::Ready(Some(answer)) => {
                this.failed = !matches!(answer, Ok(Ok(_)));
                if this.failed {
                    // Abandon the remaining requests.
                    this.requests = None;
                    this.in_flight = FuturesOrdered::new();
                }
                Poll::Ready(Some(answer))
            }
            // Nothing is in flight, so the stream ends if the input has ended.
            Poll::Ready(None) if this.requests.is_none() => Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Vote, log_id};
    use futures::FutureExt;
    use futures::channel::{mpsc, oneshot};
    use openraft::raft::AppendError;
    use parking_lot::Mutex;
    use std::sync::Arc;

    fn request(index: u64) -> AppendEntriesRequest<TypeConfig> {
        let vote = Vote::new_committed(1, 1);
        AppendEntriesRequest {
            vote,
            prev_log_id: Some(log_id(1, index)),
            entries: vec![],
            leader_commit: None,
        }
    }

    /// The requests that were sent, each with the channel for its response.
    type Sent = Arc<Mutex<Vec<(u64, Option<oneshot::Sender<Response>>)>>>;

    fn sender(
        sent: &Sent,
    ) -> impl Fn(AppendEntriesRequest<TypeConfig>) -> BoxFuture<'static, Response> + Unpin + use<>
    {
        let sent = sent.clone();
        move |request| {
            let (answer, answered) = oneshot::channel();
            sent.lock().push((request.prev_log_id.unwrap().index, Some(answer)));
            answered.map(Result::unwrap).boxed()
        }
    }

    fn answer(sent: &Sent, nth: usize, answer: AppendResult<TypeConfig>) {
        sent.lock()[nth].1.take().unwrap().send(Ok(answer)).unwrap();
    }

    fn sent_indexes(sent: &Sent) -> Vec<u64> {
        sent.lock().iter().map(|(index, _)| *index).collect()
    }

    #[test]
    fn requests_go_out_up_to_the_window_and_answers_come_in_order() {
        let sent = Sent::default();
        let requests = futures::stream::iter((0..5).map(request));
        let mut stream = AppendStream::new(requests, 3, None, sender(&sent));
        assert!(stream.next().now_or_never().is_none());
        assert_eq!(sent_indexes(&sent), [0, 1, 2]);

        // An out-of-order response waits for the earlier ones.
        answer(&sent, 1, Ok(Some(log_id(1, 1))));
        assert!(stream.next().now_or_never().is_none());
        answer(&sent, 0, Ok(Some(log_id(1, 0))));
        let next = |stream: &mut AppendStream<_, _>| {
            stream.next().now_or_never().unwrap().unwrap().unwrap()
        };
        assert_eq!(next(&mut stream), Ok(Some(log_id(1, 0))));
        assert_eq!(next(&mut stream), Ok(Some(log_id(1, 1))));
        assert!(stream.next().now_or_never().is_none());
        assert_eq!(sent_indexes(&sent), [0, 1, 2, 3, 4]);

        for nth in 2..5 {
            answer(&sent, nth, Ok(None));
            assert_eq!(next(&mut stream), Ok(None));
        }
        assert!(stream.next().now_or_never().unwrap().is_none());
    }

    #[test]
    fn an_open_input_keeps_the_stream_open() {
        let sent = Sent::default();
        let (input, requests) = mpsc::unbounded();
        let mut stream = AppendStream::new(requests, 3, None, sender(&sent));
        assert!(stream.next().now_or_never().is_none());
        input.unbounded_send(request(7)).unwrap();
        assert!(stream.next().now_or_never().is_none());
        assert_eq!(sent_indexes(&sent), [7]);
        answer(&sent, 0, Ok(None));
        assert!(stream.next().now_or_never().is_some());
        assert!(stream.next().now_or_never().is_none());
        drop(input);
        assert!(stream.next().now_or_never().unwrap().is_none());
    }

    #[test]
    fn rejection_ends_the_stream_and_stops_sending() {
        for rejection in [
            AppendError::Conflict { log_id: log_id(1, 0), hint: None },
            AppendError::HigherVote(Vote::new(9, 2)),
        ] {
            let sent = Sent::default();
            let requests = futures::stream::iter((0..9).map(request));
            let mut stream = AppendStream::new(requests, 2, None, sender(&sent));
            assert!(stream.next().now_or_never().is_none());
            answer(&sent, 0, Err(rejection.clone()));
            assert_eq!(stream.next().now_or_never().unwrap().unwrap().unwrap(), Err(rejection));
            assert!(stream.next().now_or_never().unwrap().is_none());
            assert_eq!(sent_indexes(&sent), [0, 1]);
        }
    }
}
