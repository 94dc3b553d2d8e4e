//! Partitioned and suspended stores.

use crate::consistency::replicas::assert_replicas_agree;
use rdb_check::{Op, Outcome, Recorder, check_linearizable};
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, text};
use rdb_e2e::cluster::{Cluster, DATA, SLOW_ELECTIONS};
use rdb_e2e::load::{Workload, background};
use rdb_e2e::wait::eventually;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

/// A minority returns `NO_QUORUM` within this time.
const NO_QUORUM_WITHIN: Duration = Duration::from_secs(5);

/// The majority accepts writes again within this time. The target is 3 s, and the rest is slack for a busy machine.
const MAJORITY_WRITES: Duration = Duration::from_secs(8);

/// Reads the register at a store and records the outcome.
async fn recorded_read(
    recorder: Recorder,
    process: u64,
    store: Plain,
) -> Result<Option<u64>, CallError> {
    let token = recorder.invoke(process, 0, Op::Read);
    match store.get("k").await {
        Ok(answer) => {
            let value = text(&answer).map(|value| value.parse().unwrap());
            recorder.complete(token, Outcome::Read(value));
            Ok(value)
        }
        Err(status) => {
            recorder.complete(token, Outcome::NotApplied);
            Err(CallError::of(&status))
        }
    }
}

