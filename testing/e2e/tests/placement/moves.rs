//! Tests moves, splits and repair.

use super::forwarding::select;
use super::*;
use rdb_client::{NamespaceOptions, PolicyChange, PutOptions, ReadOptions};
use rdb_e2e::cluster::{DATA, META};
use rdb_proto::admin::SetMemberRoleRequest;
use rdb_proto::admin::{MemberInfo, RemoveMemberRequest};
use rdb_proto::raft::MemberState;
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode};
use std::cell::Cell;

async fn put(client: &Client, namespace: &str, key: &str) {
    client.put(namespace, key.to_owned(), "v", PutOptions::default()).await.unwrap();
}

/// Waits until a store reads all the keys.
async fn has_keys(cluster: &Cluster, id: u32, namespace: &str, keys: &[String]) {
    let client = client_of(cluster, &[id as usize - 1]);
    for key in keys {
        eventually(SETTLE, &format!("store {id} reads {namespace}/{key}"), async || {
            let found = client.get(namespace, key.clone(), ReadOptions::default()).await;
            found.map_err(|error| error.to_string())?.found.then_some(()).ok_or("absent".to_owned())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_split_off_and_its_replica_leaves_and_returns() {
    let (cluster, client) = start(4, &["--namespace-mode", "cart=eventual"], true).await;
    for namespace in ["default", "cart"] {
        let mut keys = vec!["first".to_owned()];
        put(&client, namespace, "first").await;
        client.set_replicas(namespace, 3, false).await.unwrap();
        let region = region_where(&client, namespace, |it| it.stores.len() == 3 && is_settled(it));
        let region = region.await;
        // Stores 1 and 4 share a zone.
        let mut to = outsider(&cluster, &region);
        for round in 0..2 {
            let from = 5 - to;
            keys.push(format!("round-{round}"));
            put(&client_of(&cluster, &[from as usize - 1]), namespace, &keys[round + 1]).await;
            move_replica(&client, namespace, from, to).await;
            has_keys(&cluster, to, namespace, &keys).await;
            to = from;
        }
    }
    client
        .create_namespace("new", NamespaceOptions::new(Mode::Strong).with_replicas(3))
        .await
        .unwrap();
    let region = settled(&client, "new").await;
    put(&client_of(&cluster, &[region.stores[0] as usize - 1]), "new", "k").await;
    has_keys(&cluster, region.stores[1], "new", &["k".to_owned()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_isolated_during_a_split_keeps_the_writes_that_only_it_has() {
    let mut cluster = prepare(3, &["--namespace-mode", "cart=eventual"]);
    cluster.add_mesh(Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    // A split waits for silent voters, but not for learners.
    client.set_member_role(SetMemberRoleRequest { store_id: 3, non_voting: true }).await.unwrap();
    region_where(&client, "cart", |region| region.voters == [1, 2] && is_settled(region)).await;
    eventually(SETTLE, "store 3 loses its vote in the meta region", async || {
        let voters = cluster.report(0, META).await?.voters;
        ensure(voters == [1, 2], format!("{voters:?}"))
    })
    .await;
    let (majority, alone) = (client_of(&cluster, &[0, 1]), client_of(&cluster, &[2]));
    put(&alone, "cart", "before").await;
    cluster.mesh().isolate(2);
    put(&alone, "cart", "alone").await;

    majority.set_replicas("cart", 2, false).await.unwrap();
    region_where(&majority, "cart", |region| region.id != DATA && region.leader != 0).await;
    put(&majority, "cart", "after").await;
    cluster.mesh().heal();
    cluster.says(2, "deleted this store's replica").await;
    has_keys(&cluster, 1, "cart", &["before", "alone", "after"].map(String::from)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_store_loses_its_votes_and_hands_its_writes_over_when_it_returns() {
    let mut cluster = prepare(4, &["--dead-after", "5s"]);
    cluster.add_mesh(Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    client
        .create_namespace("cart", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let region = settled(&client, "cart").await;
    assert_eq!(region.voters, [1, 2, 3]);
    let (alone, others) = (client_of(&cluster, &[0]), client_of(&cluster, &[1, 2]));
    put(&alone, "cart", "before").await;
    cluster.mesh().isolate(0);
    put(&alone, "cart", "alone").await;

    others.set_placement_paused(false).await.unwrap();
    region_where(&others, "cart", |region| region.voters == [2, 3, 4]).await;
    cluster.kill(0);
    cluster.mesh().heal();
    cluster.restart(0).await;
    cluster.says(0, "deleted this store's replica").await;
    has_keys(&cluster, 4, "cart", &["before", "alone"].map(String::from)).await;

    others.delete_namespace("cart").await.unwrap();
    others
        .create_namespace("cart", NamespaceOptions::new(Mode::Strong).with_replicas(3))
        .await
        .unwrap();
    let found = others.get("cart", "before", ReadOptions::default()).await.unwrap();
    assert!(!found.found);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_store_is_removed_once_the_namespaces_that_need_it_are_deleted() {
    let (mut cluster, client) = start(4, &[], false).await;
    client
        .create_namespace("pair", NamespaceOptions::new(Mode::Strong).with_replicas(2))
        .await
        .unwrap();
    put(&client, "pair", "old").await;
    let region = settled(&client, "pair").await;
    let (store_id, lost) = (region.voters[0], region.voters[0] as usize - 1);
    cluster.kill(lost);
    let others = Vec::from_iter((0..4).filter(|store| *store != lost));
    let client = client_of(&cluster, &others);
    let request = RemoveMemberRequest { store_id, accept_missing: true, ..Default::default() };
    eventually(SETTLE, "the removal is refused", async || {
        let result = client.remove_member(request).await.map_err(|error| error.to_string());
        let advice = "delete the region's namespaces";
        ensure(result.as_ref().is_err_and(|it| it.contains(advice)), format!("{result:?}"))
    })
    .await;
    // The deletion is recorded, although its region cannot complete it.
    let _ = client.delete_namespace("pair").await;
    client.remove_member(request).await.unwrap();
    eventually(SETTLE, "the store and the region are gone", async || {
        let members = client.list_members().await.map_err(|error| error.to_string())?;
        let listed = client.list_regions(ListRegionsRequest::default()).await;
        let regions = listed.map_err(|error| error.to_string())?.regions;
        let is_gone = |it: &MemberInfo| it.state() == MemberState::Removed;
        let is_done = members.iter().all(|it| it.store_id != store_id || is_gone(it))
            && regions.iter().all(|it| it.id != region.id && is_settled(it));
        ensure(is_done, format!("{members:?}, {regions:?}"))
    })
    .await;
    client
        .create_namespace("pair", NamespaceOptions::new(Mode::Strong).with_replicas(3))
        .await
        .unwrap();
    put(&client, "pair", "new").await;
    has_keys(&cluster, others[0] as u32 + 1, "pair", &["new".to_owned()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_of_the_replica_waits_for_a_rename() {
    // A little over the size of one commit.
    const FIELDS: usize = 9000;
    let mut cluster = prepare(2, &["--request-timeout", "1m", "--script-timeout", "1m"]);
    let ports = rdb_e2e::resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    super::backups::create_on(&client, "cart", Mode::Eventual, 1).await;
    client
        .change_policies("cart", PolicyChange::default().with_atomics(Atomics::Local))
        .await
        .unwrap();
    let mut redis = select(ports[0].addr(), "cart").await;
    for first in (0..FIELDS).step_by(1000) {
        let added = redis.run_with("HSET a", first..first + 1000, |at| format!("{at} {at:02000}"));
        assert_eq!(added.await, ":1000");
    }

    let has_moved = Cell::new(false);
    let moving = async {
        move_replica(&client, "cart", 1, 2).await;
        has_moved.set(true);
    };
    let renames = async {
        while !has_moved.get() {
            redis.pipeline(&[("RENAME a b", "+OK"), ("RENAME b a", "+OK")]).await;
        }
    };
    tokio::join!(moving, renames);
    let mut successor = select(ports[1].addr(), "cart").await;
    successor.expect(&[("HLEN a", &format!(":{FIELDS}")), ("EXISTS b", ":0")]).await;
}
