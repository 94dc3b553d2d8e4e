//! A deleted namespace disappears from every store, including those that were down. Recreating it
//! gives an empty one.

use super::switches::declared_meshed;
use rdb_client::{Client, ClientError, ClientOptions, NamespaceOptions, PutOptions};
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, channel, refused, text};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::http;
use rdb_e2e::modes::{EVENTUAL, NAME, STRONG, declared, switch};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::kv_client::KvClient;
use rdb_proto::kv::{ReadOptions, WatchRequest};
use rdb_testkit::wait::ensure;
use rdb_types::{Mode, NamespaceId, Reason};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

fn reason<T: std::fmt::Debug>(answer: Result<T, ClientError>) -> Option<Reason> {
    answer.expect_err("it is deleted").reason
}

/// Waits until a store has `default`, this namespace, and no other.
async fn holds_only(cluster: &Cluster, store: usize, id: u32) {
    eventually(LONG_TIMEOUT, "the store has let go of it", async || {
        let report = cluster.report(store, DATA).await?;
        let namespaces = report.namespaces.iter();
        let ids: BTreeSet<_> = namespaces.map(|namespace| namespace.namespace_id).collect();
        ensure(ids == BTreeSet::from([NamespaceId::DEFAULT.0, id]), format!("{ids:?}"))
    })
    .await;
}

/// Covers both modes after a switch, with a client that has cached the earlier mode and epoch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_namespace_is_not_found_until_recreated() {
    for (before, mode, after) in
        [(STRONG, EVENTUAL, Mode::Strong), (EVENTUAL, STRONG, Mode::Eventual)]
    {
        let word = if before == STRONG { "strong" } else { "eventual" };
        let mut cluster = declared(word, &[]).await;
        let client = cluster.client();
        for number in 0..20 {
            let key = format!("old {number}");
            client.put(NAME, key, "old", PutOptions::default()).await.unwrap();
        }
        switch(&cluster, 0, mode).await;
        client.put(NAME, "k", "old", PutOptions::default()).await.unwrap();
        let mut watch = KvClient::new(channel(cluster.addr(0)).await)
            .watch(WatchRequest { namespace: NAME.to_owned(), ..Default::default() })
            .await
            .unwrap()
            .into_inner();
        let asleep = 2;
        cluster.kill(asleep);

        // Use a new client, because this one may not have noticed the broken connection yet.
        cluster.client().delete_namespace(NAME).await.unwrap();
        assert_eq!(
            reason(client.get(NAME, "k", rdb_client::ReadOptions::default()).await),
            Some(Reason::NamespaceNotFound)
        );
        assert_eq!(
            reason(client.put(NAME, "k", "late", PutOptions::default()).await),
            Some(Reason::NamespaceNotFound)
        );
        assert_eq!(reason(client.delete_namespace(NAME).await), Some(Reason::NamespaceNotFound));
        let listed = client.list_namespaces().await.unwrap();
        assert!(listed.iter().all(|namespace| namespace.name != NAME), "{listed:?}");
        let ended = loop {
            match timeout(LONG_TIMEOUT, watch.message()).await.expect("it ends") {
                Ok(Some(_)) => {}
                ended => break ended,
            }
        };
        refused(ended).is(Code::NotFound, "NAMESPACE_NOT_FOUND");

        let made = client.create_namespace(NAME, NamespaceOptions::new(after)).await.unwrap();
        client.put(NAME, "k", "new", PutOptions::default()).await.unwrap();
        // The restarted store never returns `NAMESPACE_NOT_FOUND`, however far behind it is.
        cluster.launch(asleep);
        let woken = Plain::on(&cluster, asleep).await.namespace(NAME);
        eventually(LONG_TIMEOUT, "the store that slept answers", async || {
            match woken.get("k").await {
                Ok(_) => Ok(()),
                Err(status) => {
                    let rejection = CallError::of(&status);
                    assert_ne!(rejection.reason, "NAMESPACE_NOT_FOUND", "{rejection:?}");
                    Err(rejection.message)
                }
            }
        })
        .await;
        cluster.wait_ready(asleep).await;
        holds_only(&cluster, asleep, made.id).await;
        for store in 0..cluster.len() {
            let plain = Plain::on(&cluster, store).await.namespace(NAME);
            eventually(LONG_TIMEOUT, "the store shows the new one alone", async || {
                let all = plain.all("", ReadOptions::default()).await;
                let all = all.map_err(|status: Status| status.to_string())?;
                match all.len() {
                    1 => Ok(()),
                    _ => Err(format!("{all:?}")),
                }
            })
            .await;
            assert_eq!(text(&plain.get("k").await.unwrap()).as_deref(), Some("new"));
            assert!(!plain.get("old 1").await.unwrap().found);
        }
    }
}

