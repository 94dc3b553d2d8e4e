use super::*;

const NAMESPACE: NamespaceId = NamespaceId(3);

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn vector(parts: &[(u64, u64)]) -> VersionVector {
    parts.iter().map(|(id, last)| (store(*id), *last)).collect()
}

fn report(parts: &[(u64, u64)]) -> Report {
    Report { epoch: Epoch(1), vector: vector(parts), ..Report::default() }
}

fn holding(vector: &VersionVector) -> EventualState {
    EventualState { vector: vector.clone(), ..EventualState::default() }
}

fn others() -> BTreeSet<StoreId> {
    [store(2), store(3)].into()
}

#[test]
fn nothing_is_stable_before_every_replica_has_reported() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let local = report(&[(1, 5), (2, 5)]);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 5)]), 7, now);
    assert_eq!(reports.causally_stable(NAMESPACE, &local, 9, &others()), None);
    reports.record_report(NAMESPACE, store(3), report(&[(1, 4), (2, 2)]), 7, now);
    let causally_stable = reports.causally_stable(NAMESPACE, &local, 9, &others());
    assert_eq!(causally_stable, Some(vector(&[(1, 4)])));
}

/// Store 3 has seen the tombstone (1, 5), but also has an older write that is not here yet. The tombstone must stay
/// until that write arrives.
#[test]
fn stability_waits_for_older_writes_in_flight() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let mut local = report(&[(1, 5)]);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 5)]), 7, now);
    reports.record_report(NAMESPACE, store(3), report(&[(1, 5), (3, 1)]), 7, now);
    assert_eq!(reports.causally_stable(NAMESPACE, &local, 9, &others()), None);
    local.vector.raise(store(3), 1);
    // Newer reports do not restart the wait.
    reports.record_report(NAMESPACE, store(3), report(&[(1, 5), (3, 9)]), 7, now);
    let causally_stable = reports.causally_stable(NAMESPACE, &local, 9, &others());
    assert_eq!(causally_stable, Some(vector(&[(1, 5)])));
}

#[test]
fn reports_of_another_epoch_or_a_newer_log_do_not_count() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let local = report(&[(1, 5)]);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 5)]), 7, now);
    reports.record_report(NAMESPACE, store(3), report(&[(1, 5)]), 10, now);
    assert_eq!(reports.causally_stable(NAMESPACE, &local, 9, &others()), None);
    let older = Report { epoch: Epoch(0), ..report(&[(1, 5)]) };
    reports.record_report(NAMESPACE, store(3), older, 9, now);
    assert_eq!(reports.causally_stable(NAMESPACE, &local, 9, &others()), None);
}

#[test]
fn entries_are_fetched_only_from_a_replica_that_does_not_poll() {
    let (mut reports, local) = (Reports::default(), vector(&[(1, 5), (2, 1)]));
    let ahead = Report { truncated: vector(&[(3, 1)]), ..report(&[(1, 5), (2, 4), (3, 2)]) };
    for _ in 0..ONE_WAY_REPORTS {
        assert!(reports.runs_to_fetch(NAMESPACE, store(2), &local).is_empty());
        reports.record_report(NAMESPACE, store(2), ahead.clone(), 0, Instant::now());
    }
    let missing = Run { namespace: NAMESPACE, origin: store(2), first: 2, last: 4 };
    assert_eq!(reports.runs_to_fetch(NAMESPACE, store(2), &local), [missing]);
    reports.polled_by(store(2));
    assert!(reports.runs_to_fetch(NAMESPACE, store(2), &local).is_empty());
}

#[test]
fn staleness_follows_the_oldest_catch_up() {
    let (mut reports, began) = (Reports::default(), Instant::now());
    let at = |ms| began + Duration::from_millis(ms);
    let mut local = vector(&[(1, 5)]);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 5)]), 0, at(0));
    reports.record_report(NAMESPACE, store(3), report(&[(3, 2)]), 0, at(100));
    reports.applied(NAMESPACE, &local);
    assert_eq!(reports.staleness(NAMESPACE, &others(), at(200)), None);
    local.raise(store(3), 2);
    reports.applied(NAMESPACE, &local);
    let staleness = reports.staleness(NAMESPACE, &others(), at(200));
    assert_eq!(staleness, Some(Duration::from_millis(200)));
}

