//! Holds the rest of an answer until the store that forwarded the request asks for it.
//!
//! # Invariants
//!
//! - A message is produced only when it is asked for, or one earlier, so a slow reader holds little memory.
//! - A cursor is closed when its reader has been idle for its timeout, or its store has been silent for [`LOST_AFTER`].

use super::ForwardedService;
use super::draining::InFlight;
use crate::router::{MAX_SCAN_PARTS, scan_weight};
use bytes::Bytes;
use futures::stream::{self, BoxStream, Peekable};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use rand::RngExt;
use rdb_proto::raft::{ForwardReply, NextPiece};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

/// A page of a scan fits one piece.
const PIECE_BYTES: usize = 2 << 20;
/// The most scans and listings that other stores may have open here. Each can hold a few pages.
const MAX_SCANS: usize = 128;
/// The most watches that other stores may have open here. Each has a request in flight.
const MAX_WATCHES: usize = rdb_raft::transport::MAX_LONG_POLLS;
/// The idle timeout of a watch, which its store then resumes, and of a large message.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const LOST_AFTER: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The unsent part of an answer.
pub(super) struct Cursor {
    /// The rest of the current message.
    rest: Option<Bytes>,
    messages: Peekable<BoxStream<'static, Result<Bytes, Error>>>,
    idle_timeout: Duration,
    reads_ahead: bool,
    _permit: Option<OwnedSemaphorePermit>,
    _in_flight: Option<InFlight>,
}

pub(in crate::api) struct Cursors {
    state: Mutex<State>,
    scans: Arc<Semaphore>,
    watches: Arc<Semaphore>,
}

#[derive(Default)]
struct State {
    /// By owner and id, with their expiry. A cursor is taken out while it is read.
    open: BTreeMap<(StoreId, u64), (Instant, Option<Cursor>)>,
    has_sweeper: bool,
}

impl Default for Cursors {
    fn default() -> Cursors {
        Cursors {
            state: Mutex::default(),
            scans: Arc::new(Semaphore::new(MAX_SCANS * MAX_SCAN_PARTS as usize)),
            watches: Arc::new(Semaphore::new(MAX_WATCHES)),
        }
    }
}

impl Cursors {
    pub(super) fn scan<T: Message>(
        &self,
        pages: impl Stream<Item = Result<T, Error>> + Send + 'static,
        idle_timeout: Duration,
    ) -> Result<Cursor, Error> {
        self.part_of_scan(pages, idle_timeout, 1)
    }

    /// See [`crate::router::ScanSpec::parts`].
    pub(super) fn part_of_scan<T: Message>(
        &self,
        pages: impl Stream<Item = Result<T, Error>> + Send + 'static,
        idle_timeout: Duration,
        parts: u32,
    ) -> Result<Cursor, Error> {
        let permit = permit((&self.scans, scan_weight(parts)), MAX_SCANS, "scans")?;
        Ok(Cursor::of(pages, idle_timeout, Some(permit)))
    }

    pub(super) fn watch<T: Message>(
        &self,
        messages: impl Stream<Item = Result<T, Error>> + Send + 'static,
    ) -> Result<Cursor, Error> {
        let permit = permit((&self.watches, 1), MAX_WATCHES, "watches")?;
        Ok(Cursor::of(messages, IDLE_TIMEOUT, Some(permit)))
    }
}

fn permit(
    (permits, count): (&Arc<Semaphore>, u32),
    limit: usize,
    what: &str,
) -> Result<OwnedSemaphorePermit, Error> {
    permits.clone().try_acquire_many_owned(count).map_err(|_| {
        let text = format!("the replica already serves {limit} {what} for other stores; try again");
        Error::new(Reason::Overloaded, text).with("limit", limit).of_this_store()
    })
}

impl Cursor {
    fn of<T: Message>(
        messages: impl Stream<Item = Result<T, Error>> + Send + 'static,
        idle_timeout: Duration,
        _permit: Option<OwnedSemaphorePermit>,
    ) -> Cursor {
        let messages = messages.map_ok(|message| Bytes::from(message.encode_to_vec()));
        Cursor {
            rest: None,
            messages: messages.fuse().boxed().peekable(),
            idle_timeout,
            _permit,
            _in_flight: None,
            reads_ahead: true,
        }
    }

    pub(super) fn only(message: impl Message) -> Cursor {
        let rest = Some(message.encode_to_vec().into());
        Cursor { rest, ..Cursor::of(stream::empty::<Result<(), Error>>(), IDLE_TIMEOUT, None) }
    }

    /// Without reading ahead, the reader needs one more round trip to find the end.
    pub(super) fn reading_ahead(self, reads_ahead: bool) -> Cursor {
        Cursor { reads_ahead, ..self }
    }

