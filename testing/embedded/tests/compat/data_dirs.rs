//! Data directories written by release 0.1.0 open with all their contents.

use crate::compat::fixture::{
    self, Fixture, SHORT_DOWNTIME, all_read, converged_listing, put, with_id,
};
use crate::compat::{client_of, released_cluster, switch};
use futures::future::join_all;
use rdb_client::proto::kv;
use rdb_client::{
    Client, ConflictSelection, NamespaceOptions, PolicyChange, PutOptions, ReadOptions,
    WriteOptions,
};
use rdb_e2e::cluster::Cluster;
use rdb_server::server::Store;
use rdb_types::{Durability, Mode};
use std::fs;
use std::time::Duration;

/// The namespaces that hold data, with their initial modes.
const NAMESPACES: [(&str, Mode); 4] = [
    ("strong", Mode::Strong),
    ("eventual", Mode::Eventual),
    ("to-strong", Mode::Eventual),
    ("to-eventual", Mode::Strong),
];
const TTL: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_cluster_reopens_with_all_its_data() {
    with_fixture("stopped", SHORT_DOWNTIME, async |clients| {
        check_contents("stopped", clients).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_cluster_recovers_and_replicates_pending_writes() {
    with_fixture("killed", SHORT_DOWNTIME, async |clients| {
        all_read(clients, "strong", "missed-by-3", Some("x")).await;
        all_read(clients, "eventual", "missed-by-3", Some("x")).await;
        all_read(clients, "eventual", "only-on-3", Some("x")).await;
        // The tombstone on store 3 is newer than the value on the other stores.
        all_read(clients, "eventual", "deleted-on-3", None).await;
        check_contents("killed", clients).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_ttls_expire() {
    with_fixture("stopped", 2 * TTL, async |clients| {
        for (namespace, _) in NAMESPACES {
            all_read(clients, namespace, "expiring", None).await;
            all_read(clients, namespace, "plain", Some("x")).await;
        }
    })
    .await;
}

/// Compares each store with the release's listing, then uses the stored request ids, conflict and mode state.
pub(crate) async fn check_contents(name: &str, clients: &[Client]) {
    let expected = fs::read_to_string(fixture::path(name, "txt")).unwrap();
    assert_eq!(converged_listing(clients).await, expected);

    let client = &clients[0];
    for (namespace, _) in NAMESPACES {
        let retry = client.put(namespace, "retried", "first", with_id(namespace));
        let version = retry.await.unwrap().version;
        let current = client.get(namespace, "retried", ReadOptions::default()).await.unwrap();
        assert_eq!(current.value, "second", "{namespace} applied a retry");
        assert!(version < current.version);
    }

    let restored = client
        .restore_conflicts("eventual", ConflictSelection::prefix("contested"), true)
        .await
        .unwrap();
    assert_eq!(restored.count, 1);
    all_read(clients, "eventual", "contested", Some("loser")).await;

    switch(client, "to-strong", kv::Mode::Eventual).await;
    switch(client, "to-eventual", kv::Mode::Strong).await;
    for (namespace, _) in NAMESPACES {
        put(&clients[2], namespace, "plain", "new").await;
        all_read(clients, namespace, "plain", Some("new")).await;
        all_read(clients, namespace, "deleted", None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "overwrites the fixtures; needs the released binaries"]
async fn write_fixtures_of_0_1_0() {
    let args = ["--reserve", "0", "--snapshot-after", "100"];
    let mut cluster = released_cluster(3, &args).await;
    let clients = [0, 1, 2].map(|store| client_of(cluster.addr(store)));
    let [first, _, third] = &clients;
    populate(first).await;
    converged_listing(&clients).await;

    cluster.kill(2);
    put(first, "eventual", "contested", "loser").await;
    cluster.kill_all(&[0, 1]);
    cluster.launch(2);
    put(third, "eventual", "contested", "winner").await;
    cluster.launch(0);
    cluster.launch(1);
    cluster.wait_all_ready().await;
    all_read(&clients, "eventual", "contested", Some("winner")).await;
    for store in 0..3 {
        assert!(cluster.stop(store).await.success());
    }
    archive("stopped", &mut cluster, &clients).await;

    cluster.kill(2);
    put(first, "eventual", "deleted-on-3", "x").await;
    put(first, "eventual", "missed-by-3", "x").await;
    put(first, "strong", "missed-by-3", "x").await;
    cluster.kill_all(&[0, 1]);
    cluster.launch(2);
    put(third, "eventual", "only-on-3", "x").await;
    third.delete("eventual", "deleted-on-3", WriteOptions::default()).await.unwrap();
    cluster.kill(2);
    archive("killed", &mut cluster, &clients).await;
}

async fn populate(client: &Client) {
    let policies = PolicyChange::default()
        .with_durability(Durability::Relaxed)
        .with_max_lag(std::time::Duration::from_secs(7))
        .with_ttl(std::time::Duration::from_secs(86_400))
        .with_conflict_log_bytes(1 << 20);
    client
        .create_namespace("policies", NamespaceOptions::new(Mode::Eventual).with_policies(policies))
        .await
        .unwrap();
    put(client, "dropped", "plain", "x").await;
    client.delete_namespace("dropped").await.unwrap();
    // Enough entries for a Raft snapshot.
    for _ in 0..250 {
        put(client, "default", "overwritten", "x").await;
    }
    for (namespace, mode) in NAMESPACES {
        client.create_namespace(namespace, NamespaceOptions::new(mode)).await.unwrap();
        for (key, value) in [("plain", "x"), ("empty", ""), ("\0é", "\0é"), ("deleted", "x")] {
            put(client, namespace, key, value).await;
        }
        client.delete(namespace, "deleted", WriteOptions::default()).await.unwrap();
        let expiring = PutOptions::default().with_ttl(TTL);
        client.put(namespace, "expiring", "x", expiring).await.unwrap();
    }
    switch(client, "to-strong", kv::Mode::Strong).await;
    switch(client, "to-eventual", kv::Mode::Eventual).await;
    for (namespace, _) in NAMESPACES {
        client.put(namespace, "retried", "first", with_id(namespace)).await.unwrap();
        put(client, namespace, "retried", "second").await;
    }
}

/// Archives the directories of a cluster that is down, then restarts it and records what it serves.
async fn archive(name: &str, cluster: &mut Cluster, clients: &[Client]) {
    fixture::pack(name, cluster, 1..=3);
    (0..3).for_each(|store| cluster.launch(store));
    cluster.wait_all_ready().await;
    fs::write(fixture::path(name, "txt"), converged_listing(clients).await).unwrap();
}

/// Starts the stores of a fixture `downtime` after it was written and calls `test` with a client for each.
async fn with_fixture(name: &str, downtime: Duration, test: impl AsyncFnOnce(&[Client])) {
    let fixture = Fixture::unpack(name, downtime);
    let stores = fixture.start(&[1, 2, 3], |_| {}).await.unwrap();
    let clients: Vec<_> = stores.iter().map(|store| client_of(store.addr())).collect();
    test(&clients).await;
    join_all(stores.into_iter().map(Store::shutdown)).await;
}
