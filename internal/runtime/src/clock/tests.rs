//! Tests the store clock with scripted readings from other stores.

use super::timestamps::CONFIRM_WRITES;
use super::*;
use rdb_storage::{MemoryEngine, View};
use rdb_types::Reason;
use rdb_types::timestamp::EPOCH_UNIX_MS;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use tokio::time::advance;

const NOW: u64 = EPOCH_UNIX_MS + 100_000_000_000;
const HOUR: i64 = 3_600_000;

/// A clock whose wall time and monotonic time change only when the test moves them.
#[derive(Default)]
struct ManualClock {
    monotonic_ms: AtomicU64,
    wall_ahead_ms: AtomicI64,
    /// The uptime at monotonic time zero. `run` is the boot id.
    up_ms: i64,
    run: u128,
}

impl PhysicalClock for ManualClock {
    fn uptime(&self) -> Option<Uptime> {
        Some(Uptime { run: self.run, ms: self.unix_ms().saturating_add_signed(self.up_ms) })
    }

    fn unix_ms(&self) -> u64 {
        self.monotonic_ms.load(Ordering::Relaxed)
    }

    fn wall_unix_ms(&self) -> u64 {
        let ahead_ms = self.wall_ahead_ms.load(Ordering::Relaxed);
        self.unix_ms().saturating_add_signed(ahead_ms)
    }
}

struct ClockFixture {
    hands: Arc<ManualClock>,
    engine: Arc<MemoryEngine>,
    clock: Arc<StoreClock>,
}

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

/// The clock of store 1 on this engine, started at `began_ms`.
fn clock_on(engine: Arc<MemoryEngine>, began_ms: u64) -> ClockFixture {
    clock_of(engine, began_ms, 1, 0)
}

/// Like [`clock_on`], with the given boot id and uptime.
fn clock_of(engine: Arc<MemoryEngine>, began_ms: u64, run: u128, up_ms: i64) -> ClockFixture {
    let hands =
        Arc::new(ManualClock { up_ms: up_ms - began_ms as i64, run, ..ManualClock::default() });
    hands.monotonic_ms.store(began_ms, Ordering::Relaxed);
    let committer = Committer::start(engine.clone(), Box::new(|error| panic!("{error}")));
    let skew = Duration::from_millis(500);
    let clock = StoreClock::open(store(1), hands.clone(), engine.as_ref(), committer, skew);
    ClockFixture { hands, engine, clock: clock.unwrap() }
}

fn clock_at(began_ms: u64) -> ClockFixture {
    clock_on(Arc::new(MemoryEngine::new()), began_ms)
}

impl ClockFixture {
    /// Records these times as the readings of stores 2, 3, ...
    fn hear(&self, times_ms: &[u64]) {
        for (id, at_ms) in (2..).zip(times_ms) {
            self.clock.record_reading(store(id), self.clock.monotonic_ms(), (*at_ms).into());
        }
        self.clock.compare();
    }

