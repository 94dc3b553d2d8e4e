//! Replication lag, conflicts, policies and metrics of eventual namespaces.

use bytes::Bytes;
use rdb_client::ConflictSelection;
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, channel, linearizable, refused, stale, text};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_proto::kv::Mode;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_proto::raft::{
    Conflict, CreateNamespaceRequest, DescribeNamespaceRequest, ListConflictsRequest, Policies,
    RegionStatus, ReplicationStatusRequest, RestoreConflictRequest, UpdateNamespaceRequest,
};
use rdb_testkit::wait::ensure;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const CONVERGED: Duration = Duration::from_secs(20);

async fn service(cluster: &Cluster, store: usize) -> RaftServiceClient<Channel> {
    RaftServiceClient::new(channel(cluster.addr(store)).await)
}

async fn replication(cluster: &Cluster, store: usize) -> Result<RegionStatus, String> {
    let request = ReplicationStatusRequest { namespace: "cart".into() };
    let answer = service(cluster, store)
        .await
        .replication_status(request)
        .await
        .map_err(|status| status.to_string())?;
    let mut regions = answer.into_inner().regions;
    regions.pop().ok_or_else(|| "no region".to_owned())
}

/// All conflicts that a store lists, and the header that names the stores whose logs are missing.
async fn conflicts(cluster: &Cluster, store: usize) -> Result<(Vec<Conflict>, String), Status> {
    let request = ListConflictsRequest { namespace: "cart".into(), ..Default::default() };
    let answer = service(cluster, store).await.list_conflicts(request).await?;
    let missing = answer.metadata().get("flaredb-missing-stores");
    let missing = missing.map_or(String::new(), |it| it.to_str().unwrap().to_owned());
    let mut rows = answer.into_inner();
    let mut found = Vec::new();
    while let Some(row) = rows.message().await? {
        found.push(row);
    }
    Ok((found, missing))
}

async fn converged(cluster: &Cluster, on: usize) -> RegionStatus {
    eventually(CONVERGED, "all replicas have all writes", async || {
        let region = replication(cluster, on).await?;
        let first = &region.replicas[0];
        let equal = region
            .replicas
            .iter()
            .all(|replica| replica.reachable && replica.vector == first.vector);
        if equal { Ok(region) } else { Err(format!("{region:?}")) }
    })
    .await
}