/// Writes the register, retrying until a store of the majority accepts it.
async fn recorded_write(recorder: &Recorder, process: u64, stores: &[Plain], value: u64) {
    let started = Instant::now();
    for turn in 0.. {
        let token = recorder.invoke(process, 0, Op::Write(value));
        match stores[turn % stores.len()]
            .timeout(Duration::from_secs(2))
            .put("k", &value.to_string())
            .await
        {
            Ok(_) => return recorder.complete(token, Outcome::Done),
            Err(status) => {
                let rejection = CallError::of(&status);
                if rejection.meta("outcome") == "not_applied" {
                    recorder.complete(token, Outcome::NotApplied);
                }
                assert!(
                    started.elapsed() < LONG_TIMEOUT,
                    "the majority takes no write: {rejection:?}"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

fn assert_history_linearizable(recorder: Recorder) {
    let calls = recorder.calls();
    let verdict = check_linearizable(&calls);
    println!("{} calls: {verdict}", calls.len());
    assert!(verdict.is_linearizable(), "{verdict}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_reads_are_never_stale() {
    let cluster = Cluster::start_meshed(3, &[]).await;
    let recorder = Recorder::new();

    // The minority is first a leader that does not yet know it is isolated, and then a follower.
    for (round, minority_leads) in [(1, true), (2, false)] {
        let leader = cluster.leader_of(DATA).await;
        let minority = if minority_leads { leader } else { cluster.other_than(&[leader]) };
        let rest: Vec<usize> = (0..3).filter(|store| *store != minority).collect();
        let majority = [Plain::on(&cluster, rest[0]).await, Plain::on(&cluster, rest[1]).await];
        let store = Plain::on(&cluster, minority).await;
        let old = round * 1000;
        recorded_write(&recorder, 1, &majority, old).await;
        assert_eq!(recorded_read(recorder.clone(), 2, store.clone()).await.unwrap(), Some(old));

        cluster.mesh().isolate(minority);
        let isolated = Instant::now();
        // Readers query the minority continuously, starting before it can detect the partition.
        let mut readers = JoinSet::new();
        for process in 10..14 {
            let (recorder, store) = (recorder.clone(), store.clone());
            readers.spawn(async move {
                let (mut rejections, mut knew_after) = (0u32, None);
                while isolated.elapsed() < Duration::from_secs(5) {
                    match recorded_read(recorder.clone(), process, store.clone()).await {
                        // Either the partition had not taken effect yet, or the read is stale. The checker decides.
                        Ok(_) => tokio::time::sleep(Duration::from_millis(1)).await,
                        Err(rejection) => {
                            rejection.is(Code::Unavailable, "NO_QUORUM");
                            rejections += 1;
                            knew_after.get_or_insert(isolated.elapsed());
                            tokio::time::sleep(Duration::from_millis(20)).await;
                        }
                    }
                }
                (rejections, knew_after)
            });
        }
        // The majority keeps serving.
        recorded_write(&recorder, 1, &majority, old + 1).await;
        let written = Instant::now();
        println!("round {round}: the majority writes again {:?} after the cut", isolated.elapsed());
        assert!(isolated.elapsed() < MAJORITY_WRITES, "the majority took {:?}", isolated.elapsed());
        assert_ne!(cluster.leader_among(DATA, &rest).await, minority);

        // Before and after the minority detects the partition, a stale read's bound must cover its age.
        let mut old_ones = 0;
        while isolated.elapsed() < Duration::from_secs(4) {
            let asked = Instant::now();
            let got = store.get_stale("k").await.unwrap();
            let bound = Duration::from_millis(got.receipt.as_ref().unwrap().staleness_bound_ms);
            if text(&got) != Some((old + 1).to_string()) {
                old_ones += 1;
                assert!(
                    bound >= asked - written,
                    "the value was replaced {:?} ago, and the read claims to be {bound:?} old at most",
                    asked - written
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(old_ones > 10, "a store that was cut off cannot have heard of the write");

        for (rejections, knew_after) in readers.join_all().await {
            let knew_after = knew_after.expect("the minority must refuse");
            println!(
                "round {round}: NO_QUORUM at the minority after {knew_after:?}, {rejections} times"
            );
            assert!(knew_after < NO_QUORUM_WITHIN, "the minority took {knew_after:?}");
        }
        let rejection = store
            .timeout(Duration::from_secs(3))
            .put("k", "0")
            .await
            .map_err(|status| CallError::of(&status))
            .unwrap_err();
        rejection.is(Code::Unavailable, "NO_QUORUM").outcome("not_applied");

        cluster.mesh().heal();
        let healed = Instant::now();
        let value = eventually(LONG_TIMEOUT, "the minority reads again", async || {
            recorded_read(recorder.clone(), 3, store.clone())
                .await
                .map_err(|rejection| format!("{rejection:?}"))
        })
        .await;
        println!("round {round}: the minority reads again {:?} after the heal", healed.elapsed());
        assert_eq!(value, Some(old + 1));
    }
    assert_history_linearizable(recorder);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_serves_nothing_stale_when_it_wakes() {
    let cluster = Cluster::start(3, &[]).await;
    let recorder = Recorder::new();
    for round in 1..=2 {
        let leader = cluster.leader_of(DATA).await;
        let rest: Vec<usize> = (0..3).filter(|store| *store != leader).collect();
        let majority = [Plain::on(&cluster, rest[0]).await, Plain::on(&cluster, rest[1]).await];
        let frozen = Plain::on(&cluster, leader).await;
        let old = round * 1000;
        recorded_write(&recorder, 1, &majority, old).await;
        assert_eq!(recorded_read(recorder.clone(), 2, frozen.clone()).await.unwrap(), Some(old));

        cluster.pause(leader);
        let paused = Instant::now();
        recorded_write(&recorder, 1, &majority, old + 1).await;
        println!("round {round}: writes again {:?} after the leader stood still", paused.elapsed());
        // These requests reach the suspended store's sockets. It reads them on resuming, while it still believes that
        // it leads.
        let mut readers = JoinSet::new();
        for process in 10..40 {
            readers.spawn(recorded_read(recorder.clone(), process, frozen.clone()));
        }
        tokio::time::sleep(Duration::from_secs(3).saturating_sub(paused.elapsed())).await;
        cluster.resume(leader);
        // These arrive just after it resumes.
        for process in 40..70 {
            readers.spawn(recorded_read(recorder.clone(), process, frozen.clone()));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let answers = readers.join_all().await;
        let served = answers.iter().filter(|answer| answer.is_ok()).count();
        println!(
            "round {round}: {served} of {} reads served by the store that woke, {} refused",
            answers.len(),
            answers.len() - served
        );
        assert!(
            answers.iter().flatten().all(|value| *value == Some(old + 1)),
            "every read came after the write: {answers:?}"
        );
        for rejection in answers.iter().filter_map(|answer| answer.as_ref().err()) {
            assert_eq!(rejection.code, Code::Unavailable, "{rejection:?}");
        }
        eventually(LONG_TIMEOUT, "the store that woke reads again", async || {
            let read = recorded_read(recorder.clone(), 3, frozen.clone()).await;
            read.map_err(|rejection| format!("{rejection:?}"))
        })
        .await;
    }
    assert_history_linearizable(recorder);
}

/// Under load, the leader is isolated, muted and suspended, and then a follower is isolated. The other stores keep
/// serving each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_cut_off_muted_and_frozen_under_load_lose_nothing() {
    let cluster = Cluster::start_meshed(3, &[]).await;
    let load = Workload::start(&cluster, background());
    let mut faults = Vec::new();
    for fault in ["leader cut off", "leader mute", "leader frozen", "follower cut off"] {
        load.more(60).await;
        let leader = cluster.leader_of(DATA).await;
        faults.push((fault, Instant::now()));
        match fault {
            "leader cut off" => cluster.mesh().isolate(leader),
            "leader mute" => cluster.mesh().mute(leader),
            "leader frozen" => cluster.pause(leader),
            _ => cluster.mesh().isolate(cluster.other_than(&[leader])),
        }
        tokio::time::sleep(Duration::from_millis(2600)).await;
        cluster.mesh().heal();
        cluster.resume(leader);
    }
    load.more(60).await;
    let loaded = load.stop().await;
    for (fault, at) in faults {
        let outage = loaded.outage(at);
        println!("{fault}: a write was taken again after {outage:?}");
        assert!(outage < MAJORITY_WRITES, "{fault}: no write for {outage:?}");
    }
    println!("longest time without an acknowledged write: {:?}", loaded.longest_pause());
    loaded.check(&cluster).await;
    assert_replicas_agree(&cluster, DATA).await;
}

/// A partition between the leader and one follower causes no election while both reach the third store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_partition_keeps_the_leader() {
    let cluster = Cluster::start_meshed(3, &SLOW_ELECTIONS).await;
    let leader = cluster.leader_of(DATA).await;
    let other = cluster.other_than(&[leader]);
    let bridge = cluster.other_than(&[leader, other]);
    let term = cluster.report(leader, DATA).await.unwrap().term;
    cluster.mesh().partition(leader, other);
    let partitioned_at = Instant::now();

    // The leader and the bridge keep serving. The partitioned follower returns an error, and does not depose the
    // leader.
    let serving = [Plain::on(&cluster, leader).await, Plain::on(&cluster, bridge).await];
    let deaf = Plain::on(&cluster, other).await;
    let rejection = eventually(
        NO_QUORUM_WITHIN,
        "the store that does not hear the leader refuses",
        async || {
            for store in &serving {
                store
                    .timeout(Duration::from_secs(2))
                    .put("k", "x")
                    .await
                    .map_err(|status| format!("{:?}", CallError::of(&status)))?;
            }
            match deaf.get("k").await {
                Ok(_) => Err("it serves reads".to_owned()),
                Err(status) => Ok(CallError::of(&status)),
            }
        },
    )
    .await;
    rejection.is(Code::Unavailable, "NO_QUORUM");
    while partitioned_at.elapsed() < Duration::from_secs(5) {
        for store in &serving {
            store.timeout(Duration::from_secs(2)).put("k", "y").await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let report = cluster.report(leader, DATA).await.unwrap();
    assert_eq!((report.leader as usize, report.term), (leader + 1, term), "the leader was deposed");

    cluster.mesh().heal();
    let value = eventually(LONG_TIMEOUT, "it serves again", async || {
        deaf.get("k").await.map_err(|status| status.to_string())
    })
    .await;
    assert_eq!(text(&value).as_deref(), Some("y"));
    assert_eq!(
        cluster.report(leader, DATA).await.unwrap().term,
        term,
        "coming back deposes nobody"
    );
}
