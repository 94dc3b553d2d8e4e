//! Shows the requests of the production transport to the taps, and plants the bug of that transport.

use super::{Bug, Bugs};
use crate::network::Network;
use crate::network::{Answer, Envelope};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_raft::transport::{Lane, SharedTransport, Transport, TransportError};
use rdb_types::{RegionId, StoreId};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Wraps a store's transport to feed the taps and inject the selected bug.
pub(crate) struct ObservedTransport {
    me: StoreId,
    inner: SharedTransport,
    network: Network,
    bug: Option<Bug>,
    /// A response that waits to be swapped with another of the same type.
    held: Arc<Mutex<Option<Held>>>,
}

struct Held {
    answer: peer_response::Body,
    owner: oneshot::Sender<peer_response::Body>,
}

impl ObservedTransport {
    /// Wraps the transport of store `me`.
    pub(crate) fn new(
        me: StoreId,
        inner: SharedTransport,
        network: Network,
        bugs: &Bugs,
    ) -> Arc<ObservedTransport> {
        Arc::new(ObservedTransport { me, inner, network, bug: bugs.bug, held: Arc::default() })
    }
}

impl Transport for ObservedTransport {
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        body: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Answer> {
        let mut envelope = Envelope { from: self.me, to, lane, region, body };
        self.network.show(&mut envelope);
        let call = self.inner.call(to, lane, region, envelope.body, timeout);
        // Affect only forwarded writes, whose responses reach clients.
        if self.bug != Some(Bug::AnswerToWrongCall) || lane != Lane::Forward {
            return call;
        }
        let held = self.held.clone();
        async move { exchange(&held, call.await?).await }.boxed()
    }
}

/// Swaps a response with another of the same type, if one arrives soon.
async fn exchange(
    held: &Mutex<Option<Held>>,
    answer: peer_response::Body,
) -> Result<peer_response::Body, TransportError> {
    let waiting = {
        let mut held = held.lock();
        match held.take() {
            Some(other)
                if !other.owner.is_closed()
                    && discriminant(&other.answer) == discriminant(&answer) =>
            {
                // The owner may just have timed out, in which case this response is lost.
                let _ = other.owner.send(answer);
                return Ok(other.answer);
            }
            _ => {
                let (owner, waiting) = oneshot::channel();
                let kept = answer.clone();
                *held = Some(Held { answer: kept, owner });
                waiting
            }
        }
    };
    let other = tokio::time::timeout(Duration::from_millis(30), waiting).await;
    Ok(other.ok().and_then(Result::ok).unwrap_or(answer))
}
