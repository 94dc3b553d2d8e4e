//! Tests a sharded cache through a store without a replica.

use super::forwarding::select;
use super::shards::{create, regions, split, switch};
use super::*;
use rdb_client::NamespaceOptions;
use rdb_e2e::resp;
use rdb_proto::raft::{Eviction, SetQuota};
use rdb_testkit::wait::ensure;
use rdb_types::Mode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_evict_together_through_splits_and_both_switches() {
    let mut cluster = prepare(4, &["--resp-db", "1=pages"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    create(&admin, "pages", Mode::Strong, 3).await;
    let (namespace, evict) = ("pages".to_owned(), Some(Eviction::VolatileLru.into()));
    admin
        .set_quota(SetQuota { namespace, max_keys: Some(1000), evict, ..Default::default() })
        .await
        .unwrap();
    let store = outsider(&cluster, &regions(&admin, "pages", 1).await[0]) as usize - 1;
    let mut redis = select(ports[store].addr(), "pages").await;
    redis.expect(&[("SET a v", "+OK"), ("SET z v", "+OK")]).await;
    for (round, (mode, key)) in
        [(Mode::Strong, "3"), (Mode::Eventual, ""), (Mode::Strong, "6")].into_iter().enumerate()
    {
        let changes = async {
            switch(&admin, "pages", mode).await;
            if !key.is_empty() {
                split(&admin, "pages", key).await;
            }
        };
        let mut fill = async |half| {
            for batch in 0..8 {
                let sets = Vec::from_iter(
                    (0..100).map(|at| format!("SET {at:02}-{round}{half}{batch} v EX 1000")),
                );
                redis.pipeline(&Vec::from_iter(sets.iter().map(|it| (it.as_str(), "+OK")))).await;
            }
        };
        tokio::join!(changes, fill(0));
        fill(1).await;
        redis.until_within("DBSIZE", 500..=950).await;
        redis.expect(&[("EXISTS a z", ":2"), ("EXISTS 00-000 99-000", ":0")]).await;
        eventually(SETTLE, "INFO counts each expiry once", async || {
            let (keys, expires) = (redis.info("db1:keys=").await, redis.info("expires=").await);
            ensure(keys == expires + 2, format!("{expires} of {keys}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_replica_takes_over_the_eviction() {
    let mut cluster = prepare(3, &["--resp-db", "1=pages"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = client_of(&cluster, &[1]);
    admin.create_namespace("pages", NamespaceOptions::new(Mode::Eventual)).await.unwrap();
    let mut redis = select(ports[1].addr(), "pages").await;
    let sets = Vec::from_iter((0..4000).map(|at| format!("SET {at} v")));
    redis.pipeline(&Vec::from_iter(sets.iter().map(|it| (it.as_str(), "+OK")))).await;
    redis
        .expect(&[("WAIT 2 0", ":2"), ("CONFIG SET maxmemory-policy allkeys-random", "+OK")])
        .await;
    cluster.move_leader(rdb_e2e::cluster::META, 1).await;
    cluster.pause(0);
    admin
        .set_quota(SetQuota {
            namespace: "pages".to_owned(),
            max_keys: Some(2500),
            ..Default::default()
        })
        .await
        .unwrap();
    let mut other = select(ports[2].addr(), "pages").await;
    for redis in [&mut redis, &mut other] {
        redis.until_within("DBSIZE", 0..=2375).await;
    }
    other.expect(&[("SET k v", "+OK"), ("WAIT 1 0", ":1")]).await;
    redis.until_within("DBSIZE", 2300..=2376).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_count_of_volatile_keys_rejects_no_write() {
    let mut cluster = prepare(1, &["--resp-db", "1=pages"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    enable(&cluster, false).await;
    let create =
        "ns create pages --slot-shards 32 --max-keys 200 --evict volatile-lru --timeout 30s";
    super::shard_outages::flaredb(&cluster, &Vec::from_iter(create.split(' '))).await.unwrap();
    let mut redis = select(ports[0].addr(), "pages").await;
    redis.expect(&[("SET persistent v", "+OK")]).await;
    eventually(SETTLE, "INFO has counted no expiry", async || {
        let info = redis.run("INFO keyspace").await;
        ensure(info.contains("expires=0"), info)
    })
    .await;
    for key in 0..600 {
        redis.expect(&[(&format!("SET {key} v EX 1000"), "+OK")]).await;
    }
}
