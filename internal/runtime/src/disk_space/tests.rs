//! Tests disk space levels and the resulting write rejections.

use super::*;
use rdb_proto::raft::write_result;

const MIB: u64 = 1 << 20;
const RESERVE: u64 = 256 * MIB;

fn look(monitor: &mut SpaceMonitor, free_mib: u64, held_mib: u64) -> (Level, Action) {
    let space = Space { free_bytes: free_mib * MIB, total_bytes: 100_000 * MIB };
    monitor.look(Some(space), held_mib * MIB, false, RESERVE)
}

#[test]
fn levels_change_with_hysteresis() {
    let mut monitor = SpaceMonitor::default();
    for (free, held, level, act) in [
        // The reserve file is allocated as soon as it fits on top of the reserve.
        (310, 0, Level::Normal, Action::Keep),
        (320, 0, Level::Normal, Action::Hold(64 * MIB)),
        (900, 64, Level::Normal, Action::Keep),
        (192, 64, Level::Normal, Action::Keep),
        (191, 64, Level::AlmostFull, Action::Keep),
        (255, 64, Level::AlmostFull, Action::Keep),
        (64, 64, Level::AlmostFull, Action::Keep),
        (63, 64, Level::Full, Action::Keep),
        // Releasing the file does not change the level, because its space already counted as available.
        (15, 64, Level::Full, Action::GiveUp),
        (79, 0, Level::Full, Action::Keep),
        (191, 0, Level::Full, Action::Keep),
        (192, 0, Level::AlmostFull, Action::Keep),
        (128, 0, Level::AlmostFull, Action::Keep),
        (319, 0, Level::AlmostFull, Action::Keep),
        (320, 0, Level::Normal, Action::Hold(64 * MIB)),
    ] {
        assert_eq!(look(&mut monitor, free, held), (level, act), "{free} free, {held} held");
    }
}

#[test]
fn enospc_releases_the_reserve_immediately() {
    let mut monitor = SpaceMonitor::default();
    let space = Space { free_bytes: 5_000 * MIB, total_bytes: 100_000 * MIB };
    // For example, a quota that the file system does not report.
    let found = monitor.look(Some(space), 64 * MIB, true, RESERVE);
    assert_eq!(found, (Level::Full, Action::GiveUp));
    let found = monitor.look(Some(space), 0, false, RESERVE);
    assert_eq!(found, (Level::Normal, Action::Hold(64 * MIB)));
    // Free space is unknown.
    assert_eq!(monitor.look(None, 0, true, RESERVE), (Level::Full, Action::Keep));
    assert_eq!(monitor.look(None, 0, false, RESERVE), (Level::Normal, Action::Keep));
}

#[test]
fn reserve_is_capped_at_a_tenth_and_can_be_disabled() {
    assert_eq!(kept_bytes(RESERVE, 1000 * MIB), 100 * MIB);
    assert_eq!(kept_bytes(RESERVE, 100_000 * MIB), RESERVE);
    let mut monitor = SpaceMonitor::default();
    let small = |free_mib| Some(Space { free_bytes: free_mib * MIB, total_bytes: 100 * MIB });
    assert_eq!(monitor.look(small(9), 0, false, RESERVE).0, Level::AlmostFull);
    assert_eq!(monitor.look(small(0), 0, false, 0), (Level::Normal, Action::Keep));
    assert_eq!(monitor.look(small(0), 0, true, 0), (Level::Full, Action::Keep));
    // A file left by another configuration is released at the next measurement with enough space.
    assert_eq!(monitor.look(small(50), MIB, false, 0), (Level::Normal, Action::Hold(0)));
}

#[test]
fn region_accepts_data_while_a_quorum_has_space() {
    use Voter::{AlmostFull, Normal, Silent};
    for (voters, takes) in [
        (&[Normal][..], true),
        (&[AlmostFull], false),
        (&[Normal, Normal, AlmostFull], true),
        (&[Normal, AlmostFull, AlmostFull], false),
        (&[AlmostFull, AlmostFull, AlmostFull], false),
        // Every quorum would need the voter that is low on space.
        (&[Normal, Silent, AlmostFull], false),
        (&[Normal, Normal, Silent], true),
        // A missing quorum is reported with a different error.
        (&[AlmostFull, Silent, Silent], true),
        (&[Normal, Silent, Silent], true),
        (&[Normal, Normal, Normal, AlmostFull, AlmostFull], true),
        (&[Normal, Normal, Silent, AlmostFull, AlmostFull], false),
    ] {
        assert_eq!(region_has_space(voters), takes, "{voters:?}");
    }
}

fn op(kind: write_op::Kind) -> WriteOp {
    WriteOp { kind: kind.into(), ..Default::default() }
}

fn applied(version: u64) -> WriteResult {
    let applied = write_result::Applied { version, ..Default::default() };
    WriteResult { outcome: Some(write_result::Outcome::Applied(applied)) }
}

#[test]
fn mixed_request_rejects_only_writes_that_add_data() {
    use write_op::Kind::{CasDelete, CasPut, Delete, Put};
    let disk_full = NoSpace::in_region(RegionId(2), &[StoreId::new(3).unwrap()]);
    let ops = [Put, Delete, CasPut, CasDelete].map(op).to_vec();
    let (sieve, taken) = WriteFilter::new(ops.clone(), disk_full);
    let kinds: Vec<_> = taken.iter().map(WriteOp::kind).collect();
    assert_eq!(kinds, [Delete, CasDelete]);
    let answers = sieve.answers(vec![applied(1), applied(2)]);
    assert_eq!((&answers[1], &answers[3]), (&applied(1), &applied(2)));
    for refused in [&answers[0], &answers[2]] {
        let Some(write_result::Outcome::Error(error)) = &refused.outcome else {
            panic!("it grows: {refused:?}");
        };
        assert_eq!(error.reason, "NO_SPACE");
        assert_eq!(error.metadata["outcome"], "not_applied");
        assert_eq!(error.metadata["stores"], "3");
    }
    let (_, taken) = WriteFilter::new(ops, NoSpace::stalled(StoreId::new(1).unwrap(), RegionId(2)));
    assert!(taken.is_empty(), "not even a delete finds room");
}

#[test]
fn no_space_errors_carry_retry_delay_and_outcome() {
    let me = StoreId::new(1).unwrap();
    for disk_full in [
        NoSpace::here(me, RegionId(2)),
        NoSpace::stalled(me, RegionId(2)),
        NoSpace::in_region(RegionId(2), &[me]),
    ] {
        assert!(disk_full.error.retry_after(false).is_some());
        assert!(!disk_full.error.is_unknown());
        assert!(disk_full.error.message.contains("the write was not applied"));
        assert_eq!(disk_full.error.message.contains("a retry may be enough"), !disk_full.deletes);
    }
}

#[tokio::test(start_paused = true)]
async fn reported_levels_expire() {
    let (disk_levels, other) = (DiskLevels::default(), StoreId::new(2).unwrap());
    assert_eq!(disk_levels.of(other), Level::Normal);
    disk_levels.record_remote(other, Level::from_wire(7));
    assert_eq!(disk_levels.of(other), Level::Full);
    tokio::time::sleep(FRESH).await;
    assert_eq!(disk_levels.of(other), Level::Normal);
}
