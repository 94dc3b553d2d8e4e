//! Requesting, declaring, planning, cancelling and aborting mode switches, and mode mismatches.

use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, channel, text};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::modes::{
    EVENTUAL, NAME, STRONG, created_meshed, declare, declared, is_stable, metric, mode_at, modes,
    request, settles, switch, update,
};
use rdb_e2e::wait::eventually;
use rdb_proto::admin::ReloadRequest;
use rdb_proto::admin::admin_client::AdminClient;
use rdb_proto::raft::{
    ListNamespaceModesRequest, NamespaceMode, State, StoreMode, UpdateNamespaceModeRequest,
};
use std::time::Duration;
use tonic::Code;

fn hang_up(cluster: &Cluster, store: usize) {
    cluster.node(store).signal("HUP").unwrap();
}

fn of_store(mode: &NamespaceMode, store: usize) -> &StoreMode {
    let mut stores = mode.stores.iter();
    stores.find(|of| of.store_id == store as u32 + 1).expect("it is listed")
}

/// T016, T018: a mismatch is reported with its store and start time, in the listing, the log, and the metrics of that
/// store and of the leader. It clears when the file is corrected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mismatch_is_reported_and_cleared() {
    let cluster = declared("strong", &[]).await;
    let calm = settles(&cluster, 0, "all agree", |mode| !mode.mismatched).await;
    assert!(calm.mismatch.is_empty());
    declare(&cluster, 1, "eventual");
    hang_up(&cluster, 1);
    let odd =
        settles(&cluster, 2, "the vote is counted", |mode| mode.mismatch.contains("vote for"))
            .await;
    assert!(is_stable(&odd, STRONG), "{odd:#?}");
    let says = |part: &str| odd.mismatch.contains(part);
    assert!(says("store 2 declares eventual"), "{}", odd.mismatch);
    assert!(says("1 of 3 stores"), "{}", odd.mismatch);
    assert!(says("flaredb ns set-mode logs eventual"), "{}", odd.mismatch);
    let stores: Vec<_> = odd.stores.iter().map(|of| (of.declared, of.applied)).collect();
    assert_eq!(stores, [(STRONG, STRONG), (EVENTUAL, STRONG), (STRONG, STRONG)]);
    assert!(of_store(&odd, 1).mismatched_since_ms > 1_700_000_000_000);
    assert_eq!(of_store(&odd, 0).mismatched_since_ms, 0);
    let listed = modes(&cluster, 0)
        .await
        .list_namespace_modes(ListNamespaceModesRequest {})
        .await
        .unwrap()
        .into_inner();
    let listed: Vec<_> =
        listed.namespaces.iter().map(|mode| (mode.namespace.as_str(), mode.mismatched)).collect();
    assert_eq!(listed, [("default", false), (NAME, true)]);

    let line = |value| format!("flaredb_namespace_mode_mismatch{{namespace=\"{NAME}\"}} {value}");
    let odd_in_log = "a store disagrees with the cluster about a namespace's mode";
    eventually(LONG_TIMEOUT, "its metrics say it", async || metric(&cluster, 1, &line(1)).await)
        .await;
    let log = cluster.says(1, odd_in_log).await;
    assert_eq!(log.matches(odd_in_log).count(), 1);
    let leader = cluster.leader_of(rdb_e2e::cluster::META).await;
    eventually(LONG_TIMEOUT, "those of the leader say it", async || {
        metric(&cluster, leader, &line(1)).await
    })
    .await;

    declare(&cluster, 1, "strong");
    hang_up(&cluster, 1);
    settles(&cluster, 2, "all agree again", |mode| !mode.mismatched).await;
    for store in [1, leader] {
        eventually(LONG_TIMEOUT, "the metrics say that, too", async || {
            metric(&cluster, store, &line(0)).await
        })
        .await;
    }
    cluster.says(1, "the store agrees with the cluster about the namespace's mode again").await;
    // The first vote was withdrawn, so the other two are not unanimous.
    for store in [0, 2] {
        declare(&cluster, store, "eventual");
        hang_up(&cluster, store);
    }
    let two = settles(&cluster, 1, "both votes are counted", |mode| {
        mode.mismatch.contains("2 of 3 stores vote for eventual")
    })
    .await;
    assert!(is_stable(&two, STRONG), "{two:#?}");
}

