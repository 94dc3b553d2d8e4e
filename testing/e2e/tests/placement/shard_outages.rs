//! Tests what operations on a sharded namespace do and report while a store or a region is unavailable.

use super::backups::put;
use super::forwarding::select;
use super::shards::{create, regions, split};
use super::*;
use rdb_client::{ClientError, ConflictSelection, ReadOptions};
use rdb_e2e::calls::refused;
use rdb_e2e::cluster::META;
use rdb_e2e::{http, modes, resp};
use rdb_proto::admin::RemoveMemberRequest;
use rdb_proto::kv;
use rdb_proto::raft::{MemberState, State, UpdateNamespaceModeRequest};
use rdb_testkit::wait::ensure;
use rdb_types::Mode;
use tokio::time::Instant;

pub(super) const NAME: &str = "cart";

/// Runs `flaredb` against the first store. Returns its stdout and stderr, as an error if it fails.
pub(crate) async fn flaredb(cluster: &Cluster, args: &[&str]) -> Result<String, String> {
    let mut command = tokio::process::Command::new(rdb_e2e::process::cli());
    command.env("FLAREDB_ENDPOINTS", cluster.addr(0).to_string()).args(args).kill_on_drop(true);
    let output = command.output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Creates a strong namespace whose keys before `m` are only on store 1, and the others only on store 3.
pub(super) async fn create_on_two_stores(client: &Client, name: &str) {
    create(client, name, Mode::Strong, 1).await;
    split(client, name, "m").await;
    for (region, to) in regions(client, name, 2).await.into_iter().zip([1, 3]) {
        if region.stores != [to] {
            client.move_replica(region.id, region.stores[0], to).await.unwrap();
        }
    }
    eventually(SETTLE, "the shards have moved", async || {
        let stores = Vec::from_iter(regions(client, name, 2).await.into_iter().map(|it| it.stores));
        ensure(stores == [[1], [3]], format!("{stores:?}"))
    })
    .await;
}

fn to(mode: kv::Mode) -> UpdateNamespaceModeRequest {
    let (namespace, mode) = (NAME.to_owned(), mode.into());
    UpdateNamespaceModeRequest { namespace, mode, wait: true, ..Default::default() }
}

async fn update(client: &Client, request: UpdateNamespaceModeRequest) -> Result<(), ClientError> {
    let mut changes = client.update_mode(request).await?;
    while changes.next().await?.is_some() {}
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_is_down_is_reported_and_does_not_affect_the_others() {
    let mut cluster = prepare(3, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    create_on_two_stores(&enable(&cluster, true).await, NAME).await;
    let (mut other, client) = (select(ports[0].addr(), NAME).await, client_of(&cluster, &[0]));
    other.expect(&[("HSET z f v", ":1"), ("WAIT 0 0", ":0")]).await;
    assert_eq!(client.describe_namespace(NAME).await.unwrap().missing_regions, 0);
    cluster.move_leader(META, 0).await;
    cluster.kill(2);

    other.expect(&[("WAIT 0 0", "-NOQUORUM")]).await;
    let mut redis = select(ports[0].addr(), NAME).await;
    redis.expect(&[("SET a 1", "+OK"), ("HSET b f v", ":1"), ("WAIT 0 0", ":0")]).await;
    redis.expect(&[("GET y", "-NOQUORUM"), ("SET y 1", "-NOQUORUM"), ("WAIT 0 0", ":0")]).await;

    let listed = flaredb(&cluster, &["ns", "list", "-o", "table"]).await.unwrap();
    assert!(listed.contains("2+") && listed.contains("1 of its 2 regions"), "{listed}");
    let cache = ["ns", "update", NAME, "--max-keys", "50", "--evict", "allkeys-lru"];
    let rejection = flaredb(&cluster, &cache).await.unwrap_err();
    assert!(rejection.contains("size is unknown"), "{rejection}");
    let status = flaredb(&cluster, &["status"]).await.unwrap_err();
    assert!(status.contains("2+") && !status.contains("cart, cart"), "{status}");
    for path in ["/v1/namespaces", "/v1/status"] {
        let body = http::get(cluster.http_addr(0), path).await.unwrap().body;
        assert!(body.contains(r#""missing_regions":1"#), "{body}");
    }

    // A client would retry until its deadline, and not know the outcome of an attempt that the deadline cuts off.
    let error = refused(modes::update(&cluster, 0, to(kv::Mode::Eventual)).await.1);
    error.is(tonic::Code::Unavailable, "NO_QUORUM").outcome("not_applied");
    assert_eq!(client.describe_namespace(NAME).await.unwrap().state(), State::Stable);

    cluster.kill(1);
    let mut pages = client.export(NAME, "a", ReadOptions::stale()).await.unwrap();
    assert_eq!(pages.next().await.unwrap().unwrap().parts[0].value, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_that_waits_for_a_lost_region_blocks_neither_deletion_nor_removal() {
    let (mut cluster, client) = start(5, &["--switch-timeout", "90s"], true).await;
    create(&client, NAME, Mode::Eventual, 3).await;
    split(&client, NAME, "m").await;
    let region = regions(&client, NAME, 2).await.remove(0);
    let (lost, survivor) = (&region.stores[..2], outsider(&cluster, &region) as usize - 1);
    cluster.move_leader(META, survivor).await;
    let client = client_of(&cluster, &[survivor]);
    cluster.kill(lost[0] as usize - 1);
    let mut changes = client.update_mode(to(kv::Mode::Strong)).await.unwrap();
    cluster.kill(lost[1] as usize - 1);
    let cancel = UpdateNamespaceModeRequest { cancel: true, wait: false, ..to(kv::Mode::Strong) };
    update(&client, cancel).await.unwrap();
    let aborted = loop {
        match changes.next().await {
            Ok(change) => assert!(change.is_some()),
            Err(error) => break error,
        }
    };

    let endpoint = cluster.addr(survivor).to_string();
    let cancel = ["--endpoints", &endpoint, "--timeout", "1s", "ns", "set-mode", NAME, "--cancel"];
    let blocked = flaredb(&cluster, &cancel).await.unwrap_err();
    assert!(blocked.contains("rollback is blocked"), "{blocked}");

    client.delete_namespace(NAME).await.unwrap();
    assert_eq!(aborted.metadata["outcome"], "unknown", "{aborted}");
    client.set_placement_paused(false).await.unwrap();
    for &store_id in lost {
        let request = RemoveMemberRequest { store_id, accept_missing: true, ..Default::default() };
        eventually(SETTLE, "the store is removed", async || {
            let member =
                client.remove_member(request).await.map_err(|it| it.to_string())?.member.unwrap();
            ensure(member.state() == MemberState::Removed, format!("{member:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quarantined_writes_follow_a_split_that_their_store_missed() {
    let mut cluster = prepare(4, &[]);
    cluster.add_mesh(Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    create(&client, NAME, Mode::Eventual, 3).await;
    split(&client, NAME, "b").await;
    // Stores 1 and 4 share a zone.
    let region = regions(&client, NAME, 2).await.remove(1);
    let spare = outsider(&cluster, &region);
    let (away, client) = (5 - spare, client_of(&cluster, &[1]));
    let alone = client_of(&cluster, &[away as usize - 1]);
    cluster.move_leader(META, 1).await;
    put(&alone, NAME, "c", "shared").await;
    cluster.mesh().isolate(away as usize - 1);
    for key in ["d", "z"] {
        put(&alone, NAME, key, "lost").await;
    }
    let request = UpdateNamespaceModeRequest { accept_missing: vec![away], ..to(kv::Mode::Strong) };
    update(&client, request).await.unwrap();
    client.move_replica(region.id, away, spare).await.unwrap();
    split(&client, NAME, "m").await;
    cluster.mesh().heal();

    let listed = async |prefix: &'static str| {
        let (mut rows, mut keys) = (client.list_conflicts(NAME, prefix, 0).await?, Vec::new());
        while let Some(row) = rows.next().await? {
            keys.extend((row.value == "lost").then_some(row.key));
        }
        Ok::<_, ClientError>(keys)
    };
    for (prefix, expected) in [("z", &["z"][..]), ("", &["d", "z"])] {
        eventually(SETTLE, "each write is listed by its own shard", async || {
            let keys = listed(prefix).await.map_err(|it| it.to_string())?;
            ensure(keys == expected, format!("{keys:?}"))
        })
        .await;
    }
    assert_eq!(
        client.restore_conflicts(NAME, ConflictSelection::prefix("z"), false).await.unwrap().count,
        1
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_of_conflicts_that_fails_in_a_later_shard_reports_its_earlier_writes() {
    let mut cluster = prepare(4, &[]);
    cluster.add_mesh(Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    create(&client, NAME, Mode::Eventual, 3).await;
    split(&client, NAME, "m").await;
    // Stores 1 and 4 share a zone. Each is to hold one of the shards.
    for (region, to) in regions(&client, NAME, 2).await.into_iter().zip([1, 4]) {
        if !region.stores.contains(&to) {
            client.move_replica(region.id, 5 - to, to).await.unwrap();
        }
    }
    eventually(SETTLE, "the shards have moved", async || {
        let all = regions(&client, NAME, 2).await;
        ensure(all[0].stores.contains(&1) && all[1].stores.contains(&4), format!("{all:?}"))
    })
    .await;
    cluster.move_leader(META, 1).await;
    let (client, alone) = (client_of(&cluster, &[1]), client_of(&cluster, &[2]));
    put(&alone, NAME, "b", "shared").await;
    cluster.mesh().isolate(2);
    put(&alone, NAME, "a", "one").await;
    put(&client, NAME, "a", "other").await;
    cluster.mesh().heal();
    eventually(SETTLE, "the conflict is listed", async || {
        let mut rows = client.list_conflicts(NAME, "a", 0).await.map_err(|it| it.to_string())?;
        ensure(matches!(rows.next().await, Ok(Some(_))), "no conflict".to_owned())
    })
    .await;

    cluster.kill(3);
    let error =
        client.restore_conflicts(NAME, ConflictSelection::prefix(""), true).await.unwrap_err();
    assert!(error.message.contains("1 were restored before the error"), "{error}");
    assert_eq!(error.outcome, rdb_client::Outcome::Unknown);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_shard_is_not_split_just_after_a_replica_was_unreachable() {
    let (cluster, client) = start(3, &[], true).await;
    create(&client, NAME, Mode::Eventual, 3).await;
    split(&client, NAME, "b").await;
    cluster.move_leader(regions(&client, NAME, 2).await[1].id, 0).await;
    let probe_succeeds = async |expected| {
        eventually(SETTLE, "the leader has probed store 3", async || {
            let round_trips = cluster.status(0).await?.round_trip_us;
            ensure(round_trips.contains_key(&3) == expected, format!("{round_trips:?}"))
        })
        .await;
    };
    probe_succeeds(true).await;
    let paused_at = Instant::now();
    cluster.pause(2);
    probe_succeeds(false).await;
    cluster.resume(2);
    split(&client, NAME, "m").await;
    assert!(paused_at.elapsed() >= Duration::from_secs(10));
}
