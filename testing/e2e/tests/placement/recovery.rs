//! Tests a recovery from several survivors.

use super::backups::{create_on, put, through};
use super::shards::{create, regions, split};
use super::*;
use futures::TryStreamExt;
use rdb_client::ReadOptions;
use rdb_e2e::process::{Exit, run_to_exit};
use rdb_proto::admin::RemoveMemberRequest;
use rdb_proto::raft::MemberState;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;

pub(super) async fn recover(cluster: &Cluster, store: usize, more: &[&str]) -> Exit {
    let dir = cluster.node(store).data_dir().to_str().unwrap();
    let args = ["--data-dir", dir, "--memory", "32MiB", "--recover"];
    run_to_exit(&Vec::from_iter(args.iter().chain(more).map(|it| (*it).to_owned())), SETTLE).await
}

async fn holds(client: &Client, namespace: &str, key: &'static str, is_present: bool) {
    eventually(SETTLE, &format!("{namespace}/{key} is present: {is_present}"), async || {
        let found = client.get(namespace, key, ReadOptions::default()).await;
        let found = found.map_err(|error| error.to_string())?;
        (found.found == is_present).then_some(()).ok_or(format!("{found:?}"))
    })
    .await;
}

/// Loses all other stores, and waits until the emptied shard of the `lost` key serves. Returns a client of the new cluster.
async fn recover_first_store(cluster: &mut Cluster, namespace: &str, lost: &'static str) -> Client {
    let all = Vec::from_iter(0..cluster.len());
    cluster.kill_all(&all);
    assert!(recover(cluster, 0, &["--yes", "--accept-lost"]).await.status.success());
    cluster.restart(0).await;
    let client = through(cluster, 1);
    holds(&client, namespace, lost, false).await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_survivors_keep_all_that_either_holds() {
    let (mut cluster, client) = start(3, &["--namespace-mode", "cart=eventual"], true).await;
    let stores = [1, 2, 3].map(|id| through(&cluster, id));
    for (name, id) in [("one", 1), ("two", 2), ("three", 3)] {
        create_on(&client, name, Mode::Strong, id).await;
        put(&stores[id as usize - 1], name, "k", "v").await;
    }
    put(&stores[1], "cart", "shared", "v").await;

    // Store 2 misses a write and a split, and then accepts a write that only it holds.
    cluster.stop(1).await;
    put(&stores[0], "default", "late", "v").await;
    let splits =
        async || stores[0].set_replicas("cart", 3, false).await.map_err(|it| it.to_string());
    eventually(SETTLE, "the split is planned", splits).await;
    region_where(&stores[0], "cart", |region| region.id != 2 && region.leader != 0).await;
    put(&stores[0], "cart", "newer", "v").await;
    cluster.kill_all(&[0, 2]);
    cluster.launch(1);
    put(&stores[1], "cart", "isolated", "v").await;
    cluster.kill(1);

    let alone = recover(&cluster, 0, &["--yes"]).await;
    assert!(alone.refused().contains("no surviving replica: two, three."), "{alone:?}");
    // Each is recovered alone by mistake, and the first runs with the other's namespace emptied.
    for store in [0, 1] {
        assert!(recover(&cluster, store, &["--yes", "--accept-lost"]).await.status.success());
    }
    cluster.restart(0).await;
    cluster.launch(1);
    cluster.node_mut(1).wait_exit(SETTLE).await.unwrap();
    holds(&through(&cluster, 1), "two", "k", false).await;
    cluster.kill(0);
    for store in [0, 1] {
        assert!(recover(&cluster, store, &["--undo", "--yes"]).await.status.success());
    }

    let file = cluster.dir().join("survivors").display().to_string();
    let run = async |cluster: &Cluster, store, more: &[&str]| {
        recover(cluster, store, &[&["--survivors", &*file], more].concat()).await
    };
    let go = ["--yes", "--accept-lost"];
    assert!(run(&cluster, 0, &[]).await.status.success());
    assert!(run(&cluster, 0, &go).await.refused().contains("without --yes on each"));
    let plan = run(&cluster, 1, &[]).await.stdout;
    for part in ["two from store 2", "cart from store 1", "three is LOST", "removes store 3"] {
        assert!(plan.contains(part), "{part}: {plan}");
    }
    assert!(run(&cluster, 0, &["--yes"]).await.refused().contains("no surviving replica: three."));
    for _ in 0..2 {
        let done = run(&cluster, 0, &go).await;
        assert!(done.status.success(), "{done:?}");
    }
    assert!(run(&cluster, 2, &[]).await.refused().contains("has begun without store 3"));

    // Store 2 is started too early, and stops.
    cluster.launch(0);
    cluster.launch(1);
    cluster.node_mut(1).wait_exit(SETTLE).await.unwrap();
    assert!(cluster.node(1).log_tail(1).contains("--survivors FILE --yes"), "{}", cluster.log(1));
    let done = run(&cluster, 1, &go).await;
    assert!(done.status.success(), "{done:?}");
    cluster.launch(1);

    // The earlier clients belong to the old cluster.
    let stores = [1, 2].map(|id| through(&cluster, id));
    for store in &stores {
        for (namespace, key) in [("one", "k"), ("two", "k"), ("default", "late")] {
            holds(store, namespace, key, true).await;
        }
        for key in ["shared", "newer", "isolated"] {
            holds(store, "cart", key, true).await;
        }
        holds(store, "three", "k", false).await;
    }
    put(&stores[1], "three", "new", "v").await;

    stores[0].set_placement_paused(false).await.unwrap();
    let new = cluster.join(0, &["--zone", "c"]).unwrap();
    cluster.wait_ready(new).await;
    for namespace in ["cart", "default"] {
        region_where(&stores[0], namespace, |region| region.voters == [1, 2, 4]).await;
    }
    holds(&through(&cluster, 4), "cart", "isolated", true).await;
}

/// One survivor has a shard from before two splits. The other has only the middle one of the three.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sharded_namespace_is_rebuilt_from_overlapping_shards() {
    let (mut cluster, client) = start(5, &[], false).await;
    create(&client, "big", Mode::Strong, 3).await;
    for key in ["a", "n", "z"] {
        put(&client, "big", key, "old").await;
    }
    let first = regions(&client, "big", 1).await.remove(0);
    let stale = if first.stores.contains(&1) { 0 } else { 3 };
    holds(&client_of(&cluster, &[stale]), "big", "z", true).await;
    cluster.stop(stale).await;
    eventually(SETTLE, "the store is removed", async || {
        let request = RemoveMemberRequest {
            store_id: stale as u32 + 1,
            accept_missing: true,
            ..Default::default()
        };
        client.remove_member(request).await.ok();
        let members = client.list_members().await.map_err(|it| it.to_string())?;
        ensure(members[stale].state() == MemberState::Removed, format!("{members:?}"))
    })
    .await;
    client.set_placement_paused(true).await.unwrap();
    split(&client, "big", "m").await;
    split(&client, "big", "t").await;
    let middle = regions(&client, "big", 3).await.remove(1);
    let (from, to) = if middle.stores.contains(&2) { (2, 5) } else { (5, 2) };
    client.move_replica(middle.id, from, to).await.unwrap();
    let has_moved = async || ensure(regions(&client, "big", 3).await[1].voters.contains(&to), "no");
    eventually(SETTLE, "the shard has moved", has_moved).await;
    put(&client, "big", "n", "new").await;
    holds(&through(&cluster, to), "big", "n", true).await;
    cluster.kill_all(&Vec::from_iter((0..5).filter(|it| *it != stale)));

    let (file, partial) = (cluster.dir().join("survivors").display().to_string(), to as usize - 1);
    recover(&cluster, stale, &["--survivors", &file]).await;
    let plan = recover(&cluster, partial, &["--survivors", &file]).await.stdout;
    assert!(plan.contains("big [t..) is LOST"), "{plan}");
    for store in [stale, partial] {
        let done =
            recover(&cluster, store, &["--survivors", &file, "--yes", "--accept-lost"]).await;
        assert!(done.status.success(), "{done:?}");
        cluster.launch(store);
    }
    let client = through(&cluster, to);
    client.set_placement_paused(false).await.unwrap();
    client.set_replicas("big", 2, false).await.unwrap();
    put(&client, "big", "y", "new").await;
    eventually(SETTLE, "the first shard has dropped its old copies", async || {
        let keys = Vec::from_iter(regions(&client, "big", 3).await.iter().map(|it| it.keys));
        ensure(keys == [1, 1, 1], format!("{keys:?}"))
    })
    .await;
    split(&client, "big", "b").await;
    let all: Vec<_> = client.scan("big", Default::default()).try_collect().await.unwrap();
    let all = all.iter().map(|it| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii()));
    assert_eq!(Vec::from_iter(all), ["a=old", "n=new", "y=new"]);
}

