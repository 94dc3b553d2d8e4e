//! Status output about namespaces: lag, modes, switches and conflicts.

use super::{cluster, store, with};
use crate::cmd::status::{document, screen};
use rdb_proto::raft::{
    DeclaredNamespace, HeldStream, ModeMismatch, NamespaceReport, NamespaceRow, Policies,
    ReplicaLag, SwitchProgress, SwitchUnderWay, VectorPart,
};
use rdb_status::verdict::Verdict;

#[test]
fn an_eventual_namespace_shows_its_lag_and_whose_writes_are_held() {
    let eventual = |id, sequence: u64, held: &[u32]| {
        let mut store = store(id, &[(1, 7, 40, true)]);
        for report in store.status.iter_mut().flat_map(|it| &mut it.regions) {
            report.namespaces = vec![NamespaceReport {
                namespace_id: 1,
                mode: 2,
                vector: vec![VectorPart { origin: 1, sequence }],
                conflicts: 4,
                conflicts_dropped: 3,
                lags: vec![ReplicaLag {
                    store_id: 2,
                    writes: 6,
                    oldest_ms: 30_000,
                    ..Default::default()
                }],
                held: held
                    .iter()
                    .map(|origin| HeldStream {
                        origin: *origin,
                        held_ms: 9_000,
                        ahead_ms: 3_600_000,
                    })
                    .collect(),
                ..Default::default()
            }];
        }
        store
    };
    let mut answer = cluster(vec![eventual(1, 12, &[]), eventual(2, 5, &[3])]);
    answer.namespaces[0].mode = 2;
    answer.namespaces[0].target = 2;
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "degraded");
    assert!(
        verdict.degraded[0]
            .contains("the writes of store 3 to namespace default have been held at store 2"),
        "{verdict:?}"
    );
    let screen = screen(&answer, &verdict);
    for part in ["7 writes", "30s", "4 (+3 dropped)", "store 3"] {
        assert!(screen.contains(part), "no {part:?} in:\n{screen}");
    }
    let replicas = &document(&answer, &verdict)["namespaces"][0]["replicas"];
    assert_eq!(replicas[1]["lag_writes"], "7");
    assert_eq!(replicas[1]["held"][0]["origin"], 3);

    // Lag is reported only when it exceeds the namespace's objective.
    let lags = |objective: i64| {
        let mut answer = cluster(vec![eventual(1, 12, &[]), eventual(2, 5, &[])]);
        answer.namespaces[0].mode = 2;
        answer.namespaces[0].policies =
            Some(Policies { max_lag_ms: objective, ..Default::default() });
        Verdict::of(&answer).degraded
    };
    assert!(lags(0).is_empty() && lags(60_000).is_empty());
    assert!(
        lags(5_000)[0].contains("store 2 is 30s behind in namespace default (7 writes)"),
        "{:?}",
        lags(5_000)
    );
}

#[test]
fn mode_mismatch_is_reported_once() {
    let finding = |id| {
        with(id, |status| {
            status.mismatches = vec![ModeMismatch {
                namespace_id: 1,
                store_id: 2,
                since_ms: 1,
                applies: "applies eventual".into(),
                ..Default::default()
            }];
        })
    };
    let found = Verdict::of(&cluster(vec![finding(1), finding(2)])).degraded;
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(
        found[0].contains("store 2 has not applied the mode of namespace default, which is strong"),
        "{found:?}"
    );
}

#[test]
fn a_switch_is_a_note_until_it_takes_long() {
    let switching = |for_ms, target, waiting_for: Vec<u32>| {
        let mut answer = cluster(vec![with(1, |status| {
            status.switches = vec![SwitchUnderWay { namespace_id: 1, for_ms }];
            status.regions[0].namespaces[0].progress = Some(SwitchProgress {
                attempt: 4,
                step: "draining".into(),
                waiting_for,
                ..Default::default()
            });
        })]);
        let row = &mut answer.namespaces[0];
        (row.target, row.attempt, row.settled_attempt) = (target, 4, 3);
        answer
    };
    let young = switching(4_000, 2, vec![3]);
    let verdict = Verdict::of(&young);
    assert_eq!(verdict.word(), "healthy");
    let note = "namespace default has been switching from strong to eventual for 4000ms (waiting for store 3)";
    assert_eq!(verdict.notes, [note]);
    assert!(screen(&young, &verdict).contains(&format!("note: {note}")));
    assert_eq!(document(&young, &verdict)["switches"][0]["waiting_for"][0], 3);

    let stuck = Verdict::of(&switching(70_000, 2, vec![3]));
    assert!(
        stuck.degraded[0].contains("set-mode default eventual --accept-missing 3"),
        "{stuck:?}"
    );
    assert!(stuck.degraded[0].contains("set-mode default --cancel"), "{stuck:?}");
    let undone = Verdict::of(&switching(70_000, 1, vec![]));
    assert!(undone.degraded[0].contains("rolling back to strong"), "{undone:?}");
}

