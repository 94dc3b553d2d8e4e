//! Queues one lane's requests and matches responses to callers. It uses no I/O or clock.
//!
//! # Invariants
//!
//! - Requests are taken in FIFO order, once each.
//! - `queue` is sorted by id and contains the ids in `waiting` that are not `taken`.
//! - A taken request may have been sent. Any other has not been, and never will be after
//!   [`Calls::cancel`] or [`Calls::drain`].

use crate::transport::TransportError;
use rdb_proto::raft::{PeerRequest, peer_response};
use std::collections::{HashMap, VecDeque};
use tokio::sync::oneshot;
use tokio::time::Instant;

pub(super) type CallResult = Result<peer_response::Body, TransportError>;

/// The calls in flight.
pub(super) struct Calls {
    next_id: u64,
    queue: VecDeque<Queued>,
    waiting: HashMap<u64, Waiting>,
}

struct Queued {
    id: u64,
    deadline: Instant,
    request: PeerRequest,
}

/// A call that has no answer yet.
pub(super) struct Waiting {
    /// `None` if the caller stopped waiting before the request was taken.
    pub(super) answer: Option<oneshot::Sender<CallResult>>,
    /// Whether the request may have been sent.
    pub(super) taken: bool,
}

impl Calls {
    pub(super) fn new() -> Calls {
        // Id 0 is reserved for `Hello`.
        Calls { next_id: 1, queue: VecDeque::new(), waiting: HashMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a request under a new id.
    pub(super) fn enqueue(
        &mut self,
        mut request: PeerRequest,
        deadline: Instant,
    ) -> (u64, oneshot::Receiver<CallResult>) {
        let (sender, receiver) = oneshot::channel();
        let id = self.next_id;
        self.next_id += 1;
        request.id = id;
        self.queue.push_back(Queued { id, deadline, request });
        self.waiting.insert(id, Waiting { answer: Some(sender), taken: false });
        (id, receiver)
    }

    /// Takes the next request to send, and sets its timeout to the time left at `now`.
    pub(super) fn take(&mut self, now: Instant) -> Option<PeerRequest> {
        let Queued { id, deadline, mut request } = self.queue.pop_front()?;
        match self.waiting.get_mut(&id) {
            Some(waiting) if waiting.answer.is_some() => waiting.taken = true,
            // The caller stopped waiting. Send the request, but stop tracking it.
            _ => drop(self.waiting.remove(&id)),
        }
        let left = deadline.saturating_duration_since(now);
        request.timeout_ms = (left.as_millis() as u64).max(1);
        Some(request)
    }

    /// Removes a call and returns its response channel. `None` if the caller stopped waiting, or if the request was
    /// never sent, which is a bug in the remote store.
    pub(super) fn take_responder(&mut self, id: u64) -> Option<oneshot::Sender<CallResult>> {
        if !self.waiting.get(&id)?.taken {
            return None;
        }
        self.waiting.remove(&id)?.answer
    }

    /// Cancels a call, and its request if still queued. Returns whether it may have been sent.
    pub(super) fn cancel(&mut self, id: u64) -> bool {
        self.waiting.remove(&id);
        match self.queue.binary_search_by_key(&id, |queued| queued.id) {
            Ok(at) => {
                self.queue.remove(at);
                false
            }
            Err(_taken) => true,
        }
    }

    /// Detaches a call's caller. A queued request is still sent.
    pub(super) fn abandon(&mut self, id: u64) {
        let Some(waiting) = self.waiting.get_mut(&id) else {
            return;
        };
        if waiting.taken {
            self.waiting.remove(&id);
        } else {
            waiting.answer = None;
        }
    }

    /// Removes and returns all calls, oldest first.
    pub(super) fn drain(&mut self) -> Vec<Waiting> {
        self.queue.clear();
        let mut waiting: Vec<_> = self.waiting.drain().collect();
        waiting.sort_unstable_by_key(|(id, _)| *id);
        waiting.into_iter().map(|(_, waiting)| waiting).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn enqueue(calls: &mut Calls, now: Instant) -> (u64, oneshot::Receiver<CallResult>) {
        calls.enqueue(PeerRequest::default(), now + Duration::from_millis(100))
    }

    fn ids(calls: &mut Calls, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| calls.take(now)).map(|request| request.id).collect()
    }

    #[test]
    fn requests_are_taken_once_and_in_order() {
        let (mut calls, now) = (Calls::new(), Instant::now());
        let entered: Vec<_> = (0..4).map(|_| enqueue(&mut calls, now)).collect();
        assert_eq!(ids(&mut calls, now), entered.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        assert_eq!((ids(&mut calls, now), calls.len()), (vec![], 4));
    }

    #[test]
    fn a_request_carries_the_remaining_timeout() {
        let (mut calls, now) = (Calls::new(), Instant::now());
        for _ in 0..2 {
            let _ = enqueue(&mut calls, now);
        }
        let later = now + Duration::from_millis(70);
        assert_eq!(calls.take(later).unwrap().timeout_ms, 30);
        assert_eq!(
            calls.take(later + Duration::from_secs(9)).unwrap().timeout_ms,
            1,
            "0 would mean none"
        );
    }

    #[test]
    fn only_a_sent_and_pending_call_accepts_a_response() {
        let (mut calls, now) = (Calls::new(), Instant::now());
        let (id, _receiver) = enqueue(&mut calls, now);
        assert!(calls.take_responder(id).is_none(), "it has not left");
        calls.take(now);
        assert!(calls.take_responder(id + 1).is_none());
        assert!(calls.take_responder(id).is_some());
        assert!(calls.take_responder(id).is_none(), "answered twice");
        assert_eq!(calls.len(), 0);
    }

    #[test]
    fn a_call_cancelled_while_queued_is_not_sent() {
        let (mut calls, now) = (Calls::new(), Instant::now());
        let [(first, _a), (second, _b), (third, _c)] =
            std::array::from_fn(|_| enqueue(&mut calls, now));
        calls.take(now);
        assert!(calls.cancel(first), "it was taken");
        assert!(!calls.cancel(second));
        assert_eq!((ids(&mut calls, now), calls.len()), (vec![third], 1));
    }

    #[test]
    fn an_abandoned_call_is_sent_and_then_untracked() {
        let (mut calls, now) = (Calls::new(), Instant::now());
        let [(first, _a), (second, _b)] = std::array::from_fn(|_| enqueue(&mut calls, now));
        calls.abandon(first);
        assert_eq!(calls.len(), 2, "until it is sent it takes up room");
        assert_eq!((ids(&mut calls, now), calls.len()), (vec![first, second], 1));
        calls.abandon(second);
        assert_eq!(calls.len(), 0);
    }

    #[test]
    fn drain_reports_which_requests_may_have_been_sent() {
        let (mut calls, now) = (Calls::new(), Instant::now());
        let _receivers: Vec<_> = (0..3).map(|_| enqueue(&mut calls, now)).collect();
        calls.take(now);
        let taken = calls.drain().iter().filter(|waiting| waiting.taken).count();
        assert_eq!((taken, calls.len(), ids(&mut calls, now)), (1, 0, vec![]));
    }
}