/// T015, T017: the files are changed and reloaded in turn, by SIGHUP, by Reload and by a restart. The last store's vote
/// starts the switch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_change_of_configuration_switches_the_namespace() {
    let mut cluster = declared("strong", &[]).await;
    let store = Plain::on(&cluster, 0).await.namespace(NAME);
    store.put("k", "before").await.unwrap();
    for store in 0..3 {
        declare(&cluster, store, "eventual");
    }
    hang_up(&cluster, 0);
    let mut admin = AdminClient::new(channel(cluster.addr(1)).await);
    let reloaded = admin.reload(ReloadRequest {}).await.unwrap().into_inner();
    assert_eq!(reloaded.store_id, 2);
    assert_eq!(reloaded.changed.len(), 1, "{reloaded:?}");
    assert!(reloaded.changed[0].contains("namespaces.logs.mode"), "{reloaded:?}");
    let voted =
        settles(&cluster, 2, "two have voted", |mode| mode.mismatch.contains("2 of 3 stores"))
            .await;
    assert!(is_stable(&voted, STRONG), "{voted:#?}");
    // Rereading the same file is not a second vote.
    hang_up(&cluster, 0);
    cluster.stop(2).await;
    cluster.restart(2).await;
    for store in 0..3 {
        let mode = settles(&cluster, store, "it is eventual, and all agree", |mode| {
            is_stable(mode, EVENTUAL) && !mode.mismatched
        })
        .await;
        assert!(mode.stores.iter().all(|of| of.applied == EVENTUAL), "{mode:#?}");
        let plain = Plain::on(&cluster, store).await.namespace(NAME);
        assert_eq!(text(&plain.get("k").await.unwrap()).as_deref(), Some("before"));
        plain.put(&format!("k{store}"), "after").await.unwrap();
    }
}

/// A namespace with two regions switches as a whole in both directions, through any store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_of_two_regions_switches_as_one() {
    let cluster = declared("strong", &[]).await;
    cluster.split(NAME, "m").await;
    let plain = Plain::on(&cluster, 0).await.namespace(NAME);
    for key in ["a", "z"] {
        plain.put(key, "1").await.unwrap();
    }
    let before = mode_at(&cluster, 0).await.unwrap().epoch;
    let there = switch(&cluster, 1, EVENTUAL).await;
    assert_eq!((there.mode, there.regions_total), (EVENTUAL, 2));
    assert_eq!((there.epoch, there.write_pause_us), (before + 1, 0));
    // A switch to the current mode completes at once.
    assert_eq!(switch(&cluster, 2, EVENTUAL).await.epoch, there.epoch);
    let mode = mode_at(&cluster, 0).await.unwrap();
    assert!(is_stable(&mode, EVENTUAL), "{mode:#?}");
    // The files now disagree with the cluster. That is reported as a mismatch, but is not a vote.
    assert!(mode.mismatch.contains("store 1 declares strong"), "{mode:#?}");
    assert!(!mode.mismatch.contains("vote for"), "{mode:#?}");
    for key in ["a", "z"] {
        plain.put(key, "2").await.unwrap();
    }
    let back = switch(&cluster, 2, STRONG).await;
    println!("write pause {} us", back.write_pause_us);
    assert!(back.epoch > there.epoch && back.write_pause_us > 0, "{back:?}");
    for store in 0..3 {
        let plain = Plain::on(&cluster, store).await.namespace(NAME);
        for key in ["a", "z"] {
            let read = plain.get(key).await.unwrap();
            assert_eq!(text(&read).as_deref(), Some("2"));
        }
    }
    let version = plain.get("a").await.unwrap().version;
    assert!(plain.cas("a", version, "3", "").await.unwrap().success);
    let leader = cluster.leader_of(rdb_e2e::cluster::META).await;
    let labels = format!("namespace=\"{NAME}\",from=\"eventual\",to=\"strong\",outcome=\"done\"");
    metric(&cluster, leader, &format!("flaredb_mode_switches_total{{{labels}}} 1")).await.unwrap();
}

