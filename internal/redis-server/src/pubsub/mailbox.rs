//! The messages that wait for one subscribed connection.
//!
//! All receivers of a message share one [`Frame`], which the hub counts once. A connection's account is charged only for
//! its references, or a large message to many subscribers would exhaust the client budget.

use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rdb_request::client_buffers::{Account, Charge};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;

/// A subscriber that is further behind than this is disconnected. Valkey's default is the same.
pub(super) const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// The capacity that an empty queue keeps.
const IDLE_FRAMES: usize = 64;

/// The keys that the receiver of a message must be allowed to read, whatever it has subscribed to.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) namespace: Arc<str>,
    pub(crate) prefix: Bytes,
    /// Whether the message is a keyspace event.
    pub(crate) is_event: bool,
}

/// An encoded message.
pub(crate) struct Frame {
    bytes: Bytes,
    guard: Option<Box<Guard>>,
    total_bytes: Arc<AtomicUsize>,
}

impl Frame {
    /// Counts the frame in `total_bytes` until it is dropped.
    pub(crate) fn new(
        bytes: Bytes,
        guard: Option<Guard>,
        total_bytes: &Arc<AtomicUsize>,
    ) -> Arc<Frame> {
        let frame = Frame { bytes, guard: guard.map(Box::new), total_bytes: total_bytes.clone() };
        total_bytes.fetch_add(frame.size(), Ordering::Relaxed);
        Arc::new(frame)
    }

    fn size(&self) -> usize {
        let guard = self.guard.as_ref().map_or(0, |it| size_of::<Guard>() + it.prefix.len());
        2 * size_of::<Frame>() + self.bytes.len() + guard
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.size(), Ordering::Relaxed);
    }
}

pub(crate) struct Mailbox {
    /// The id of the connection.
    pub(crate) id: u64,
    account: Arc<Account>,
    state: Mutex<State>,
    signals: Signals,
}

/// Every connection checks its mailbox of invalidations for each command, so these need no lock.
#[derive(Default)]
struct Signals {
    is_used: AtomicBool,
    has_arrived: AtomicBool,
    is_closed: AtomicBool,
    reader: AtomicWaker,
}

struct State {
    frames: VecDeque<Arc<Frame>>,
    /// The number of frames at the front that the connection is sending.
    taken: usize,
    bytes: usize,
    charge: Charge,
    is_disconnected: bool,
}

impl State {
    fn recharge(&mut self) {
        self.charge.resize(self.frames.capacity() * size_of::<Arc<Frame>>());
    }
}

impl Mailbox {
    pub(crate) fn new(id: u64, account: &Arc<Account>) -> Arc<Mailbox> {
        let (frames, charge) = (VecDeque::new(), account.charge(0));
        let state =
            Mutex::new(State { frames, taken: 0, bytes: 0, charge, is_disconnected: false });
        Arc::new(Mailbox { id, account: account.clone(), state, signals: Signals::default() })
    }

    /// Returns false if the frame does not fit.
    pub(crate) fn push(&self, frame: &Arc<Frame>) -> bool {
        let state = &mut *self.state.lock();
        if state.is_disconnected || state.bytes + frame.bytes.len() > MAX_BACKLOG_BYTES {
            return false;
        }
        if state.taken == state.frames.len() {
            self.signals.is_used.store(true, Ordering::Release);
            self.signals.has_arrived.store(true, Ordering::Release);
            self.signals.reader.wake();
        }
        state.bytes += frame.bytes.len();
        state.frames.push_back(frame.clone());
        state.recharge();
        true
    }

    /// Drops the messages and closes the connection. Returns false if that had been done.
    pub(crate) fn disconnect(&self) -> bool {
        let state = &mut *self.state.lock();
        (state.frames, state.taken, state.bytes) = Default::default();
        self.account.evict();
        !std::mem::replace(&mut state.is_disconnected, true)
    }

    /// Records that the connection takes no more messages. It may still be sending its last replies.
    pub(crate) fn close(&self) {
        self.signals.is_closed.store(true, Ordering::Relaxed);
    }

    /// Returns the mailbox, unless its connection has ended or is ending.
    pub(crate) fn if_open(mailbox: &Weak<Mailbox>) -> Option<Arc<Mailbox>> {
        mailbox.upgrade().filter(|it| !it.signals.is_closed.load(Ordering::Relaxed))
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.signals.is_used.load(Ordering::Acquire) || self.state.lock().frames.is_empty()
    }

    pub(super) fn backlog_bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Passes the next messages to `send`, until they reach `max_bytes`. They count as backlog until [`Mailbox::release`].
    pub(crate) fn take(&self, max_bytes: usize, send: impl FnMut(&Bytes)) {
        self.take_guarded(max_bytes, |_| false, send);
    }

    /// Like [`Mailbox::take`], and also passes the messages whose guard `is_allowed`.
    pub(crate) fn take_guarded(
        &self,
        max_bytes: usize,
        mut is_allowed: impl FnMut(&Guard) -> bool,
        mut send: impl FnMut(&Bytes),
    ) {
        let (state, mut bytes) = (&mut *self.state.lock(), 0);
        while let Some(frame) = state.frames.get(state.taken).filter(|_| bytes < max_bytes) {
            if frame.guard.as_deref().is_none_or(&mut is_allowed) {
                send(&frame.bytes);
                bytes += frame.bytes.len();
            }
            state.taken += 1;
        }
    }

    /// Records that the messages taken so far have been sent.
    pub(crate) fn release(&self) {
        let state = &mut *self.state.lock();
        let sent = state.frames.drain(..std::mem::take(&mut state.taken));
        state.bytes -= sent.map(|frame| frame.bytes.len()).sum::<usize>();
        if state.frames.is_empty() {
            state.frames.shrink_to(IDLE_FRAMES);
            state.recharge();
        }
    }

    /// Resolves once a message may have arrived since [`Mailbox::take`] last found none. Only one task may wait.
    pub(crate) async fn arrived(&self) {
        let Signals { has_arrived, reader, .. } = &self.signals;
        std::future::poll_fn(|context| {
            reader.register(context.waker());
            if has_arrived.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