/// An isolated store accepted writes, and learns of the deletion from a snapshot because the log entry was truncated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreplicated_writes_are_deleted_with_their_namespace() {
    let mut cluster = declared_meshed("eventual", &["--snapshot-after", "100"]).await;
    let id = cluster.client().describe_namespace(NAME).await.unwrap().id;
    let leader = cluster.leader_of(DATA).await;
    let alone = cluster.other_than(&[leader]);
    cluster.mesh().isolate(alone);
    let plain = Plain::on(&cluster, alone).await;
    plain.namespace(NAME).put("mine", "alone").await.unwrap();
    cluster.kill(alone);
    cluster.mesh().heal();

    let others = Plain::on(&cluster, leader).await;
    cluster.client().delete_namespace(NAME).await.unwrap();
    for number in 0..400 {
        others.put(&format!("k/{number}"), "x").await.unwrap();
    }
    let log_before = cluster.log(alone).len();
    cluster.restart(alone).await;
    eventually(LONG_TIMEOUT, "the store has let go of it", async || {
        let report = cluster.report(alone, DATA).await?;
        let mut namespaces = report.namespaces.iter();
        match namespaces.any(|namespace| namespace.namespace_id == id) {
            false => Ok(()),
            true => Err(format!("{report:?}")),
        }
    })
    .await;
    cluster.wait_for_log_after(alone, log_before, "installed a snapshot").await;
    refused(plain.namespace(NAME).get("mine").await).is(Code::NotFound, "NAMESPACE_NOT_FOUND");
    let made = cluster
        .client()
        .create_namespace(NAME, NamespaceOptions::new(Mode::Eventual))
        .await
        .unwrap();
    holds_only(&cluster, alone, made.id).await;
    let again = Plain::on(&cluster, alone).await.namespace(NAME);
    assert!(!again.get("mine").await.unwrap().found);
}

/// The `grpc.health.v1` status of a namespace.
async fn health(cluster: &Cluster, store: usize, namespace: &str) -> Result<ServingStatus, Code> {
    let mut health = HealthClient::new(channel(cluster.addr(store)).await);
    let service = namespace.to_owned();
    let checked = health.check(HealthCheckRequest { service }).await;
    checked.map(|answer| answer.into_inner().status()).map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_health_service_of_a_deleted_namespace_is_unknown() {
    let cluster = declared("strong", &[]).await;
    let becomes = async |expected: Result<ServingStatus, Code>| {
        eventually(LONG_TIMEOUT, "the health service follows", async || {
            let found = health(&cluster, 1, NAME).await;
            (found == expected).then_some(()).ok_or_else(|| format!("{found:?}"))
        })
        .await;
    };
    becomes(Ok(ServingStatus::Serving)).await;
    cluster.client().delete_namespace(NAME).await.unwrap();
    becomes(Err(Code::NotFound)).await;
    let again = cluster.client().create_namespace(NAME, NamespaceOptions::default()).await;
    again.unwrap();
    becomes(Ok(ServingStatus::Serving)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_deletion_is_rejected_and_changes_nothing() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client();
    client.put("default", "k", "v", PutOptions::default()).await.unwrap();
    for (name, expected) in [
        ("default", Reason::InvalidArgument),
        ("", Reason::InvalidArgument),
        ("No/Such", Reason::InvalidArgument),
        ("none", Reason::NamespaceNotFound),
    ] {
        let error = client.delete_namespace(name).await.unwrap_err();
        assert_eq!(error.reason, Some(expected), "{name:?}: {error}");
    }
    let held = client.get("default", "k", rdb_client::ReadOptions::default()).await;
    assert!(held.unwrap().found);
}

/// A store that has not learned of the deletion forwards a write. The region rejects it by id, and the error must still
/// name the namespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_racing_a_deletion_gets_an_error_with_the_name() {
    // The long timeout makes the write wait until the partition heals.
    let cluster = declared_meshed("strong", &["--quorum-timeout", "20s"]).await;
    let leader = cluster.leader_of(DATA).await;
    let alone = cluster.other_than(&[leader]);
    let plain = Plain::on(&cluster, alone).await.namespace(NAME);
    plain.put("k", "v").await.unwrap();
    cluster.mesh().isolate(alone);
    let options = ClientOptions::new(cluster.endpoints_from(leader));
    let others = Client::new(options).unwrap();
    others.delete_namespace(NAME).await.unwrap();
    let (written, ()) = tokio::join!(plain.put("k", "late"), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.mesh().heal();
    });
    let rejection = refused(written);
    rejection.is(Code::NotFound, "NAMESPACE_NOT_FOUND");
    assert_eq!(rejection.meta("namespace"), NAME, "{rejection:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_are_deleted_with_their_namespace() {
    let cluster = Cluster::start(1, &[]).await;
    let label = format!("namespace=\"{NAME}\"");
    let counted = async || {
        let page = http::get(cluster.http_addr(0), "/metrics").await.unwrap();
        let lines = page.body.lines().filter(|line| line.contains(&label));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let plain = Plain::on(&cluster, 0).await.namespace(NAME);
    plain.put("k", "v").await.unwrap();
    let requests = "flaredb_requests_total{method=\"Put\"";
    assert!(counted().await.iter().any(|line| line.starts_with(requests)));
    cluster.client().delete_namespace(NAME).await.unwrap();
    assert_eq!(counted().await, Vec::<String>::new());
}
