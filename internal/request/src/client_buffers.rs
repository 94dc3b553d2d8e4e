//! Bounds the memory that a store buffers for the clients of all its front ends: unread requests,
//! responses that are being built or are unsent, and the state of open calls. Large gRPC and HTTP
//! requests have a budget of their own ([`receive`]), so that slow readers do not block writes.
//!
//! Each connection has an [`Account`], and each buffer holds a [`Charge`] on it. Three rules apply,
//! in order of severity:
//!
//! 1. A large read response is admitted only if its connection holds less than is still free. One
//!    connection therefore gets at most half of the budget, or one response that is larger.
//! 2. When the budget is almost used or a response waits for it, the largest connections are closed
//!    if they are stalled. The time that a client waits for the store does not count.
//! 3. At twice the budget, the largest connections are closed in any case. This bounds what cannot
//!    be rejected, such as the results of writes.
//!
//! Invariant: the store's total is the sum of all live charges.

mod receive;

pub use receive::{ReceiveBudget, Received};

use bytes::Bytes;
use parking_lot::Mutex;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The minimum budget, which holds the largest Redis reply.
const MIN_BUDGET_BYTES: u64 = 64 << 20;
const MAX_BUDGET_BYTES: u64 = 256 << 20;
/// A response up to this size is always admitted, and a connection that holds no more is never closed.
pub const SMALL_BYTES: usize = 16 << 10;
/// A connection is stalled if it has not drained a quarter of what it holds in this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two searches for stalled connections. A search visits every account.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The search interval at twice the budget, where memory grows until the next search.
const URGENT_SEARCH_INTERVAL: Duration = Duration::from_millis(50);
/// See [`ClientBuffers::is_draining`].
const DRAINING_FOR: Duration = Duration::from_secs(2);

/// How often a response that waits for the budget tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The budget of a store that may use `memory_limit` bytes.
pub fn budget_for(memory_limit: Option<u64>) -> usize {
    let share = memory_limit.map_or(MAX_BUDGET_BYTES, |limit| limit / 8);
    share.clamp(MIN_BUDGET_BYTES, MAX_BUDGET_BYTES) as usize
}

/// The accounts of all connections to one store.
#[derive(Debug)]
pub struct ClientBuffers {
    budget: usize,
    total: AtomicUsize,
    registry: Mutex<Registry>,
    /// Held between the check and the charge of a reservation.
    reserving: Mutex<()>,
    /// When a client last read a part of a large reply.
    drained_at: Mutex<Option<Instant>>,
    /// The separate budget for requests that are still arriving.
    pub receiving: ReceiveBudget,
}

#[derive(Debug, Default)]
struct Registry {
    accounts: BTreeMap<u64, Weak<Account>>,
    next_id: u64,
    last_search_at: Option<Instant>,
}

impl ClientBuffers {
    /// `budget` is in bytes.
    pub fn new(budget: usize) -> Arc<ClientBuffers> {
        Arc::new(ClientBuffers {
            budget,
            total: AtomicUsize::new(0),
            registry: Mutex::default(),
            reserving: Mutex::default(),
            drained_at: Mutex::default(),
            receiving: ReceiveBudget::new(budget),
        })
    }

    /// The bytes that all connections may hold.
    pub fn budget(&self) -> usize {
        self.budget
    }

    /// Opens the account of a new connection.
    pub fn open(self: &Arc<Self>) -> Arc<Account> {
        self.open_with(CancellationToken::new())
    }

    /// Like [`ClientBuffers::open`], for a connection that closes when `evicted` is cancelled.
    pub fn open_with(self: &Arc<Self>, evicted: CancellationToken) -> Arc<Account> {
        let mut registry = self.registry.lock();
        registry.next_id += 1;
        let account = Arc::new(Account {
            buffers: self.clone(),
            id: registry.next_id,
            usage: Mutex::default(),
            evicted,
        });
        registry.accounts.insert(account.id, Arc::downgrade(&account));
        account
    }

    /// Whether clients are reading large replies, so that the budget is about to have space.
    pub fn is_draining(&self) -> bool {
        self.drained_at.lock().is_some_and(|at| at.elapsed() < DRAINING_FOR)
    }

    /// The error of a response that is not admitted.
    pub fn overloaded(&self) -> Error {
        let text = "this store is buffering too many responses that clients have not read: retry \
                    later or on another store, with fewer large reads at a time";
        let error = Error::new(Reason::Overloaded, text).with("limit", self.budget);
        error.of_this_store()
    }

