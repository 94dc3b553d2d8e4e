//! One example for each merge rule, anomaly and kind of conflict. Stores hear of each other's writes only where stated.

use super::commands::Command::*;
use super::commands::{Target, stored, subkey_of, txn_of};
use super::*;
use rdb_proto::kv::TxnOp;
use rdb_types::collection::{index_subkey, row_key};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

impl Cluster {
    /// An eventual namespace in which every store has these writes to the first key.
    fn with(writes: &[(Command, u64)]) -> Cluster {
        let mut cluster = Cluster::strong([0; 3]);
        cluster.open();
        for &(command, number) in writes {
            cluster.run(&[(A, command, number)]);
        }
        cluster.exchange();
        cluster
    }

    /// Writes to the first key, 100 ms apart.
    fn run(&mut self, writes: &[(usize, Command, u64)]) {
        for &(at, command, number) in writes {
            self.now_ms += 100;
            self.write(at, 0, command, number).unwrap();
        }
    }

    /// The elements of the first key after quiescence.
    fn settled(&mut self) -> Vec<(u16, u64)> {
        self.settle();
        self.read(A, 0).into_iter().flat_map(|value| value.elements).collect()
    }

    /// Asserts that every store lists exactly these keys and values as conflicts.
    fn assert_conflicts(&self, expected: &[(Bytes, Bytes)]) {
        let expected: BTreeSet<_> = expected.iter().cloned().collect();
        for store in &self.stores {
            let listed = store.conflicts().into_iter().map(|row| (row.key, row.value));
            assert_eq!(listed.collect::<BTreeSet<_>>(), expected, "on store {}", store.me);
        }
    }
}

fn lost_element(target: Target, number: u64) -> (Bytes, Bytes) {
    (row_key(KEYS[0], &subkey_of(target)), stored(target.0, number))
}

fn lost_value(value: &'static str) -> (Bytes, Bytes) {
    (KEYS[0].into(), value.into())
}

#[test]
fn a_delete_hides_older_elements_even_if_it_loses_to_newer_ones() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(B, Hset(0), 1), (A, Del, 0), (A, Hset(1), 2), (B, Hset(2), 3)]);
    assert_eq!(cluster.settled(), [(1, 2), (2, 3)]);
}

#[test]
fn removing_the_last_element_spares_a_concurrent_one() {
    let mut cluster = Cluster::with(&[(Hset(0), 1)]);
    cluster.run(&[(B, Hset(1), 2), (A, Hdel(0), 0)]);
    assert_eq!(cluster.settled(), [(1, 2)]);
    cluster.assert_conflicts(&[]);
}

#[test]
fn elements_that_arrive_after_a_later_write_change_the_tag_of_their_header() {
    let mut cluster = Cluster::with(&[(Hset(0), 1)]);
    cluster.run(&[(A, Hset(0), 2), (A, Hset(0), 3)]);
    cluster.push(A, B, A, 2);
    cluster.run(&[(B, Hset(1), 4)]);
    let mut tags = BTreeSet::new();
    for origin in [B, A, A] {
        cluster.push(origin, C, origin, 1);
        assert!(tags.insert(cluster.stores[C].records()[KEYS[0]].change_tag()));
    }
    assert_eq!(cluster.settled(), [(0, 3), (1, 4)]);
}

#[test]
fn a_concurrent_increment_keeps_the_expiry() {
    let mut cluster = Cluster::with(&[(Incr, 1)]);
    cluster.run(&[(A, Expire(LONG_MS), 0), (B, Incr, 2)]);
    assert_eq!(cluster.settled(), [(0, 3)]);
    assert_eq!(cluster.read(B, 0).unwrap().expires_at_ms, T0 + 200 + LONG_MS);
}

#[test]
fn a_counter_expires_whole() {
    let mut cluster = Cluster::with(&[(Incr, 1)]);
    cluster.run(&[(A, Expire(50), 0), (B, Incr, 2)]);
    cluster.exchange();
    assert_eq!(cluster.read(B, 0), None);
    cluster.run(&[(A, Incr, 4)]);
    assert_eq!(cluster.settled(), [(0, 4)]);
}

#[test]
fn an_idle_store_does_not_finalize_a_deadline_that_another_has_extended() {
    let mut cluster = Cluster::with(&[(Hset(0), 1), (Expire(1000), 0)]);
    cluster.run(&[(A, Expire(LONG_MS), 0)]);
    cluster.now_ms += 2000;
    for at in [B, C, A, B, C] {
        cluster.maintain(at);
        for to in ALL {
            cluster.report(at, to);
        }
    }
    assert_eq!(cluster.read(C, 0), None);
    assert_eq!(cluster.settled(), [(0, 1)]);
}

