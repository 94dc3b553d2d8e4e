//! Mode switches under load and faults. An acknowledged write is lost only if the request allowed it,
//! and is then quarantined.

mod late_writes;

use rdb_e2e::calls::{LONG_TIMEOUT, Plain};
use rdb_e2e::cluster::{Cluster, DATA, META};
use rdb_e2e::modes::{
    EVENTUAL, NAME, STRONG, declared, is_stable, mode_at, request, settles, switch, update,
};
use rdb_e2e::wait::eventually;
use rdb_proto::kv;
use rdb_proto::raft::{State, UpdateNamespaceModeRequest};
use rdb_testkit::wait::ensure;
use std::collections::BTreeSet;

use rdb_e2e::load::{Workload, WorkloadOptions};
use std::time::Duration;
use tokio::time::Instant;

/// Starts `each` writers of unique keys on every store.
fn start_writers(cluster: &Cluster, each: usize, pace: Duration) -> Workload {
    let options = WorkloadOptions {
        clients: 0,
        pinned: each * cluster.len(),
        keys: 0,
        pace,
        timeout: LONG_TIMEOUT,
        namespace: NAME.to_owned(),
        ..WorkloadOptions::default()
    };
    Workload::start(cluster, options)
}

/// Waits until every store shows all of these keys.
async fn holds_all(cluster: &Cluster, acknowledged: &BTreeSet<String>) {
    for store in 0..cluster.len() {
        let plain = Plain::on(cluster, store).await.namespace(NAME);
        let what = format!("store {} shows all that was acknowledged", store + 1);
        eventually(LONG_TIMEOUT, &what, async || {
            let rows = plain.all("", kv::ReadOptions::default()).await;
            let rows = rows.map_err(|status| status.to_string())?;
            let found: BTreeSet<String> = rows
                .into_iter()
                .map(|(key, _)| String::from_utf8_lossy(&key).into_owned())
                .collect();
            let lost: Vec<_> = acknowledged.difference(&found).take(5).collect();
            ensure(lost.is_empty(), format!("not there, for example: {lost:?}"))
        })
        .await;
    }
}

/// Strong to eventual and back, ten times, while all stores accept writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_switches_there_and_back_under_load_lose_nothing() {
    let cluster = declared("strong", &[]).await;
    let writers = start_writers(&cluster, 2, Duration::ZERO);
    let (mut pauses, mut took) = (Vec::new(), Duration::ZERO);
    for round in 0..10 {
        let began = Instant::now();
        let there = switch(&cluster, round % 3, EVENTUAL).await;
        took = took.max(began.elapsed());
        assert_eq!(there.write_pause_us, 0);
        tokio::time::sleep(Duration::from_millis(100)).await;
        pauses.push(switch(&cluster, (round + 1) % 3, STRONG).await.write_pause_us);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let history = writers.stop().await;
    let (acknowledged, longest) = (history.acknowledged(), history.longest_pause());
    pauses.sort_unstable();
    println!(
        "{} writes; longest pause {longest:?}; to eventual within {took:?}; write pauses in us: {pauses:?}",
        acknowledged.len()
    );
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    holds_all(&cluster, &acknowledged).await;
    let mode = mode_at(&cluster, 0).await.unwrap();
    assert!(is_stable(&mode, STRONG), "{mode:#?}");
}

/// The region's leader is killed at various points of a switch. The switch completes, and nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_killed_at_any_moment_of_a_switch_loses_nothing() {
    let mut cluster = declared("eventual", &["--switch-timeout", "20s"]).await;
    let mut all = BTreeSet::new();
    for (round, after_ms) in [0, 5, 10, 20, 40, 80].into_iter().enumerate() {
        // Each round tests a switch to strong, which needs a promise from every replica.
        switch(&cluster, 0, EVENTUAL).await;
        let leader = cluster.leader_of(DATA).await;
        let other = cluster.other_than(&[leader]);
        let plain = Plain::on(&cluster, leader).await.namespace(NAME);
        for number in 0..20 {
            let key = format!("{round}/{number}");
            plain.put(&key, "v").await.unwrap();
            all.insert(key);
        }
        let asked = UpdateNamespaceModeRequest { wait: false, ..request(STRONG) };
        let (_, ended) = update(&cluster, other, asked).await;
        ended.unwrap();
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        cluster.kill(leader);
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.restart(leader).await;
        settles(&cluster, other, "it is strong", |mode| is_stable(mode, STRONG)).await;
        holds_all(&cluster, &all).await;
    }
}

