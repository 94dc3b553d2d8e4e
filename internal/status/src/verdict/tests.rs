//! Findings about quotas, expiry times and partitions.

use super::*;
use rdb_proto::admin::{AnnouncedPrimary, DiscoveryPorts, TokenExpiry};
use rdb_proto::raft::{
    ClockStatus, Member, NamespaceReport, Quota, RegionDescriptor, RegionReport, SecurityStatus,
    ServedRequests, StoreStatus,
};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const NOW: u64 = 20_000 * DAY;

/// The view of store 1, which reaches the first `reachable` of three stores. Each reports namespace `cart`.
fn cluster(reachable: u32, change: impl Fn(&mut StoreStatus)) -> ClusterStatusResponse {
    let mut status = StoreStatus {
        regions: vec![RegionReport {
            region_id: 2,
            quorum: reachable > 1,
            namespaces: vec![NamespaceReport::default()],
            ..Default::default()
        }],
        clock: Some(ClockStatus { hybrid_unix_ms: NOW, ..Default::default() }),
        ..Default::default()
    };
    change(&mut status);
    let store = |store_id| StoreSummary {
        member: Some(Member { store_id, address: format!("s{store_id}:1"), ..Default::default() }),
        reachable: store_id <= reachable,
        status: (store_id <= reachable).then(|| status.clone()),
        ..Default::default()
    };
    ClusterStatusResponse {
        stores: (1..=3).map(store).collect(),
        regions: vec![RegionDescriptor { id: 2, ..Default::default() }],
        namespaces: vec![NamespaceRow { name: "cart".into(), ..Default::default() }],
        answered_by: 1,
        ..Default::default()
    }
}

/// Checks the only finding and the only note. An empty text means that there is none.
#[track_caller]
fn assert_reports(answer: &ClusterStatusResponse, finding: &str, note: &str) {
    let verdict = Verdict::of(answer);
    for (found, text) in [(&verdict.degraded, finding), (&verdict.notes, note)] {
        assert_eq!(found.len(), usize::from(!text.is_empty()), "{verdict:?}");
        assert!(found.concat().contains(text), "{verdict:?}");
    }
}

#[test]
fn a_namespace_at_or_near_a_size_quota_is_a_finding() {
    for (keys, bytes, finding) in [
        (0, 0, ""),
        (89, 890, ""),
        (90, 890, "cart is near its quota (90 of max_keys 100)"),
        (100, 890, "cart is at its quota (100 of max_keys 100)"),
        (101, 890, "`flaredb ns update cart --max-keys`"),
        (50, 900, "near its quota (900 B of max_bytes 1000 B)"),
        (50, 1000, "`flaredb ns update cart --max-bytes`"),
        (2, 800, "at its quota (800 B of max_bytes 1000 B)"),
    ] {
        let mut answer = cluster(3, |status| {
            let report = &mut status.regions[0].namespaces[0];
            (report.keys, report.bytes) = (keys, bytes);
        });
        answer.namespaces[0].quota = Some(Quota::default());
        assert_reports(&answer, "", "");
        answer.namespaces[0].quota =
            Some(Quota { max_keys: 100, max_bytes: 1000, ..Default::default() });
        assert_reports(&answer, finding, "");
    }
}

#[test]
fn a_rejection_by_the_rate_quota_is_a_finding_for_a_minute() {
    for (namespace, throttled_ago_ms, finding) in [
        ("cart", None, ""),
        ("cart", Some(59_000), "cart has exceeded max_rate (5 per second"),
        ("cart", Some(60_000), ""),
        ("other", Some(0), ""),
    ] {
        let mut answer = cluster(3, |status| {
            status.served = vec![ServedRequests {
                namespace: namespace.to_owned(),
                throttled_ago_ms,
                ..Default::default()
            }];
        });
        answer.namespaces[0].quota = Some(Quota { max_rate: 5, ..Default::default() });
        assert_reports(&answer, finding, "");
    }
}

fn token(name: &str, ttl_ms: u64, expires_at_ms: u64) -> TokenExpiry {
    TokenExpiry { name: name.to_owned(), expires_at_ms, ttl_ms }
}

#[test]
fn the_warning_period_of_a_token_scales_with_its_time_to_live() {
    for (ttl_ms, expires_at_ms, finding, note) in [
        (365 * DAY, NOW + 15 * DAY, "", ""),
        (365 * DAY, NOW + 13 * DAY, "token app expires in 13d", ""),
        (DAY, NOW + 7 * HOUR, "", "token app expires in 7h"),
        (DAY, NOW + 5 * HOUR, "`flaredb token rotate app`", ""),
        (60_000, NOW + 59_000, "expires in 59s", ""),
        (DAY, NOW - 5 * HOUR, "token app expired 5h ago", ""),
        (DAY, NOW - 2 * DAY, "", "expired 2d ago"),
        (DAY, NOW - 15 * DAY, "", ""),
    ] {
        let mut answer = cluster(3, |_| {});
        answer.token_expiries = vec![token("app", ttl_ms, expires_at_ms)];
        assert_reports(&answer, finding, note);
    }
}

