use super::*;
use rand::SeedableRng;
use rdb_storage::{Engine, MemoryEngine, WriteBatch};
use rdb_types::collection::Kind;
use rdb_types::{NamespaceId, RegionId};

const NOW_MS: u64 = 1_800_000_000_000;
const KEYS: u64 = 10_000;

/// Key `n` was written at time `n`, and if it is odd expires at time `-n`. Keys below 500 were read later.
fn evicted(policy: Eviction, count: u64) -> Vec<u64> {
    evicted_by((policy, EvictionOrder::Recency), count)
}

/// Keys from 250 to 500 were also read often, but earlier.
fn evicted_by((policy, order): (Eviction, EvictionOrder), count: u64) -> Vec<u64> {
    let reads = ReadTimes::new(order == EvictionOrder::Frequency);
    let scope =
        Scope { home: RegionId(2), namespace: NamespaceId(1), end: Bytes::new(), now_ms: NOW_MS };
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
    // The newest keys come first.
    let key_of =
        |number| GlobalKey::new(NamespaceId(1), format!("{:05}", KEYS - number).as_bytes());
    let index_row =
        |number: u64| layout::expiring(RegionId(2), NOW_MS + KEYS - number, &key_of(number));
    for number in 0..KEYS {
        let key = key_of(number);
        let timestamp = Timestamp::ZERO.at_unix_ms_or_later(NOW_MS - KEYS + number);
        let expires_at_ms = number % 2 * (NOW_MS + KEYS - number);
        batch.put(
            Family::Data,
            key.as_bytes(),
            Record { timestamp, expires_at_ms, ..Record::default() }.encode(),
        );
        // An outdated row of the index must not make a key volatile.
        if expires_at_ms > 0 || number % 100 == 98 {
            batch.put(Family::Expiry, index_row(number), Bytes::new());
        }
        for _ in (0..10).filter(|_| (250..500).contains(&number)) {
            reads.record(hash_of(&key.user_key()), NOW_MS - 20_000);
        }
        if number < 500 {
            reads.record(hash_of(&key.user_key()), NOW_MS);
        }
    }
    engine.write(&batch).unwrap();
    let (reads, keys) = (
        &reads.grown_for(KEYS, u64::MAX).unwrap(),
        layout::global_range(scope.namespace, &KeyRange::all()),
    );
    let (replica, mut rng) =
        (Replica { view: &engine, scope, keys, reads }, rand::rngs::StdRng::seed_from_u64(1));
    let (mut selector, mut evicted) =
        (Selector::new(policy, Mode::Strong).with_order(order), Vec::new());
    for _ in 0..100 {
        for victim in
            selector.choose(&replica, [count - evicted.len() as u64, 0], &mut rng).unwrap()
        {
            let mut batch = WriteBatch::new();
            let number = KEYS - str::from_utf8(&victim.key).unwrap().parse::<u64>().unwrap();
            batch.delete(Family::Data, key_of(number).as_bytes());
            batch.delete(Family::Expiry, index_row(number));
            engine.write(&batch).unwrap();
            evicted.push(number);
        }
    }
    evicted
}

#[test]
fn lru_takes_old_keys_that_were_not_read_wherever_they_sort() {
    let evicted = evicted(Eviction::AllkeysLru, 3000);
    assert_eq!(std::collections::BTreeSet::from_iter(&evicted).len(), 3000);
    assert!(evicted.iter().all(|it| (500..4600).contains(it)), "{evicted:?}");
}

#[test]
fn volatile_policies_take_only_keys_with_an_expiry() {
    let all = evicted(Eviction::VolatileLru, KEYS);
    assert!(all.len() == 5000 && all.iter().all(|it| it % 2 == 1), "{}", all.len());
    assert!(all[..2500].iter().all(|it| *it >= 500));
    assert_eq!(evicted(Eviction::VolatileTtl, 3), [9999, 9997, 9995]);
}

#[test]
fn lfu_keeps_the_keys_that_are_read_often_and_random_policies_prefer_none() {
    let evicted = evicted_by((Eviction::AllkeysLru, EvictionOrder::Frequency), 9000);
    assert!(evicted.len() == 9000 && evicted.iter().all(|it| !(250..500).contains(it)));
    assert!(evicted.contains(&0), "one recent read does not protect an old key");
    let evicted = evicted_by((Eviction::VolatileLru, EvictionOrder::Random), 2000);
    assert!(evicted.iter().all(|it| it % 2 == 1));
    let old = evicted.iter().filter(|it| **it < KEYS / 2).count();
    assert!((700..1300).contains(&old), "{old}");
}

#[test]
fn counts_halve_in_each_period() {
    let (reads, period) = (ReadTimes::new(true), read_times::PERIOD_MS);
    (0..40).for_each(|_| reads.record(7, NOW_MS));
    let counts = [0, 1, 3, 40].map(|periods| reads.count(7, NOW_MS + periods * period));
    assert_eq!(counts, [40, 20, 5, 0].map(Some));
}

#[test]
fn shards_share_the_excess_by_their_sizes() {
    let rng = &mut rand::rngs::SmallRng::seed_from_u64(1);
    assert_eq!(share_of_excess([95, 7], [95, 7], [100, u64::MAX], 0, rng), [0, 0]);
    assert_eq!(share_of_excess([50, 1500], [200, 2000], [100, 1000], 0, rng), [27, 788]);
    assert_eq!(share_of_excess([0, 0], [0, 0], [1, 1], 0, rng), [0, 0]);
}

#[test]
fn an_expired_collection_goes_first_wherever_it_is_in_the_index() {
    let scope =
        Scope { home: RegionId(2), namespace: NamespaceId(1), end: Bytes::new(), now_ms: NOW_MS };
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
    for number in 1..1500_u64 {
        let key = GlobalKey::new(scope.namespace, number.to_string().as_bytes());
        let value = rdb_types::collection::Header { count: 1, ..Default::default() }.encode();
        let record = Record {
            kind: Kind::Hash,
            value,
            expires_at_ms: u64::from(number == 750),
            ..Record::default()
        };
        batch.put(Family::Data, key.as_bytes(), record.encode());
        batch.put(
            Family::Expiry,
            layout::expiring_fields(scope.home, NOW_MS - number, &key),
            Bytes::new(),
        );
    }
    engine.write(&batch).unwrap();
    let keys = layout::global_range(scope.namespace, &KeyRange::all());
    let replica = Replica { view: &engine, scope, keys, reads: &ReadTimes::default() };
    let (mut selector, mut rng) =
        (Selector::new(Eviction::AllkeysLru, Mode::Eventual), rand::rngs::StdRng::seed_from_u64(1));
    let first = (0..9).find_map(|_| selector.choose(&replica, [1, 0], &mut rng).unwrap().pop());
    assert_eq!(first.unwrap().key, "750");
}

#[test]
fn a_small_part_loses_keys_in_proportion() {
    let mut rng = rand::rngs::SmallRng::seed_from_u64(1);
    for (vain_rounds, expected) in [(0, 30..80), (1, 70..140), (u8::MAX, 1000..1001)] {
        let (whole, limits) = ([2000, 951_000], [u64::MAX, 1_000_000]);
        let mut share = || share_of_excess([50, 500], whole, limits, vain_rounds, &mut rng);
        let rounds = (0..1000).filter(|_| share() != [0; 2]).count();
        assert!(expected.contains(&rounds), "{rounds} rounds, for a share of 0.05 keys");
    }
}
