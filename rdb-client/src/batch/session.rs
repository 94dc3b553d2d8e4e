//! One Batch stream, with its send queue and the task that reads its responses.
//!
//! A closed session is never reused. Its endpoint opens a new one.

use super::batcher::Batcher;
use super::outstanding::Outstanding;
use super::{Answer, Submission};
use crate::cluster_id::PinnedChannel;
use crate::failure::Failure;
use crate::options::ClientOptions;
use prost::Message;
use rdb_proto::kv::{self, kv_client::KvClient};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// A sanity limit on response messages, which may hold many values. The store enforces the real limit.
pub(crate) const MAX_ANSWER_BYTES: usize = 64 << 20;

pub(crate) struct Session {
    address: Arc<str>,
    queue: mpsc::Sender<Submission>,
    outstanding: Arc<Outstanding>,
    next_id: AtomicU64,
}

impl Session {
    /// Opens a stream on `channel`. When it ends, `on_end` runs before the waiting callers fail.
    /// Messages are at most `max_message_bytes`, unless a single operation is larger.
    pub(crate) fn open(
        address: &str,
        channel: PinnedChannel,
        options: &ClientOptions,
        max_message_bytes: usize,
        on_end: impl FnOnce(&Failure) + Send + 'static,
    ) -> Session {
        let (session, batcher, end) = Session::parts(address, options, max_message_bytes);
        // Fails all waiting callers however the task ends, including by runtime shutdown.
        let closer = Closer {
            outstanding: session.outstanding.clone(),
            address: session.address.clone(),
            _end: end,
        };
        tokio::spawn(async move {
            let status =
                read_responses(&closer.address, &channel, batcher, &closer.outstanding).await;
            let failure = match &status {
                Ok(()) => Failure::stream_ended(&closer.address),
                Err(status) => Failure::from_stream_end(&closer.address, status),
            };
            tracing::debug!(
                endpoint = &*closer.address,
                error = failure.message,
                "batch stream ended"
            );
            on_end(&failure);
            closer.outstanding.close(&failure);
        });
        session
    }

    /// Returns a session, its request stream, and a sender whose drop ends that stream.
    fn parts(
        address: &str,
        options: &ClientOptions,
        max_message_bytes: usize,
    ) -> (Session, Batcher, oneshot::Sender<()>) {
        let address: Arc<str> = address.into();
        let outstanding = Arc::new(Outstanding::default());
        let (queue, queued) = mpsc::channel(options.max_queued_ops.max(1));
        let (end, ended) = oneshot::channel();
        let batcher = Batcher {
            queue: queued,
            outstanding: outstanding.clone(),
            ended,
            max_ops: options.max_batch_ops.max(1),
            max_bytes: max_message_bytes,
            dequeued: Vec::new(),
            has_yielded: false,
        };
        (Session { address, queue, outstanding, next_id: AtomicU64::new(1) }, batcher, end)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.outstanding.is_open()
    }

    /// Sends an operation and waits for its response until the deadline.
    pub(crate) async fn call(&self, op: kv::batch_request::Op, deadline: Instant) -> Answer {
        let (reply, answer) = oneshot::channel();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let permit = match self.queue.try_reserve() {
            Ok(permit) => permit,
            Err(mpsc::error::TrySendError::Closed(())) => {
                return Err(Failure::not_sent(&self.address));
            }
            Err(mpsc::error::TrySendError::Full(())) => {
                match timeout_at(deadline, self.queue.reserve()).await {
                    Ok(Ok(permit)) => permit,
                    Ok(Err(_)) => return Err(Failure::not_sent(&self.address)),
                    Err(_) => return Err(Failure::deadline(&self.address, false)),
                }
            }
        };
        let body_bytes = body_bytes(&op);
        permit.send(Submission {
            id,
            encoded_bytes: body_bytes + FRAME_BYTES,
            op,
            deadline,
            reply,
        });
        let mut ticket = Ticket { outstanding: &self.outstanding, id, answer };
        let answered = loop {
            let until = deadline.min(Instant::now() + LIVENESS_INTERVAL);
            let answered = timeout_at(until, &mut ticket.answer).await;
            let answered = answered.map(Result::ok);
            if answered.is_ok() || until == deadline {
                break answered;
            }
            // An operation queued after the batcher stopped stays in the queue forever. A closed table has already
            // answered every operation that was sent.
            if !self.is_open() {
                break Ok(ticket.answer.try_recv().ok());
            }
        };
        match answered {
            Ok(Some(Err(failure))) => Err(match failure.oversized.and_then(|it| it.limit_bytes) {
                Some(limit) if body_bytes > limit => failure.for_too_large(&self.address, limit),
                _ => failure,
            }),
            Ok(Some(answer)) => answer,
            // The operation was dropped unsent. A sent one always gets a result, at the latest when the table closes.
            Ok(None) => Err(Failure::not_sent(&self.address)),
            Err(_) => ticket.give_up(&self.address),
        }
    }
}

