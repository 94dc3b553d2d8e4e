//! Tracks the last contact with each other store, and the round-trip time to it.
//!
//! Every request and response updates it, and reachability checks read it.
//!
//! Reachability has a direction: a firewall, a name server or a limit on files may let a store accept connections, but open none. A
//! store's request therefore counts as contact only for as long as its answer to the next probe may take.

use crate::transport::{Lane, SharedTransport, Transport, TransportError};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A round-trip time is the median of this many recent probes.
const PROBES: usize = 5;
/// Contact with a store is steady again this long after its last failed probe.
const STEADY_AFTER: Duration = Duration::from_secs(10);

/// A store that has sent requests for this long without answering any is unreachable. It is probed at least every two seconds.
const ONE_WAY_AFTER_MS: u64 = 3000;

/// Times in milliseconds since `started`, plus one; 0: never.
#[derive(Default)]
struct Contact {
    answered_ms: AtomicU64,
    asked_ms: AtomicU64,
    /// The first of its requests since the last pause.
    asking_since_ms: AtomicU64,
}

impl Contact {
    /// If its requests no longer count, the time at which they stopped to.
    fn one_way_since_ms(&self) -> Option<u64> {
        let [answered_ms, asked_ms, asking_since_ms] =
            [&self.answered_ms, &self.asked_ms, &self.asking_since_ms]
                .map(|it| it.load(Ordering::Relaxed));
        let since_ms = answered_ms.max(asking_since_ms);
        (asked_ms > since_ms + ONE_WAY_AFTER_MS).then_some(since_ms)
    }
}

/// The time of the last contact with each store.
pub struct Contacts {
    started: Instant,
    stores: Vec<Contact>,
    round_trips: Mutex<BTreeMap<StoreId, Probes>>,
    /// The last failed probe of each store that had been in contact before.
    interrupted_at: Mutex<BTreeMap<StoreId, Instant>>,
    sent_requests: AtomicU64,
}

#[derive(Default)]
struct Probes {
    recent: VecDeque<Duration>,
    median: Duration,
}

impl Contacts {
    /// Creates a table with no contacts.
    pub fn new() -> Contacts {
        Contacts {
            started: Instant::now(),
            stores: (0..=StoreId::MAX).map(|_| Contact::default()).collect(),
            round_trips: Mutex::default(),
            interrupted_at: Mutex::default(),
            sent_requests: AtomicU64::new(0),
        }
    }

    /// The number of requests that this store has made of others.
    pub fn sent_requests(&self) -> u64 {
        self.sent_requests.load(Ordering::Relaxed)
    }

    /// Records how long a probe took, or `None` if it failed.
    pub fn probed(&self, store: StoreId, round_trip: Option<Duration>) {
        let mut round_trips = self.round_trips.lock();
        let Some(round_trip) = round_trip else {
            let mut interrupted_at = self.interrupted_at.lock();
            if round_trips.remove(&store).is_some() || interrupted_at.contains_key(&store) {
                interrupted_at.insert(store, Instant::now());
            }
            return;
        };
        let Probes { recent, median } = round_trips.entry(store).or_default();
        recent.push_front(round_trip);
        recent.truncate(PROBES);
        let mut sorted = Vec::from(recent.clone());
        sorted.sort();
        *median = sorted[(sorted.len() - 1) / 2];
    }

    /// Whether no probe of `store` has failed lately. Failures before its first answer, as when a cluster starts, do not count.
    pub fn is_steady(&self, store: StoreId) -> bool {
        self.interrupted_at.lock().get(&store).is_none_or(|at| at.elapsed() >= STEADY_AFTER)
    }

    /// The median round-trip time to each store whose last probe succeeded.
    pub fn round_trips(&self) -> BTreeMap<StoreId, Duration> {
        self.round_trips.lock().iter().map(|(store, probes)| (*store, probes.median)).collect()
    }

    /// The median round-trip time to `store`, if its last probe succeeded.
    pub fn round_trip(&self, store: StoreId) -> Option<Duration> {
        Some(self.round_trips.lock().get(&store)?.median)
    }