async fn carts(cluster: &Cluster) -> Vec<Plain> {
    let mut carts = Vec::new();
    for store in 0..cluster.len() {
        carts.push(Plain::on(cluster, store).await.namespace("cart"));
    }
    carts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_conflicts_are_listed_and_restored() {
    let cluster = Cluster::start_meshed(3, &["--namespace-mode", "cart=eventual"]).await;
    let carts = carts(&cluster).await;
    carts[0].put("both", "before").await.unwrap();
    carts[0].put("other", "before").await.unwrap();
    converged(&cluster, 0).await;

    cluster.mesh().isolate(2);
    carts[0].put("both", "majority").await.unwrap();
    // Later, so it wins.
    eventually(LONG_TIMEOUT, "a later millisecond", async || {
        carts[2].put("both", "alone").await.map_err(|e| e.to_string())
    })
    .await;
    carts[2].put("other", "alone, too").await.unwrap();
    let behind = eventually(LONG_TIMEOUT, "the lag is seen", async || {
        let region = replication(&cluster, 0).await?;
        let replica = region.replicas[2].clone();
        if !replica.reachable && replica.lag_writes > 0 && replica.lag_ms > 0 {
            Ok(replica)
        } else {
            Err(format!("{replica:?}"))
        }
    })
    .await;
    // Writes that it acknowledged since its last report still count as lag.
    assert!((1..=3).contains(&behind.lag_writes), "{behind:?}");
    assert!(behind.last_contact_ms > 0, "{behind:?}");
    // The isolated store reports its own status without a quorum.
    let alone = replication(&cluster, 2).await.unwrap();
    assert_eq!(
        alone.replicas.iter().map(|replica| replica.reachable).collect::<Vec<_>>(),
        [false, false, true]
    );
    let mut health = HealthClient::new(channel(cluster.addr(2)).await);
    for (service, expected) in
        [("default", ServingStatus::NotServing), ("cart", ServingStatus::Serving)]
    {
        eventually(LONG_TIMEOUT, service, async || {
            let request = HealthCheckRequest { service: service.to_owned() };
            match health.check(request).await {
                Ok(answer) if answer.get_ref().status() == expected => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
    let (_, missing) = conflicts(&cluster, 2).await.unwrap();
    assert_eq!(missing, "1,2");

    cluster.mesh().heal();
    let region = converged(&cluster, 1).await;
    assert_eq!(region.mode(), Mode::Eventual);
    for replica in &region.replicas {
        assert_eq!(replica.digest, region.replicas[0].digest, "{region:?}");
        assert_eq!((replica.lag_writes, replica.lag_ms), (0, 0), "{region:?}");
    }
    for cart in &carts {
        let read = cart.get("both").await.unwrap();
        assert_eq!(text(&read).as_deref(), Some("alone"));
    }
    let (listed, missing) = conflicts(&cluster, 1).await.unwrap();
    assert_eq!((listed.len(), missing.as_str()), (1, ""), "{listed:?}");
    let lost = &listed[0];
    assert_eq!(
        (&lost.key[..], &lost.value[..], lost.deletion, lost.set_aside),
        (&b"both"[..], &b"majority"[..], false, false)
    );
    assert_eq!(lost.stores, [1, 2, 3], "each replica found it by itself");
    assert!(lost.winner_version > lost.version && !lost.reason.is_empty());

    let restore = |id: &str, if_untouched| RestoreConflictRequest {
        namespace: "cart".into(),
        id: id.to_owned(),
        if_untouched,
        ..Default::default()
    };
    let mut modes = service(&cluster, 1).await;
    let done = modes.restore_conflict(restore(&lost.id, true)).await.unwrap().into_inner();
    assert_eq!((done.restored, done.skipped), (1, 0), "{done:?}");
    assert!(done.warnings.is_empty(), "{done:?}");
    converged(&cluster, 0).await;
    for (store, cart) in carts.iter().enumerate() {
        let read = cart.get("both").await.unwrap();
        assert_eq!(text(&read).as_deref(), Some("majority"));
        assert!(conflicts(&cluster, store).await.unwrap().0.is_empty());
    }
    // A restored conflict cannot be restored again.
    for (id, field) in [(lost.id.as_str(), "id"), ("nonsense", "id"), ("", "id")] {
        let again = modes.restore_conflict(restore(id, false)).await;
        refused(again).is(Code::InvalidArgument, "INVALID_ARGUMENT").field(field);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_all_skips_keys_written_since() {
    let cluster = Cluster::start_meshed(3, &["--namespace-mode", "cart=eventual"]).await;
    let carts = carts(&cluster).await;
    carts[0].put("warm", "up").await.unwrap();
    converged(&cluster, 0).await;
    cluster.mesh().isolate(2);
    for key in 0..20 {
        let key = format!("k{key:02}");
        carts[0].put(&key, "majority").await.unwrap();
        carts[2].put(&key, "alone").await.unwrap();
    }
    cluster.mesh().heal();
    converged(&cluster, 0).await;
    let (listed, _) = conflicts(&cluster, 0).await.unwrap();
    assert_eq!(listed.len(), 20);
    carts[1].put("k00", "since").await.unwrap();
    converged(&cluster, 0).await;
    let request =
        RestoreConflictRequest { namespace: "cart".into(), all: true, ..Default::default() };
    let mut modes = service(&cluster, 0).await;
    let done = modes.restore_conflict(request.clone()).await.unwrap().into_inner();
    assert_eq!((done.restored, done.skipped), (19, 1), "{done:?}");
    assert!(done.warnings.iter().any(|it| it.contains("written since")), "{done:?}");
    converged(&cluster, 0).await;
    assert_eq!(text(&carts[2].get("k00").await.unwrap()).as_deref(), Some("since"));
    let lost = &listed[19];
    let read = carts[2].get(std::str::from_utf8(&lost.key).unwrap()).await.unwrap();
    assert_eq!(read.value, lost.value);
    assert_eq!(conflicts(&cluster, 2).await.unwrap().0.len(), 1);

    let overwrite = RestoreConflictRequest { overwrite: true, ..request };
    for (request, field) in [
        (RestoreConflictRequest { if_untouched: true, ..overwrite.clone() }, "overwrite"),
        (RestoreConflictRequest { change_tag: Some(1), ..overwrite.clone() }, "change_tag"),
    ] {
        let rejected = modes.restore_conflict(request).await;
        refused(rejected).is(Code::InvalidArgument, "INVALID_ARGUMENT").field(field);
    }
    assert_eq!(modes.restore_conflict(overwrite).await.unwrap().into_inner().restored, 1);
    assert_eq!(carts[0].get("k00").await.unwrap().value, listed[0].value);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_namespace_is_described_counted_and_updated() {
    let cluster = Cluster::start(3, &["--namespace-mode", "cart=eventual"]).await;
    let carts = carts(&cluster).await;
    carts[0].put("k", "value").await.unwrap();
    converged(&cluster, 0).await;
    let mut modes = service(&cluster, 1).await;
    let described = modes
        .describe_namespace(DescribeNamespaceRequest { name: "cart".into() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (described.mode(), described.keys, described.regions),
        (Mode::Eventual, 1, 1),
        "{described:?}"
    );
    assert!(described.bytes >= 6, "{described:?}");

    let policies = Policies { durability: "relaxed".into(), ttl_ms: 60_000, ..Default::default() };
    let update = |name: &str, policies: Policies| UpdateNamespaceRequest {
        name: name.into(),
        policies: Some(policies),
        ..Default::default()
    };
    let updated =
        modes.update_namespace(update("cart", policies.clone())).await.unwrap().into_inner();
    assert_eq!(updated.policies, Some(policies.clone()));
    assert_eq!(updated.mode(), Mode::Eventual);
    carts[1].put("expires", "v").await.unwrap();
    assert!(carts[1].get("expires").await.unwrap().expires_at_ms > 0);
    let unknown = modes.update_namespace(update("nobody", policies.clone()));
    refused(unknown.await).is(Code::NotFound, "NAMESPACE_NOT_FOUND");
    let odd = Policies { durability: "maybe".into(), ..policies };
    refused(modes.update_namespace(update("cart", odd)).await)
        .is(Code::InvalidArgument, "INVALID_ARGUMENT")
        .field("policies.durability");

    // Operations that need a strong namespace are rejected.
    refused(carts[0].cas("k", 0, "v", "").await)
        .is(Code::FailedPrecondition, "WRONG_MODE")
        .outcome("not_applied");
    refused(carts[0].get_as("k", linearizable()).await).is(Code::FailedPrecondition, "WRONG_MODE");
    assert!(carts[0].get_as("k", stale()).await.unwrap().found);

    eventually(LONG_TIMEOUT, "the metrics say it", async || {
        let answer = http::get(cluster.http_addr(0), "/metrics").await?;
        let wanted = [
            "flaredb_namespace_keys{namespace=\"cart\"} 2",
            "flaredb_namespace_mode{namespace=\"cart\",mode=\"eventual\"} 1",
            "flaredb_replication_lag_writes{namespace=\"cart\",store=\"2\"} 0",
            "flaredb_replication_lag_seconds{namespace=\"cart\",store=\"3\"} 0.0",
            "flaredb_conflicts_listed{namespace=\"cart\"} 0",
            "flaredb_conflicts_dropped_total{namespace=\"cart\"} 0",
            "flaredb_request_seconds_count{method=\"Put\",mode=\"eventual\"}",
        ];
        let absent: Vec<_> =
            wanted.into_iter().filter(|line| !answer.body.contains(line)).collect();
        ensure(absent.is_empty(), format!("{absent:?} not in\n{}", answer.body))
    })
    .await;
    let status = service(&cluster, 0)
        .await
        .replication_status(ReplicationStatusRequest { namespace: "nobody".into() })
        .await
        .unwrap_err();
    CallError::of(&status).is(Code::NotFound, "NAMESPACE_NOT_FOUND").outcome("");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strong_namespace_reports_replica_progress() {
    let cluster = Cluster::start(3, &[]).await;
    let mut modes = service(&cluster, 0).await;
    let create = CreateNamespaceRequest {
        name: "cart".into(),
        mode: Mode::Strong as i32,
        ..Default::default()
    };
    modes.create_namespace(create).await.unwrap();
    Plain::on(&cluster, 0).await.namespace("cart").put("k", "v").await.unwrap();
    let region = eventually(LONG_TIMEOUT, "all replicas have applied it", async || {
        let region = replication(&cluster, 1).await?;
        let settled =
            region.replicas.iter().all(|replica| replica.lag_writes == 0 && replica.keys == 1);
        if settled { Ok(region) } else { Err(format!("{region:?}")) }
    })
    .await;
    assert!(region.quorum && region.leader > 0 && region.replicas.len() == 3, "{region:?}");
    for replica in &region.replicas {
        assert_eq!(replica.digest, region.replicas[0].digest, "{region:?}");
        assert_eq!(replica.digest.len(), 16);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_show_equal_checkpoints_while_all_of_them_take_writes() {
    for mode in ["cart=eventual", "cart=strong"] {
        let cluster = Cluster::start(3, &["--namespace-mode", mode]).await;
        let mut writers = tokio::task::JoinSet::new();
        for store in 0..3 {
            let cart = Plain::on(&cluster, store).await.namespace("cart");
            writers.spawn(async move {
                for number in (0..20).cycle() {
                    // A rejected write does not affect the test.
                    let _ = cart.put(&format!("k{number}"), "v").await;
                }
            });
        }
        eventually(CONVERGED, mode, async || {
            let replicas = replication(&cluster, 0).await?.replicas;
            let first = replicas[0].checkpoint.clone().unwrap_or_default();
            let is_met = replicas
                .iter()
                .all(|it| it.checkpoint.as_ref() == Some(&first) && it.digest != first.digest);
            (is_met && first.keys == 20).then_some(()).ok_or(format!("{replicas:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dismissed_conflicts_leave_every_log_and_change_no_key() {
    const KEYS: [&str; 5] = ["a", "b/1", "b/2", "c", "d"];
    let mut cluster = Cluster::start_meshed(3, &["--namespace-mode", "cart=eventual"]).await;
    let carts = carts(&cluster).await;
    carts[0].put("before", "v").await.unwrap();
    converged(&cluster, 0).await;
    cluster.mesh().isolate(2);
    for key in KEYS {
        carts[0].put(key, "majority").await.unwrap();
        carts[2].put(key, "alone").await.unwrap();
    }
    cluster.mesh().heal();
    let before = converged(&cluster, 0).await.replicas[0].digest.clone();
    let listed_keys = async |cluster: &Cluster| -> Vec<Bytes> {
        let rows = conflicts(cluster, 1).await.unwrap().0;
        let mut keys: Vec<Bytes> = rows.into_iter().map(|row| row.key).collect();
        keys.sort();
        keys
    };
    assert_eq!(listed_keys(&cluster).await, KEYS);
    let rows = conflicts(&cluster, 1).await.unwrap().0;
    let id_of = |key: &str| &rows.iter().find(|row| row.key == key).unwrap().id;

    let client = cluster.client().on_endpoint(0);
    let one = client.dismiss_conflicts("cart", ConflictSelection::id(id_of("a"))).await.unwrap();
    assert_eq!((one.count, one.warnings), (1, vec![]));
    let again = client.dismiss_conflicts("cart", ConflictSelection::id(id_of("a"))).await;
    assert_eq!(again.unwrap_err().code, Code::InvalidArgument);
    assert_eq!(
        client.dismiss_conflicts("cart", ConflictSelection::prefix("b/")).await.unwrap().count,
        2
    );
    assert_eq!(listed_keys(&cluster).await, ["c", "d"]);

    // A store that is down keeps its rows, and the response says so.
    cluster.kill(2);
    let partly = client.dismiss_conflicts("cart", ConflictSelection::id(id_of("c"))).await.unwrap();
    assert!(partly.warnings[0].contains("store 3"), "{partly:?}");
    cluster.restart(2).await;
    let after = converged(&cluster, 0).await;
    assert!(after.replicas.iter().all(|replica| replica.digest == before));
    converged(&cluster, 1).await;
    assert_eq!(listed_keys(&cluster).await, ["c", "d"]);
    assert_eq!(
        client.dismiss_conflicts("cart", ConflictSelection::prefix("")).await.unwrap().count,
        2
    );
    assert!(listed_keys(&cluster).await.is_empty());
}

/// Writes this many keys on both sides of a partition, and heals it.
async fn write_conflicts(cluster: &Cluster, count: usize, value: &str) {
    let carts = carts(cluster).await;
    cluster.mesh().isolate(2);
    for key in (0..count).map(|it| it.to_string()) {
        for (store, side) in [(2, "a"), (0, "b")] {
            carts[store].put(&key, &format!("{side}{value}")).await.unwrap();
        }
    }
    cluster.mesh().heal();
    eventually(5 * CONVERGED, "the values have been exchanged", async || {
        let replicas = replication(cluster, 0).await?.replicas;
        ensure(
            replicas.iter().all(|it| it.reachable && it.vector == replicas[0].vector),
            "they differ",
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_losers_are_kept_by_default() {
    // With more memory, each store would reserve 1 GiB for larger write buffers, which is slow on tmpfs.
    let args = ["--namespace-mode", "cart=eventual", "--memory", "256MiB"];
    let cluster = Cluster::start_meshed(3, &args).await;
    write_conflicts(&cluster, 70, &"x".repeat((1 << 20) - 1)).await;
    assert_eq!(conflicts(&cluster, 1).await.unwrap().0.len(), 70);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_conflicts_are_reported_until_they_are_acknowledged() {
    let mut cluster = Cluster::start_meshed(3, &["--namespace-mode", "cart=eventual"]).await;
    cluster.cli_says(0, &["ns", "update", "cart", "--conflict-log", "35KB"], "cart").await;
    let (list, value) = (["conflicts", "cart"], "x".repeat(10_000));
    write_conflicts(&cluster, 10, &value).await;
    assert_eq!(conflicts(&cluster, 1).await.unwrap().0.len(), 3);
    cluster.cli_says(0, &["conflicts", "cart", "dismiss", "--all"], "3").await;
    cluster.kill_all(&[0, 1, 2]);
    cluster.restart_all(&[0, 1, 2]).await;
    cluster.cli_says(1, &list, "no space for 7 more").await;
    cluster.cli_says(1, &["status"], "7 more were evicted").await;
    let listed = http::get(cluster.http_addr(2), "/v1/namespaces/cart/conflicts").await.unwrap();
    assert!(listed.body.contains(r#""dropped":"7""#), "{}", listed.body);

    cluster.cli_says(0, &["conflicts", "cart", "dismiss", "--dropped"], "7").await;
    for command in [&list[..], &["status"]] {
        let text = cluster.cli_says(0, command, "").await;
        assert!(!text.contains("more"), "{text}");
    }
    write_conflicts(&cluster, 5, &value).await;
    cluster.cli_says(1, &list, "no space for 2 more").await;
}
