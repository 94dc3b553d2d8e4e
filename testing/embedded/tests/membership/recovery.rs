//! Recovery from a permanent loss of quorum.

use super::*;
use rdb_client::PutOptions;
use rdb_e2e::calls::refused;
use rdb_e2e::cluster::DATA;
use rdb_e2e::process::{Exit, run_to_exit};
use rdb_proto::kv::WatchRequest;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;
use tonic::Code;

pub(super) async fn recover(cluster: &Cluster, store: usize, more: &[&str]) -> Exit {
    let dir = cluster.node(store).data_dir().to_str().unwrap();
    let args = ["--data-dir", dir, "--recover"].into_iter().chain(more.iter().copied());
    run_to_exit(&args.map(str::to_owned).collect::<Vec<_>>(), START).await
}

/// Like [`recover`] on each store in turn, which must succeed.
pub(super) async fn recover_each(cluster: &Cluster, stores: &[usize], more: &[&str]) {
    for store in stores {
        let done = recover(cluster, *store, more).await;
        assert!(done.status.success(), "{done:?}");
    }
}

pub(super) async fn recover_together(cluster: &Cluster, stores: &[usize]) {
    let file = cluster.dir().join("survivors").display().to_string();
    recover_each(cluster, stores, &["--survivors", &file]).await;
    recover_each(cluster, stores, &["--survivors", &file, "--yes"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_becomes_a_new_cluster_that_stops_the_old_members() {
    let mut cluster = Cluster::start(3, &CART).await;
    let old_id = cluster.cluster_status(0).await.unwrap().cluster_id;
    assert!(recover(&cluster, 1, &["--yes"]).await.refused().contains("in use"));

    // The survivor has the last write in its log, but may not have heard that it was committed.
    cluster.move_leader(DATA, 0).await;
    cluster.kill(2);
    put(&cart(&cluster, 1).await, "item", "1").await;
    let leader = Plain::on(&cluster, 0).await;
    for number in 0..20 {
        put(&leader, "last", &number.to_string()).await;
    }
    cluster.kill_all(&[0, 1]);

    let asked = recover(&cluster, 1, &[]).await;
    assert!(asked.refused().contains("--yes"));
    for part in [
        "Store 2 of cluster",
        "default: 1 keys (strong)",
        "cart: 1 keys (eventual)",
        "may be lost",
        "(1, 3)",
    ] {
        assert!(asked.stdout.contains(part), "{part}: {asked:?}");
    }
    // Running it twice is harmless.
    for _ in 0..2 {
        let done = recover(&cluster, 1, &["--yes", "--memory", "32MiB"]).await;
        assert!(done.status.success(), "{done:?}");
        let budget = done.stderr.lines().find(|line| line.contains("memory budget"));
        assert!(budget.is_some_and(|line| line.contains("33554432")), "{done:?}");
    }

    cluster.restart(1).await;
    let survivor = Plain::on(&cluster, 1).await;
    holds(&survivor, "last", Some("19")).await;
    holds(&cart(&cluster, 1).await, "item", Some("1")).await;
    let status = cluster.cluster_status(1).await.unwrap();
    assert_ne!(status.cluster_id, old_id);
    assert_eq!((status.stores.len(), status.removed_stores), (1, vec![1, 3]));

    let term = cluster.report(1, DATA).await.unwrap().term;
    cluster.launch(0);
    cluster.launch(2);
    for old in [0, 2] {
        let line = rejection(&mut cluster, old).await;
        for part in ["removed from the cluster by --recover", "member unreplicated"] {
            assert!(line.contains(part), "{part}: {line}");
        }
    }
    assert_eq!(text(&survivor.get("last").await.unwrap()).unwrap(), "19");
    assert_eq!(cluster.report(1, DATA).await.unwrap().term, term);

    let new = join(&mut cluster, 1, &[]).await;
    holds(&Plain::on(&cluster, new).await, "last", Some("19")).await;
    switch(&client_of(&cluster, &[new]), "cart", Mode::Strong).await.unwrap();

    // An old member stays stopped, even if it cannot reach the new cluster.
    cluster.kill_all(&[1, new]);
    cluster.launch(0);
    assert!(rejection(&mut cluster, 0).await.contains("--recover"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_an_old_member_stops_only_for_a_trusted_certificate() {
    let mut cluster = Cluster::prepare(2, &["--log-level", "debug"]);
    let [ca, other_ca] =
        ["ca", "other"].map(|it| Authority::create(cluster.dir().join(it)).unwrap());
    for store in 0..2 {
        ca.secure(cluster.node_mut(store)).unwrap();
        cluster.launch(store);
    }
    let client = secure_client(&cluster, &ca);
    eventually(START, "the cluster serves", async || {
        let put = client.put("default", "k", "v", PutOptions::default());
        put.await.map_err(|error| error.to_string())
    })
    .await;
    cluster.kill_all(&[0, 1]);
    assert!(recover(&cluster, 0, &["--yes"]).await.status.success());

    other_ca.secure(cluster.node_mut(0)).unwrap();
    cluster.launch(0);
    cluster.launch(1);
    cluster.says(1, "unknown CA").await;
    cluster.node_mut(1).check_running().unwrap();

    cluster.kill(0);
    ca.secure(cluster.node_mut(0)).unwrap();
    cluster.launch(0);
    assert!(rejection(&mut cluster, 1).await.contains("--recover"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_before_a_recovery_fails_instead_of_skipping_changes() {
    let mut cluster = Cluster::start(1, &[]).await;
    let survivor = join(&mut cluster, 0, &["--non-voting"]).await;
    cluster.stop(survivor).await;
    let old = Plain::on(&cluster, 0).await;
    put(&old, "lost", "1").await;
    let lost = old.put("lost", "2").await.unwrap().receipt.unwrap();
    cluster.kill(0);
    assert!(recover(&cluster, survivor, &["--yes"]).await.status.success());
    cluster.restart(survivor).await;

    let new = Plain::on(&cluster, survivor).await;
    for key in ["a", "b", "c"] {
        put(&new, key, "1").await;
    }
    let watch = async |from_revision, session| {
        let request = WatchRequest { from_revision, session, ..WatchRequest::default() };
        let mut stream = new.kv.clone().watch(request).await?.into_inner();
        stream.message().await
    };
    for revision in 1..=lost.revision + 1 {
        refused(watch(revision, Default::default()).await).is(Code::OutOfRange, "COMPACTED");
    }
    refused(watch(0, lost.session).await).is(Code::InvalidArgument, "INVALID_ARGUMENT");

    let fresh = new.put("d", "1").await.unwrap().receipt.unwrap();
    watch(fresh.revision, Default::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_report_ranks_survivors_by_their_strong_writes() {
    let mut cluster = Cluster::start(1, &CART).await;
    let stale = join(&mut cluster, 0, &["--non-voting"]).await;
    cluster.stop(stale).await;
    put(&Plain::on(&cluster, 0).await, "late", "1").await;
    cluster.kill(0);
    cluster.launch(stale);
    let accepts = async || cluster.report(stale, DATA).await;
    eventually(START, "the store serves", accepts).await;
    put(&cart(&cluster, stale).await, "newest", "1").await;
    cluster.kill(stale);

    let log_end = async |store| {
        let report = recover(&cluster, store, &[]).await.stdout;
        let line = report.lines().find(|line| line.contains("log of strong writes")).unwrap();
        line.split([' ', ',']).filter_map(|word| word.parse().ok()).collect::<Vec<u64>>()
    };
    assert!(log_end(0).await > log_end(stale).await);
}