/// A dry run returns a plan and changes nothing, whether all stores are up or one is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_changes_nothing() {
    let mut cluster = declared("eventual", &[]).await;
    let plain = Plain::on(&cluster, 0).await.namespace(NAME);
    plain.put("k", "v").await.unwrap();
    let dry = |accept_missing: &[u32]| UpdateNamespaceModeRequest {
        dry_run: true,
        accept_missing: accept_missing.to_vec(),
        ..request(STRONG)
    };
    let before = settles(&cluster, 0, "it is stable", |mode| is_stable(mode, EVENTUAL)).await;
    let tables_before = cluster.cluster_status(0).await.unwrap().namespaces;
    let (changes, ended) = update(&cluster, 1, dry(&[])).await;
    ended.unwrap();
    assert_eq!(changes.len(), 1, "{changes:#?}");
    let plan = changes[0].plan.clone().unwrap();
    assert!(plan.would_succeed && plan.obstacles.is_empty(), "{plan:?}");
    assert!(plan.estimated_write_pause_us > 0, "{plan:?}");
    assert!(plan.starts_working[0].contains("compare-and-swap"), "{plan:?}");

    cluster.kill(2);
    let (changes, ended) = update(&cluster, 1, dry(&[])).await;
    ended.unwrap();
    let plan = changes[0].plan.clone().unwrap();
    assert_eq!((plan.unreachable_stores, plan.would_succeed), (vec![3], false));
    assert!(plan.obstacles[0].contains("store 3"), "{:?}", plan.obstacles);
    let (changes, ended) = update(&cluster, 1, dry(&[3])).await;
    ended.unwrap();
    assert!(changes[0].plan.clone().unwrap().would_succeed, "{changes:?}");
    let (_, ended) = update(&cluster, 1, dry(&[2, 3])).await;
    CallError::of(&ended.unwrap_err())
        .is(Code::InvalidArgument, "INVALID_ARGUMENT")
        .field("accept_missing");

    let after = mode_at(&cluster, 0).await.unwrap();
    assert_eq!((after.epoch, after.mode, after.state), (before.epoch, before.mode, before.state));
    let tables = cluster.cluster_status(0).await.unwrap().namespaces;
    assert_eq!(tables, tables_before);
    plain.put("k", "w").await.unwrap();
}

/// A request that opposes a running switch is rejected until that switch is cancelled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opposite_requests_are_refused_and_a_switch_can_be_cancelled() {
    let mut cluster = declared("eventual", &["--switch-timeout", "60s"]).await;
    let plain = Plain::on(&cluster, 0).await.namespace(NAME);
    plain.put("k", "v").await.unwrap();
    cluster.kill(2);
    let asked = UpdateNamespaceModeRequest { wait: false, ..request(STRONG) };
    let (changes, ended) = update(&cluster, 0, asked.clone()).await;
    ended.unwrap();
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0].state, State::Switching as i32, "{changes:?}");
    // Writes are accepted while the switch waits for store 3.
    let switching = settles(&cluster, 1, "it is switching", |mode| mode.target == STRONG).await;
    assert_eq!((switching.mode, switching.state), (EVENTUAL, State::Switching as i32));
    plain.put("k", "w").await.unwrap();
    let (_, ended) = update(&cluster, 1, request(EVENTUAL)).await;
    let rejection = CallError::of(&ended.unwrap_err());
    rejection.is(Code::Aborted, "SWITCH_IN_PROGRESS");
    assert_eq!((rejection.meta("from"), rejection.meta("to")), ("eventual", "strong"));
    rejection.outcome("not_applied");
    let cancel = UpdateNamespaceModeRequest { cancel: true, ..request(0) };
    let (changes, ended) = update(&cluster, 1, cancel.clone()).await;
    ended.unwrap();
    assert_eq!(changes.last().unwrap().step, "done", "{changes:#?}");
    assert!(changes.iter().all(|change| !change.nothing_to_cancel));
    let mode = mode_at(&cluster, 0).await.unwrap();
    assert!(is_stable(&mode, EVENTUAL), "{mode:#?}");
    plain.put("k", "x").await.unwrap();
    // With no switch in progress there is nothing to cancel.
    let (changes, ended) = update(&cluster, 0, cancel).await;
    ended.unwrap();
    assert_eq!(changes.last().unwrap().step, "done");
    assert!(changes.last().unwrap().nothing_to_cancel);
}