#[test]
fn lag_counts_writes_on_any_replica() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let local = vector(&[(1, 5)]);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 2)]), 0, now);
    reports.record_report(NAMESPACE, store(3), report(&[(3, 4)]), 0, now);
    let lag_of = |reports: &Reports, id| reports.lag(NAMESPACE, store(id), &holding(&local));
    let lag = lag_of(&reports, 2);
    assert_eq!(lag.writes, 7);
    assert_eq!(lag.first_missing, vector(&[(1, 3), (3, 1)]));
    assert_eq!(lag_of(&reports, 4).writes, 9);
    // An acknowledgement counts until a later report replaces it.
    let later = now + Duration::from_millis(10);
    reports.acknowledged(NAMESPACE, store(2), vector(&[(1, 5)]), later);
    assert_eq!(lag_of(&reports, 2).writes, 4);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 3)]), 0, now);
    assert_eq!(lag_of(&reports, 2).writes, 4);
    let later = later + Duration::from_millis(10);
    reports.record_report(NAMESPACE, store(2), report(&[(1, 3)]), 0, later);
    assert_eq!(lag_of(&reports, 2).writes, 6);
}

#[test]
fn a_replica_without_a_report_has_stable_writes_and_its_own() {
    let all = vector(&[(1, 105), (3, 30)]);
    let local = EventualState {
        causally_stable: vector(&[(1, 5)]),
        truncated: all.clone(),
        ..holding(&all)
    };
    assert_eq!(Reports::default().lag(NAMESPACE, store(3), &local).writes, 100);
}

#[test]
fn lag_excludes_skipped_and_quarantined_writes() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let mut restarted = report(&[(3, 1002)]);
    restarted.skipped.add(store(3), 1, 1000);
    reports.record_report(NAMESPACE, store(3), restarted, 0, now);
    let later = Report { epoch: Epoch(4), ..report(&[]) };
    reports.record_report(NAMESPACE, store(2), later, 0, now);
    let lag = |reports: &Reports| {
        let lag = reports.lag(NAMESPACE, store(2), &EventualState::default());
        lag.writes
    };
    assert_eq!(lag(&reports), 2);
    reports.sealed(NAMESPACE, Epoch(3));
    assert_eq!(lag(&reports), 0);
}

#[test]
fn skipped_numbers_do_not_count_as_writes() {
    let mut skipped = Skipped::default();
    skipped.add(store(1), 6, 1000);
    let lag = lag_of(&vector(&[(1, 3)]), &vector(&[(1, 1001)]), &skipped);
    assert_eq!(lag.writes, 3);
}

#[test]
fn truncation_does_not_reset_the_age_of_missing_writes() {
    let (mut reports, mut now) = (Reports::default(), Instant::now());
    let mut since = |first_missing, logged_ms| {
        let store_and_origin = (store(2), store(1));
        let since =
            reports.lacking_since(NAMESPACE, store_and_origin, (first_missing, logged_ms), now);
        now += Duration::from_millis(1);
        since.map(|(accepted_ms, _)| accepted_ms)
    };
    assert_eq!(since(4, Some(100)), Some(100));
    // The log now starts at a later entry, or is empty.
    assert_eq!(since(4, Some(900)), Some(100));
    assert_eq!(since(4, None), Some(100));
    assert_eq!(since(7, Some(900)), Some(900));
    assert_eq!(since(8, None), None);
}

#[test]
fn remote_expiry_watermarks_count_unless_a_clock_is_ahead() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    for (id, expired_through_ms) in [(2, 50), (3, 900)] {
        let report = Report { expired_through_ms, ..report(&[(1, 5)]) };
        reports.record_report(NAMESPACE, store(id), report, 0, now);
    }
    let through = |epoch, now_ms| reports.expired_through_ms(NAMESPACE, epoch, now_ms);
    assert_eq!(through(Epoch(1), 100), 50);
    assert_eq!(through(Epoch(1), 1_000), 900);
    assert_eq!(through(Epoch(2), 1_000), 0);
}

#[test]
fn a_report_triggers_one_repair_and_still_counts_for_lag() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let local = report(&[(1, 5)]);
    let differs = Report { digest: Digest(9), ..local.clone() };
    reports.record_report(NAMESPACE, store(2), differs.clone(), 0, now);
    assert_eq!(reports.differing(NAMESPACE, &local, 0), Some(store(2)));
    reports.acted_on(NAMESPACE, store(2), 0);
    assert_eq!(reports.differing(NAMESPACE, &local, 0), None);
    let lag = reports.lag(NAMESPACE, store(2), &holding(&local.vector));
    assert_eq!(lag.writes, 0);
    let later = now + Duration::from_millis(250);
    reports.record_report(NAMESPACE, store(2), differs, 0, later);
    assert_eq!(reports.differing(NAMESPACE, &local, 0), Some(store(2)));
}

