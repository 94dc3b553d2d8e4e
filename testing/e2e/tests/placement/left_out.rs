//! Tests that a replica which was left out of a switch serves nothing to a store that knows of the switch.
//!
//! Such a replica once served a strong namespace as eventual: reads were stale, a lock was granted twice, and writes vanished.

use super::forwarding::{select, watch};
use super::shards::{create, regions, split, switch};
use super::*;
use futures::TryStreamExt;
use futures::future::join_all;
use rdb_client::{NamespaceOptions, PolicyChange};
use rdb_e2e::calls::{Plain, channel, refused};
use rdb_e2e::cluster::META;
use rdb_e2e::resp;
use rdb_proto::backup::{CreateRequest, backup_client::BackupClient};
use rdb_proto::kv;
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode};

const NAME: &str = "locks";

/// Five stores, and an eventual namespace whose last region is on three of them.
struct Setting {
    cluster: Cluster,
    ports: Vec<Port>,
    /// A store without a replica, which leads the meta region, and its client.
    outsider: usize,
    client: Client,
    /// The replica that the outsider forwards to.
    left_out: usize,
    others: Vec<usize>,
}

impl Setting {
    async fn start(is_sharded: bool) -> Setting {
        let mut cluster = prepare(5, &["--request-timeout", "3s"]);
        let ports = resp::add_ports(&mut cluster);
        cluster.add_mesh(Duration::ZERO).await;
        cluster.start_all().await.unwrap();
        let admin = enable(&cluster, true).await;
        if is_sharded {
            create(&admin, NAME, Mode::Eventual, 3).await;
            split(&admin, NAME, "b").await;
        } else {
            admin
                .create_namespace(NAME, NamespaceOptions::new(Mode::Eventual).with_replicas(3))
                .await
                .unwrap();
        }
        let region = regions(&admin, NAME, 1 + usize::from(is_sharded)).await.pop().unwrap();
        let outsider = outsider(&cluster, &region) as usize - 1;
        cluster.move_leader(META, outsider).await;
        let client = client_of(&cluster, &[outsider]);
        client
            .change_policies(NAME, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let written = client.put(NAME, "k", "old", Default::default()).await.unwrap();
        let left_out = written.receipt.unwrap().store_id as usize - 1;
        let replicas = region.stores.iter().map(|id| *id as usize - 1);
        let others = replicas.filter(|store| *store != left_out).collect();
        Setting { cluster, ports, outsider, client, left_out, others }
    }

    async fn plain(&self, store: usize) -> Plain {
        Plain::on(&self.cluster, store).await.namespace(NAME).timeout(Duration::from_secs(3))
    }

    async fn switch_and_write(&self) {
        let request = UpdateNamespaceModeRequest {
            namespace: NAME.to_owned(),
            mode: kv::Mode::Strong.into(),
            accept_missing: vec![self.left_out as u32 + 1],
            wait: true,
            ..Default::default()
        };
        let mut changes = self.client.update_mode(request).await.unwrap();
        while changes.next().await.unwrap().is_some() {}
        // Through a replica, so that the outsider has only the metadata to go by.
        for (key, value) in [("k", "new"), ("lock", "A")] {
            let client = client_of(&self.cluster, &self.others);
            client.put(NAME, key, value, Default::default()).await.unwrap();
        }
    }

    /// Restarts the left-out store alone in its region, and waits until the outsider reaches it.
    async fn restart_left_out(&mut self) {
        self.cluster.kill_all(&self.others);
        self.cluster.launch(self.left_out);
        eventually(SETTLE, "the replica is open and reachable", async || {
            let status = self.cluster.cluster_status(self.outsider).await?;
            let regions = status.stores[self.left_out].status.iter().flat_map(|it| &it.regions);
            let mut namespaces = regions.flat_map(|it| &it.namespaces);
            ensure(namespaces.any(|it| it.mode() == kv::Mode::Eventual && it.keys > 0), "not yet")
        })
        .await;
    }

    async fn assert_serves_nothing(&self, store: usize) {
        let commands = [
            "GET k",
            "STRLEN k",
            "SET lock B NX",
            "SET lost 1",
            "HSET lost-hash f v",
            "WATCH k",
            "DBSIZE",
            "KEYS k*",
        ];
        let redis = commands.map(async |command| {
            let reply = select(self.ports[store].addr(), NAME).await.run(command).await;
            assert!(reply.starts_with('-'), "{command} on store {}: {reply}", store + 1);
        });
        let plain = self.plain(store).await;
        let (_, get, stale, put) = tokio::join!(
            join_all(redis),
            plain.get("k"),
            plain.get_stale("k"),
            plain.put("lost", "1")
        );
        drop([refused(get), refused(stale), refused(put)]);
    }

    async fn assert_recovers(&mut self) {
        self.cluster.restart_all(&self.others).await;
        for store in [self.outsider, self.left_out] {
            let mut redis = select(self.ports[store].addr(), NAME).await;
            eventually(SETTLE, "the acknowledged writes are read", async || {
                let reply = redis.run("MGET k lock lost").await;
                ensure(reply == r#"["new", "A", $-1]"#, reply)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strong_namespace_is_not_served_from_a_replica_that_was_left_out() {
    let mut setting = Setting::start(false).await;
    setting.cluster.kill(setting.left_out);
    setting.switch_and_write().await;
    setting.restart_left_out().await;
    setting.assert_serves_nothing(setting.outsider).await;

    let known = setting.cluster.report(setting.outsider, META).await.unwrap().applied_index;
    eventually(SETTLE, "the left-out store has the metadata", async || {
        let applied = setting.cluster.report(setting.left_out, META).await?.applied_index;
        ensure(applied >= known, format!("{applied} of {known}"))
    })
    .await;
    setting.assert_serves_nothing(setting.left_out).await;

    let mut backups = BackupClient::new(channel(setting.cluster.addr(setting.left_out)).await);
    let stale = CreateRequest { namespaces: vec![NAME.into()], stale: true, ..Default::default() };
    let blocks: Vec<_> =
        backups.create(stale).await.unwrap().into_inner().try_collect().await.unwrap();
    assert!(format!("{blocks:?}").contains(r#"b"old""#), "a stale backup has its data: {blocks:?}");
    setting.assert_recovers().await;
}

/// The replica's mode is the right one, and it cannot learn the metadata.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_is_not_served_from_an_earlier_eventual_period() {
    let mut setting = Setting::start(true).await;
    setting.cluster.kill(setting.left_out);
    setting.switch_and_write().await;
    assert_eq!(switch(&setting.client, NAME, Mode::Eventual).await.step, "done");
    setting.cluster.move_leader(META, setting.others[0]).await;
    let known = [&setting.others[..], &[setting.outsider, setting.left_out]].concat();
    setting.others.push(setting.cluster.other_than(&known));
    setting.restart_left_out().await;
    setting.assert_serves_nothing(setting.outsider).await;
    setting.assert_recovers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_watch_leaves_a_replica_that_was_left_out() {
    let setting = Setting::start(false).await;
    let mut watch = watch(&setting.plain(setting.outsider).await, "lock").await;
    watch.message().await.unwrap();
    setting.others.iter().for_each(|it| setting.cluster.mesh().partition(setting.left_out, *it));
    setting.switch_and_write().await;
    let ended_or_delivered =
        async { while watch.message().await.is_ok_and(|it| it.unwrap().events.is_empty()) {} };
    tokio::time::timeout(SETTLE / 3, ended_or_delivered).await.expect("more than progress");
}
