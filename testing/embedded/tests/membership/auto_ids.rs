//! Stores that share one command line, with `--store-id auto`.

use super::*;
use rdb_client::PutOptions;
use rdb_e2e::calls::refused;
use rdb_e2e::http;
use rdb_proto::raft::JoinRequest;
use rdb_proto::raft::join_client::JoinClient;
use rdb_testkit::security::{channel, in_a_year};
use rdb_tls::{ANY_STORE, Files, Identity};

/// Prepares `count` stores, of which the first `listed` form the cluster.
fn prepare(count: usize, listed: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count, &CART);
    let list = cluster.endpoints()[..listed].join(",");
    for store in 0..count {
        let node = cluster.node_mut(store);
        node.remove_flag("--peer");
        node.set_flag("--store-id", "auto");
        node.set_flag("--join", &list);
        node.set_flag("--bootstrap-expect", &listed.to_string());
    }
    cluster
}

fn wipe(cluster: &mut Cluster, store: usize) {
    cluster.kill(store);
    std::fs::remove_dir_all(cluster.node(store).data_dir()).unwrap();
}

/// Waits until `/readyz` gives this reason why a store has no id.
async fn waits_for(cluster: &Cluster, store: usize, reason: &str) {
    eventually(START, reason, async || {
        let page = http::get(cluster.http_addr(store), "/readyz").await?;
        ensure(page.status == 503 && page.body.contains(reason), page.body)
    })
    .await;
}

