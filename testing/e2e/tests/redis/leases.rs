//! Tests `--reads lease`.

use super::Redis;
use crate::placement::{settled, shards::split};
use rdb_client::PolicyChange;
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::cluster::DATA;
use rdb_testkit::wait::ensure;
use rdb_types::Reads;
use std::cell::Cell;

/// Runs `flaredb`, and returns its output.
pub(super) async fn flaredb(cluster: &Cluster, line: &str) -> String {
    let mut command = tokio::process::Command::new(rdb_e2e::process::cli());
    command.env("FLAREDB_ENDPOINTS", cluster.endpoints().join(",")).args(line.split(' '));
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

impl Redis {
    /// The requests that the region's leader sends to other stores during 200 reads.
    async fn requests_of_reads(&self, region: u64, command: &str) -> f64 {
        let leader = self.cluster.leader_of(region).await;
        let mut redis = self.connect(leader).await;
        let sent = async || self.cluster.metric(leader, "flaredb_peer_requests_total").await;
        let before = sent().await.unwrap();
        for _ in 0..200 {
            redis.expect(&[(command, r#""old""#)]).await;
        }
        sent().await.unwrap() - before
    }

    async fn until_reads_use_a_lease(&self, region: u64, command: &str) {
        eventually(START, "most reads send nothing", async || {
            let requests = self.requests_of_reads(region, command).await;
            ensure(requests < 100.0, requests)
        })
        .await;
    }

    /// Freezes the store `old` or moves the region's leadership away from it, and changes `key` through another store.
    /// `old` must not return the earlier value.
    async fn replace_leader_and_read(&self, region: u64, old: usize, is_frozen: bool, key: &str) {
        let (cluster, get) = (&self.cluster, format!("GET {key}"));
        let (mut reader, new) = (self.connect(old).await, cluster.other_than(&[old]));
        reader.run(&get).await;
        match is_frozen {
            true => cluster.pause(old),
            false => cluster.move_leader(region, new).await,
        }
        eventually(START, "the others take a write", async || {
            let reply = self.connect(new).await.run(&format!("SET {key} {is_frozen}")).await;
            ensure(reply == "+OK", reply)
        })
        .await;
        reader.send(&get).await;
        cluster.resume(old);
        let reply = reader.reply().await;
        assert!(reply == format!(r#""{is_frozen}""#) || reply.starts_with('-'), "{reply}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_opt_in_and_a_frozen_or_former_leader_reads_nothing_stale() {
    let stores = Redis::start(3, &[]).await;
    let cluster = &stores.cluster;
    stores.connect(0).await.expect(&[("SET k old", "+OK"), ("HSET h f old", ":1")]).await;
    assert!(stores.requests_of_reads(DATA, "GET k").await >= 200.0);
    flaredb(cluster, "ns update default --reads lease").await;
    stores.until_reads_use_a_lease(DATA, "GET k").await;
    stores.until_reads_use_a_lease(DATA, "HGET h f").await;

    for is_frozen in [true, false] {
        let old = cluster.leader_of(DATA).await;
        stores.replace_leader_and_read(DATA, old, is_frozen, "k").await;
    }

    flaredb(cluster, "ns update default --reads quorum").await;
    eventually(START, "every read takes a round trip", async || {
        let requests = stores.requests_of_reads(DATA, "HGET h f").await;
        ensure(requests >= 200.0, requests)
    })
    .await;
}

/// The parent's leader keeps its lease through a split, but that lease says nothing about the keys that the child took.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_reads_stay_linearizable_through_a_split() {
    let stores = Redis::start(3, &[]).await;
    let (cluster, client) = (&stores.cluster, stores.cluster.client());
    stores.connect(0).await.expect(&[("MSET a old n old z old", "+OK")]).await;
    client.enable_placement(Default::default()).await.unwrap();
    client.set_placement_paused(true).await.unwrap();
    client.shard_namespace("default", false).await.unwrap();
    client
        .change_policies("default", PolicyChange::default().with_reads(Reads::Lease))
        .await
        .unwrap();
    let parent = settled(&client, "default").await.id;

    for (key, is_frozen) in [("z", true), ("n", false)] {
        stores.until_reads_use_a_lease(parent, "GET a").await;
        let old = cluster.leader_of(parent).await;
        let is_split = Cell::new(false);
        let splitting = async {
            let child = split(&client, "default", key).await;
            is_split.set(true);
            child
        };
        // The parent's leader must see each write that another store has acknowledged.
        let counting = async {
            let mut reader = stores.connect(old).await;
            let mut writer = stores.connect(cluster.other_than(&[old])).await;
            let (mut count, mut checked) = (0, 0);
            while !is_split.get() || checked < 20 {
                count += 1;
                if writer.run(&format!("SET {key}:count {count}")).await == "+OK" {
                    let reply = reader.run(&format!("GET {key}:count")).await;
                    let is_current = reply == format!(r#""{count}""#);
                    assert!(is_current || reply.starts_with('-'), "{reply} after {count}");
                    checked += usize::from(is_current && is_split.get());
                }
            }
        };
        let both = tokio::time::timeout(START, async { tokio::join!(splitting, counting) });
        let (child, ()) = both.await.expect("reads and writes go on after the split");

        cluster.move_leader(parent, old).await;
        cluster.move_leader(child, old).await;
        stores.until_reads_use_a_lease(child, &format!("GET {key}")).await;
        stores.replace_leader_and_read(child, old, is_frozen, key).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_policy_survives_other_updates_both_switches_and_a_backup() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client();
    let reads_of = async |name| {
        let described = client.describe_namespace(name).await.unwrap();
        rdb_proto::convert::reads(described.policies.as_ref())
    };
    let created = flaredb(&cluster, "-o json ns create shop --reads lease").await;
    assert!(created.replace(' ', "").contains(r#""reads":"lease""#), "{created}");
    rdb_e2e::modes::replace_policies(&cluster, "shop").await;
    let file = cluster.dir().join("shop.backup").display().to_string();
    for line in [
        "-n shop put k v",
        "ns set-mode shop eventual",
        "ns set-mode shop strong",
        &format!("backup create {file}"),
        &format!("backup restore {file} -n shop --as copy"),
    ] {
        flaredb(&cluster, line).await;
    }
    assert_eq!([reads_of("shop").await, reads_of("copy").await], [Reads::Lease; 2]);
    assert_eq!(flaredb(&cluster, "-n copy get k").await.trim(), "v");
    client
        .change_policies("shop", PolicyChange::default().with_reads(Reads::Quorum))
        .await
        .unwrap();
    assert_eq!(reads_of("shop").await, Reads::Quorum);
}