/// A store that is down blocks a switch to strong until `switch_timeout`, and the error names it. The namespace keeps
/// serving. The switch succeeds once that store is excluded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_switch_aborts_and_names_the_missing_store() {
    let mut cluster = declared("eventual", &["--switch-timeout", "2s"]).await;
    let plain = Plain::on(&cluster, 0).await.namespace(NAME);
    plain.put("k", "v").await.unwrap();
    cluster.kill(2);
    let (changes, ended) = update(&cluster, 0, request(STRONG)).await;
    let rejection = CallError::of(&ended.unwrap_err());
    rejection.is(Code::Aborted, "SWITCH_ABORTED");
    assert_eq!(rejection.meta("stores"), "3", "{rejection:?}");
    assert!(rejection.message.contains("--accept-missing"), "{rejection:?}");
    let last = changes.last().unwrap();
    assert!(last.step.starts_with("aborted: "), "{changes:#?}");
    let mode = settles(&cluster, 1, "it is undone", |mode| is_stable(mode, EVENTUAL)).await;
    assert_eq!(mode.mode, EVENTUAL);
    plain.put("k", "w").await.unwrap();

    let without = UpdateNamespaceModeRequest { accept_missing: vec![3], ..request(STRONG) };
    let (changes, ended) = update(&cluster, 1, without).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    assert_eq!(changes.last().unwrap().step, "done", "{changes:#?}");
    let read = eventually(LONG_TIMEOUT, "it is served as a strong one", async || {
        plain.get("k").await.map_err(|status| status.to_string())
    })
    .await;
    assert_eq!(text(&read).as_deref(), Some("w"));
    assert!(plain.cas("k", read.version, "x", "").await.unwrap().success);
}

/// A switch survives the loss of its caller and of the meta region's leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_goes_on_without_its_caller_and_without_the_leader_that_began_it() {
    let mut cluster = declared("eventual", &["--switch-timeout", "60s"]).await;
    let leader = cluster.leader_of(rdb_e2e::cluster::META).await;
    let other = cluster.other_than(&[leader]);
    let mut client = modes(&cluster, other).await;
    let stream = client.update_namespace_mode(request(STRONG)).await.unwrap();
    drop(stream);
    cluster.kill(leader);
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.restart(leader).await;
    settles(&cluster, other, "it is strong", |mode| is_stable(mode, STRONG)).await;
    let plain = Plain::on(&cluster, other).await.namespace(NAME);
    plain.put("k", "v").await.unwrap();
}

/// Modes can be queried without a quorum, to diagnose a stalled switch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn modes_are_reported_without_a_quorum() {
    let cluster = created_meshed(&[]).await;
    let leader = cluster.leader_of(rdb_e2e::cluster::META).await;
    let away = (leader + 1) % 3;
    cluster.mesh().isolate(away);
    eventually(LONG_TIMEOUT, "the one that is alone tells its modes", async || {
        let mode = mode_at(&cluster, away).await?;
        let reachable = mode.stores.iter().filter(|store| store.reachable).count();
        match (reachable, of_store(&mode, away).applied) {
            (1, EVENTUAL) => Ok(()),
            _ => Err(format!("{mode:#?}")),
        }
    })
    .await;
}