    /// Records a request from `store`.
    pub fn record_contact(&self, store: StoreId) {
        let (contact, now_ms) = (self.of(store), self.ms_at(Instant::now()));
        let last_ms = contact.asked_ms.load(Ordering::Relaxed);
        if last_ms == 0 || now_ms > last_ms + ONE_WAY_AFTER_MS {
            contact.asking_since_ms.fetch_max(now_ms, Ordering::Relaxed);
        }
        contact.asked_ms.fetch_max(now_ms, Ordering::Relaxed);
    }

    /// Records a response from `store`.
    pub fn record_answer(&self, store: StoreId, at: Instant) {
        self.of(store).answered_ms.fetch_max(self.ms_at(at), Ordering::Relaxed);
    }

    fn of(&self, store: StoreId) -> &Contact {
        &self.stores[usize::from(store.get())]
    }

    fn ms_at(&self, at: Instant) -> u64 {
        (at - self.started).as_millis() as u64 + 1
    }

    /// Whether `store` reaches this one, but not the other way round.
    pub fn is_one_way(&self, store: StoreId) -> bool {
        self.of(store).one_way_since_ms().is_some()
    }

    /// The time since the last contact with `store`, or `None` if there has been none since startup.
    pub fn age(&self, store: StoreId) -> Option<Duration> {
        let contact = self.of(store);
        let [answered_ms, asked_ms] =
            [&contact.answered_ms, &contact.asked_ms].map(|it| it.load(Ordering::Relaxed));
        match contact.one_way_since_ms().unwrap_or(answered_ms.max(asked_ms)) {
            0 => None,
            at => Some(self.started.elapsed().saturating_sub(Duration::from_millis(at - 1))),
        }
    }
}

impl Default for Contacts {
    fn default() -> Self {
        Self::new()
    }
}

/// A transport wrapper that records each response in [`Contacts`].
pub struct ContactTracker {
    inner: SharedTransport,
    contacts: Arc<Contacts>,
}

impl ContactTracker {
    /// Wraps `inner`.
    pub fn new(inner: SharedTransport, contacts: Arc<Contacts>) -> Arc<ContactTracker> {
        Arc::new(ContactTracker { inner, contacts })
    }
}

impl Transport for ContactTracker {
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        self.contacts.sent_requests.fetch_add(1, Ordering::Relaxed);
        let response = self.inner.call(to, lane, region, request, timeout);
        let (contacts, deadline) = (self.contacts.clone(), Instant::now() + timeout);
        Box::pin(async move {
            let response = response.await;
            if matches!(response, Ok(_) | Err(TransportError::Refused(_))) {
                // The caller may poll long after the response arrived.
                contacts.record_answer(to, deadline.min(Instant::now()));
            }
            response
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Answers;

    impl Transport for Answers {
        fn call(
            &self,
            _: StoreId,
            _: Lane,
            _: RegionId,
            _: peer_request::Body,
            _: Duration,
        ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
            Box::pin(std::future::ready(Ok(peer_response::Body::Status(Default::default()))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_is_read_late_counts_as_of_its_deadline() {
        let (contacts, store) = (Arc::new(Contacts::new()), StoreId::new(2).unwrap());
        let tracker = ContactTracker::new(Arc::new(Answers), contacts.clone());
        let request = peer_request::Body::Status(Default::default());
        let call = tracker.call(store, Lane::Control, RegionId(0), request, Duration::from_secs(1));
        tokio::time::advance(Duration::from_secs(60)).await;
        call.await.unwrap();
        assert_eq!(contacts.age(store), Some(Duration::from_secs(59)));
    }

    #[tokio::test(start_paused = true)]
    async fn contact_is_steady_some_time_after_the_last_failed_probe() {
        let (contacts, store) = (Contacts::new(), StoreId::new(2).unwrap());
        for (answers, is_steady) in [
            (false, true),
            (true, true),
            (false, false),
            (false, false),
            (true, false),
            (true, true),
        ] {
            tokio::time::advance(STEADY_AFTER / 2).await;
            contacts.probed(store, answers.then_some(Duration::ZERO));
            assert_eq!(contacts.is_steady(store), is_steady);
        }
    }
}
