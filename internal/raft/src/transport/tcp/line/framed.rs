//! Runs a lane's client on a [framed](super::super::frames) connection.
//!
//! One task reads responses and writes queued requests. The caller writes a lone small request itself, which saves a wake-up.
//!
//! Invariant: a request is taken and queued under the connection's lock, so the order of the calls is kept.

use super::super::frames::CLOSING_ID;
use super::{Frames, LaneClient, Phase};
use rdb_proto::raft::{PeerResponse, peer_response::Body};
use rdb_runtime::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};
use tokio::time::{Instant, sleep};

/// A larger request is left to the task.
const MAX_DIRECT_BYTES: usize = 16 << 10;

/// Closes the connection when its task ends or is aborted.
struct Closer<'a>(&'a LaneClient);

impl Drop for Closer<'_> {
    fn drop(&mut self) {
        self.0.frames.lock().take();
    }
}

impl LaneClient {
    /// Returns why the connection has ended.
    pub(super) async fn run_frames(&self, attempt: u64, frames: Frames) -> String {
        *self.frames.lock() = Some((attempt, frames));
        let _closer = Closer(self);
        self.on_opened(attempt);
        let options = &self.link.options;
        let (mut silence, mut has_pinged) = (pin!(sleep(options.keep_alive_interval)), false);
        let ended: io::Result<()> = poll_fn(|context| {
            let Some((_, frames)) = &mut *self.frames.lock() else { return Poll::Ready(Ok(())) };
            while let Poll::Ready(response) = frames.poll_message(context) {
                match response? {
                    PeerResponse { id: CLOSING_ID, body: Some(Body::Error(reason)) } => {
                        let why = Error::from_wire(reason).to_string();
                        return Poll::Ready(Err(io::Error::other(why)));
                    }
                    response => self.on_response(attempt, response),
                }
            }
            if frames.take_received() {
                has_pinged = false;
                silence.as_mut().reset(Instant::now() + options.keep_alive_interval);
            }
            while silence.as_mut().poll(context).is_ready() {
                if std::mem::replace(&mut has_pinged, true) {
                    return Poll::Ready(Err(io::Error::other("keep-alive timed out")));
                }
                frames.queue(&());
                silence.as_mut().reset(Instant::now() + options.keep_alive_timeout);
            }
            self.poll_send(attempt, frames, context)
        })
        .await;
        match ended {
            Ok(()) => "this store is shutting down".to_owned(),
            Err(error) => format!("the stream broke: {error}"),
        }
    }

    /// Writes the queued requests. It is ready only when the stream has ended.
    fn poll_send(
        &self,
        attempt: u64,
        frames: &mut Frames,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if frames.is_full() {
                ready!(frames.poll_flush(context))?;
            }
            match self.next(attempt, context) {
                Poll::Ready(Some(request)) => frames.queue(&request),
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending => {
                    ready!(frames.poll_flush(context))?;
                    return Poll::Pending;
                }
            }
        }
    }

    /// Writes the oldest queued request if the connection is idle. Returns `false` if the task has something left to do.
    pub(super) fn send_directly(&self, size_bytes: usize) -> bool {
        let mut slot = self.frames.try_lock().filter(|_| size_bytes <= MAX_DIRECT_BYTES);
        let Some((attempt, frames)) = slot.as_deref_mut().and_then(Option::as_mut) else {
            return false;
        };
        let mut state = self.state.lock();
        if !frames.is_flushed() || state.attempt != *attempt || state.phase != Phase::Open {
            return false;
        }
        let request = state.calls.take(Instant::now());
        drop(state);
        request.iter().for_each(|request| frames.queue(request));
        // Unless this completes, the task polls again with its own waker, and gets the same error.
        matches!(frames.poll_flush(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
    }
}
