//! The latest slow requests of this store, in memory. `api::slow` decides what enters it and who sees it.
//!
//! Invariant: an id is never used twice while the store runs.

use parking_lot::Mutex;
use rdb_proto::slowlog::SlowRequest;
use std::collections::VecDeque;

/// The number of requests that a store keeps by default.
pub const MAX_REQUESTS: usize = 256;

/// The slow requests of one store.
#[derive(Default)]
pub struct SlowLog(Mutex<State>);

#[derive(Default)]
struct State {
    /// Newest first.
    requests: VecDeque<SlowRequest>,
    next_id: u64,
}

impl SlowLog {
    /// Gives a request its id and adds it, in place of the oldest if the log has `most` already.
    pub fn add(&self, request: SlowRequest, most: usize) {
        let state = &mut *self.0.lock();
        state.requests.push_front(SlowRequest { id: state.next_id, ..request });
        state.requests.truncate(most);
        state.next_id += 1;
    }

    /// The requests, newest first.
    pub fn requests(&self) -> Vec<SlowRequest> {
        self.0.lock().requests.iter().cloned().collect()
    }

    /// Removes all requests.
    pub fn clear(&self) {
        self.0.lock().requests.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_the_newest_and_never_repeats_an_id() {
        let (log, count) = (SlowLog::default(), MAX_REQUESTS as u64 + 10);
        let ids = || Vec::from_iter(log.requests().into_iter().map(|request| request.id));
        (0..count).for_each(|_| log.add(SlowRequest::default(), MAX_REQUESTS));
        assert_eq!(ids(), Vec::from_iter((10..count).rev()));
        log.clear();
        log.add(SlowRequest::default(), MAX_REQUESTS);
        assert_eq!(ids(), [count]);
    }
}