#[test]
fn of_many_tokens_the_next_to_expire_are_named() {
    let mut answer = cluster(3, |_| {});
    let tokens = (1..=100).map(|at| token(&format!("t{at}"), DAY, NOW + HOUR - at));
    answer.token_expiries = tokens.collect();
    let found = Verdict::of(&answer).degraded;
    assert!(found[0].starts_with("token t100 "), "{found:?}");
    assert!(found[3].starts_with("and 97 more tokens"), "{found:?}");
}

#[test]
fn a_certificate_is_a_note_until_its_last_day() {
    for (left_ms, finding, note) in [
        (15 * DAY, "", ""),
        (2 * DAY, "", "certificate of store 1 expires"),
        (HOUR, "certificate of store 1 expires", ""),
        (0, "certificate of store 1 expired", ""),
    ] {
        let mut answer = cluster(3, |_| {});
        answer.stores[0].status.as_mut().unwrap().security =
            Some(SecurityStatus { certificate_expires_at_ms: NOW + left_ms, ..Default::default() });
        assert_reports(&answer, finding, note);
    }
}

#[test]
fn an_overdue_backup_is_a_note() {
    for (age_ms, note) in [(25 * HOUR, ""), (27 * HOUR, "the last backup is 27h old")] {
        let mut answer = cluster(3, |_| {});
        answer.last_backup_ms = NOW - age_ms;
        assert_reports(&answer, "", note);
    }
}

#[test]
fn an_archive_far_behind_its_interval_is_a_finding() {
    for (archive, every_ms, lag_ms, finding) in [
        ("s3://b/prod", 1000, 60_000, ""),
        ("s3://b/prod", HOUR, 2 * HOUR, ""),
        ("s3://b/prod", 1000, 70_000, "archive s3://b/prod is 70s behind"),
        ("/a b", 1000, 70_000, "`flaredb backup forget '/a b'`"),
    ] {
        let (mut answer, archive) = (cluster(3, |_| {}), archive.to_owned());
        answer.archives.push(rdb_proto::archives::Archive {
            archive,
            through_ms: 1,
            every_ms,
            lag_ms,
            ..Default::default()
        });
        assert_reports(&answer, finding, "");
    }
}

#[test]
fn a_dead_store_whose_address_is_taken_is_to_be_removed() {
    let mut answer = cluster(2, |_| {});
    let taken = name(&answer.stores[0]).1.to_owned();
    answer.stores[2].member.as_mut().unwrap().address = taken;
    let advice: String = Verdict::knowing(&answer, &[1].into()).findings().cloned().collect();
    assert!(advice.contains("`flaredb member remove 3 --accept-missing`"), "{advice}");
    assert!(!advice.contains("--replace"), "{advice}");
}

#[test]
fn stores_that_are_running_are_not_to_be_replaced_or_recovered_from() {
    let advice = |reachable, running: &[u32]| {
        let running = running.iter().copied().collect();
        let verdict = Verdict::knowing(&cluster(reachable, |_| {}), &running);
        verdict.findings().cloned().collect::<String>()
    };
    assert!(advice(2, &[1]).contains("--replace 3"));
    let cut_off = advice(2, &[1, 3]);
    assert!(cut_off.contains("store 3 is running, but store 1 cannot reach it"));
    assert!(!cut_off.contains("--replace"), "{cut_off}");
    assert!(advice(1, &[1]).contains("`flaredb status --endpoints s2:1,s3:1`"));
    for running in [&[1, 2][..], &[1, 2, 3]] {
        assert!(!advice(1, running).contains("--recover"));
    }
}

#[test]
fn redis_ports_that_differ_between_the_stores_are_reported() {
    // A store's Sentinel name and Cluster address. Store 1 is the primary.
    let with = |stores: [(&str, &str); 3]| {
        let mut answer = cluster(3, |_| {});
        answer.redis_primary = Some(AnnouncedPrimary { store_id: 1, ..Default::default() });
        for (store, (name, cluster)) in answer.stores.iter_mut().zip(stores) {
            let (sentinel, sentinel_name, cluster) = (name.into(), name.into(), cluster.into());
            store.redis = Some(DiscoveryPorts { sentinel, sentinel_name, cluster });
        }
        answer
    };
    assert_reports(&with([("a", "c"), ("a", "c"), ("", "")]), "", "");
    let (lacks, only) =
        ("store 1 lacks their port: restart it with --resp-cluster-addr", "only store 1");
    assert_reports(&with([("a", ""), ("", "c"), ("", "")]), lacks, only);
    assert_reports(
        &with([("a", ""), ("a", ""), ("b", "")]),
        r#""a" (stores 1, 2) and "b" (store 3)"#,
        "",
    );
}

#[test]
fn a_declared_policy_that_the_namespace_lacks_is_a_note() {
    let policies = rdb_proto::raft::Policies { ttl_ms: 5000, ..Default::default() };
    let declared = rdb_proto::raft::DeclaredNamespace {
        name: "cart".into(),
        policies: Some(policies),
        ..Default::default()
    };
    let mut answer = cluster(3, |status| status.declared = vec![declared.clone()]);
    let note = r#"in cart: the configuration of stores 1, 2, 3 has ttl "5s" instead of "none"."#;
    assert_reports(&answer, "", note);
    answer.namespaces[0].policies.get_or_insert_default().ttl_ms = 5000;
    assert_reports(&answer, "", "");
}
