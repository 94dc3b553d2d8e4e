//! Charges response bodies to their connection, and disposes of request bodies that are not wanted.

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures::StreamExt;
use http_body::{Body as _, Frame, SizeHint};
use rdb_request::client_buffers::{Account, SMALL_BYTES};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::{Instant, timeout_at};

/// Charges each large piece of a response until it is written to the socket.
pub(crate) fn charged(body: Body, account: Arc<Account>) -> Body {
    match body.size_hint().upper() {
        Some(bytes) if bytes <= SMALL_BYTES as u64 => body,
        _ => Body::new(ChargedBody { body, account }),
    }
}

struct ChargedBody {
    body: Body,
    account: Arc<Account>,
}

impl http_body::Body for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|bytes| self.account.attach(bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Whether the client sends its body only after `100 Continue`, which reading the body triggers.
pub(crate) fn awaits_continue(headers: &HeaderMap) -> bool {
    headers.contains_key(header::EXPECT)
}

/// Reads and drops the body of a rejected request in the background, until `deadline`.
///
/// Many clients send the whole body before they read. Closing the connection would hide the response from them.
pub(crate) fn discard(body: Body, deadline: Instant) {
    if !body.is_end_stream() {
        let mut pieces = body.into_data_stream();
        let read_all = async move { while let Some(Ok(_)) = pieces.next().await {} };
        tokio::spawn(timeout_at(deadline, read_all));
    }
}
