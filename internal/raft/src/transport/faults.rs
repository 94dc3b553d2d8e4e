//! Network fault injection for tests and the demo: partitions, delay and loss.
//!
//! All stores in a process share one [`Faults`]. Each store wraps its transport in a
//! [`FaultyTransport`], transparently to the server.
//!
//! # Invariants
//!
//! - A partition is silent: the caller sees only its own timeout. Requests and responses in flight
//!   on the link are dropped.
//! - Requests on one lane to one store arrive in order despite delays, unless reordering is
//!   enabled.
//! - Each lane of each ordered store pair has its own RNG derived from the seed. The random faults
//!   of its nth request and response are independent of other traffic.

use super::{Lane, SharedTransport, Transport, TransportError};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// Caps delays and timeouts so that deadlines do not overflow.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// The maximum number of delayed requests per lane. Further requests are dropped.
const QUEUED: usize = 16_384;

type Answer = Result<peer_response::Body, TransportError>;

/// The network faults between the stores of one process. Changes take effect immediately.
pub struct Faults {
    seed: u64,
    state: Mutex<State>,
}

struct State {
    cut: BTreeSet<(StoreId, StoreId)>,
    delay: RangeInclusive<Duration>,
    loss_percent: u8,
    reorder: bool,
    generators: BTreeMap<(StoreId, StoreId, Lane), SplitMix64>,
}

/// The random faults of one call. Partitions are checked separately, while it is in flight.
struct CallFaults {
    request: MessageFaults,
    answer: MessageFaults,
}

struct MessageFaults {
    lost: bool,
    delay: Duration,
}

impl Faults {
    /// Creates a network without faults. `seed` determines which messages are delayed or lost.
    pub fn new(seed: u64) -> Arc<Faults> {
        let state = State {
            cut: BTreeSet::new(),
            delay: Duration::ZERO..=Duration::ZERO,
            loss_percent: 0,
            reorder: false,
            generators: BTreeMap::new(),
        };
        Arc::new(Faults { seed, state: Mutex::new(state) })
    }

    /// Partitions `a` from `b` in both directions.
    pub fn cut(&self, a: StoreId, b: StoreId) {
        self.state.lock().cut.extend([(a, b), (b, a)]);
    }

    /// Drops requests and responses from `from` to `to`. The other direction is unaffected.
    pub fn cut_one_way(&self, from: StoreId, to: StoreId) {
        self.state.lock().cut.insert((from, to));
    }

    /// Partitions `store` from each of `all`.
    pub fn isolate(&self, store: StoreId, all: &[StoreId]) {
        let mut state = self.state.lock();
        for &other in all.iter().filter(|&&other| other != store) {
            state.cut.extend([(store, other), (other, store)]);
        }
    }

    /// Heals the partition between `a` and `b` in both directions.
    pub fn mend(&self, a: StoreId, b: StoreId) {
        self.state.lock().cut.retain(|&link| link != (a, b) && link != (b, a));
    }

    /// Heals all partitions. Delay, loss and reordering remain.
    pub fn heal(&self) {
        self.state.lock().cut.clear();
    }

    /// Removes all faults.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        state.cut.clear();
        state.delay = Duration::ZERO..=Duration::ZERO;
        state.loss_percent = 0;
        state.reorder = false;
    }

    /// Delays every request and response by a duration in this range.
    pub fn delay(&self, each_way: RangeInclusive<Duration>) {
        self.state.lock().delay = each_way;
    }

    /// Drops this percentage of requests and responses.
    pub fn loss(&self, percent: u8) {
        self.state.lock().loss_percent = percent.min(100);
    }

    /// Sets whether delayed requests on one lane may overtake each other.
    pub fn reorder(&self, reorder: bool) {
        self.state.lock().reorder = reorder;
    }

    /// Whether messages from `from` to `to` are blocked.
    pub fn is_cut(&self, from: StoreId, to: StoreId) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }

    fn draw_faults(&self, from: StoreId, to: StoreId, lane: Lane) -> CallFaults {
        let mut state = self.state.lock();
        let State { delay, loss_percent, generators, .. } = &mut *state;
        let generator = generators
            .entry((from, to, lane))
            .or_insert_with(|| SplitMix64::for_lane(self.seed, from, to, lane));
        // Always draw four numbers, so that the nth call gets the same ones whichever faults are on.
        let mut draw_message = || {
            let (loss, fraction) = (generator.below(100), generator.below(1 << 20));
            let spread = delay.end().saturating_sub(*delay.start());
            let delay =
                delay.start().saturating_add(spread.mul_f64(fraction as f64 / f64::from(1 << 20)));
            MessageFaults { lost: loss < u64::from(*loss_percent), delay: delay.min(MAX_WAIT) }
        };
        CallFaults { request: draw_message(), answer: draw_message() }
    }
}

/// Applies [`Faults`] to one store's transport.
pub struct FaultyTransport {
    me: StoreId,
    inner: SharedTransport,
    faults: Arc<Faults>,
    queues: Mutex<BTreeMap<(StoreId, Lane), Queue>>,
}

