use super::*;
use rdb_proto::raft::{Blocked, blocked::Key};

const NONE: [u64; 0] = [];

/// Each waiter's id is its arrival time, and each job is its waiter's id.
struct Leader {
    queues: Queues<u64>,
    now: Instant,
}

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn waiter(id: u64, kind: ValueType, version: u64) -> Waiter {
    let keys = vec![Key { key: "k".into(), version }];
    let blocked = Blocked { keys, r#type: kind.into(), arrival: id, ..Blocked::default() };
    Waiter { id, namespace: "n".to_owned(), blocked: Some(blocked), is_reader: false }
}

fn list(elements: u64) -> Found {
    Found::Value { kind: ValueType::List, elements, version: 9 }
}

impl Leader {
    /// Store 1 has the waiters 10 and 30, and store 2 has 20.
    fn with_pops(is_resumed: bool) -> Leader {
        let mut leader = Leader { queues: Queues::default(), now: Instant::now() };
        let pops = |ids: &[u64]| ids.iter().map(|id| waiter(*id, ValueType::List, 0)).collect();
        leader.start(1, pops(&[30, 10]), is_resumed);
        leader.start(2, pops(&[20]), is_resumed);
        leader
    }

    fn start(&mut self, from: u64, added: Vec<Waiter>, is_resumed: bool) {
        let sync = SyncWaiters { is_first: true, is_resumed, added, ..SyncWaiters::default() };
        assert!(self.queues.sync(store(from), sync, self.now));
    }

    /// Returns the waiters that get a turn.
    fn offer(&mut self, found: Found) -> Vec<u64> {
        self.queues.touch(b"k");
        for line in self.queues.take_stale(self.now) {
            self.queues.offer(&line, found, self.now);
        }
        let mut offered = Vec::new();
        for from in [store(1), store(2)] {
            let Turns { waiters, through } = self.queues.turns(from, 0).unwrap_or_default();
            self.queues.sync(
                from,
                SyncWaiters { received: through, ..Default::default() },
                self.now,
            );
            offered.extend(waiters);
        }
        offered.sort_unstable();
        offered
    }
}

#[test]
fn each_element_gives_one_turn_in_arrival_order() {
    let mut leader = Leader::with_pops(false);
    assert_eq!(leader.offer(Found::Missing), NONE);
    assert_eq!(leader.offer(Found::Value { kind: ValueType::Set, elements: 5, version: 1 }), NONE);
    assert_eq!(leader.offer(list(1)), [10]);
    assert_eq!(leader.offer(list(1)), NONE);
    assert_eq!(leader.offer(list(2)), [20]);
    leader.queues.remove((store(1), 10));
    assert_eq!(leader.offer(list(2)), [30]);
}

#[test]
fn jobs_run_in_turn_order_however_they_arrive() {
    let mut leader = Leader::with_pops(false);
    assert_eq!(leader.offer(list(3)), [10, 20, 30]);
    leader.queues.arrive((store(1), 30), 30);
    leader.queues.arrive((store(2), 20), 20);
    assert_eq!(leader.queues.released, NONE);
    leader.queues.arrive((store(1), 10), 10);
    assert_eq!(leader.queues.released, [10, 20, 30]);
}

#[test]
fn dead_store_loses_all_its_places_after_one_turn() {
    let mut leader = Leader::with_pops(false);
    assert_eq!(leader.offer(list(2)), [10, 20]);
    leader.queues.arrive((store(2), 20), 20);
    leader.queues.expire(leader.now + TURN_TIMEOUT);
    assert_eq!(leader.queues.released, [20]);
    assert_eq!(
        [None, Some(Kind::List), Some(Kind::SortedSet)].map(|kind| leader.queues.pops(b"k", kind)),
        [1, 1, 0]
    );
    assert!(!leader.queues.sync(store(1), SyncWaiters::default(), leader.now));
    leader.queues.expire(leader.now + SESSION_TIMEOUT);
    assert!(leader.queues.is_idle() && leader.queues.lines.is_empty());
}

#[test]
fn waiter_that_found_nothing_keeps_its_place() {
    let mut leader = Leader::with_pops(false);
    assert_eq!(leader.offer(list(1)), [10]);
    let again = SyncWaiters { added: vec![waiter(10, ValueType::List, 0)], ..Default::default() };
    leader.queues.sync(store(1), again, leader.now);
    assert_eq!(leader.offer(list(1)), [10]);
}

#[test]
fn new_leader_lets_all_stores_register_first() {
    let mut leader = Leader::with_pops(true);
    assert_eq!(leader.offer(list(1)), NONE);
    leader.now += SETTLE_TIME;
    assert_eq!(leader.offer(list(1)), [10]);
}

#[test]
fn stream_wakes_all_that_saw_another_version_and_its_deletion_wakes_groups() {
    let stream = |version| Found::Value { kind: ValueType::Stream, elements: 1, version };
    let reader = |id, version| Waiter { is_reader: true, ..waiter(id, ValueType::Stream, version) };
    let mut leader = Leader { queues: Queues::default(), now: Instant::now() };
    let waiters = vec![reader(1, 7), reader(2, 7), reader(3, 5), waiter(4, ValueType::Stream, 7)];
    leader.start(1, waiters, false);
    assert_eq!(leader.offer(stream(7)), [3]);
    assert_eq!(leader.offer(Found::Missing), [4]);
    assert_eq!(leader.offer(stream(8)), [1, 2]);
}

#[test]
fn switch_to_eventual_wakes_everyone() {
    assert_eq!(Leader::with_pops(false).offer(Found::Elsewhere), [10, 20, 30]);
}

/// The first waiter has left for the key's new shard. The store of the second does not know of that shard yet.
#[test]
fn turns_of_a_moved_key_do_not_wait_for_each_other() {
    let mut leader = Leader::with_pops(false);
    leader.offer(Found::Elsewhere);
    leader.queues.arrive((store(2), 20), 20);
    assert_eq!(leader.queues.released, [20]);
}
