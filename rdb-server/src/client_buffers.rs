//! Bounds the memory that a store buffers for its gRPC clients: unread requests, unsent responses
//! and the state of open calls.
//!
//! Each connection has an [`Account`], and each buffer holds a [`Charge`] on it. Three rules apply,
//! in order of severity:
//!
//! 1. A large read response is admitted only if its connection holds less than is still free. One
//!    connection therefore gets at most half of the budget.
//! 2. When the budget is almost used, the largest connections are closed if they are stalled.
//! 3. At twice the budget, the largest connections are closed in any case. This bounds what cannot
//!    be rejected, such as the results of writes.
//!
//! Invariant: the store's total is the sum of all live charges.

use parking_lot::Mutex;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The budget of one store.
pub(crate) const CLIENT_BUFFER_BYTES: usize = 256 << 20;
/// A response up to this size is always admitted, and a connection that holds no more is never closed.
const SMALL_BYTES: usize = 16 << 10;
/// A connection is stalled if it has not drained as much as it holds in this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two searches for stalled connections. A search visits every account.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The same at twice the budget, where memory grows until the next search.
const URGENT_SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// The accounts of all connections to one store.
#[derive(Debug)]
pub(crate) struct ClientBuffers {
    budget: usize,
    total: AtomicUsize,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    accounts: BTreeMap<u64, Weak<Account>>,
    next_id: u64,
    searched: Option<Instant>,
}

impl ClientBuffers {
    pub(crate) fn new(budget: usize) -> Arc<ClientBuffers> {
        Arc::new(ClientBuffers {
            budget,
            total: AtomicUsize::new(0),
            registry: Mutex::default(),
        })
    }

    /// Opens the account of a new connection.
    pub(crate) fn open(self: &Arc<Self>) -> Arc<Account> {
        let mut registry = self.registry.lock();
        registry.next_id += 1;
        let account = Arc::new(Account {
            buffers: self.clone(),
            id: registry.next_id,
            usage: Mutex::default(),
            evicted: CancellationToken::new(),
        });
        registry
            .accounts
            .insert(account.id, Arc::downgrade(&account));
        account
    }

    /// Closes the largest connections until the rest hold three quarters of the budget, but spares
    /// those that are not stalled as long as the total is below twice the budget.
    fn evict(&self) {
        let now = Instant::now();
        let interval = match self.total.load(Ordering::Relaxed) >= self.budget * 2 {
            true => URGENT_SEARCH_INTERVAL,
            false => SEARCH_INTERVAL,
        };
        let accounts: Vec<Arc<Account>> = {
            let mut registry = self.registry.lock();
            if registry.searched.is_some_and(|at| now < at + interval) {
                return;
            }
            registry.searched = Some(now);
            registry
                .accounts
                .values()
                .filter_map(Weak::upgrade)
                .collect()
        };
        let open = accounts
            .iter()
            .filter(|account| !account.evicted.is_cancelled());
        let mut open: Vec<_> = open
            .map(|account| (*account.usage.lock(), account))
            .collect();
        open.sort_by_key(|(usage, _)| Reverse(usage.held));
        let total: usize = open.iter().map(|(usage, _)| usage.held).sum();
        let (mut rest, mut closed) = (total, 0);
        for (usage, account) in open {
            let Some(since) = usage.since.filter(|_| rest > self.budget / 4 * 3) else {
                break;
            };
            rest -= usage.held;
            if total >= self.budget * 2 || now >= since + STALL_TIMEOUT {
                account.evicted.cancel();
                closed += 1;
            }
        }
        if closed > 0 {
            tracing::warn!(
                closed,
                buffered_bytes = total,
                limit = self.budget,
                "closing client connections that do not read their responses"
            );
        }
    }
}

