//! Serves a [framed](super::super::frames) connection in one task.

use super::super::HANDSHAKE_TIMEOUT;
use super::super::frames::{CLOSING_ID, Frames, Io};
use super::{PeerService, Requests};
use bytes::BytesMut;
use futures::{FutureExt, StreamExt};
use rdb_proto::raft::{PeerResponse, peer_response::Body};
use rdb_runtime::error::Error;
use rdb_runtime::permits::Permit;
use rdb_types::Reason;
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

/// Only frees the resources of a dead caller. A store detects a dead peer on the connections that it has opened.
const MAX_SILENCE: Duration = Duration::from_secs(60);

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
                let opened =
                    timeout(2 * HANDSHAKE_TIMEOUT, self.open_frames(io, input, &admitted.0));
                match self
                    .closed
                    .run_until_cancelled(opened)
                    .await
                    .transpose()?
                    .transpose()?
                    .flatten()
                {
                    Some((frames, requests)) => self.serve(frames, requests).await,
                    None => Ok(()),
                }
            };
            if let Err(error) = served.await {
                tracing::debug!(%error, "a store's connection has ended");
            }
        }
    }

    /// Returns `None` if the caller is not served.
    async fn open_frames(
        &self,
        io: Box<dyn Io>,
        input: BytesMut,
        permit: &Permit,
    ) -> io::Result<Option<(Frames, Requests)>> {
        let certificate_store_id = match self.certificate_of(permit) {
            Ok(id) => id,
            Err(error) => {
                let frames = Frames::open(io, input, None::<&()>).await?;
                return frames.close_with(&closing(&error)).await.map(|()| None);
            }
        };
        let hello = async {
            let mut frames = Frames::open(io, input, None::<&()>).await?;
            let first = poll_fn(|context| frames.poll_message(context)).await?;
            io::Result::Ok((frames, first))
        };
        let (mut frames, first) = timeout(HANDSHAKE_TIMEOUT, hello).await??;
        let greeted = self.greet(first, certificate_store_id, permit).await;
        let (reply, requests) = greeted.ok_or(io::ErrorKind::InvalidData)?;
        frames.queue(&reply);
        poll_fn(|context| frames.poll_flush(context)).await?;
        frames.limit(self.max_bytes());
        Ok(requests.map(|requests| (frames, requests)))
    }

    /// Serves an accepted connection. If this store ends it, it tells the caller why.
    async fn serve(&self, mut frames: Frames, requests: Requests) -> io::Result<()> {
        match self.closed.run_until_cancelled(exchange(&mut frames, requests)).await {
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "rejected a message from a store: check that all stores have the same max_request");
                let last = closing(&Error::invalid("request", error.to_string()));
                timeout(HANDSHAKE_TIMEOUT, frames.close_with(&last)).await?
            }
            Some(ended) => ended,
            // A shutdown does not wait for the caller to read.
            None => {
                frames
                    .queue(&closing(&Error::new(Reason::NotReady, "that store is shutting down")));
                poll_fn(|context| frames.poll_flush(context)).now_or_never().unwrap_or(Ok(()))
            }
        }
    }
}

fn closing(reason: &Error) -> PeerResponse {
    PeerResponse { id: CLOSING_ID, body: Some(Body::Error(reason.to_wire())) }
}

async fn exchange(frames: &mut Frames, mut requests: Requests) -> io::Result<()> {
    let (mut silence, mut sent_at) = (pin!(sleep(MAX_SILENCE)), Instant::now());
    let mut next_keepalive = pin!(sleep(KEEPALIVE_AFTER));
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
                silence.as_mut().reset(now + MAX_SILENCE);
                if frames.is_flushed() && now - sent_at >= KEEPALIVE_AFTER {
                    frames.queue(&());
                }
            }
            // The caller's keepalives are not read meanwhile, and it must not take a busy store for a dead one.
            while requests.is_full() && next_keepalive.as_mut().poll(context).is_ready() {
                next_keepalive.as_mut().reset(now + KEEPALIVE_AFTER);
                if frames.is_flushed() {
                    silence.as_mut().reset(now + MAX_SILENCE);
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