/// The restore was once refused, because the surviving shard held data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_fills_only_the_ranges_that_a_recovery_has_lost() {
    use super::shard_outages::{create_on_two_stores, flaredb};
    let (mut cluster, client) = start(3, &[], true).await;
    create_on_two_stores(&client, "cart").await;
    split(&client, "cart", "d").await;
    super::shards::switch(&client, "cart", Mode::Eventual).await;
    for key in ["a", "e", "n", "z"] {
        put(&client, "cart", key, "saved").await;
    }
    let file = cluster.dir().join("backup").display().to_string();
    flaredb(&cluster, &["backup", "create", &file]).await.unwrap();
    put(&client, "cart", "a", "newer").await;
    // Its shard is empty now, but not lost.
    client.delete("cart", "e", Default::default()).await.unwrap();
    recover_first_store(&mut cluster, "cart", "n").await;
    // A second recovery finds the emptied shard, which is still lost.
    cluster.stop(0).await;
    assert!(recover(&cluster, 0, &["--yes", "--accept-lost"]).await.status.success());
    cluster.restart(0).await;
    let client = through(&cluster, 1);
    split(&client, "cart", "t").await;

    let restore = ["backup", "restore", &file, "-n", "cart", "-o", "json", "--timeout", "30s"];
    // A backup from after the recovery does not count as the restore of those ranges.
    let later = format!("{file}-later");
    flaredb(&cluster, &["backup", "create", &later]).await.unwrap();
    let useless =
        flaredb(&cluster, &["backup", "restore", &later, "-n", "cart", "--timeout", "30s"]).await;
    assert!(useless.unwrap_err().contains("restore an earlier one"));
    let notes_loss = async || {
        flaredb(&cluster, &["status"]).await.unwrap_or_else(|it| it).contains("a recovery emptied")
    };
    assert!(notes_loss().await);
    let restored = flaredb(&cluster, &restore).await.unwrap();
    assert!(!notes_loss().await);
    assert!(restored.replace(' ', "").contains(r#""records":"2""#), "{restored}");
    assert!(flaredb(&cluster, &restore).await.unwrap_err().contains("hold data"));
    let all: Vec<_> = client.scan("cart", Default::default()).try_collect().await.unwrap();
    let all = all.iter().map(|it| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii()));
    assert_eq!(Vec::from_iter(all), ["a=newer", "n=saved", "z=saved"]);
    assert_eq!(
        client.describe_namespace("cart").await.unwrap().mode(),
        rdb_proto::kv::Mode::Eventual
    );

    for key in ["n", "z"] {
        client.delete("cart", key, Default::default()).await.unwrap();
    }
    assert!(flaredb(&cluster, &restore).await.unwrap_err().contains("hold data"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_ends_the_restore_of_only_the_lost_ranges() {
    use super::shard_outages::{create_on_two_stores, flaredb};
    let mut cluster = prepare(3, &["--resp-db", "1=cart"]);
    let ports = rdb_e2e::resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    create_on_two_stores(&client, "cart").await;
    for key in ["a", "z"] {
        put(&client, "cart", key, "saved").await;
    }
    let file = cluster.dir().join("backup").display().to_string();
    flaredb(&cluster, &["backup", "create", &file]).await.unwrap();
    recover_first_store(&mut cluster, "cart", "z").await;
    let mut redis = super::forwarding::select(ports[0].addr(), "cart").await;
    redis.expect(&[("FLUSHDB", "+OK"), ("SET a new", "+OK")]).await;
    let restore = ["backup", "restore", &file, "-n", "cart", "--timeout", "30s"];
    assert!(flaredb(&cluster, &restore).await.unwrap_err().contains("hold data"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_of_one_cluster_node_leaves_the_lost_shards_of_another_to_be_restored() {
    use super::shard_outages::flaredb;
    let mut cluster = prepare(2, &["--resp-db", "0=app"]);
    let _ports = rdb_e2e::resp::add_ports_as(&mut cluster, "--resp-cluster-addr");
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    let create =
        ["ns", "create", "app", "--slot-shards", "2", "--replicas", "1", "--timeout", "30s"];
    flaredb(&cluster, &create).await.unwrap();
    let shards = regions(&client, "app", 2).await;
    let surviving = shards.iter().find(|it| it.stores == [1]).unwrap();
    let [kept, lost] = match surviving.shard.as_ref().unwrap().number {
        0 => ["b", "a"],
        _ => ["a", "b"],
    };
    for key in [kept, lost] {
        put(&client, "app", key, "saved").await;
    }
    let file = cluster.dir().join("backup").display().to_string();
    flaredb(&cluster, &["backup", "create", &file]).await.unwrap();
    let client = recover_first_store(&mut cluster, "app", lost).await;

    let port = rdb_testkit::ports::Port::take().unwrap();
    let args =
        ["--zone", "b", "--resp-db", "0=app", "--resp-cluster-addr", &port.addr().to_string()];
    let new = cluster.join(0, &args).unwrap();
    cluster.wait_ready(new).await;
    eventually(SETTLE, "the surviving shard is only on the new store", async || {
        client.move_replica(surviving.id, 1, 3).await.ok();
        let shards = regions(&client, "app", 2).await;
        ensure(shards.iter().any(|it| it.stores == [3]), format!("{shards:?}"))
    })
    .await;
    let mut node = rdb_e2e::resp::Resp::connect(port.addr()).await;
    node.until_within(&format!("EXISTS {kept}"), 1..=1).await;
    node.expect(&[("FLUSHDB", "+OK"), ("DBSIZE", ":0"), (&format!("SET {kept} new"), "+OK")]).await;

    flaredb(&cluster, &["backup", "restore", &file, "-n", "app", "--timeout", "30s"])
        .await
        .unwrap();
    for (key, value) in [(kept, "new"), (lost, "saved")] {
        assert_eq!(client.get("app", key, ReadOptions::default()).await.unwrap().value, value);
    }
}
