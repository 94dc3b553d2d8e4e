//! A watch channel that wakes receivers in the order in which they started waiting.
//!
//! tokio's watch channel randomizes the order with its own RNG, which would make simulations
//! irreproducible.
//!
//! A waiting receiver wakes on any change after the last value it saw, and when the last sender is
//! dropped.

use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Every sender was dropped.
#[derive(Debug)]
pub struct Closed;

/// The sending half of the channel.
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving half, which reads the value and waits for changes.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The version that was seen last.
    seen: u64,
}

/// A borrow of the current value. It blocks updates, so hold it only briefly.
pub type Ref<'a, T> = MappedRwLockReadGuard<'a, T>;

struct Shared<T> {
    value: RwLock<T>,
    turn: Mutex<Turn>,
}

struct Turn {
    /// Incremented after the value changes, so a reader of a version sees that value or a newer one.
    version: u64,
    senders: usize,
    receivers: usize,
    next_ticket: u64,
    waiting: BTreeMap<u64, Waker>,
}

/// A channel that holds `value`.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared {
        value: RwLock::new(value),
        turn: Mutex::new(Turn {
            version: 0,
            senders: 1,
            receivers: 1,
            next_ticket: 0,
            waiting: BTreeMap::new(),
        }),
    });
    let receiver = Receiver { shared: shared.clone(), seen: 0 };
    (Sender(shared), receiver)
}

impl<T> Shared<T> {
    fn borrow(&self) -> Ref<'_, T> {
        RwLockReadGuard::map(self.value.read(), |value| value)
    }

    /// Wakes all waiters after releasing the lock, because a waker may run arbitrary code.
    fn wake(mut turn: parking_lot::MutexGuard<'_, Turn>) {
        let waiting = std::mem::take(&mut turn.waiting);
        drop(turn);
        for waker in waiting.into_values() {
            waker.wake();
        }
    }

    fn changed(&self) {
        let mut turn = self.turn.lock();
        turn.version += 1;
        Self::wake(turn);
    }
}

impl<T> Sender<T> {
    /// Replaces the value. Returns it as the error if there is no receiver.
    pub fn send(&self, value: T) -> Result<(), T> {
        if self.0.turn.lock().receivers == 0 {
            return Err(value);
        }
        *self.0.value.write() = value;
        self.0.changed();
        Ok(())
    }

    /// Modifies the value in place. Wakes the receivers only if `modify` returns true.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let modified = modify(&mut self.0.value.write());
        if modified {
            self.0.changed();
        }
        modified
    }

    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.0.borrow()
    }

    /// Whether any receiver exists.
    pub fn has_receivers(&self) -> bool {
        self.0.turn.lock().receivers > 0
    }

    /// Creates a receiver that has already seen the current value.
    pub fn subscribe(&self) -> Receiver<T> {
        let seen = {
            let mut turn = self.0.turn.lock();
            turn.receivers += 1;
            turn.version
        };
        Receiver { shared: self.0.clone(), seen }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.turn.lock().senders += 1;
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut turn = self.0.turn.lock();
        turn.senders -= 1;
        if turn.senders == 0 {
            Shared::<T>::wake(turn);
        }
    }
}

impl<T> Receiver<T> {
    /// Waits for a value that this receiver has not seen.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        let shared = self.shared.clone();
        let mut ticket = Ticket { shared: &shared, number: None };
        poll_fn(|cx| self.poll_changed(cx, &mut ticket)).await
    }

    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.shared.borrow()
    }

    /// The current value, which is marked as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = self.shared.turn.lock().version;
        self.shared.borrow()
    }

    fn poll_changed(
        &mut self,
        cx: &mut Context<'_>,
        ticket: &mut Ticket<'_, T>,
    ) -> Poll<Result<(), Closed>> {
        let mut turn = self.shared.turn.lock();
        if turn.version != self.seen {
            self.seen = turn.version;
            return Poll::Ready(Ok(()));
        }
        if turn.senders == 0 {
            return Poll::Ready(Err(Closed));
        }
        let number = *ticket.number.get_or_insert_with(|| {
            turn.next_ticket += 1;
            turn.next_ticket
        });
        turn.waiting.insert(number, cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.turn.lock().receivers += 1;
        Receiver { shared: self.shared.clone(), seen: self.seen }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.turn.lock().receivers -= 1;
    }
}

/// A waiter's position in the queue. It is removed when the wait ends, for any reason.
struct Ticket<'a, T> {
    shared: &'a Shared<T>,
    number: Option<u64>,
}

impl<T> Drop for Ticket<'_, T> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.shared.turn.lock().waiting.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn waiters_wake_in_order() {
        let (sender, _receiver) = channel(0);
        let order = Arc::new(Mutex::new(Vec::new()));
        let waiting = Arc::new(AtomicUsize::new(0));
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..100 {
            let (mut receiver, order) = (sender.subscribe(), order.clone());
            let waiting = waiting.clone();
            tasks.spawn(async move {
                waiting.fetch_add(1, Ordering::Relaxed);
                receiver.changed().await.unwrap();
                order.lock().push(number);
            });
        }
        while waiting.load(Ordering::Relaxed) < 100 {
            tokio::task::yield_now().await;
        }
        assert!(sender.send_if_modified(|value| std::mem::replace(value, 1) == 0));
        while tasks.join_next().await.is_some() {}
        assert_eq!(*order.lock(), (0..100).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn unseen_change_returns_immediately() {
        let (sender, mut receiver) = channel(0);
        sender.send(1).unwrap();
        receiver.changed().await.unwrap();
        assert_eq!(*receiver.borrow(), 1);
        sender.send(2).unwrap();
        assert_eq!(*receiver.borrow_and_update(), 2);
        drop(sender);
        assert!(receiver.changed().await.is_err());
    }

    #[tokio::test]
    async fn cancelled_wait_is_unregistered() {
        let (sender, mut receiver) = channel(0);
        {
            let mut wait = std::pin::pin!(receiver.changed());
            assert!(futures::poll!(wait.as_mut()).is_pending());
            assert_eq!(sender.0.turn.lock().waiting.len(), 1);
        }
        assert!(sender.0.turn.lock().waiting.is_empty());
    }

    #[test]
    fn send_without_receivers_returns_the_value() {
        let (sender, receiver) = channel(0);
        drop(receiver);
        assert_eq!(sender.send(1).unwrap_err(), 1);
        assert_eq!(*sender.borrow(), 0);
    }
}