/// Waits until a store has logged `line` more than `before` times.
pub(super) async fn logs_again(cluster: &Cluster, store: usize, line: &str, before: usize) {
    let give_up = Instant::now() + LONG_TIMEOUT;
    while cluster.log(store).matches(line).count() <= before {
        assert!(Instant::now() < give_up, "store {} never said: {line}", store + 1);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The line that a region's switch driver logs when a seal begins.
pub(super) const BEING_SEALED: &str = "the namespace is being sealed";

/// The leader of the meta and data regions is killed as soon as it logs a step of a switch. The switch still completes,
/// and nothing is lost. At least one kill falls between the start of a seal and its commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_killed_at_each_step_of_a_switch_loses_nothing() {
    let mut cluster = declared("strong", &["--switch-timeout", "30s"]).await;
    let mut all = BTreeSet::new();
    let there = ["mode switch started", "the namespace becomes eventual", "mode switch complete"];
    let back = [
        "mode switch started",
        // Killed while it waits for a suspended store.
        "",
        // Repeated until a kill comes before the seal is committed.
        BEING_SEALED,
        BEING_SEALED,
        BEING_SEALED,
        BEING_SEALED,
        BEING_SEALED,
        BEING_SEALED,
        BEING_SEALED,
        BEING_SEALED,
        "the namespace becomes strong",
        "mode switch complete",
    ];
    let mut between_begin_and_seal = false;
    let steps = there.map(|step| (EVENTUAL, step));
    let steps = steps.into_iter().chain(back.map(|step| (STRONG, step)));
    for (round, (target, step)) in steps.enumerate() {
        if step == BEING_SEALED && between_begin_and_seal {
            continue;
        }
        let from = if target == STRONG { EVENTUAL } else { STRONG };
        if !is_stable(&mode_at(&cluster, 0).await.unwrap(), from) {
            switch(&cluster, 0, from).await;
        }
        let coordinator = cluster.leader_of(META).await;
        cluster.move_leader(DATA, coordinator).await;
        let [asked, sleeps] = [1, 2].map(|next| (coordinator + next) % 3);
        let plain = Plain::on(&cluster, asked).await.namespace(NAME);
        for number in 0..20 {
            let key = format!("{round}/{number}");
            plain.put(&key, "v").await.unwrap();
            all.insert(key);
        }
        let before = cluster.log(coordinator).matches(step).count();
        if step.is_empty() {
            cluster.node(sleeps).signal("STOP").unwrap();
        }
        let request = UpdateNamespaceModeRequest { wait: false, ..request(target) };
        let (_, ended) = update(&cluster, asked, request).await;
        ended.unwrap();
        if step.is_empty() {
            let what = "the switch waits for the store that sleeps";
            settles(&cluster, asked, what, |mode| {
                mode.state == State::Switching as i32 && mode.target == target
            })
            .await;
        } else {
            logs_again(&cluster, coordinator, step, before).await;
        }
        cluster.kill(coordinator);
        if step.is_empty() {
            cluster.node(sleeps).signal("CONT").unwrap();
        }
        if step == BEING_SEALED {
            // No seal can commit without the killed store, so the seal has either committed or is still in progress.
            let what = "a seal is in progress, or was committed";
            let mode = settles(&cluster, asked, what, |mode| {
                mode.state == State::Sealing as i32 || is_stable(mode, target)
            })
            .await;
            between_begin_and_seal |= mode.state == State::Sealing as i32;
        }
        cluster.restart(coordinator).await;
        let what = format!("the switch is done, though its coordinator was killed at: {step:?}");
        settles(&cluster, asked, &what, |mode| is_stable(mode, target)).await;
        holds_all(&cluster, &all).await;
    }
    assert!(between_begin_and_seal, "every seal was committed before its coordinator died");
}

/// Ten switches, with a different store killed and restarted at a different point of each. Every switch eventually
/// completes, and no acknowledged write is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_switches_under_kill_9_lose_nothing() {
    let mut cluster = declared("strong", &["--switch-timeout", "30s"]).await;
    let writers = start_writers(&cluster, 1, Duration::from_millis(15));
    for round in 0..10_usize {
        let target = if round.is_multiple_of(2) { EVENTUAL } else { STRONG };
        let (victim, asked) = (round % 3, (round + 1) % 3);
        let request = UpdateNamespaceModeRequest { wait: false, ..request(target) };
        eventually(LONG_TIMEOUT, "the switch is taken", async || {
            let (_, ended) = update(&cluster, asked, request.clone()).await;
            ended.map_err(|status| status.to_string())
        })
        .await;
        // The delays range from the switch's first step to well after its last.
        tokio::time::sleep(Duration::from_millis([0, 3, 8, 15, 30][round / 2])).await;
        cluster.kill(victim);
        tokio::time::sleep(Duration::from_millis(400)).await;
        cluster.restart(victim).await;
        settles(&cluster, asked, "the switch is done", |mode| is_stable(mode, target)).await;
    }
    let history = writers.stop().await;
    let (acknowledged, longest) = (history.acknowledged(), history.longest_pause());
    println!("{} writes; longest pause {longest:?}", acknowledged.len());
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    holds_all(&cluster, &acknowledged).await;
}

pub(super) async fn declared_meshed(mode: &str, args: &[&str]) -> Cluster {
    let declares = format!("{NAME}={mode}");
    let args = [&["--namespace-mode", &declares], args].concat();
    let cluster = Cluster::start_meshed(3, &args).await;
    settles(&cluster, 0, "all stores know the namespace", |mode| {
        mode.stores.iter().all(|store| store.applied != 0)
    })
    .await;
    cluster
}
