//! Limits the total size of partially received client messages.
//!
//! A message counts from its first byte until its last. After that it is a request, and the queues
//! it enters have their own limits. Most messages arrive in one frame and never touch the counter.
//!
//! Invariant: a call releases its bytes however it ends.

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;

/// Bytes of unfinished messages that a store holds, and one message more.
pub(super) const RECEIVE_BUDGET_BYTES: usize = 256 << 20;
/// What stands before each message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

/// The received bytes of all partial messages. Clones share the counter.
#[derive(Clone, Debug)]
pub(super) struct ReceiveBudget {
    bytes: Arc<AtomicUsize>,
    bound: usize,
}

impl ReceiveBudget {
    /// Allows `bound` bytes at a time, plus one message.
    pub(super) fn new(bound: usize) -> ReceiveBudget {
        ReceiveBudget {
            bytes: Arc::default(),
            bound,
        }
    }

    /// The messages of a call, counted.
    pub(super) fn count(&self, body: Body) -> Body {
        Body::new(CountedBody {
            body,
            all: self.clone(),
            message: PartialMessage::default(),
            counted: 0,
        })
    }

    fn overloaded(&self) -> Status {
        let text = format!(
            "clients are sending this store more than {} bytes at once; nothing of this message was applied: send it again later, or to another store",
            self.bound
        );
        Error::new(Reason::Overloaded, text)
            .with("limit", self.bound)
            .of_this_store()
            .outcome(Outcome::NotApplied)
            .to_status(true)
    }
}

/// The message of a call that has not come to its end.
#[derive(Debug, Default)]
struct PartialMessage {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of it that are there, those of the prefix included.
    has: usize,
}

impl PartialMessage {
    /// More has come: the rest of this message, perhaps, and of those behind it.
    fn take(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let wants = self.bytes().unwrap_or(PREFIX_BYTES) - self.has;
            let (now, later) = data.split_at(wants.min(data.len()));
            if let Some(prefix) = self.prefix.get_mut(self.has..self.has + now.len()) {
                prefix.copy_from_slice(now);
            }
            self.has += now.len();
            if self.bytes() == Some(self.has) {
                self.has = 0;
            }
            data = later;
        }
    }

    /// How long it is, once that is known.
    fn bytes(&self) -> Option<usize> {
        let [_, length @ ..] = self.prefix;
        let length = u32::from_be_bytes(length) as usize;
        (self.has >= PREFIX_BYTES).then_some(PREFIX_BYTES + length)
    }
}

struct CountedBody {
    body: Body,
    all: ReceiveBudget,
    message: PartialMessage,
    /// What of `all` is this call's.
    counted: usize,
}

impl CountedBody {
    /// Counts what is unfinished by now. `false`: that is too much, and others have a part in it.
    fn recount(&mut self, has: usize) -> bool {
        let before = std::mem::replace(&mut self.counted, has);
        match has.checked_sub(before) {
            Some(0) => true,
            Some(more) => {
                let all = self.all.bytes.fetch_add(more, Ordering::Relaxed) + more;
                all <= self.all.bound || all == has
            }
            None => {
                self.all.bytes.fetch_sub(before - has, Ordering::Relaxed);
                true
            }
        }
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        self.recount(0);
    }
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.message.take(data);
            let has = self.message.has;
            if !self.recount(has) {
                return Poll::Ready(Some(Err(self.all.overloaded())));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, stream};
    use http_body::Body as _;
    use tonic_types::StatusExt;

    fn message(bytes: usize) -> Vec<u8> {
        let mut message = vec![0];
        message.extend((bytes as u32).to_be_bytes());
        message.resize(PREFIX_BYTES + bytes, 7);
        message
    }

    #[test]
    fn what_is_unfinished_is_known_however_it_is_cut() {
        let sizes = [0, 1, 300, 0, 7];
        let whole: Vec<u8> = sizes.into_iter().flat_map(message).collect();
        for piece in 1..whole.len() {
            let (mut unfinished, mut came) = (PartialMessage::default(), 0);
            for data in whole.chunks(piece) {
                unfinished.take(data);
                came += data.len();
                let mut rest = came;
                for size in sizes {
                    match rest.checked_sub(PREFIX_BYTES + size) {
                        Some(left) => rest = left,
                        None => break,
                    }
                }
                assert_eq!(unfinished.has, rest, "pieces of {piece}, {came} came");
            }
        }
    }

    /// A call whose messages come in these pieces, and no more.
    fn call(all: &ReceiveBudget, pieces: Vec<Vec<u8>>) -> Body {
        struct Pieces(stream::Iter<std::vec::IntoIter<Vec<u8>>>);
        impl http_body::Body for Pieces {
            type Data = Bytes;
            type Error = Status;
            fn poll_frame(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
                let piece = ready!(self.0.poll_next_unpin(context));
                Poll::Ready(piece.map(|piece| Ok(Frame::data(piece.into()))))
            }
        }
        all.count(Body::new(Pieces(stream::iter(pieces))))
    }

    async fn next(body: &mut Body) -> Option<Result<Frame<Bytes>, Status>> {
        std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
    }

    #[tokio::test]
    async fn beyond_the_bound_a_message_is_refused_and_told_to_come_again() {
        let all = ReceiveBudget::new(100);
        let held = || all.bytes.load(Ordering::Relaxed);
        let part = |bytes| message(1000)[..bytes].to_vec();
        // Alone it may be as large as it likes.
        let mut large = call(&all, vec![part(101)]);
        next(&mut large).await.unwrap().unwrap();
        assert_eq!(held(), 101);
        // What is whole at once is nobody's load.
        let mut small = call(&all, vec![message(9), part(9)]);
        next(&mut small).await.unwrap().unwrap();
        let refused = next(&mut small).await.unwrap().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        let details = refused.get_error_details();
        assert_eq!(details.error_info().unwrap().reason, "OVERLOADED");
        assert!(details.retry_info().is_some());
        drop((large, small));
        assert_eq!(held(), 0);
        let mut after = call(&all, vec![part(9)]);
        next(&mut after).await.unwrap().unwrap();
        assert_eq!(held(), 9);
    }
}
