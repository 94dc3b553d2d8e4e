//! Adding stores, changing their roles and moving them.

use super::*;
use rdb_client::PutOptions;
use rdb_e2e::calls::{refused, stale};
use rdb_e2e::cluster::{DATA, META};
use rdb_e2e::http;
use rdb_e2e::load::{Workload, WorkloadOptions, background};
use rdb_proto::admin::SetMemberRoleRequest;
use rdb_proto::kv::PutRequest;
use rdb_testkit::ports::Port;
use rdb_testkit::workload;
use rdb_testkit::workload::switching::{Switching, switch};
use rdb_types::Mode;
use std::time::Duration;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_store_grows_to_five_and_all_originals_are_replaced_under_load() {
    let mut cluster =
        Cluster::start(1, &[&CART[..], &["--namespace-mode", "both=eventual"]].concat()).await;
    // These clients are given only the first store's address.
    let (strong, idle) = (Workload::start(&cluster, background()), cluster.client());
    let puts = |namespace: &str| {
        let options = WorkloadOptions {
            namespace: namespace.to_owned(),
            keys: 0,
            clients: 2,
            ..background()
        };
        rdb_testkit::workload::start(&cluster.endpoints(), options).unwrap()
    };
    let eventual = [puts("cart"), puts("both")];
    let switching = Switching::start(cluster.endpoints(), "both").unwrap();
    idle.put("default", "idle", "1", PutOptions::default()).await.unwrap();

    for step in 0..7 {
        // A key that is deleted just before each change must never return.
        let newest = cart(&cluster, cluster.len() - 1).await;
        put(&newest, &format!("deleted/{step}"), "x").await;
        let delete = async || {
            newest.delete(&format!("deleted/{step}"), "").await.map_err(|it| it.to_string())
        };
        eventually(START, "a delete is acknowledged", delete).await;
        if step >= 4 {
            let original = step - 4;
            remove(&client_of(&cluster, &[3, 4]), original, false).await.unwrap();
            let exit = cluster.node_mut(original).wait_exit(START).await.unwrap();
            assert_eq!(exit.code(), Some(0));
        }
        join(&mut cluster, step, &[]).await;
        strong.more(50).await;
        for workload in &eventual {
            workload.more(50).await.unwrap();
        }
    }

    switching.more(1).await.unwrap();
    println!("{}", switching.stop().await.unwrap());
    let endpoints = cluster.endpoints().split_off(3);
    for workload in eventual {
        let history = workload.stop().await.unwrap();
        let readers = workload::readers(&endpoints, &history.options).unwrap();
        history.converged(&readers).await.unwrap();
        println!("{}", history.check_unique(&readers).await.unwrap());
    }
    strong.stop().await.check_at(&endpoints).await;
    for store in 3..8 {
        assert_eq!(cart(&cluster, store).await.all("deleted/", stale()).await.unwrap(), []);
    }
    assert_eq!(cluster.report(7, DATA).await.unwrap().voters, [4, 5, 6, 7, 8]);
    idle.put("default", "idle", "2", PutOptions::default()).await.unwrap();

    // The address in its --join flag is dead by now.
    cluster.kill(3);
    cluster.node_mut(3).set_flag("--replace", "5");
    cluster.restart(3).await;
    member(&idle, 4, |it| it.state() == MemberState::Up).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_store_gets_the_conflicts_and_request_ids() {
    let mut cluster = Cluster::start_meshed(2, &CART).await;
    let (first, second) = (cart(&cluster, 0).await, cart(&cluster, 1).await);
    let request = PutRequest {
        key: "once".into(),
        value: "1".into(),
        request_id: "the-id".into(),
        ..PutRequest::default()
    };
    put(&first, "ready", "1").await;
    holds(&second, "ready", Some("1")).await;
    let version = first.put_as(request.clone()).await.unwrap().version;
    cluster.mesh().partition(0, 1);
    put(&first, "contested", "a").await;
    put(&second, "contested", "b").await;
    cluster.mesh().heal();
    let conflicts = async |cluster: &Cluster, store| {
        let report = cluster.report(store, DATA).await?;
        let count: u64 = report.namespaces.iter().map(|it| it.conflicts).sum();
        ensure(count == 1, count)
    };
    for store in 0..2 {
        eventually(START, "the conflict is found", async || conflicts(&cluster, store).await).await;
    }

    let new = join(&mut cluster, 0, &[]).await;
    conflicts(&cluster, new).await.unwrap();
    assert_eq!(cart(&cluster, new).await.put_as(request).await.unwrap().version, version);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_join_costs_no_quorum_and_uses_up_its_id() {
    let mut cluster = Cluster::start(1, &CART).await;
    let (client, nowhere) = (cluster.client(), Port::take().unwrap());
    let stalled = cluster.join(0, &["--advertise-addr", &nowhere.addr().to_string()]).unwrap();
    let waiting =
        |it: &MemberInfo| it.pending.iter().any(|why| why.contains("store 2 does not respond"));
    assert_eq!(member(&client, stalled, waiting).await.state(), MemberState::Joining);
    assert_eq!(http::get(cluster.http_addr(stalled), "/readyz").await.unwrap().status, 503);
    refused(cart(&cluster, stalled).await.put("k", "v").await).is(Code::Unavailable, "NOT_READY");
    cluster.kill(stalled);
    cluster.kill(0);
    cluster.restart(0).await;
    put(&Plain::on(&cluster, 0).await, "k", "v").await;
    assert_eq!(cluster.report(0, META).await.unwrap().voters, [1]);

    remove(&client, stalled, false).await.unwrap();
    switch(&client, "cart", Mode::Strong).await.unwrap();
    std::fs::remove_dir_all(cluster.node(stalled).data_dir()).unwrap();
    cluster.launch(stalled);
    let line = rejection(&mut cluster, stalled).await;
    assert!(line.contains("store id 2 has been used") && line.contains("--store-id 3"), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_non_voting_store_serves_but_never_counts_toward_the_quorum() {
    let mut cluster = Cluster::start(1, &CART).await;
    let (client, voter) = (cluster.client(), Plain::on(&cluster, 0).await);
    let remote = join(&mut cluster, 0, &["--non-voting"]).await;
    put(&voter, "strong", "1").await;
    assert_eq!(text(&Plain::on(&cluster, remote).await.get("strong").await.unwrap()).unwrap(), "1");
    cluster.pause(remote);
    voter.put("strong", "2").await.unwrap();
    cluster.resume(remote);

    cluster.kill(0);
    put(&cart(&cluster, remote).await, "item", "1").await;
    cluster.restart(0).await;
    holds(&cart(&cluster, 0).await, "item", Some("1")).await;

    let role = |store_id, non_voting| {
        client.set_member_role(SetMemberRoleRequest { store_id, non_voting })
    };
    assert!(role(1, true).await.unwrap_err().message.contains("last voter"));
    assert!(role(2, false).await.unwrap().warnings[0].contains("two voters"));
    role(1, true).await.unwrap();
    member(&client, 0, |it| it.non_voting && it.pending.is_empty()).await;
    assert_eq!(cluster.report(remote, DATA).await.unwrap().voters, [2]);
    cluster.kill(0);
    put(&Plain::on(&cluster, remote).await.timeout(Duration::from_secs(2)), "strong", "3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_rejoins_at_a_new_address() {
    let mut cluster = Cluster::start(3, &[]).await;
    let ports = [Port::take().unwrap(), Port::take().unwrap()];
    cluster.kill(2);
    let host = format!("localhost:{}", ports[0].addr().port());
    let node = cluster.node_mut(2);
    node.set_addrs(ports[0].addr(), ports[1].addr());
    node.set_flag("--advertise-addr", &host);
    node.remove_flag("--peer");
    cluster.restart(2).await;
    member(&cluster.client(), 2, |it| it.address == host && it.reachable).await;

    // Store 1 restarts with its old --peer list, and needs store 3 for a quorum.
    cluster.kill_all(&[0, 1]);
    cluster.restart(0).await;
    cluster.move_leader(DATA, 0).await;
    put(&Plain::on(&cluster, 0).await, "k", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_missed_the_replacement_of_all_others_catches_up() {
    let mut cluster = Cluster::start(1, &CART).await;
    let sleeper = join(&mut cluster, 0, &["--non-voting"]).await;
    put(&cart(&cluster, sleeper).await, "replicated", "1").await;
    holds(&cart(&cluster, 0).await, "replicated", Some("1")).await;
    cluster.kill(sleeper);
    let new = join(&mut cluster, 0, &[]).await;
    let client = client_of(&cluster, &[new]);
    let rejection = remove(&client, 0, false).await.unwrap_err().message;
    assert!(rejection.contains("store 2 does not respond"), "{rejection}");
    remove(&client, 0, true).await.unwrap();
    put(&cart(&cluster, new).await, "later", "2").await;

    cluster.restart(sleeper).await;
    holds(&cart(&cluster, sleeper).await, "later", Some("2")).await;
    holds(&cart(&cluster, sleeper).await, "replicated", Some("1")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_formed_its_own_cluster_does_not_ignore_join() {
    let (mut cluster, other) = (Cluster::start(1, &[]).await, Port::take().unwrap());
    cluster.stop(0).await;
    cluster.node_mut(0).set_flag("--join", &other.addr().to_string());
    cluster.launch(0);
    assert!(rejection(&mut cluster, 0).await.contains("a cluster of its own"));
}
