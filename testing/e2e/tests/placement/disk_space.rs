//! Tests that splits and removals check the disk space first, and can be cancelled.

use super::backups::{create_on, put};
use super::shard_outages::flaredb;
use super::shards::{create, regions, split};
use super::*;
use rdb_e2e::small_disk::{Filler, on_a_small_disk};
use rdb_proto::raft::MemberState;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;
use std::path::Path;

/// The values compress, so they count for more than they take.
async fn load(client: &Client, name: &str, mib: usize) {
    for key in 0..2 * mib {
        put(client, name, &format!("k{key:02}"), vec![7; 500 << 10]).await;
    }
}

#[test]
fn a_split_and_a_removal_wait_for_disk_space() {
    on_a_small_disk(256, async |disk| {
        let mut cluster = prepare(2, &["--memory", "32MiB", "--region-size", "20MiB"]);
        cluster.node_mut(0).set_data_dir(disk.join("store"));
        cluster.start_all().await.unwrap();
        let client = enable(&cluster, true).await;
        for (name, store) in [("here", 1), ("there", 2)] {
            create_on(&client, name, Mode::Strong, store).await;
            load(&client, name, 30).await;
        }
        let status = async || cluster.status(0).await.unwrap().disk.unwrap();
        eventually(SETTLE, "the logs are truncated", async || {
            let disk = status().await;
            ensure(
                disk.free_bytes > 236 << 20 && cluster.node(0).journal_segments().len() == 1,
                format!("{disk:?}"),
            )
        })
        .await;
        let filler = Filler::take(&disk, 224 << 20);
        eventually(SETTLE, "the store has measured its disk", async || {
            ensure(status().await.free_bytes < 32 << 20, "not yet")
        })
        .await;

        let removal = flaredb(&cluster, &["member", "remove", "2", "--dry-run"]).await.unwrap_err();
        assert!(
            removal.contains("no store has disk space") && !removal.contains("accept-missing"),
            "{removal}"
        );
        let sharding =
            flaredb(&cluster, &["ns", "update", "here", "--sharded", "--yes"]).await.unwrap();
        assert!(sharding.contains("will wait for disk space"), "{sharding}");
        let by_hand = flaredb(&cluster, &["ns", "split", "here", "k10", "--timeout", "2s"])
            .await
            .unwrap_err();
        assert!(by_hand.contains("MiB on store 1"), "{by_hand}");

        // Otherwise the region would move to the larger disk, and split there.
        eventually(SETTLE, "only the small disk takes replicas", async || {
            let demote = rdb_proto::admin::SetMemberRoleRequest { store_id: 2, non_voting: true };
            client.set_member_role(demote).await.map_err(|it| it.to_string())
        })
        .await;
        client.set_placement_paused(false).await.unwrap();
        cluster.says(0, "a split waits for disk space").await;
        assert_eq!(regions(&client, "here", 1).await.len(), 1);
        filler.give_back();
        regions(&client, "here", 2).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_split_and_a_blocked_removal_can_be_cancelled() {
    let (mut cluster, client) = start(3, &[], true).await;
    let namespaces = [("shop", Mode::Strong), ("cart", Mode::Eventual)];
    for (name, mode) in namespaces {
        create(&client, name, mode, 0).await;
        regions(&client, name, 1).await;
        load(&client, name, 2).await;
    }
    cluster.stop(2).await;
    for (name, _) in namespaces {
        let cancel = eventually(SETTLE, "a split is cancelled", async || {
            let said =
                flaredb(&cluster, &["ns", "split", name, "--cancel", "--timeout", "30s"]).await?;
            rdb_testkit::wait::ensure(said.contains("are cancelled"), said)
        });
        let split = ["ns", "split", name, "k01", "--timeout", "30s"];
        let ended = tokio::join!(flaredb(&cluster, &split), cancel).0.unwrap_err();
        assert!(ended.contains("the split was cancelled"), "{ended}");
    }
    cluster.restart(2).await;
    for (name, _) in namespaces {
        split(&client, name, "k03").await;
        assert_eq!(
            Vec::from_iter(regions(&client, name, 2).await.iter().map(|it| it.keys)),
            [3, 1]
        );
        flaredb(&cluster, &["verify", name, "--deep", "--timeout", "30s"]).await.unwrap();
    }

    // Moves are paused, so the drain cannot finish.
    create_on(&client, "placed", Mode::Eventual, 3).await;
    let blocked = flaredb(&cluster, &["member", "remove", "3", "--yes", "--timeout", "2s"])
        .await
        .unwrap_err();
    assert!(blocked.contains("--cancel") && !blocked.contains("accept-missing"), "{blocked}");
    assert_eq!(client.list_members().await.unwrap()[2].state(), MemberState::Leaving);
    flaredb(&cluster, &["member", "remove", "3", "--cancel"]).await.unwrap();
    put(&client_of(&cluster, &[2]), "placed", "key", "kept").await;
    regions(&client, "shop", 2).await;

    client.set_placement_paused(false).await.unwrap();
    flaredb(&cluster, &["member", "remove", "3", "--yes", "--timeout", "60s"]).await.unwrap();
    let late = flaredb(&cluster, &["member", "remove", "3", "--cancel"]).await.unwrap_err();
    assert!(late.contains("cannot be cancelled"), "{late}");
    assert!(flaredb(&cluster, &["get", "-n", "placed", "key"]).await.unwrap().contains("kept"));
}

/// Starts stores of which the first has the small disk, and the only replica of the eventual namespace `cart`. Moves are slow.
async fn start_with_cart_on(disk: &Path, count: usize) -> (Cluster, Client) {
    let mut cluster =
        prepare(count, &["--memory", "32MiB", "--reserve", "16MiB", "--move-rate", "1MiB"]);
    cluster.node_mut(0).set_data_dir(disk.join("store"));
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    create_on(&client, "cart", Mode::Eventual, 1).await;
    (cluster, client)
}

async fn add_replica(client: &Client) -> RegionInfo {
    client.set_placement_paused(false).await.unwrap();
    client.set_replicas("cart", 2, false).await.unwrap();
    let region = region_where(client, "cart", |it| it.voters.len() == 2).await;
    client.set_placement_paused(true).await.unwrap();
    region
}

fn fill_until(disk: &Path, free_mib: u64) -> Option<Filler> {
    let space = rustix::fs::statvfs(disk).unwrap();
    let excess = (space.f_bavail * space.f_frsize).saturating_sub(free_mib << 20);
    (excess > 0).then(|| Filler::take(disk, excess))
}

#[test]
fn stores_turn_away_from_a_replica_whose_disk_is_full() {
    on_a_small_disk(256, async |disk| {
        let (cluster, client) = start_with_cart_on(&disk, 4).await;
        let outsider = client_of(&cluster, &[3]);
        let write = async || {
            let written = outsider.put("cart", "key", "v", Default::default()).await;
            written.map(|it| it.receipt.unwrap().store_id).map_err(|it| it.to_string())
        };
        assert_eq!(write().await, Ok(1));
        let region = add_replica(&client).await;
        assert!(region.stores.contains(&1) && !region.stores.contains(&4), "{region:?}");
        assert_eq!(write().await, Ok(1));

        let _filler = fill_until(&disk, 8);
        eventually(SETTLE, "the other replica takes the writes", async || {
            ensure(write().await? != 1, "it is not full yet")
        })
        .await;
    });
}

#[test]
fn readers_leave_a_replica_that_has_paused_its_replication() {
    on_a_small_disk(256, async |disk| {
        let (cluster, client) = start_with_cart_on(&disk, 4).await;
        let outsider = rdb_e2e::calls::Plain::on(&cluster, 3).await.namespace("cart");
        let mut watched = super::forwarding::watch(&outsider, "key").await;
        let region = add_replica(&client).await;
        let healthy = client_of(&cluster, &[*region.stores.iter().max().unwrap() as usize - 1]);
        assert_eq!(outsider.get("key").await.unwrap().receipt.unwrap().store_id, 1);

        eventually(SETTLE, "the removal names the disk", async || {
            // The store can free space at any time, for example by deleting a replica that has moved.
            let _filler = fill_until(&disk, 2);
            let said = flaredb(&cluster, &["member", "remove", "1", "--dry-run"]).await;
            ensure(
                said.as_ref().is_err_and(|it| it.contains("its disk is full")),
                format!("{said:?}"),
            )
        })
        .await;
        assert!(
            healthy.move_replica(region.id, 1, 4).await.unwrap_err().message.contains("too full")
        );
        put(&healthy, "cart", "key", "new").await;
        assert_eq!(super::forwarding::values_until(&mut watched, "new").await, ["new"]);
        assert_ne!(outsider.get("key").await.unwrap().receipt.unwrap().store_id, 1);
    });
}

#[test]
fn a_replica_whose_disk_is_full_serves_until_its_successor_has_the_data() {
    on_a_small_disk(256, async |disk| {
        let (cluster, client) = start_with_cart_on(&disk, 3).await;
        // The copy takes a minute.
        load(&client, "cart", 60).await;
        eventually(SETTLE, "the log is truncated", async || {
            ensure(cluster.node(0).journal_segments().len() == 1, "not yet")
        })
        .await;
        client.move_replica(settled(&client, "cart").await.id, 1, 2).await.unwrap();
        region_where(&client, "cart", |it| it.is_copying).await;
        let outsider = client_of(&cluster, &[2]);
        let _filler = fill_until(&disk, 8);
        eventually(SETTLE, "the replica rejects new data", async || {
            match outsider.put("cart", "new", "v", Default::default()).await {
                Ok(_) => Err("it is not full yet".to_owned()),
                Err(error) => {
                    ensure(error.message.contains("free space is below the reserve"), error)
                }
            }
        })
        .await;

        let deleted = outsider.delete("cart", "k00", Default::default()).await.unwrap();
        assert!(deleted.existed);
        assert_eq!(deleted.receipt.unwrap().store_id, 1);
        assert_eq!(region_where(&client, "cart", |_| true).await.voters, [1]);
    });
}