/// The interval at which a waiting caller checks that its stream is still open.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);

/// An upper estimate of the framing of one operation: its id, timeout and length prefixes.
const FRAME_BYTES: usize = 32;

/// The size of an operation in a batch message, including framing.
pub(crate) fn encoded_bytes(op: &kv::batch_request::Op) -> usize {
    body_bytes(op) + FRAME_BYTES
}

/// The size of an operation without framing, as a unary call sends it.
fn body_bytes(op: &kv::batch_request::Op) -> usize {
    match op {
        kv::batch_request::Op::Get(request) => request.encoded_len(),
        kv::batch_request::Op::Put(request) => request.encoded_len(),
        kv::batch_request::Op::Delete(request) => request.encoded_len(),
        kv::batch_request::Op::CompareAndSwap(request) => request.encoded_len(),
    }
}

/// Delivers responses until the stream ends. Returns `Ok` if the store ended it cleanly.
async fn read_responses(
    address: &str,
    channel: &PinnedChannel,
    batcher: Batcher,
    outstanding: &Outstanding,
) -> Result<(), tonic::Status> {
    let mut client = KvClient::new(channel.clone()).max_decoding_message_size(MAX_ANSWER_BYTES);
    let mut answers = client.batch(batcher).await?.into_inner();
    while let Some(mut message) = answers.message().await? {
        let also = std::mem::take(&mut message.also);
        outstanding.answer(std::iter::once(message).chain(also).map(|answer| {
            let result = match answer.result {
                Some(kv::batch_response::Result::Failure(failure)) => {
                    Err(Failure::from_wire(failure))
                }
                Some(result) => Ok(result),
                None => Err(Failure::bad_response(address, "without a result")),
            };
            (answer.id, result)
        }));
    }
    Ok(())
}

struct Closer {
    outstanding: Arc<Outstanding>,
    address: Arc<str>,
    _end: oneshot::Sender<()>,
}

impl Drop for Closer {
    fn drop(&mut self) {
        self.outstanding.close(&Failure::stream_ended(&self.address));
    }
}

/// A waiting caller. Dropping it removes its entry from the table.
struct Ticket<'a> {
    outstanding: &'a Outstanding,
    id: u64,
    answer: oneshot::Receiver<Answer>,
}

