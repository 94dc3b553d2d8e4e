//! Lets a `PUBLISH` wait for the subscriptions that reached this store before it.
//!
//! Some clients send `SUBSCRIBE`, and publish on another connection without waiting for the reply. Redis reads its sockets in
//! order, but the tasks of two connections run in any order. A connection therefore holds a *ticket* while it may have input that
//! it has not looked at: from its wake-up or its last reply, until it finds no input or knows that its commands subscribe to
//! nothing. A publisher waits for the tickets that were taken before it. A socket can have input before its task is woken, so the
//! publisher also waits for the runtime to deliver the events of such sockets, and then for their tickets.
//!
//! Invariant: no ticket is held across a wait for a socket, a disk or another store, except for a login.

use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use rdb_redis::parse::Args;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

/// The longest wait for tickets.
const TIMEOUT: Duration = Duration::from_millis(100);

/// The tickets that were taken between two publishers. Dropping the last ends it.
#[derive(Default)]
struct Generation {
    /// Keeps the next from ending first, and wakes the publisher when it is dropped.
    successor: OnceLock<(Arc<Generation>, oneshot::Sender<()>)>,
}

impl Drop for Generation {
    /// Avoids a recursion as deep as the number of waiting publishers.
    fn drop(&mut self) {
        let mut next = self.successor.take();
        while let Some(mut ended) = next.and_then(|(it, _)| Arc::into_inner(it)) {
            next = ended.successor.take();
        }
    }
}

/// The tickets of a store's connections.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<RwLock<Arc<Generation>>>, Arc<OnceLock<Marker>>);

/// A pipe. The runtime delivers events in order, so once a byte has passed through it, every socket that had input before has
/// woken its task.
struct Marker {
    ends: tokio::sync::Mutex<(pipe::Sender, pipe::Receiver)>,
    /// The number of bytes sent.
    sent: AtomicU64,
}

impl Marker {
    /// Publishers that wait together share a byte.
    async fn pass(&self) -> std::io::Result<()> {
        let before = self.sent.load(Ordering::SeqCst);
        let (sender, receiver) = &mut *self.ends.lock().await;
        if self.sent.load(Ordering::SeqCst) == before {
            self.sent.store(before + 1, Ordering::SeqCst);
            sender.write_all(&[0]).await?;
            // This also takes the byte of a publisher that gave up.
            let _count = receiver.read(&mut [0; 64]).await?;
        }
        Ok(())
    }
}

impl Arrivals {
    /// Notes that connections have real sockets.
    pub(super) fn watch_sockets(&self) {
        if self.1.get().is_none()
            && let Ok(ends) = pipe::pipe()
        {
            self.1.get_or_init(|| Marker { ends: ends.into(), sent: 0.into() });
        }
    }

    /// Waits until the connections have looked at the input that they have now.
    pub(super) async fn settle(&self) {
        // The kernel holds a socket's input back while a reply is being written to it.
        self.await_tickets().await;
        if let Some(marker) = self.1.get() {
            let _ = marker.pass().await; // it only orders the commands better
            self.await_tickets().await;
        }
    }

    /// Waits until the tickets that exist now have been given back.
    async fn await_tickets(&self) {
        if Arc::strong_count(&self.0.read()) == 1 {
            return;
        }
        let (next, (sender, ended)) = (Arc::<Generation>::default(), oneshot::channel());
        std::mem::replace(&mut *self.0.write(), next.clone())
            .successor
            .get_or_init(|| (next, sender));
        let _ = tokio::time::timeout(TIMEOUT, ended).await; // nothing is ever sent
    }
}

enum State {
    /// The connection runs a command, or does not read.
    Busy,
    /// It waits for input.
    Reading,
    Holding(#[expect(dead_code, reason = "dropping it gives it back")] Arc<Generation>),
}

/// The ticket of one connection.
pub(super) struct Arrival {
    all: Arrivals,
    state: Mutex<State>,
    task: AtomicWaker,
}

impl Wake for Arrival {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        if matches!(*state, State::Reading) {
            *state = self.ticket();
        }
        drop(state);
        self.task.wake();
    }
}

impl Arrival {
    pub(super) fn new(all: &Arrivals) -> Arc<Arrival> {
        Arc::new(Arrival {
            all: all.clone(),
            state: Mutex::new(State::Busy),
            task: AtomicWaker::new(),
        })
    }

    fn ticket(&self) -> State {
        State::Holding(self.all.0.read().clone())
    }

    /// Takes a ticket, before a reply lets the client send more.
    pub(super) fn hold(&self) {
        let mut state = self.state.lock();
        if !matches!(*state, State::Holding(_)) {
            *state = self.ticket();
        }
    }

    pub(super) fn release(&self) {
        *self.state.lock() = State::Busy;
    }

    /// Keeps the ticket only if these commands subscribe, at most after a handshake.
    pub(super) fn release_unless_subscribing<'a>(&self, commands: impl Iterator<Item = &'a Args>) {
        let is = |args: &Args, names: &[&str]| {
            names.iter().any(|it| args[0].eq_ignore_ascii_case(it.as_bytes()))
        };
        let is_handshake = |args: &Args| is(args, &["auth", "client", "hello", "select"]);
        let first = commands.take(8).find(|it| !is_handshake(it));
        if !first.is_some_and(|it| is(it, &["subscribe", "psubscribe", "ssubscribe"])) {
            self.release();
        }
    }

    /// Polls a read. If it must wait, the ticket is given back, and its wake-up takes another.
    pub(super) fn poll_read<T>(
        self: &Arc<Self>,
        context: &Context<'_>,
        read: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        self.task.register(context.waker());
        let held = std::mem::replace(&mut *self.state.lock(), State::Reading);
        let polled = read(&mut Context::from_waker(&Waker::from(self.clone())));
        if polled.is_ready() {
            *self.state.lock() = if let State::Holding(_) = held { held } else { self.ticket() };
        }
        polled
    }
}

/// Gives back the ticket of a connection that ends. Its socket may still hold the waker.
pub(super) struct Leaving(pub(super) Arc<Arrival>);

impl Drop for Leaving {
    fn drop(&mut self) {
        self.0.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn a_publisher_waits_for_the_connections_that_were_woken_before_it_and_for_no_others() {
        let all = Arrivals::default();
        let [early, late] = [(); 2].map(|()| Arrival::new(&all));
        let park = |it: &Arc<Arrival>| {
            let mut waker = None;
            let read = |context: &mut Context<'_>| {
                (waker = Some(context.waker().clone()), Poll::<()>::Pending).1
            };
            assert!(it.poll_read(&Context::from_waker(Waker::noop()), read).is_pending());
            waker.unwrap()
        };
        let (wake_early, wake_late) = (park(&early), park(&late));
        assert!(all.settle().now_or_never().is_some());

        wake_early.wake();
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(all.settle()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        wake_late.wake();
        let commands = ["HELLO", "SUBSCRIBE"].map(|name| vec![name.into()]);
        early.release_unless_subscribing(commands.iter());
        assert!((&mut second).now_or_never().is_none());
        early.release();
        assert!(first.now_or_never().is_some() && second.now_or_never().is_some());
    }
}