    /// Keeps a request in flight until its answer has been read.
    pub(super) fn counted_as(self, in_flight: Option<InFlight>) -> Cursor {
        Cursor { _in_flight: in_flight, ..self }
    }

    /// Returns the next piece, and whether another may follow.
    async fn next(&mut self) -> (ForwardReply, bool) {
        let message = match self.rest.take() {
            Some(rest) => Ok(Some(rest)),
            None => self.messages.try_next().await,
        };
        let mut piece = match message {
            Ok(Some(message)) => message,
            end => {
                let error = end.err().map(|error| error.to_wire());
                return (ForwardReply { error, ..ForwardReply::default() }, false);
            }
        };
        self.rest = (piece.len() > PIECE_BYTES).then(|| piece.split_off(PIECE_BYTES));
        let is_partial = self.rest.is_some();
        // This saves a short scan the round trip that would only find its end.
        let mut has_ended =
            || matches!(Pin::new(&mut self.messages).peek().now_or_never(), Some(None));
        let has_more = is_partial || !self.reads_ahead || !has_ended();
        (ForwardReply { piece: Some(piece), is_partial, ..ForwardReply::default() }, has_more)
    }
}

impl ForwardedService {
    /// Returns the first piece of an answer, and keeps the rest.
    pub(super) async fn first_piece(
        self: &Arc<Self>,
        owner: StoreId,
        mut cursor: Cursor,
    ) -> ForwardReply {
        let (reply, has_more) = cursor.next().await;
        if !has_more {
            return reply;
        }
        // Random, so that a reader does not find another's cursor after this store has restarted.
        let id = tasks::random().random_range(1..=u64::MAX);
        let state = &mut *self.cursors.state.lock();
        state.open.insert((owner, id), (Instant::now() + cursor.idle_timeout, Some(cursor)));
        if !std::mem::replace(&mut state.has_sweeper, true) {
            self.regions.context().tasks.spawn(self.clone().sweep_cursors());
        }
        ForwardReply { cursor: id, ..reply }
    }

    pub(super) async fn next_piece(
        &self,
        owner: StoreId,
        request: NextPiece,
    ) -> Result<ForwardReply, Error> {
        let (state, key) = (&self.cursors.state, (owner, request.cursor));
        // The id changes with each piece, so that a repeated request cannot skip one.
        let id = request.cursor.wrapping_add(1).max(1);
        if request.close {
            // The reader may have left before it got the last piece.
            let open = &mut state.lock().open;
            open.remove(&key);
            open.remove(&(owner, id));
            return Ok(ForwardReply::default());
        }
        let cursor = state.lock().open.get_mut(&key).and_then(|(expiry, cursor)| {
            *expiry = Instant::now() + cursor.as_ref()?.idle_timeout.max(IDLE_TIMEOUT);
            cursor.take_if(|_| !request.keep_open)
        });
        if request.keep_open {
            return Ok(ForwardReply::default());
        }
        let expired = || Error::new(Reason::NotReady, "its cursor has expired");
        let mut cursor = cursor.ok_or_else(expired)?;
        let (reply, has_more) = cursor.next().await;
        let open = &mut state.lock().open;
        // It may have been closed meanwhile.
        if open.remove(&key).is_some() && has_more {
            open.insert((owner, id), (Instant::now() + cursor.idle_timeout, Some(cursor)));
        }
        Ok(ForwardReply { cursor: if has_more { id } else { 0 }, ..reply })
    }

    /// Runs while any cursor is open.
    async fn sweep_cursors(self: Arc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let (state, now) = (&mut *self.cursors.state.lock(), Instant::now());
            let is_lost =
                |store| self.stores.contact_age(store).is_none_or(|age| age >= LOST_AFTER);
            state.open.retain(|(owner, _), (expiry, _)| now < *expiry && !is_lost(*owner));
            if state.open.is_empty() {
                return state.has_sweeper = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_message_is_divided_and_the_last_piece_says_so() {
        let messages = [Bytes::from(vec![7; PIECE_BYTES]), Bytes::from_static(b"last")];
        let encoded = messages.each_ref().map(Message::encode_to_vec).concat();
        let mut cursor = Cursor::of(stream::iter(messages.map(Ok)), IDLE_TIMEOUT, None);
        let mut received = Vec::new();
        for expected in [(true, true), (false, true), (false, false)] {
            let (reply, has_more) = cursor.next().await;
            assert_eq!((reply.is_partial, has_more), expected);
            received.extend(reply.piece.unwrap());
        }
        assert!(received == encoded);
    }
}
