//! A store that lost its directory must not go on serving as a cluster of its own.

use super::*;
use rdb_client::PutOptions;
use rdb_proto::raft::{BootstrapConfig, Hello, Member};
use rdb_testkit::security::{self, in_a_year};
use rdb_tls::Identity;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_first_store_stops_keeps_its_data_and_can_stay_separate_or_rejoin() {
    let mut cluster = Cluster::start(1, &[]).await;
    join(&mut cluster, 0, &[]).await;
    join(&mut cluster, 0, &[]).await;
    put(&Plain::on(&cluster, 0).await, "k", "first").await;
    let first = cluster.cluster_status(0).await.unwrap().cluster_id;
    cluster.kill_all(&[0, 1, 2]);
    std::fs::remove_dir_all(cluster.node(0).data_dir()).unwrap();
    cluster.restart(0).await;
    put(&Plain::on(&cluster, 0).await, "k", "second").await;

    cluster.restart_all(&[1, 2]).await;
    let line = rejection(&mut cluster, 0).await;
    for part in ["--join", "--replace 1", &format!("--separate-from {first}")] {
        assert!(line.contains(part), "{part}: {line}");
    }
    holds(&Plain::on(&cluster, 1).await, "k", Some("first")).await;

    // The stop outlasts a restart, with nobody there to dial it.
    cluster.kill_all(&[1, 2]);
    cluster.launch(0);
    assert!(rejection(&mut cluster, 0).await.contains("second cluster"));

    cluster.node_mut(0).set_flag("--separate-from", &first);
    cluster.restart(0).await;
    let before = cluster.log(1).len();
    cluster.restart_all(&[1, 2]).await;
    cluster.wait_for_log_after(1, before, "belongs to cluster").await;
    holds(&Plain::on(&cluster, 0).await, "k", Some("second")).await;

    cluster.kill(0);
    let new = join(&mut cluster, 1, &["--replace", "1"]).await;
    holds(&Plain::on(&cluster, new).await, "k", Some("first")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_store_stops_although_it_advertises_another_name() {
    let mut cluster = Cluster::start(1, &[]).await;
    let second = join(&mut cluster, 0, &[]).await;
    cluster.kill_all(&[0, second]);
    std::fs::remove_dir_all(cluster.node(0).data_dir()).unwrap();
    let name = format!("localhost:{}", cluster.addr(0).port());
    cluster.node_mut(0).set_flag("--advertise-addr", &name);
    cluster.restart(0).await;
    cluster.launch(second);
    assert!(rejection(&mut cluster, 0).await.contains("second cluster"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unrelated_store_at_a_stale_join_address_keeps_running() {
    let unrelated = Cluster::start(1, &[]).await;
    let mut cluster = Cluster::start(1, &[]).await;
    let second = join(&mut cluster, 0, &[]).await;
    cluster.kill_all(&[0, second]);
    let node = cluster.node_mut(second);
    node.set_flag("--join", &unrelated.addr(0).to_string());
    node.set_flag("--log-level", "debug");
    cluster.launch(second);
    cluster.says(second, "belongs to cluster").await;
    put(&Plain::on(&unrelated, 0).await, "k", "v").await;

    cluster.restart(0).await;
    put(&Plain::on(&cluster, second).await, "k", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_only_the_certificate_of_the_calling_store_can_stop_a_store() {
    let mut cluster = Cluster::prepare(1, &[]);
    let ca = Authority::create(cluster.dir().join("certs")).unwrap();
    ca.secure(cluster.node_mut(0)).unwrap();
    cluster.launch(0);
    let (addr, client) = (cluster.addr(0), secure_client(&cluster, &ca));
    let serves = async || client.put("default", "k", "v", PutOptions::default()).await;
    eventually(START, "the store serves", async || serves().await.map_err(|it| it.to_string()))
        .await;

    let member = |store_id: u32, address: String| Member {
        store_id,
        store_uuid: format!("disk-{store_id}"),
        address,
    };
    let caller = member(2, "127.0.0.1:1".to_owned());
    let hello = Hello {
        wire_version: rdb_proto::WIRE_VERSION,
        from: Some(caller.clone()),
        to_store: 1,
        bootstrap: Some(BootstrapConfig {
            cluster_id: "first".to_owned(),
            members: vec![member(1, addr.to_string()), caller],
            ..BootstrapConfig::default()
        }),
        ..Hello::default()
    };
    // The service has checked the caller by the time it responds, with or without an error.
    let greet = async |files| drop(security::greet(addr, files, hello.clone()).await);
    let issue = |identity| ca.issue("caller", &identity, &[], in_a_year()).unwrap();
    greet(ca.files()).await;
    for identity in [Identity::Client("app".to_owned()), Identity::Store(3)] {
        greet(issue(identity)).await;
    }
    serves().await.unwrap();

    greet(issue(Identity::Store(2))).await;
    assert!(rejection(&mut cluster, 0).await.contains("second cluster"));
}