/// One lane's delayed requests. A task passes each to the inner transport when it is due.
struct Queue {
    requests: mpsc::Sender<Delayed>,
    task: AbortHandle,
    /// The arrival time of the last request. The next must not arrive earlier.
    last: Instant,
    /// Requests that the task has not passed on yet. At zero, an undelayed request skips the queue.
    in_flight: Arc<AtomicUsize>,
}

struct Delayed {
    arrives: Instant,
    to: StoreId,
    lane: Lane,
    region: RegionId,
    request: peer_request::Body,
    deadline: Instant,
    sent: oneshot::Sender<BoxFuture<'static, Answer>>,
}

impl FaultyTransport {
    /// Wraps the transport of the store `me`.
    pub fn new(me: StoreId, inner: SharedTransport, faults: Arc<Faults>) -> Arc<FaultyTransport> {
        Arc::new(FaultyTransport { me, inner, faults, queues: Mutex::default() })
    }

    /// Sends a request when it is due, but not before earlier requests on its lane.
    fn send(&self, mut delayed: Delayed) {
        let reorder = self.faults.state.lock().reorder;
        let at_once = delayed.arrives <= Instant::now();
        let mut queues = self.queues.lock();
        let queue = queues.get(&(delayed.to, delayed.lane));
        // The count drops only after the inner transport has taken a request, so at zero there is nothing to overtake.
        // The lock stops later requests from overtaking this one.
        if at_once
            && (reorder || queue.is_none_or(|queue| queue.in_flight.load(Ordering::Acquire) == 0))
        {
            return delayed.send_now(&self.inner);
        }
        let (me, inner, faults) = (self.me, Arc::clone(&self.inner), Arc::clone(&self.faults));
        if reorder {
            // The task is detached. It ends after the delay.
            tokio::spawn(async move { delayed.deliver(me, &inner, &faults).await });
            return;
        }
        let queue = queues.entry((delayed.to, delayed.lane)).or_insert_with(|| {
            let (requests, mut receiver) = mpsc::channel::<Delayed>(QUEUED);
            let in_flight = Arc::new(AtomicUsize::new(0));
            let count = Arc::clone(&in_flight);
            let task = tokio::spawn(async move {
                while let Some(delayed) = receiver.recv().await {
                    delayed.deliver(me, &inner, &faults).await;
                    count.fetch_sub(1, Ordering::Release);
                }
            });
            Queue { requests, task: task.abort_handle(), last: Instant::now(), in_flight }
        });
        queue.last = queue.last.max(delayed.arrives);
        delayed.arrives = queue.last;
        queue.in_flight.fetch_add(1, Ordering::Relaxed);
        if queue.requests.try_send(delayed).is_err() {
            // The queue is full, so drop the request silently, as a network would.
            queue.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Delayed {
    /// Sends the request when it is due, unless the link is partitioned by then.
    async fn deliver(self, me: StoreId, inner: &SharedTransport, faults: &Faults) {
        sleep_until(self.arrives).await;
        if !faults.is_cut(me, self.to) {
            self.send_now(inner);
        }
    }

    fn send_now(self, inner: &SharedTransport) {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        // The request is sent even if the caller has stopped waiting.
        let _ =
            self.sent.send(inner.call(self.to, self.lane, self.region, self.request, remaining));
    }
}

impl Transport for FaultyTransport {
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Answer> {
        let now = Instant::now();
        let deadline = now + timeout.min(MAX_WAIT);
        let call_faults = self.faults.draw_faults(self.me, to, lane);
        let (sent, answer) = oneshot::channel();
        if !call_faults.request.lost && !self.faults.is_cut(self.me, to) {
            let arrives = now + call_faults.request.delay;
            self.send(Delayed { arrives, to, lane, region, request, deadline, sent });
        }
        let (me, faults) = (self.me, Arc::clone(&self.faults));
        Box::pin(async move {
            let arrival = async {
                let answer = answer.await.ok()?.await;
                // A partition also hides errors of the inner transport.
                if call_faults.answer.lost || faults.is_cut(to, me) {
                    return None;
                }
                if call_faults.answer.delay > Duration::ZERO {
                    sleep(call_faults.answer.delay).await;
                }
                (!faults.is_cut(to, me)).then_some(answer)
            };
            if let Ok(Some(answer)) = timeout_at(deadline, arrival).await {
                return answer;
            }
            sleep_until(deadline).await;
            Err(TransportError::NoAnswer {
                to,
                why: format!("timed out after {} ms", timeout.as_millis()),
            })
        })
    }
}

impl Drop for FaultyTransport {
    fn drop(&mut self) {
        for queue in self.queues.lock().values() {
            queue.task.abort();
        }
    }
}

/// A small non-cryptographic RNG that accepts any seed.
struct SplitMix64(u64);

impl SplitMix64 {
    fn for_lane(seed: u64, from: StoreId, to: StoreId, lane: Lane) -> SplitMix64 {
        let number = u64::from(from.get()) << 24 | u64::from(to.get()) << 8 | lane as u64;
        // Mix the lane number so that adjacent lanes get unrelated sequences.
        SplitMix64(seed ^ SplitMix64(number).next())
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number in `0..bound`. The modulo bias is negligible here.
    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}
