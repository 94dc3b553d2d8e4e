//! Packs queued operations into batch messages.
//!
//! This is the request stream. The connection polls it when it can send, so operations that arrive
//! in between share a message.
//!
//! Invariants: a message holds 1 to `max_ops` operations, and at most `max_bytes` unless a single
//! operation is larger. Operations keep their order.

use super::Submission;
use super::outstanding::Outstanding;
use futures::{FutureExt, Stream};
use rdb_proto::kv;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

pub(super) struct Batcher {
    pub(super) queue: mpsc::Receiver<Submission>,
    pub(super) outstanding: Arc<Outstanding>,
    /// Resolves when the response stream ends. Nothing is sent after that.
    pub(super) ended: oneshot::Receiver<()>,
    pub(super) max_ops: usize,
    pub(super) max_bytes: usize,
    /// Operations that are dequeued but not yet in a message.
    pub(super) dequeued: Vec<Submission>,
    /// Whether the batcher has yielded since the last message.
    pub(super) has_yielded: bool,
}

impl Stream for Batcher {
    type Item = kv::BatchRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<kv::BatchRequest>> {
        let this = self.get_mut();
        loop {
            if this.ended.poll_unpin(cx).is_ready() {
                return Poll::Ready(None);
            }
            let capacity = this.max_ops.saturating_sub(this.dequeued.len());
            if capacity > 0 {
                match this.queue.poll_recv_many(cx, &mut this.dequeued, capacity) {
                    Poll::Ready(0) if this.dequeued.is_empty() => return Poll::Ready(None),
                    Poll::Pending if this.dequeued.is_empty() => return Poll::Pending,
                    // Callers woken by one response message submit their next operations one after another. Yielding
                    // once lets them join this batch, and costs less than a microsecond if no task is ready.
                    Poll::Ready(count) if count < capacity && !this.has_yielded => {
                        this.has_yielded = true;
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                    _ => {}
                }
            }
            this.has_yielded = false;
            if let Some(message) = this.message() {
                return Poll::Ready(Some(message));
            }
        }
    }
}

impl Batcher {
    /// Builds a message from the dequeued operations that fit. Returns `None` if none of them can be sent any more.
    fn message(&mut self) -> Option<kv::BatchRequest> {
        let fitting = count_fitting(&self.dequeued, self.max_bytes);
        let now = Instant::now();
        let mut message: Option<kv::BatchRequest> = None;
        let mut table = self.outstanding.lock();
        if table.is_closed() {
            // Dropping the operations fails their callers as unsent. The next poll ends the stream.
            self.dequeued.clear();
            return None;
        }
        for submission in self.dequeued.drain(..fitting) {
            let Submission { id, op, deadline, reply, .. } = submission;
            let time_left = deadline.saturating_duration_since(now);
            // An expired or abandoned operation is dropped, and its caller sees it as unsent.
            if time_left.is_zero() || !table.register(id, reply) {
                continue;
            }
            // At least 1 ms, because 0 selects the store's default timeout.
            let timeout_ms = u64::try_from(time_left.as_millis()).unwrap_or(u64::MAX).max(1);
            let request = kv::BatchRequest { id, op: Some(op), also: Vec::new(), timeout_ms };
            match &mut message {
                None => message = Some(request),
                Some(first) => first.also.push(request),
            }
        }
        message
    }
}

/// The number of leading operations that fit into one message.
fn count_fitting(dequeued: &[Submission], max_bytes: usize) -> usize {
    let mut bytes = 0_usize;
    let first_excess = dequeued.iter().position(|submission| {
        bytes = bytes.saturating_add(submission.encoded_bytes);
        bytes > max_bytes
    });
    first_excess.unwrap_or(dequeued.len()).max(1).min(dequeued.len())
}
