//! Serves a [framed](super::super::frames) connection in one task, under the rules of a gRPC stream.

use super::super::frames::{CLOSING_ID, Frames, Io};
use super::super::{HANDSHAKE_TIMEOUT, SERVER_KEEP_ALIVE};
use super::{PeerService, Requests};
use bytes::BytesMut;
use futures::StreamExt;
use rdb_proto::raft::{PeerResponse, peer_response::Body};
use rdb_runtime::error::Error;
use rdb_runtime::permits::Permit;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Any input is answered with a keepalive if nothing was sent for this long. That covers the caller's pings, and a large
/// request on a slow link, behind which they wait.
const KEEPALIVE_AFTER: Duration = Duration::from_millis(100);

/// Returns a connection's permit when its task ends or is aborted.
struct Admitted(Arc<Permit>);

impl Drop for Admitted {
    fn drop(&mut self) {
        self.0.give_back();
    }
}

impl PeerService {
    /// Serves a connection until it ends. `input` has been read from it already.
    pub(in super::super) fn serve_frames(
        self: Arc<Self>,
        io: Box<dyn Io>,
        input: BytesMut,
        permit: Arc<Permit>,
    ) -> impl Future<Output = ()> {
        let admitted = Admitted(permit);
        async move {
            let served = async {
                let opened = self.open_frames(io, input, &admitted.0);
                match timeout(2 * HANDSHAKE_TIMEOUT, opened).await?? {
                    (frames, Some(requests)) => serve(frames, requests).await,
                    (_, None) => Ok(()),
                }
            };
            if let Some(Err(error)) = self.closed.run_until_cancelled(served).await {
                tracing::debug!(%error, "a framed connection has ended");
            }
        }
    }

    async fn open_frames(
        &self,
        io: Box<dyn Io>,
        input: BytesMut,
        permit: &Permit,
    ) -> io::Result<(Frames, Option<Requests>)> {
        // The caller then tries gRPC, which tells it why.
        let certificate_store_id = self.certificate_of(Some(permit)).map_err(io::Error::other)?;
        let hello = async {
            let mut frames = Frames::open(io, input, None::<&()>).await?;
            let first = poll_fn(|context| frames.poll_message(context)).await?;
            io::Result::Ok((frames, first))
        };
        let (mut frames, first) = timeout(HANDSHAKE_TIMEOUT, hello).await??;
        let greeted = self.greet(first, certificate_store_id, Some(permit)).await;
        let (reply, requests) = greeted.ok_or(io::ErrorKind::InvalidData)?;
        frames.queue(&reply);
        poll_fn(|context| frames.poll_flush(context)).await?;
        frames.limit(self.max_bytes());
        Ok((frames, requests))
    }
}

/// Serves an accepted connection. If it rejects a message, it tells the caller why.
async fn serve(mut frames: Frames, requests: Requests) -> io::Result<()> {
    match exchange(&mut frames, requests).await {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(%error, "rejected a message from a store: check that all stores have the same max_request");
            let reason = Error::invalid("request", error.to_string()).to_wire();
            let last = PeerResponse { id: CLOSING_ID, body: Some(Body::Error(reason)) };
            timeout(HANDSHAKE_TIMEOUT, frames.close_with(&last)).await?
        }
        ended => ended,
    }
}

async fn exchange(frames: &mut Frames, mut requests: Requests) -> io::Result<()> {
    let (mut silence, mut sent_at) = (pin!(sleep(2 * SERVER_KEEP_ALIVE)), Instant::now());
    poll_fn(|context| {
        loop {
            while !frames.is_full()
                && !requests.is_full()
                && let Poll::Ready(request) = frames.poll_message(context)
            {
                requests.start(request?);
            }
            let (was_full, now) = (requests.is_full(), Instant::now());
            while !frames.is_full()
                && let Poll::Ready(Some(response)) = requests.running.poll_next_unpin(context)
            {
                response.iter().for_each(|response| frames.queue(response));
            }
            if frames.take_received() {
                silence.as_mut().reset(now + 2 * SERVER_KEEP_ALIVE);
                if frames.is_flushed() && now - sent_at >= KEEPALIVE_AFTER {
                    frames.queue(&());
                }
            }
            if silence.as_mut().poll(context).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            if !frames.is_flushed() {
                sent_at = now;
            }
            let may_have_more = frames.is_full() || (was_full && !requests.is_full());
            ready!(frames.poll_flush(context))?;
            if !may_have_more {
                return Poll::Pending;
            }
        }
    })
    .await
}