#[test]
fn conflicts_are_a_note_with_the_command() {
    let answer = cluster(vec![with(1, |status| {
        let report = &mut status.regions[0].namespaces[0];
        (report.conflicts, report.conflicts_dropped) = (4, 2);
    })]);
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "healthy");
    assert!(
        verdict.notes[0]
            .contains("lists 4 writes that lost to concurrent ones or were quarantined"),
        "{verdict:?}"
    );
    assert!(verdict.notes[0].contains("2 more were evicted"), "{verdict:?}");
    assert!(verdict.notes[0].contains("`flaredb conflicts default`"), "{verdict:?}");
}

#[test]
fn a_thousand_namespaces_fit_on_a_screen() {
    let mut answer = cluster(vec![store(1, &[(1, 7, 40, true)])]);
    answer.namespaces = (1..=1000)
        .map(|id| NamespaceRow {
            id,
            name: format!("n{id}"),
            mode: 1,
            target: if id == 777 { 2 } else { 1 },
            attempt: u64::from(id == 777),
            ..Default::default()
        })
        .collect();
    let verdict = Verdict::of(&answer);
    let screen = screen(&answer, &verdict);
    assert!(screen.lines().count() < 40, "{screen}");
    assert!(screen.contains("and 990 more: `flaredb ns modes`"), "{screen}");
    assert!(screen.contains("n777"), "what switches is shown first: {screen}");
    let document = document(&answer, &verdict);
    assert_eq!(document["namespaces"].as_array().map(Vec::len), Some(1000));
}

#[test]
fn findings_of_one_kind_are_grouped() {
    let declared = |number: u32| DeclaredNamespace {
        name: format!("n{number}"),
        keyspace_events: 0,
        mode: 2,
        policies: None,
    };
    let odd = |id| with(id, |status| status.declared = (1..=100).map(declared).collect());
    let mut answer = cluster(vec![odd(1), odd(2)]);
    answer.namespaces = (1..=100)
        .map(|id| NamespaceRow {
            id,
            name: format!("n{id}"),
            mode: 1,
            target: 1,
            ..Default::default()
        })
        .collect();
    let found = Verdict::of(&answer).degraded;
    assert_eq!(found.len(), 4, "{found:?}");
    assert!(
        found[0]
            .contains("namespace n1 is strong, but stores 1, 2 are configured with another mode"),
        "{found:?}"
    );
    assert!(
        found[3].starts_with("and 97 more namespaces") && found[3].contains("flaredb ns modes"),
        "{found:?}"
    );
}

#[test]
fn many_eventual_namespaces_fit_on_a_screen_and_those_that_lag_come_first() {
    let reports = |id: u32| NamespaceReport {
        namespace_id: id,
        mode: 2,
        conflicts: u64::from(id == 777),
        ..Default::default()
    };
    let mut answer = cluster(
        (1..=3)
            .map(|id| {
                with(id, |status| {
                    status.regions[0].namespaces = (1..=1000).map(reports).collect();
                })
            })
            .collect(),
    );
    answer.namespaces = (1..=1000)
        .map(|id| NamespaceRow {
            id,
            name: format!("n{id}"),
            mode: 2,
            target: 2,
            ..Default::default()
        })
        .collect();
    let screen = screen(&answer, &Verdict::of(&answer));
    assert!(screen.lines().count() < 50, "{screen}");
    assert!(screen.contains("\nn777") && screen.contains("and 995 more eventual"), "{screen}");
}

#[test]
fn declared_mode_mismatch_during_a_switch_is_a_note() {
    let declares = |id| {
        with(id, |status| {
            status.declared = vec![DeclaredNamespace {
                name: "default".into(),
                keyspace_events: 0,
                mode: 1,
                policies: None,
            }];
            status.mismatches = vec![ModeMismatch {
                namespace_id: 1,
                store_id: id,
                since_ms: 1,
                ..Default::default()
            }];
        })
    };
    let mut answer = cluster(vec![declares(1), declares(2), store(3, &[(1, 7, 40, true)])]);
    let row = &mut answer.namespaces[0];
    (row.mode, row.target, row.attempt, row.settled_attempt) = (1, 2, 4, 3);
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "healthy", "{verdict:?}");
    assert!(
        verdict.notes[0].contains("switching to eventual, but stores 1, 2 are configured"),
        "{verdict:?}"
    );
    // A switch to the declared mode: the stores only wait for it, like all others.
    let row = &mut answer.namespaces[0];
    (row.mode, row.target) = (2, 1);
    let verdict = Verdict::of(&answer);
    assert_eq!((verdict.word(), verdict.notes.len()), ("healthy", 1), "{verdict:?}");
}