impl Ticket<'_> {
    /// Handles an expired deadline. Returns a response that has just arrived, or an error that says whether the
    /// operation was sent.
    fn give_up(mut self, address: &str) -> Answer {
        self.answer.close();
        let sent = self.outstanding.remove(self.id);
        match self.answer.try_recv() {
            Ok(answer) => answer,
            Err(_) => Err(Failure::deadline(address, sent)),
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        if !self.answer.is_terminated() {
            self.answer.close();
            self.outstanding.remove(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Stage;
    use futures::{StreamExt, poll};
    use std::pin::pin;
    use std::time::Duration;

    fn put(value: &'static [u8]) -> kv::batch_request::Op {
        kv::batch_request::Op::Put(kv::PutRequest { value: value.into(), ..Default::default() })
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(1)
    }

    fn values(message: &kv::BatchRequest) -> Vec<&[u8]> {
        std::iter::once(message)
            .chain(&message.also)
            .map(|request| match &request.op {
                Some(kv::batch_request::Op::Put(put)) => &put.value[..],
                other => panic!("{other:?}"),
            })
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn when_the_stream_ends_only_what_was_sent_may_be_applied() {
        let (session, mut batcher, end) = Session::parts("a:1", &ClientOptions::default(), 1 << 20);
        let mut first = pin!(session.call(put(b"1"), soon()));
        let mut second = pin!(session.call(put(b"2"), soon()));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert_eq!(values(&batcher.next().await.unwrap()), [b"1", b"2"]);
        let mut third = pin!(session.call(put(b"3"), soon()));
        assert!(poll!(&mut third).is_pending());

        drop(end);
        session.outstanding.close(&Failure::stream_ended("a:1"));
        assert!(batcher.next().await.is_none(), "nothing more is sent");
        drop(batcher);
        for sent in [first.await, second.await] {
            assert!(sent.unwrap_err().may_be_applied);
        }
        assert!(!third.await.unwrap_err().may_be_applied);
        assert!(!session.call(put(b"4"), soon()).await.unwrap_err().may_be_applied);
        assert!(!session.is_open());
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_error_distinguishes_sent_from_unsent() {
        let (session, mut batcher, _end) =
            Session::parts("a:1", &ClientOptions::default(), 1 << 20);
        let mut sent = pin!(session.call(put(b"1"), soon()));
        assert!(poll!(&mut sent).is_pending());
        let message = batcher.next().await.unwrap();
        assert_eq!(message.timeout_ms, 1000);
        let mut unsent = pin!(session.call(put(b"2"), soon()));
        assert!(poll!(&mut unsent).is_pending());
        let (sent, unsent) = (sent.await.unwrap_err(), unsent.await.unwrap_err());
        assert_eq!((sent.stage, sent.may_be_applied), (Stage::Deadline, true));
        assert_eq!((unsent.stage, unsent.may_be_applied), (Stage::Deadline, false));
        assert_eq!(session.outstanding.len(), 0);
        // The expired operation is never sent.
        let mut last = pin!(session.call(put(b"3"), soon()));
        assert!(poll!(&mut last).is_pending());
        assert_eq!(values(&batcher.next().await.unwrap()), [b"3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn expired_operations_are_not_sent() {
        let (session, mut batcher, _end) =
            Session::parts("a:1", &ClientOptions::default(), 1 << 20);
        let mut late = pin!(session.call(put(b"1"), soon()));
        assert!(poll!(&mut late).is_pending());
        // The connection becomes writable after the deadline, but before the caller notices the timeout.
        tokio::time::advance(Duration::from_secs(2)).await;
        let mut next = pin!(session.call(put(b"2"), soon()));
        assert!(poll!(&mut next).is_pending());
        assert_eq!(values(&batcher.next().await.unwrap()), [b"2"]);
        assert!(!late.await.unwrap_err().may_be_applied);
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_caller_leaves_no_table_entry() {
        let (session, mut batcher, _end) =
            Session::parts("a:1", &ClientOptions::default(), 1 << 20);
        let (mut sent, mut waiting) =
            (Box::pin(session.call(put(b"1"), soon())), Box::pin(session.call(put(b"2"), soon())));
        assert!(poll!(&mut sent).is_pending() && poll!(&mut waiting).is_pending());
        let message = batcher.next().await.unwrap();
        assert_eq!(session.outstanding.len(), 2);
        drop(sent);
        assert_eq!(session.outstanding.len(), 1, "forgotten though it was sent");
        // The response to the abandoned operation is ignored.
        let answer = || Ok(kv::batch_response::Result::Put(kv::PutResponse::default()));
        session
            .outstanding
            .answer([(message.id, answer()), (message.also[0].id, answer())].into_iter());
        assert!(waiting.await.is_ok());

        let mut unsent = Box::pin(session.call(put(b"3"), soon()));
        assert!(poll!(&mut unsent).is_pending());
        drop(unsent);
        let mut next = pin!(session.call(put(b"4"), soon()));
        assert!(poll!(&mut next).is_pending());
        assert_eq!(values(&batcher.next().await.unwrap()), [b"4"], "never sent");
    }

    #[tokio::test(start_paused = true)]
    async fn messages_respect_byte_and_operation_limits() {
        let options =
            ClientOptions { max_batch_bytes: 250, max_batch_ops: 3, ..ClientOptions::default() };
        let (session, mut batcher, _end) = Session::parts("a:1", &options, options.max_batch_bytes);
        let large: &'static [u8] = &[7; 100];
        let calls = [large, large, b"3", b"4", b"5", b"6", b"7"]
            .map(|value| Box::pin(session.call(put(value), soon())));
        let mut calls = calls;
        for call in &mut calls {
            assert!(poll!(call).is_pending());
        }
        let mut sizes = Vec::new();
        for _ in 0..3 {
            let message = batcher.next().await.unwrap();
            sizes.push(values(&message).len());
        }
        assert_eq!(sizes, [1, 3, 3]);
    }
}