#[test]
fn a_pending_sweep_keeps_the_tombstone_and_suspends_the_comparison_of_digests() {
    let mut cluster = Cluster::strong([0; 3]);
    cluster.write_strong(0, Fill, 1);
    cluster.open();
    cluster.run(&[(A, Del, 0)]);
    cluster.exchange();
    while !cluster.sweep(A) {}
    cluster.exchange();
    cluster.collect_garbage(B);
    let [swept, pending, _] = &cluster.stores;
    assert_ne!(swept.local.digest, pending.local.digest);
    assert_eq!(pending.reports.differing(ONE, &pending.report(), u64::MAX), None);
    assert!(pending.records()[KEYS[0]].tombstone);
    cluster.settle();
    assert!(cluster.stores[B].records().is_empty());
}

#[test]
fn a_merged_score_has_one_index_row() {
    let mut cluster = Cluster::with(&[(Zadd(0), 100)]);
    cluster.run(&[(A, Zincrby(0), 3), (B, Zincrby(0), 4)]);
    assert_eq!(cluster.settled(), [(0, 107)]);
    let index = index_subkey(&stored(RecordKind::SortedSet, 107), &[0, 0]);
    let records = cluster.stores[C].records();
    assert!(records.len() == 3 && records.contains_key(&row_key(KEYS[0], &index)));
}

#[test]
fn a_reset_discards_and_lists_the_increments_of_a_store_until_that_hears_of_it() {
    for (reset, base) in [(Set, 100), (Del, 0)] {
        let mut cluster = Cluster::with(&[]);
        cluster.run(&[(B, Incr, 1), (A, reset, base), (B, Incr, 2)]);
        cluster.exchange();
        cluster.run(&[(B, Incr, 4)]);
        assert_eq!(cluster.settled(), [(0, base + 4)]);
        cluster.assert_conflicts(&[lost_value("3")]);
    }
}

#[test]
fn expired_elements_return_if_another_store_created_the_key() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(A, Hset(0), 1), (A, Expire(50), 0), (B, Hset(1), 2)]);
    assert_eq!(cluster.read(A, 0), None);
    assert_eq!(cluster.settled(), [(0, 1), (1, 2)]);
}

#[test]
fn an_element_added_after_an_unknown_deadline_outlives_the_others() {
    let mut cluster = Cluster::with(&[(Hset(0), 1)]);
    cluster.run(&[(A, Expire(50), 0), (B, Hset(1), 2)]);
    assert_eq!(cluster.settled(), [(1, 2)]);
}

#[test]
fn a_sync_that_delivers_an_element_before_an_extension_loses_nothing() {
    let (mut cluster, key) = (Cluster::with(&[]), 2);
    cluster.write(A, key, Hset(0), 1).unwrap();
    cluster.write(A, key, Expire(100), 0).unwrap();
    cluster.exchange();
    cluster.write(A, key, Persist, 0).unwrap();
    cluster.now_ms += 200;
    cluster.write(A, key, Hset(1), 2).unwrap();
    cluster.sync(A, B, Some(2));
    cluster.maintain(B);
    cluster.settle();
    assert_eq!(cluster.read(B, key).unwrap().elements, BTreeMap::from([(0, 1), (1, 2)]));
}

#[test]
fn a_write_during_a_sync_does_not_depend_on_an_uncollected_expiry() {
    let (mut cluster, key) = (Cluster::with(&[]), 2);
    cluster.write(A, key, Hset(0), 1).unwrap();
    cluster.write(A, key, Del, 0).unwrap();
    cluster.exchange();
    cluster.exchange();
    cluster.collect_garbage(A);
    cluster.collect_garbage(B);
    cluster.write(A, key, Hset(0), 2).unwrap();
    cluster.sync(A, B, Some(1));
    cluster.write(B, key, Hset(1), 4).unwrap();
    cluster.push(B, C, B, 1);
    let header = cluster.stores[C].records()[KEYS[key]].header().unwrap();
    assert!(header.expiry_timestamp > cluster.stores[B].local.collected_through);
}

#[test]
fn a_checkpoint_does_not_compare_a_late_put_with_a_removal_by_timestamp() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(A, Set, 1), (B, Hdel(0), 0)]);
    cluster.deliver(B, C);
    cluster.now_ms += crate::checkpoint::PERIOD_MS;
    cluster.run(&[(C, Set, 2)]);
    cluster.deliver(A, C);
    cluster.deliver(A, B);
    cluster.deliver(C, B);
    let checkpoints = [B, C].map(|at| {
        cluster.expire(at);
        cluster.stores[at].checkpoints.of(ONE).unwrap().clone()
    });
    assert_eq!(checkpoints[0].keys, 1);
    assert!(!checkpoints[0].contradicts(&checkpoints[1]));
}

#[test]
fn an_element_that_loses_to_another_value_is_listed() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(A, Hset(0), 1), (B, Hset(0), 2), (A, Hset(1), 3), (B, Hset(1), 3)]);
    assert_eq!(cluster.settled(), [(0, 2), (1, 3)]);
    cluster.assert_conflicts(&[lost_element((RecordKind::Hash, 0), 1)]);
}