/// The id that a running store has logged.
async fn id_of(cluster: &Cluster, store: usize) -> u32 {
    eventually(START, "the store logs its id", async || {
        let log = cluster.node(store).log_since_start();
        let (_, rest) = log.split_once("listening store=").ok_or(log.as_str())?;
        Ok(rest.split(' ').next().unwrap().parse().unwrap())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_line_forms_a_cluster_and_grows_it() {
    let mut cluster = prepare(5, 3);
    for store in [4, 3, 0, 1] {
        cluster.launch(store);
    }
    waits_for(&cluster, 0, &format!("{}: ", cluster.addr(2))).await;
    assert_eq!(http::get(cluster.http_addr(0), "/livez").await.unwrap().status, 200);
    refused(Plain::on(&cluster, 0).await.put("k", "v").await)
        .is(tonic::Code::Unavailable, "NOT_READY");
    assert!(cluster.stop(0).await.success());

    cluster.launch(0);
    cluster.launch(2);
    cluster.wait_all_ready().await;
    put(&Plain::on(&cluster, 4).await, "k", "v").await;
    let mut ids = Vec::new();
    for store in 0..5 {
        holds(&Plain::on(&cluster, store).await, "k", Some("v")).await;
        assert!(!cluster.node(store).data_dir().join("CANDIDATE").exists());
        ids.push(id_of(&cluster, store).await);
    }
    cluster.kill_all(&[0, 1, 2, 3, 4]);
    cluster.restart_all(&[0, 1, 2, 3, 4]).await;
    for (store, id) in ids.iter().enumerate() {
        assert_eq!(id_of(&cluster, store).await, *id);
    }
    ids.sort_unstable();
    assert_eq!(ids, [1, 2, 3, 4, 5]);

    cluster.node(0).signal("HUP").unwrap();
    cluster.says(0, "changed=0 waiting=0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_on_an_empty_volume_discards_the_old_one_only_with_the_flag() {
    let mut cluster = prepare(3, 3);
    cluster.restart_all(&[0, 1, 2]).await;
    put(&Plain::on(&cluster, 0).await, "k", "strong").await;
    put(&cart(&cluster, 1).await, "k", "eventual").await;
    holds(&cart(&cluster, 2).await, "k", Some("eventual")).await;
    let (client, lost) = (client_of(&cluster, &[1, 2]), id_of(&cluster, 0).await as usize - 1);

    wipe(&mut cluster, 0);
    cluster.restart(0).await;
    assert_eq!(id_of(&cluster, 0).await, 4);
    holds(&cart(&cluster, 0).await, "k", Some("eventual")).await;
    member(&client, lost, |it| {
        it.state() == MemberState::Up && it.non_voting && it.pending.is_empty()
    })
    .await;
    // The dead store no longer counts toward the quorum.
    cluster.kill(1);
    put(&Plain::on(&cluster, 0).await, "k", "two of three").await;
    cluster.restart(1).await;

    wipe(&mut cluster, 0);
    cluster.node_mut(0).add_args(&["--replace-lost".to_owned()]);
    cluster.restart(0).await;
    assert_eq!(id_of(&cluster, 0).await, 5);
    for store in [lost, 3] {
        member(&client, store, |it| it.state() == MemberState::Removed).await;
    }
    holds(&Plain::on(&cluster, 0).await, "k", Some("two of three")).await;
    holds(&cart(&cluster, 0).await, "k", Some("eventual")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_majority_forms_no_second_cluster() {
    let mut cluster = prepare(3, 3);
    cluster.restart_all(&[0, 1, 2]).await;
    cluster.kill(2);
    for store in [0, 1] {
        wipe(&mut cluster, store);
        cluster.launch(store);
    }
    for store in [0, 1] {
        waits_for(&cluster, store, &format!("{}: ", cluster.addr(2))).await;
    }
    cluster.launch(2);
    for store in [0, 1] {
        waits_for(&cluster, store, "cannot join the cluster yet").await;
        assert!(!cluster.node(store).data_dir().join("STORE").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_outside_the_list_prevents_a_second_cluster_until_it_stops() {
    let mut cluster = prepare(3, 2);
    cluster.restart_all(&[0, 1, 2]).await;
    for store in [0, 1] {
        wipe(&mut cluster, store);
    }
    for store in [0, 1] {
        cluster.launch(store);
    }
    // A store repeats its reason every five seconds, so it has outlasted its first wait by the second line.
    eventually(START, "the store keeps waiting", async || {
        let log = cluster.node(0).log_since_start();
        ensure(log.matches("add that store to --join").count() >= 2, log)
    })
    .await;
    assert!(!cluster.node(0).data_dir().join("STORE").exists());

    cluster.kill(2);
    cluster.wait_ready(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_share_one_certificate_and_no_other_can_probe_or_get_an_id() {
    let mut cluster = prepare(3, 2);
    let ca = Authority::create(cluster.dir().join("certs")).unwrap();
    let issue = |name: &str, identity| {
        ca.issue(name, &identity, &["127.0.0.1".to_owned()], in_a_year()).unwrap();
        let paths = ["crt", "key"].map(|suffix| ca.path(&format!("{name}.{suffix}")));
        Files { identity: Some(paths.into()), ..ca.files() }
    };
    let (cert, key) = issue("auto", Identity::Store(ANY_STORE)).identity.unwrap();
    for store in 0..3 {
        for (flag, path) in
            [("--tls-ca", &ca.path("ca.crt")), ("--tls-cert", &cert), ("--tls-key", &key)]
        {
            cluster.node_mut(store).set_flag(flag, path.to_str().unwrap());
        }
    }
    let (addr, app) = (cluster.addr(0), issue("app", Identity::Client("app".to_owned())));
    let assert_denied = async |files: &Files, probe| {
        let request =
            JoinRequest { probe, wire_version: rdb_proto::WIRE_VERSION, ..JoinRequest::default() };
        eventually(START, "the request is denied", async || {
            let mut client = JoinClient::new(channel(addr, files.clone())?);
            let reply =
                client.join(request.clone()).await.map_err(|it| it.to_string())?.into_inner();
            assert_eq!((reply.candidate, reply.bootstrap), (None, None));
            ensure(
                reply.error.is_some_and(|it| it.message.contains("certificate")),
                "another error",
            )
        })
        .await;
    };
    cluster.launch(0);
    assert_denied(&app, true).await;
    assert_denied(&ca.files(), true).await;

    cluster.launch(1);
    cluster.launch(2);
    let client = secure_client(&cluster, &ca);
    let put = async || client.put("default", "k", "v", PutOptions::default()).await;
    eventually(START, "the cluster serves", async || put().await.map_err(|it| it.to_string()))
        .await;
    member(&client, 2, |it| it.state() == MemberState::Up).await;
    assert_denied(&app, true).await;
    assert_denied(&issue("nine", Identity::Store(9)), false).await;
}