#[test]
fn a_relay_is_needed_when_two_reports_show_no_progress() {
    let (mut reports, began) = (Reports::default(), Instant::now());
    let at = |ms| began + Duration::from_millis(ms);
    let local = vector(&[(1, 5), (3, 5)]);
    let stalled =
        |reports: &Reports, origin| reports.needs_relay(NAMESPACE, store(2), store(origin), &local);
    reports.record_report(NAMESPACE, store(1), report(&[(1, 5)]), 0, at(0));
    reports.record_report(NAMESPACE, store(2), report(&[(1, 1), (3, 5)]), 0, at(0));
    assert!(!stalled(&reports, 1));
    reports.record_report(NAMESPACE, store(2), report(&[(1, 1), (3, 5)]), 0, at(500));
    assert!(stalled(&reports, 1) && !stalled(&reports, 3));
    reports.record_report(NAMESPACE, store(2), report(&[(1, 2), (3, 5)]), 0, at(1000));
    assert!(!stalled(&reports, 1));
    reports.record_report(NAMESPACE, store(2), report(&[(1, 3), (3, 5)]), 0, at(2000));
    assert!(stalled(&reports, 1), "its origin says nothing any more");
}

#[test]
fn a_sync_is_needed_only_when_no_log_has_the_writes() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let (local, gc_watermark) = (report(&[(1, 1)]), VersionVector::new());
    let truncated = |to| Report { truncated: vector(&[(1, to)]), ..report(&[(1, 9)]) };
    reports.record_report(NAMESPACE, store(2), truncated(1), 0, now);
    reports.record_report(NAMESPACE, store(3), truncated(5), 0, now);
    assert_eq!(reports.sync_source(NAMESPACE, &local, &gc_watermark, now), None);
    reports.record_report(NAMESPACE, store(2), truncated(2), 0, now);
    let from = reports.sync_source(NAMESPACE, &local, &gc_watermark, now);
    assert!(from.is_some());
    // A source behind this replica's GC watermark could resurrect deleted keys.
    let beyond = vector(&[(4, 1)]);
    assert_eq!(reports.sync_source(NAMESPACE, &local, &beyond, now), None);
}

#[test]
fn replicas_with_different_vectors_are_compared_once_per_checkpoint() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let at = |at_ms, last, digest| Report {
        checkpoint: Some(Checkpoint {
            at_ms,
            vector: vector(&[(1, last)]),
            digest: Digest(digest),
            ..Checkpoint::default()
        }),
        ..report(&[(1, 9)])
    };
    let local = Report { vector: vector(&[(1, 8)]), ..at(2000, 5, 7) };
    let differs = |reports: &mut Reports, theirs| {
        reports.record_report(NAMESPACE, store(2), theirs, 0, now);
        reports.differing(NAMESPACE, &local, 0).is_some()
    };
    for harmless in [at(2000, 5, 7), at(2000, 4, 6), at(4000, 5, 6)] {
        assert!(!differs(&mut reports, harmless));
    }
    assert!(differs(&mut reports, at(2000, 5, 6)));
    reports.acted_on(NAMESPACE, store(2), 2500);
    assert!(!differs(&mut reports, at(2000, 5, 6)));
}

#[test]
fn digests_are_compared_only_at_equal_progress() {
    let (mut reports, now) = (Reports::default(), Instant::now());
    let local = report(&[(1, 5)]);
    let other = Report { digest: Digest(9), ..local.clone() };
    for same in [
        Report { expired_through_ms: 4, ..other.clone() },
        Report { partial: true, ..other.clone() },
        report(&[(1, 6)]),
        local.clone(),
    ] {
        reports.record_report(NAMESPACE, store(2), same, 0, now);
        assert_eq!(reports.differing(NAMESPACE, &local, 0), None);
    }
    reports.record_report(NAMESPACE, store(2), other, 0, now);
    assert_eq!(reports.differing(NAMESPACE, &local, 0), Some(store(2)));
}

#[test]
fn digests_are_not_compared_with_a_replica_that_may_have_removed_this_one() {
    let (mut reports, local) = (Reports::default(), report(&[(1, 5)]));
    let other = Report { digest: Digest(9), ..local.clone() };
    reports.record_report(NAMESPACE, store(2), other, 8, Instant::now());
    assert_eq!(reports.differing(NAMESPACE, &local, 7), None);
    assert_eq!(reports.differing(NAMESPACE, &local, 8), Some(store(2)));
}
