//! Reads a replica's answer to a forwarded request, which is a message or a stream of them, piece by piece.
//!
//! Invariant: a piece is asked for only once, so a stream that has lost one fails instead of skipping it.

use super::affinity::Affinity;
use crate::region::Regions;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{ForwardReply, NextPiece, forward, peer_request, peer_response};
use rdb_raft::transport::{Lane, TransportError};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, RegionId, StoreId};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Reading a page or waiting for a watch's progress takes much less.
const PIECE_TIMEOUT: Duration = Duration::from_secs(20);
/// Well below the default [`crate::router::PageTimeout`].
const KEEP_OPEN_INTERVAL: Duration = Duration::from_secs(8);

/// A replica's answer. Dropping it closes the cursor on that store.
pub(crate) struct Answer {
    regions: Regions,
    affinity: Arc<Affinity>,
    store: StoreId,
    lane: Lane,
    first: Option<ForwardReply>,
    cursor: u64,
    /// Shares the cursor with the task of [`Answer::kept_open`].
    kept: Option<Arc<AtomicU64>>,
    /// Set if a call of [`Answer::next`] failed or was cancelled.
    is_broken: bool,
}

/// Extracts the reply to a `Forward` or a `NextPiece`.
pub(super) fn reply_of(response: peer_response::Body) -> Result<ForwardReply, TransportError> {
    match response {
        peer_response::Body::Forward(reply) => Ok(reply),
        _ => Err(TransportError::Refused(interrupted("it was of another kind"))),
    }
}

fn interrupted(why: impl std::fmt::Display) -> Error {
    Error::new(Reason::NotReady, format!("the replica's answer was interrupted: {why}"))
}

impl Answer {
    pub(super) fn new(
        regions: Regions,
        affinity: Arc<Affinity>,
        store: StoreId,
        lane: Lane,
        first: ForwardReply,
    ) -> Answer {
        let cursor = first.cursor;
        Answer {
            regions,
            store,
            lane,
            first: Some(first),
            cursor,
            kept: None,
            is_broken: false,
            affinity,
        }
    }

    /// Keeps the cursor from expiring until the answer is dropped.
    pub(crate) fn kept_open(mut self) -> Answer {
        if self.cursor == 0 {
            return self;
        }
        let kept = Arc::downgrade(self.kept.insert(Arc::new(self.cursor.into())));
        let (regions, store, lane) = (self.regions.clone(), self.store, self.lane);
        self.regions.context().tasks.spawn(async move {
            loop {
                tokio::time::sleep(KEEP_OPEN_INTERVAL).await;
                let Some(cursor @ 1..) = kept.upgrade().map(|it| it.load(Ordering::Relaxed)) else {
                    return;
                };
                let request = peer_request::Body::NextPiece(NextPiece {
                    cursor,
                    keep_open: true,
                    close: false,
                });
                let _ = regions.call(store, lane, RegionId(0), request, KEEP_OPEN_INTERVAL).await;
            }
        });
        self
    }

    /// Whether the answer to a batch of writes has a final result for each. A write that has timed out on the replica may
    /// still be applied there. An answer in several pieces counts as undecided.
    pub(super) fn decides_all_writes(&self) -> bool {
        let whole = self.first.as_ref().filter(|reply| !reply.is_partial);
        let message = whole.and_then(|reply| forward::Results::decode(reply.piece.clone()?).ok());
        message.is_some_and(|message| {
            let mut errors = message.results.into_iter().filter_map(|result| result.error);
            errors.all(|error| !Error::from_wire(error).is_unknown())
        })
    }

    /// The only message. After an error, the request may have been applied.
    pub(crate) async fn only<T: Message + Default>(self) -> Result<T, Error> {
        T::decode(self.only_encoded().await?)
            .map_err(|it| interrupted(it).outcome(Outcome::Unknown))
    }

    pub(crate) async fn only_encoded(mut self) -> Result<Bytes, Error> {
        let message = self.next_encoded().await.transpose();
        let message = message.unwrap_or_else(|| Err(interrupted("it was empty")));
        message.map_err(|error| error.outcome(Outcome::Unknown))
    }

    /// The next message, or `None` after the last.
    pub(crate) async fn next<T: Message + Default>(&mut self) -> Result<Option<T>, Error> {
        self.next_encoded()
            .await?
            .map(|message| T::decode(message).map_err(interrupted))
            .transpose()
    }

    async fn next_encoded(&mut self) -> Result<Option<Bytes>, Error> {
        if std::mem::replace(&mut self.is_broken, true) {
            return Err(interrupted("a piece was lost"));
        }
        let mut start = Vec::new();
        let message = loop {
            let reply = self.next_reply().await?;
            if let Some(error) = reply.error.map(Error::from_wire) {
                if error.reason == Reason::Corruption {
                    self.affinity.state.lock().corrupt = Some(self.store);
                }
                return Err(error);
            }
            match reply.piece {
                Some(piece) if reply.is_partial => start.push(piece),
                Some(piece) if !start.is_empty() => {
                    start.push(piece);
                    break Some(Bytes::from(start.concat()));
                }
                piece => break piece,
            }
        };
        self.is_broken = false;
        Ok(message)
    }

    async fn next_reply(&mut self) -> Result<ForwardReply, Error> {
        if self.first.is_some() || self.cursor == 0 {
            return Ok(self.first.take().unwrap_or_default());
        }
        let request = peer_request::Body::NextPiece(NextPiece {
            cursor: self.cursor,
            ..NextPiece::default()
        });
        let response =
            self.regions.call(self.store, self.lane, RegionId(0), request, PIECE_TIMEOUT);
        let reply = response.await.and_then(reply_of).map_err(interrupted)?;
        self.cursor = reply.cursor;
        if let Some(kept) = &self.kept {
            kept.store(reply.cursor, Ordering::Relaxed);
        }
        Ok(reply)
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if self.cursor == 0 || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (regions, store, lane) = (self.regions.clone(), self.store, self.lane);
        let request = peer_request::Body::NextPiece(NextPiece {
            cursor: self.cursor,
            close: true,
            keep_open: false,
        });
        self.regions.context().tasks.spawn(async move {
            // If this fails, the cursor expires.
            let _ = regions.call(store, lane, RegionId(0), request, PIECE_TIMEOUT).await;
        });
    }
}
