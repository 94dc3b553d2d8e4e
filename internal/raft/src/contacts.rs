//! Tracks the last contact with each other store, and the round-trip time to it.
//!
//! Every request and response updates it, and reachability checks read it.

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

/// The time of the last contact with each store.
pub struct Contacts {
    started: Instant,
    /// Milliseconds since `started`, plus one; 0: never.
    last_contact_ms: Vec<AtomicU64>,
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
            last_contact_ms: (0..=StoreId::MAX).map(|_| AtomicU64::new(0)).collect(),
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

    /// Records a request or a response from `store`.
    pub fn record_contact(&self, store: StoreId) {
        self.record_contact_at(store, Instant::now());
    }

    fn record_contact_at(&self, store: StoreId, at: Instant) {
        let at_ms = (at - self.started).as_millis() as u64 + 1;
        self.last_contact_ms[usize::from(store.get())].fetch_max(at_ms, Ordering::Relaxed);
    }

    /// The time since the last contact with `store`, or `None` if there has been none since startup.
    pub fn age(&self, store: StoreId) -> Option<Duration> {
        match self.last_contact_ms[usize::from(store.get())].load(Ordering::Relaxed) {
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
                contacts.record_contact_at(to, deadline.min(Instant::now()));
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