    /// Closes the largest connections until the rest hold `target` bytes, but spares those that are
    /// not stalled as long as the total is below twice the budget.
    fn evict(&self, target: usize) {
        let now = Instant::now();
        let interval = match self.total.load(Ordering::Relaxed) >= self.budget * 2 {
            true => URGENT_SEARCH_INTERVAL,
            false => SEARCH_INTERVAL,
        };
        let accounts: Vec<Arc<Account>> = {
            let mut registry = self.registry.lock();
            if registry.last_search_at.is_some_and(|at| now < at + interval) {
                return;
            }
            registry.last_search_at = Some(now);
            registry.accounts.values().filter_map(Weak::upgrade).collect()
        };
        let open = accounts.iter().filter(|account| !account.evicted.is_cancelled());
        let mut open: Vec<_> = open.map(|account| (*account.usage.lock(), account)).collect();
        open.sort_by_key(|(usage, _)| Reverse(usage.held));
        let total: usize = open.iter().map(|(usage, _)| usage.held).sum();
        let (mut remaining, mut closed) = (total, 0);
        for (usage, account) in open {
            let Some(since) = usage.since.filter(|_| remaining > target) else {
                break;
            };
            remaining -= usage.held;
            if total >= self.budget * 2 || (usage.pauses == 0 && now >= since + STALL_TIMEOUT) {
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

/// The memory that the store buffers for one connection.
#[derive(Debug)]
pub struct Account {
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
    /// The number of live [`Pause`]s.
    pauses: usize,
}

/// Stops the clock by which a connection counts as stalled, until it is dropped.
#[derive(Debug)]
pub struct Pause<'a> {
    account: &'a Account,
    /// The time that had passed without progress.
    elapsed: Duration,
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut usage = self.account.usage.lock();
        usage.pauses -= 1;
        usage.since = usage.since.map(|since| since.max(Instant::now() - self.elapsed));
    }
}

impl Account {
    /// Counts `bytes` until the charge is dropped.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), bytes: 0 };
        charge.resize(bytes);
        charge
    }

    /// Declares that the client is waiting for the store.
    pub fn pause(&self) -> Pause<'_> {
        let mut usage = self.usage.lock();
        usage.pauses += 1;
        Pause { account: self, elapsed: usage.since.map_or(Duration::ZERO, |it| it.elapsed()) }
    }

    /// Whether all connections together hold an eighth of the budget.
    pub fn is_contended(&self) -> bool {
        self.buffers.total.load(Ordering::Relaxed) >= self.buffers.budget / 8
    }

    /// Decides whether a read response of this size may be buffered.
    pub fn admit(&self, bytes: usize) -> Result<(), Error> {
        let ClientBuffers { budget, total, .. } = &*self.buffers;
        if bytes <= SMALL_BYTES || self.usage.lock().held + total.load(Ordering::Relaxed) < *budget
        {
            return Ok(());
        }
        Err(self.buffers.overloaded())
    }

    /// Counts `bytes` until the last reference to the result is dropped.
    pub fn attach(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        struct Charged {
            bytes: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        let _charge = self.charge(bytes.len());
        Bytes::from_owner(Charged { bytes, _charge })
    }

    /// Closes the connection.
    pub fn evict(&self) {
        self.evicted.cancel();
    }

    /// Whether the connection must be closed.
    pub fn is_evicted(&self) -> bool {
        self.evicted.is_cancelled()
    }

    /// Resolves when the connection must be closed.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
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
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    /// The size that is charged.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that the client has read some of these bytes.
    pub fn note_drained(&self) {
        if self.bytes > 64 * SMALL_BYTES {
            *self.account.buffers.drained_at.lock() = Some(Instant::now());
        }
    }

    /// Grows to `bytes` if they fit in the budget.
    ///
    /// Any size fits while half of the budget is free, so the total stays below one and a half budgets.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        let bytes = bytes.min(self.account.buffers.budget);
        if bytes <= self.bytes {
            return Ok(());
        }
        let buffers = self.account.buffers.clone();
        let _reserving = buffers.reserving.lock();
        let held = self.account.usage.lock().held + buffers.total.load(Ordering::Relaxed);
        let others = held.saturating_sub(2 * self.bytes);
        if bytes > SMALL_BYTES && others > self.max_held_by_others(bytes) {
            return Err(buffers.overloaded());
        }
        self.resize(bytes);
        Ok(())
    }