/// What the store buffers for one connection.
#[derive(Debug)]
pub(crate) struct Account {
    buffers: Arc<ClientBuffers>,
    id: u64,
    usage: Mutex<Usage>,
    evicted: CancellationToken,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    held: usize,
    /// When the connection last made progress. `None` while it holds at most [`SMALL_BYTES`].
    since: Option<Instant>,
    /// Bytes released since then.
    drained: usize,
}

impl Account {
    /// Counts `bytes` until the charge is dropped.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge {
            account: self.clone(),
            bytes: 0,
        };
        charge.resize(bytes);
        charge
    }

    /// Decides whether a read response of this size may be buffered.
    pub(crate) fn admit(&self, bytes: usize) -> Result<(), Error> {
        let ClientBuffers { budget, total, .. } = &*self.buffers;
        if bytes <= SMALL_BYTES || self.usage.lock().held + total.load(Ordering::Relaxed) < *budget
        {
            return Ok(());
        }
        let text = "this store is buffering too many responses that clients have not read: retry \
                    later or on another store, with fewer large reads at a time";
        let error = Error::new(Reason::Overloaded, text).with("limit", budget);
        Err(error.of_this_store())
    }

    /// Resolves when the connection must be closed.
    pub(crate) fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.evicted.clone().cancelled_owned()
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.buffers.registry.lock().accounts.remove(&self.id);
    }
}

/// Buffered bytes, counted against an [`Account`] and its store.
#[derive(Debug)]
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    /// Changes the number of bytes. Growth can close connections, including this one.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }
        {
            let mut usage = self.account.usage.lock();
            usage.held = usage.held - before + bytes;
            usage.drained += before.saturating_sub(bytes);
            if usage.since.is_none() || usage.held <= SMALL_BYTES.max(usage.drained) {
                usage.since = (usage.held > SMALL_BYTES).then(Instant::now);
                usage.drained = 0;
            }
        }
        let buffers = &self.account.buffers;
        let Some(more) = bytes.checked_sub(before) else {
            buffers.total.fetch_sub(before - bytes, Ordering::Relaxed);
            return;
        };
        if buffers.total.fetch_add(more, Ordering::Relaxed) + more >= buffers.budget / 8 * 7 {
            buffers.evict();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn one_connection_gets_half_of_the_budget() {
        let buffers = ClientBuffers::new(16 * MIB);
        let (greedy, other) = (buffers.open(), buffers.open());
        let next = || greedy.admit(MIB).ok().map(|()| greedy.charge(MIB));
        let held: Vec<Charge> = std::iter::from_fn(next).collect();
        assert_eq!(held.len(), 8);
        greedy.admit(SMALL_BYTES).unwrap();
        other.admit(MIB).unwrap();
        drop((held, greedy, other));
        assert_eq!(buffers.total.load(Ordering::Relaxed), 0);
        assert!(buffers.registry.lock().accounts.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_stalled_connections_are_closed_and_only_under_pressure() {
        let buffers = ClientBuffers::new(16 * MIB);
        let accounts = [(); 3].map(|()| buffers.open());
        let closed = || accounts.each_ref().map(|one| one.evicted.is_cancelled());
        let [stalled, busy, small] = &accounts;
        let _held = [stalled.charge(12 * MIB), small.charge(MIB / 8)];
        advance(STALL_TIMEOUT).await;
        let _busy = busy.charge(MIB);
        assert_eq!(closed(), [false; 3]);
        let _more = busy.charge(13 * MIB);
        assert_eq!(closed(), [true, false, false]);

        // It holds a lot all the time, but keeps reading.
        for _ in 0..10 {
            advance(STALL_TIMEOUT / 5).await;
            drop(busy.charge(4 * MIB));
        }
        assert_eq!(closed(), [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn at_twice_the_budget_the_largest_connection_is_closed_at_once() {
        let buffers = ClientBuffers::new(16 * MIB);
        let (large, small) = (buffers.open(), buffers.open());
        let _held = [small.charge(2 * MIB), large.charge(30 * MIB)];
        assert!(large.evicted.is_cancelled() && !small.evicted.is_cancelled());
    }
}