#[test]
fn each_element_that_a_concurrent_write_hides_is_listed() {
    for winner in [Del, Set, Incr, Sadd(0)] {
        let mut cluster = Cluster::with(&[]);
        cluster.run(&[(A, Hset(0), 1), (A, Hset(1), 2), (B, winner, 4)]);
        cluster.settle();
        let field = |field, number| lost_element((RecordKind::Hash, field), number);
        cluster.assert_conflicts(&[field(0, 1), field(1, 2)]);
    }
}

#[test]
fn an_element_that_a_synced_delete_hides_is_listed() {
    for order in [[(A, B), (B, A), (A, C)], [(B, A), (A, B), (B, C)], [(B, C), (C, A), (A, B)]] {
        let mut cluster = Cluster::with(&[]);
        cluster.run(&[(A, Hset(0), 1), (B, Del, 0), (B, Hset(1), 2), (A, Hset(2), 3)]);
        order.into_iter().for_each(|(from, to)| cluster.sync(from, to, None));
        assert_eq!(cluster.settled(), [(1, 2), (2, 3)]);
        cluster.assert_conflicts(&[lost_element((RecordKind::Hash, 0), 1)]);
    }
}

#[test]
fn an_element_that_a_losing_kind_hides_is_listed() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(A, Hset(0), 1), (B, Sadd(0), 0), (A, Hset(1), 2)]);
    assert_eq!(cluster.settled(), [(1, 2)]);
    let lost = [lost_element((RecordKind::Hash, 0), 1), lost_element((RecordKind::Set, 0), 0)];
    cluster.assert_conflicts(&lost);
}

#[test]
fn a_put_that_loses_to_a_collection_is_listed() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(A, Set, 1), (B, Hset(3), 2)]);
    assert_eq!(cluster.settled(), [(3, 2)]);
    cluster.assert_conflicts(&[lost_value("1")]);
}

#[test]
fn a_text_that_an_increment_replaces_is_listed() {
    let mut cluster = Cluster::with(&[]);
    cluster.accept(A, &put(KEYS[0], b"text"));
    cluster.run(&[(B, Incr, 2)]);
    assert_eq!(cluster.settled(), [(0, 2)]);
    cluster.assert_conflicts(&[lost_value("text")]);
}

#[test]
fn a_delete_that_a_third_store_repeats_does_not_conflict_with_what_it_saw() {
    let mut cluster = Cluster::with(&[]);
    cluster.run(&[(A, Hset(0), 1)]);
    cluster.deliver(A, B);
    cluster.run(&[(B, Del, 0), (C, Hset(1), 2)]);
    cluster.push(B, C, B, 1);
    cluster.run(&[(C, Hset(2), 3)]);
    cluster.push(C, A, C, 2);
    assert_eq!(cluster.settled(), [(1, 2), (2, 3)]);
    cluster.assert_conflicts(&[]);
}

#[test]
fn the_store_of_a_delete_lists_the_elements_that_another_has_no_memory_for() {
    let mut cluster = Cluster::with(&[(Hset(0), 1)]);
    cluster.stores[A].max_hidden_bytes = 2000;
    cluster.run(&[(A, Hset(1), 2), (A, Hset(2), 3), (B, Del, 0)]);
    cluster.deliver(B, A);
    cluster.deliver(A, B);
    let listed = [A, B].map(|it| &cluster.stores[it].local);
    assert_eq!(listed.map(|it| (it.conflicts, it.conflicts_dropped)), [(1, 1), (2, 0)]);
}

#[test]
fn a_retried_transaction_applies_once_on_its_origin_and_on_another_replica() {
    let mut cluster = Cluster::with(&[]);
    let increments = [TxnOp::increment(KEYS[0], 5), TxnOp::increment(KEYS[1], 7)];
    let request = with_id(txn_of(increments), b"id-1");
    let replayed = Applied { replayed: true, ..cluster.accept(A, &request) };
    assert_eq!(cluster.accept(A, &request), replayed);
    cluster.deliver(A, B);
    assert_eq!(cluster.accept(B, &request), replayed);
    assert_eq!(cluster.settled(), [(0, 5)]);
    assert_eq!(cluster.read(C, 1).unwrap().elements[&0], 7);
}

#[test]
fn a_restore_is_rejected_if_its_element_changes_after_the_check() {
    for (meanwhile, is_applied) in
        [(Hset(1), true), (Hset(0), false), (Hdel(0), false), (Del, false)]
    {
        let mut cluster = Cluster::with(&[(Hset(0), 1)]);
        let checked =
            cluster.stores[A].records()[&lost_element((RecordKind::Hash, 0), 1).0].timestamp;
        let op = Hset(0).to_op(KEYS[0], 4, cluster.read(A, 0)).unwrap();
        let op = WriteOp { untouched_version: Some(checked.0), ..op };
        cluster.run(&[(A, meanwhile, 2)]);
        let (epoch, now) = (cluster.stores[A].local.epoch, cluster.next_timestamp(A));
        let result = cluster.batch(A, |it| it.accept(&op, epoch, (now, 0), RETENTION_MS).unwrap());
        assert_eq!(result.is_ok(), is_applied, "{meanwhile:?}");
    }
}