    /// Like [`Charge::reserve`], but waits for free budget until `deadline`.
    pub async fn reserve_by(&mut self, bytes: usize, deadline: Instant) -> Result<(), Error> {
        while let Err(error) = self.reserve(bytes) {
            if Instant::now() + RETRY_INTERVAL >= deadline {
                return Err(error);
            }
            self.account.buffers.evict(self.max_held_by_others(bytes));
            sleep(RETRY_INTERVAL).during(Phase::Admission).await;
        }
        Ok(())
    }

    /// The most that other charges may hold when `bytes` are reserved.
    fn max_held_by_others(&self, bytes: usize) -> usize {
        let budget = self.account.buffers.budget;
        budget - bytes.min(budget / 2)
    }

    /// Takes over the bytes of another charge on the same account.
    pub fn absorb(&mut self, other: &mut Charge) {
        debug_assert!(Arc::ptr_eq(&self.account, &other.account));
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Changes the number of bytes. Growth can close connections, including this one.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }
        {
            let mut usage = self.account.usage.lock();
            usage.held = usage.held - before + bytes;
            usage.drained += before.saturating_sub(bytes);
            if usage.since.is_none() || usage.held <= SMALL_BYTES.max(4 * usage.drained) {
                usage.since = (usage.held > SMALL_BYTES).then(Instant::now);
                usage.drained = 0;
            }
        }
        let buffers = &self.account.buffers;
        let Some(growth) = bytes.checked_sub(before) else {
            buffers.total.fetch_sub(before - bytes, Ordering::Relaxed);
            return;
        };
        if buffers.total.fetch_add(growth, Ordering::Relaxed) + growth >= buffers.budget / 8 * 7 {
            buffers.evict(buffers.budget / 4 * 3);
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

        // This connection always holds a lot, but keeps reading.
        for _ in 0..10 {
            advance(STALL_TIMEOUT / 5).await;
            drop(busy.charge(4 * MIB));
        }
        assert_eq!(closed(), [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_the_store_stops_the_stall_clock_without_resetting_it() {
        let account = ClientBuffers::new(16 * MIB).open();
        let _held = account.charge(15 * MIB);
        let is_closed_after = async |fifths: u32| {
            advance(STALL_TIMEOUT / 5 * fifths).await;
            drop(account.charge(1));
            account.evicted.is_cancelled()
        };
        assert!(!is_closed_after(3).await);
        let pause = account.pause();
        assert!(!is_closed_after(10).await);
        drop(pause);
        assert!(!is_closed_after(1).await);
        assert!(is_closed_after(1).await);
    }

    #[test]
    fn the_budget_is_an_eighth_of_the_memory_within_bounds() {
        let mib = |limit: Option<u64>| budget_for(limit.map(|mib| mib << 20)) / MIB;
        let limits = [Some(128), Some(1024), Some(1 << 20), None];
        assert_eq!(limits.map(mib), [64, 128, 256, 256]);
    }

    #[tokio::test(start_paused = true)]
    async fn reservation_waits_for_budget_and_closes_stalled_connections() {
        let buffers = ClientBuffers::new(16 * MIB);
        let (first, second) = (buffers.open(), buffers.open());
        let (mut held, mut waiting) = (first.charge(0), second.charge(0));
        // A response that is alone may grow to any size.
        (1..=12).for_each(|mib| held.reserve(mib * MIB).unwrap());
        waiting.reserve(4 * MIB).unwrap();
        let soon = Instant::now() + STALL_TIMEOUT / 2;
        let error = waiting.reserve_by(5 * MIB, soon).await.unwrap_err();
        assert_eq!((error.reason, waiting.bytes()), (Reason::Overloaded, 4 * MIB));
        assert!(!first.evicted.is_cancelled());

        let close = async {
            first.evicted().await;
            drop(held);
        };
        let late = Instant::now() + 2 * STALL_TIMEOUT;
        let (reserved, ()) = tokio::join!(waiting.reserve_by(5 * MIB, late), close);
        reserved.unwrap();
        assert!(!second.evicted.is_cancelled());
        assert_eq!(buffers.total.load(Ordering::Relaxed), 5 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn at_twice_the_budget_the_largest_connection_is_closed_at_once() {
        let buffers = ClientBuffers::new(16 * MIB);
        let (large, small) = (buffers.open(), buffers.open());
        let _held = [small.charge(2 * MIB), large.charge(30 * MIB)];
        assert!(large.evicted.is_cancelled() && !small.evicted.is_cancelled());
    }
}
