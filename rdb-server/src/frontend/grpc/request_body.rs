//! Checks the messages of a call while they arrive, before tonic decodes them.
//!
//! A message counts against the receive budget with its bytes and the items of its lists. In a stream
//! it counts until its last byte, and the API takes over from there. Any other counts until its call
//! is answered.
//!
//! Invariant: every message before a rejected one is delivered, and the rejected one is never complete.

use super::lists::{Input, ItemCounter};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use rdb_request::client_buffers::Received;
use rdb_runtime::error::{Error, Outcome};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

/// Each message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;
/// The memory of a decoded item, without its strings.
const ITEM_BYTES: usize = 160;

/// Limits each message to `max_bytes`, and counts it in `received`.
pub(super) fn limit(
    request: Request<Body>,
    max_bytes: usize,
    received: Arc<Received>,
) -> Request<Body> {
    let input = Input::of(request.uri().path());
    request.map(|body| {
        Body::new(LimitedBody {
            body,
            input,
            max_bytes,
            received,
            message: PartialMessage::default(),
            retained_bytes: 0,
            error: None,
        })
    })
}

#[derive(Default)]
struct PartialMessage {
    prefix: [u8; PREFIX_BYTES],
    /// The bytes that have arrived, including the prefix.
    received_bytes: usize,
    counter: Option<ItemCounter>,
}

impl PartialMessage {
    /// The length without the prefix. It is valid once the prefix has arrived.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        u32::from_be_bytes(length) as usize
    }

    fn memory(&self) -> usize {
        self.received_bytes + ITEM_BYTES * self.counter.as_ref().map_or(0, ItemCounter::items)
    }
}

struct LimitedBody {
    body: Body,
    input: Option<&'static Input>,
    max_bytes: usize,
    received: Arc<Received>,
    message: PartialMessage,
    /// The memory of the complete message of a call that is not a stream.
    retained_bytes: usize,
    /// Follows the messages that shared a frame with the rejected one.
    error: Option<Error>,
}

impl LimitedBody {
    /// Checks a frame. `accepted` becomes the end of the last complete message in it.
    fn check(&mut self, data: &[u8], accepted: &mut usize) -> Result<(), Error> {
        let mut at = 0;
        while at < data.len() {
            let message = &mut self.message;
            if message.received_bytes < PREFIX_BYTES {
                message.prefix[message.received_bytes] = data[at];
                (message.received_bytes, at) = (message.received_bytes + 1, at + 1);
                if message.received_bytes < PREFIX_BYTES {
                    continue;
                }
                if message.length() > self.max_bytes {
                    let (limit, length) = (self.max_bytes as u64, message.length() as u64);
                    return Err(
                        Error::over_limit("message", limit, length).outcome(Outcome::NotApplied)
                    );
                }
                message.counter = self.input.and_then(Input::counter);
            }
            let missing = PREFIX_BYTES + message.length() - message.received_bytes;
            let piece = &data[at..data.len().min(at + missing)];
            if let Some(counter) = &mut message.counter {
                counter.feed(piece)?;
            }
            (message.received_bytes, at) = (message.received_bytes + piece.len(), at + piece.len());
            if piece.len() == missing {
                let memory = std::mem::take(message).memory();
                if self.input.is_some_and(|input| !input.is_stream) {
                    self.retained_bytes = self.retained_bytes.max(memory);
                    self.received.resize(self.retained_bytes)?;
                }
                *accepted = at;
            }
        }
        self.received.resize(self.retained_bytes + self.message.memory())
    }
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(error) = &self.error {
            return Poll::Ready(Some(Err(error.to_status(true))));
        }
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let mut accepted = 0;
        if let Some(Ok(frame)) = &mut frame
            && let Some(data) = frame.data_mut()
            && let Err(error) = self.check(data, &mut accepted)
        {
            data.truncate(accepted);
            self.error = Some(error);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.error.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt, StreamBody};
    use rdb_request::client_buffers::ReceiveBudget;
    use tonic::Code;

    const KIB: usize = 1 << 10;

    fn message(content: &[u8]) -> Vec<u8> {
        [&[0][..], &(content.len() as u32).to_be_bytes(), content].concat()
    }

    /// Sends `bytes` in pieces. Returns how many were delivered, how the body ended, and the call's share of the budget.
    async fn send(
        budget: &ReceiveBudget,
        method: &str,
        bytes: &[u8],
        piece: usize,
    ) -> (usize, Code, Arc<Received>) {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames = Vec::from_iter(bytes.chunks(piece).map(frame));
        let body = Body::new(StreamBody::new(futures::stream::iter(frames)));
        let request = Request::post(format!("/flaredb.kv.v1.Kv/{method}"));
        let received = Arc::new(budget.open());
        let mut body = limit(request.body(body).unwrap(), 300 * KIB, received.clone()).into_body();
        let mut delivered = 0;
        while let Some(frame) = body.frame().await {
            match frame {
                Ok(frame) => delivered += frame.into_data().unwrap().len(),
                Err(status) => return (delivered, status.code(), received),
            }
        }
        (delivered, Code::Ok, received)
    }

    #[tokio::test]
    async fn messages_before_a_rejected_one_are_delivered() {
        let budget = ReceiveBudget::new(usize::MAX);
        let good = [0, 1, 150, 0, 7].map(|items| message(&[0x32, 0].repeat(items))).concat();
        let too_long = [&good[..], &[0, 0xff, 0, 0, 0]].concat();
        for piece in 1..=too_long.len() {
            let (delivered, code, _) = send(&budget, "Batch", &too_long, piece).await;
            assert!((good.len()..too_long.len()).contains(&delivered), "{piece}");
            assert_eq!(code, Code::InvalidArgument);
        }
        let too_many = [good.clone(), message(&[0x32, 0].repeat(1 << 17))].concat();
        let (delivered, code, _) = send(&budget, "Batch", &too_many, too_many.len()).await;
        assert_eq!((delivered, code), (good.len(), Code::InvalidArgument));
    }

    #[tokio::test]
    async fn a_message_counts_with_its_items_until_its_call_is_answered() {
        let budget = ReceiveBudget::new(100 * KIB);
        let put = message(&[0; 40 * KIB]);
        let put_code = async || send(&budget, "Put", &put, KIB).await.1;
        let (.., unanswered) = send(&budget, "Txn", &message(&[0x12, 0].repeat(500)), KIB).await;
        assert_eq!(put_code().await, Code::ResourceExhausted);
        drop(unanswered);
        assert_eq!(put_code().await, Code::Ok);

        let batch = message(&[0x32, 0].repeat(500));
        let (.., _complete) = send(&budget, "Batch", &batch, 100).await;
        assert_eq!(put_code().await, Code::Ok);
        let (.., _partial) = send(&budget, "Batch", &batch[..1000], 100).await;
        assert_eq!(put_code().await, Code::ResourceExhausted);
    }
}