    fn step_wall(&self, by_ms: i64) {
        self.hands.wall_ahead_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    fn bound_ms(&self) -> u64 {
        let row = self.engine.get(Family::Region, &layout::row("clock"));
        let row = row.unwrap().unwrap();
        u64::from_be_bytes(row.as_ref().try_into().unwrap())
    }
}

fn ahead(by_ms: i64) -> u64 {
    NOW.saturating_add_signed(by_ms)
}

/// The bound is half a second ahead. If its sync takes longer, time has already passed it. Writing another bound each
/// time would keep a store with a slow disk from issuing any timestamp.
#[tokio::test]
async fn a_timestamp_waits_for_one_sync_however_long_that_takes() {
    let ClockFixture { hands, engine, .. } = clock_at(NOW);
    let (committer, mut disk) = Committer::manual(engine.clone(), Box::new(|_| {}));
    let skew = Duration::from_millis(500);
    let clock =
        StoreClock::open(store(1), hands.clone(), engine.as_ref(), committer, skew).unwrap();
    clock.joined(1);
    let fixture = ClockFixture { hands, engine, clock };
    let mut timestamp = std::pin::pin!(fixture.clock.timestamps_for_writes(1));
    assert!(futures::poll!(&mut timestamp).is_pending());
    fixture.hands.monotonic_ms.fetch_add(2_000, Ordering::Relaxed);
    fixture.clock.observe(Timestamp::pack(NOW + 2_000, 0, store(2)));
    let group = disk.try_group().unwrap();
    disk.run(group);
    let timestamp = futures::FutureExt::now_or_never(timestamp).unwrap().unwrap();
    assert!((NOW..fixture.bound_ms()).contains(&timestamp.unix_ms()));
}

#[tokio::test]
async fn single_store_trusts_its_clock() {
    let fixture = clock_at(NOW);
    fixture.clock.joined(1);
    assert_eq!(fixture.clock.skew_state(), SkewState::Fine);
    assert_eq!(fixture.clock.reserve(1).await.unwrap().unix_ms(), NOW);
    // So does one of two stores, because neither can be outvoted.
    fixture.clock.joined(2);
    fixture.hear(&[ahead(HOUR)]);
    assert_eq!(fixture.clock.timestamps_for_writes(1).await.unwrap().unix_ms(), NOW);
}

#[tokio::test]
async fn skewed_clock_rejects_eventual_writes_and_stays_out_of_strong_timestamps() {
    let fixture = clock_at(ahead(HOUR));
    fixture.clock.joined(3);
    fixture.hear(&[NOW, NOW]);
    assert_eq!(fixture.clock.excess_skew(), Some(Skew(HOUR)));

    let rejection = fixture.clock.timestamps_for_writes(1).await.unwrap_err();
    assert_eq!(rejection.reason, Reason::ClockSkew);
    let said = |key: &str| rejection.metadata.get(key).map(String::as_str);
    assert_eq!(said("store"), Some("1"));
    assert_eq!(said("skew_ms"), Some("3600000"));
    assert_eq!(rejection.released_metadata()["outcome"], "not_applied");
    assert!(rejection.message.contains("NTP"), "{}", rejection.message);

    // A region's last timestamp, issued by a store with a correct clock.
    fixture.clock.observe(Timestamp::pack(NOW - 70, 5, store(2)));
    let given = fixture.clock.reserve(3).await.unwrap();
    assert_eq!((given.unix_ms(), given.counter()), (NOW - 70, 6));
    assert_eq!(fixture.clock.next_timestamp_ms(), NOW - 70);
    let next = fixture.clock.reserve(1).await.unwrap();
    assert_eq!((next.unix_ms(), next.counter()), (NOW - 70, 9));
    // The skewed time stays out of the bound too, because a restart continues above it.
    assert!(fixture.bound_ms() < NOW + 1_000, "{}", fixture.bound_ms());
}

#[tokio::test(start_paused = true)]
async fn local_time_is_unused_until_confirmed() {
    let fixture = clock_at(ahead(HOUR));
    fixture.clock.joined(3);
    let clock = fixture.clock.clone();
    let waits = tokio::spawn(async move { clock.reserve(1).await.unwrap() });
    advance(Duration::from_millis(500)).await;
    assert!(!waits.is_finished());
    fixture.hear(&[NOW]);
    assert!(matches!(fixture.clock.skew_state(), SkewState::Unconfirmed(_)));
    fixture.hear(&[NOW, NOW]);
    assert!(waits.await.unwrap().unix_ms() < NOW);
    assert!(fixture.clock.excess_skew().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_majority_is_bounded() {
    let fixture = clock_at(NOW);
    fixture.clock.joined(3);
    let began = Instant::now();
    // An isolated store accepts eventual writes, but keeps its own time out of timestamps. A strong region's next
    // timestamp would continue from there, and its followers would take that for the present.
    fixture.clock.observe(Timestamp::pack(NOW - 70, 5, store(2)));
    let eventual = fixture.clock.timestamps_for_writes(1).await.unwrap();
    let waited = began.elapsed();
    assert!(waited >= CONFIRM_WRITES && waited < 2 * CONFIRM_WRITES);
    assert_eq!((eventual.unix_ms(), eventual.counter()), (NOW - 70, 6));
    assert_eq!(fixture.clock.reserve(1).await.unwrap(), eventual.next());
    assert!(began.elapsed() >= CONFIRM && began.elapsed() < 2 * CONFIRM);
    fixture.hands.monotonic_ms.fetch_add(60_000, Ordering::Relaxed);
    assert_eq!(fixture.clock.reserve(1).await.unwrap(), eventual.next().next());
    // One more that agrees makes two of three.
    fixture.hear(&[ahead(60_000)]);
    let confirmed = fixture.clock.reserve(1).await.unwrap();
    assert_eq!(confirmed.unix_ms(), ahead(60_000));
}

#[tokio::test]
async fn skewed_store_stays_skewed_without_readings() {
    let fixture = clock_at(ahead(HOUR));
    fixture.clock.joined(3);
    fixture.hear(&[NOW, NOW]);
    let later = skew::FRESH_MS + 1;
    fixture.hands.monotonic_ms.fetch_add(later, Ordering::Relaxed);
    fixture.clock.compare();
    assert_eq!(fixture.clock.skew(), None);
    assert!(fixture.clock.excess_skew().is_some());
    assert!(fixture.clock.timestamps_for_writes(1).await.is_err());
}

#[tokio::test]
async fn a_step_of_the_wall_clock_is_followed_only_to_where_a_majority_is() {
    let fixture = clock_at(NOW);
    fixture.clock.joined(3);
    fixture.hear(&[NOW, NOW]);
    fixture.step_wall(-HOUR);
    fixture.clock.compare();
    assert_eq!(fixture.clock.unix_ms(), NOW);
    assert_eq!(fixture.clock.skew_state(), SkewState::Fine);

    let fixture = clock_at(ahead(HOUR));
    fixture.clock.joined(3);
    fixture.hear(&[NOW, NOW]);
    assert!(fixture.clock.excess_skew().is_some());
    fixture.step_wall(-HOUR);
    fixture.clock.compare();
    assert_eq!(fixture.clock.unix_ms(), NOW);
    assert_eq!(fixture.clock.skew_state(), SkewState::Fine);
    assert_eq!(fixture.clock.timestamps_for_writes(1).await.unwrap().unix_ms(), NOW);
}

#[tokio::test]
async fn backward_step_continues_above_issued_timestamps_without_waiting() {
    let fixture = clock_at(ahead(HOUR));
    fixture.clock.joined(2);
    let skewed = fixture.clock.timestamps_for_writes(1).await.unwrap();
    assert_eq!(skewed.unix_ms(), ahead(HOUR));
    fixture.hear(&[NOW]);
    fixture.step_wall(-HOUR);
    fixture.clock.compare();
    assert_eq!(fixture.clock.unix_ms(), NOW);
    assert_eq!(fixture.clock.reserve(1).await.unwrap(), skewed.next());
}

#[tokio::test]
async fn skewed_timestamp_is_detected_against_cluster_time() {
    let of = |at_ms| Timestamp::pack(at_ms, 0, store(2));
    let fixture = clock_at(NOW);
    fixture.clock.joined(3);
    fixture.hear(&[NOW, NOW]);
    assert_eq!(fixture.clock.excessive_skew_ms(of(NOW + 1000)), None);
    assert_eq!(fixture.clock.excessive_skew_ms(of(NOW + 1001)), Some(1001));
    // Observed timestamps advance the clock.
    fixture.clock.observe(of(NOW + 900));
    assert_eq!(fixture.clock.hybrid_ms(), NOW + 900);
    assert_eq!(fixture.clock.excessive_skew_ms(of(NOW + 1900)), None);

    // A store that is behind still accepts correct timestamps, and one that is ahead still detects skewed ones.
    for wrong in [-HOUR, HOUR] {
        let fixture = clock_at(ahead(wrong));
        fixture.clock.joined(3);
        fixture.hear(&[NOW, NOW]);
        assert_eq!(fixture.clock.excessive_skew_ms(of(NOW + 900)), None);
        assert_eq!(fixture.clock.excessive_skew_ms(of(ahead(HOUR))), Some(HOUR as u64));
    }
}

#[tokio::test]
async fn a_restart_goes_on_above_the_bound() {
    let fixture = clock_at(NOW);
    let given = fixture.clock.reserve(10).await.unwrap();
    let again = clock_on(fixture.engine.clone(), ahead(-HOUR));
    assert!(again.clock.reserve(1).await.unwrap() > given);
}

/// Otherwise, writes made elsewhere in the meantime would win over all of this store's writes, and its leases would
/// never expire.
#[tokio::test(start_paused = true)]
async fn a_store_that_restarts_alone_goes_on_from_the_time_that_was_agreed_to() {
    let before = clock_of(Arc::new(MemoryEngine::new()), NOW, 1, 5_000);
    before.clock.joined(3);
    before.hear(&[NOW, NOW]);
    let given = before.clock.timestamps_for_writes(1).await.unwrap();
    let later =
        |fixture: &ClockFixture| fixture.hands.monotonic_ms.fetch_add(10_000, Ordering::Relaxed);

    // A minute later, with the wall clock set wrong.
    let again = clock_of(before.engine.clone(), ahead(HOUR), 1, 65_000);
    again.clock.joined(3);
    let alone = again.clock.timestamps_for_writes(1).await.unwrap();
    assert_eq!(alone.unix_ms(), NOW + 60_000);
    later(&again);
    assert_eq!(again.clock.next_timestamp_ms(), NOW + 70_000);
    assert_eq!(again.clock.reserve(1).await.unwrap().unix_ms(), NOW + 70_000);

    // After a reboot, or in a container with its own uptime, the downtime is unknown. Time continues from the last
    // timestamps.
    let mut last = given;
    for run in [2, 1] {
        let rebooted = clock_of(before.engine.clone(), ahead(HOUR), run, 1_000);
        rebooted.clock.joined(3);
        let alone = rebooted.clock.timestamps_for_writes(1).await.unwrap();
        assert!(alone > last && alone.unix_ms() < NOW + 90_000, "{alone:?} after {last:?}");
        later(&rebooted);
        last = rebooted.clock.timestamps_for_writes(1).await.unwrap();
        assert_eq!(last.unix_ms(), alone.unix_ms() + 10_000);
    }
}

/// Each reboot continues from the bound, so cluster time gains at most one window.
#[tokio::test(start_paused = true)]
async fn reboots_take_a_clock_that_is_ahead_no_further() {
    let mut fixture = clock_at(NOW);
    fixture.clock.observe(Timestamp::pack(ahead(HOUR), 0, store(2)));
    let mut last = fixture.clock.reserve(300_000).await.unwrap();
    for seconds in 1..=20 {
        fixture = clock_on(fixture.engine.clone(), ahead(seconds * 1000));
        let next = fixture.clock.reserve(1).await.unwrap();
        assert!(next > last);
        last = next;
    }
    assert!(last.unix_ms() < ahead(HOUR + 20_000), "{last:?}");
}

#[tokio::test]
async fn cluster_time_runs_on_through_a_step_and_a_restart() {
    let fixture = clock_of(Arc::new(MemoryEngine::new()), NOW, 1, 0);
    fixture.clock.joined(1);
    fixture.clock.reserve(1).await.unwrap();
    fixture.step_wall(-HOUR);
    fixture.clock.compare();
    assert_eq!((fixture.clock.unix_ms(), fixture.clock.lead()), (ahead(-HOUR), Shift(HOUR)));
    fixture.hands.monotonic_ms.fetch_add(5_000, Ordering::Relaxed);
    assert_eq!(fixture.clock.reserve(1).await.unwrap().unix_ms(), NOW + 5_000);

    let again = clock_of(fixture.engine.clone(), ahead(9_000 - HOUR), 1, 9_000);
    again.clock.joined(1);
    assert_eq!((again.clock.cluster_ms(), again.clock.lead()), (NOW + 9_000, Shift(HOUR)));
    again.step_wall(3 * HOUR);
    again.clock.compare();
    let state = (again.clock.cluster_ms(), again.clock.lead());
    assert_eq!(state, (ahead(9_000 + 2 * HOUR), Shift(0)));
}

#[tokio::test]
async fn a_forward_step_during_a_stop_reduces_the_lead_and_ages_no_key() {
    let fixture = clock_of(Arc::new(MemoryEngine::new()), NOW, 1, 0);
    fixture.clock.joined(1);
    fixture.step_wall(-3 * HOUR);
    fixture.clock.compare();
    fixture.clock.reserve(1).await.unwrap();
    let again = clock_of(fixture.engine.clone(), ahead(9_000 - 2 * HOUR), 1, 9_000);
    again.clock.joined(1);
    assert_eq!((again.clock.cluster_ms(), again.clock.lead()), (NOW + 9_000, Shift(2 * HOUR)));
}

/// A machine without a battery boots in the past. That lead must not be added to the right time after the next boot.
#[tokio::test]
async fn a_reboot_does_not_carry_over_a_positive_lead() {
    let fixture = clock_of(Arc::new(MemoryEngine::new()), NOW, 1, 0);
    fixture.clock.reserve(1).await.unwrap();
    let behind = clock_of(fixture.engine.clone(), ahead(-HOUR), 2, 0);
    behind.clock.joined(1);
    assert!(behind.clock.lead().0 >= HOUR);
    let right = clock_of(fixture.engine.clone(), ahead(60_000), 3, 0);
    right.clock.joined(1);
    assert_eq!(right.clock.cluster_ms(), ahead(60_000));
}

/// One of two stores cannot be outvoted. Its correction must not move cluster time to where its wrong clock was, which would
/// expire every key.
#[tokio::test]
async fn correcting_a_clock_that_no_majority_shared_gives_no_lead() {
    for restarts in [false, true] {
        let mut fixture = clock_of(Arc::new(MemoryEngine::new()), ahead(HOUR), 1, 0);
        fixture.clock.joined(2);
        let right = Report { lead_ms: Some(0), ..NOW.into() };
        let compare = |it: &ClockFixture| {
            it.clock.record_reading(store(2), it.clock.monotonic_ms(), right);
            it.clock.compare();
        };
        compare(&fixture);
        fixture.step_wall(-HOUR);
        if restarts {
            fixture.clock.committer.commit(WriteBatch::new(), Durability::Synced).await.unwrap();
            fixture = clock_of(fixture.engine.clone(), NOW, 1, 0);
            fixture.clock.joined(2);
            assert_eq!(fixture.clock.report().lead_ms, Some(0));
        }
        compare(&fixture);
        assert_eq!((fixture.clock.cluster_ms(), fixture.clock.lead()), (NOW, Shift(0)));
    }
}

/// Otherwise a store that stayed up would return with a later time, and end the locks of the meantime early.
#[tokio::test]
async fn a_reboot_counts_its_downtime_despite_a_lead() {
    let fixture = clock_of(Arc::new(MemoryEngine::new()), NOW, 1, 0);
    fixture.clock.joined(1);
    fixture.step_wall(-HOUR);
    fixture.clock.compare();
    fixture.clock.reserve(1).await.unwrap();
    let rebooted = clock_of(fixture.engine.clone(), ahead(25_000 - HOUR), 2, 0);
    rebooted.clock.joined(1);
    assert_eq!((rebooted.clock.cluster_ms(), rebooted.clock.lead()), (NOW + 25_000, Shift(HOUR)));
}

#[tokio::test]
async fn a_start_does_not_assume_a_lead_that_was_used_up() {
    let fixture = clock_of(Arc::new(MemoryEngine::new()), NOW, 1, 0);
    fixture.clock.joined(1);
    for step_ms in [-2 * HOUR, 2 * HOUR] {
        fixture.hands.monotonic_ms.fetch_add(4_000, Ordering::Relaxed);
        fixture.step_wall(step_ms);
        fixture.clock.compare();
    }
    fixture.clock.reserve(1).await.unwrap();
    let rebooted = clock_of(fixture.engine.clone(), ahead(-HOUR), 2, 0);
    rebooted.clock.joined(1);
    let elapsed_ms = rebooted.clock.cluster_ms() - NOW;
    assert!((8_000..10_000).contains(&elapsed_ms), "{elapsed_ms}");
}
