//! Tests `--max-staleness` and `READONLY`.

use super::Redis;
use super::leases::flaredb;
use crate::placement::{settled, shards::split};
use rdb_client::PolicyChange;
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::wait::eventually;
use rdb_proto::policies::Bounds;
use rdb_testkit::cluster::DATA;
use rdb_testkit::wait::ensure;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

impl Redis {
    async fn local_reads(&self, store: usize) -> f64 {
        self.cluster.metric(store, "flaredb_local_reads_total").await.unwrap()
    }

    /// Whether a command skips the barrier.
    async fn is_local(&self, store: usize, redis: &mut Resp, command: &str) -> bool {
        let before = self.local_reads(store).await;
        let reply = redis.run(command).await;
        assert!(!reply.starts_with('-'), "{command}: {reply}");
        self.local_reads(store).await > before
    }

    /// Returns a connection whose reads of `key` are local, and give `value`.
    async fn reader(&self, store: usize, key: &str, value: &str) -> Resp {
        let (mut redis, get) = (self.connect(store).await, format!("GET {key}"));
        redis.expect(&[(&get, &format!("\"{value}\"")), ("READONLY", "+OK")]).await;
        eventually(START, "reads are local", async || {
            ensure(self.is_local(store, &mut redis, &get).await, "it took the barrier")
        })
        .await;
        redis
    }

    /// Waits until a write through `store` succeeds.
    async fn set(&self, store: usize, key_and_value: &str) {
        eventually(START, "the others take a write", async || {
            let reply = self.connect(store).await.run(&format!("SET {key_and_value}")).await;
            ensure(reply == "+OK", reply)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_cut_off_serves_only_the_reads_that_accept_the_bound() {
    let stores = Redis::start(3, &[]).await;
    let cluster = &stores.cluster;
    let mut writer = stores.connect(0).await;
    writer.expect(&[("READONLY", "+OK"), ("HSET h f v", ":1"), ("XADD s 1 f v", "\"1-0\"")]).await;
    stores.set(0, "k old").await;
    assert!(!stores.is_local(0, &mut writer, "GET k").await, "the policy is off");
    flaredb(cluster, "ns update default --max-staleness 1h").await;
    let mut reader = stores.reader(0, "k", "old").await;
    let mut others = Vec::new();
    for (first, then) in [
        ("READWRITE", "GET k"),
        ("RESET", "GET k"),
        ("WATCH k", "GET k"),
        ("CLIENT TRACKING on", "GET k"),
        ("PING", "WATCH k"),
        ("PING", "XREAD BLOCK 1 STREAMS s 0"),
        ("PING", "EVAL return(redis.call('get','k')) 0"),
        ("PING", "COPY k k DB 1"),
    ] {
        let mut redis = stores.reader(0, "k", "old").await;
        redis.expect(&[(first, "+")]).await;
        others.push((redis, first, then));
    }

    cluster.mesh().isolate(0);
    stores.set(1, "k new").await;
    let steps = [
        ("GET k", r#""old""#),
        ("MGET k none", r#"["old", $-1]"#),
        ("HGETALL h", r#"["f", "v"]"#),
        ("XREAD STREAMS s 0", r#"[["s", "#),
        ("EVAL_RO return(redis.call('get','k')) 0", r#""old""#),
        ("KEYS k*", r#"["k"]"#),
        ("SCAN 0", r#"["0", ["h", "k", "s"]]"#),
        ("DBSIZE", ":3"),
        ("MULTI", "+OK"),
        ("GET k", "+QUEUED"),
        ("EXEC", r#"["old"]"#),
        ("SELECT 1", "+OK"),
        ("SELECT 0", "+OK"),
        ("GET k", r#""old""#),
    ];
    reader.expect(&steps).await;
    reader.pipeline(&steps).await;
    for (redis, first, then) in &mut others {
        let reply = redis.run(then).await;
        assert!(reply.starts_with("-NOQUORUM"), "{then} after {first}: {reply}");
    }
    // The connection cannot know what became of its write.
    reader
        .expect(&[
            ("SET other 1", "-"),
            ("RESET", "+"),
            ("READONLY", "+OK"),
            ("GET k", "-NOQUORUM"),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_the_bound_a_read_fails_and_a_frozen_store_reads_nothing_older() {
    let stores = Redis::start(3, &["--resp-stale-reads"]).await;
    let cluster = &stores.cluster;
    stores.set(0, "k old").await;
    flaredb(cluster, "ns update default --max-staleness 500ms --reads lease").await;
    let frozen = cluster.leader_of(DATA).await;
    let (isolated, mut sleeper) = ((frozen + 1) % 3, stores.reader(frozen, "k", "old").await);
    let mut implicit = stores.connect(isolated).await;
    eventually(START, "the setting stands in for READONLY", async || {
        ensure(stores.is_local(isolated, &mut implicit, "GET k").await, "it took the barrier")
    })
    .await;

    cluster.pause(frozen);
    stores.set(isolated, "k new").await;
    // The other store stops serving only once the bound has passed since a round that saw the write.
    let mut reader = stores.reader(isolated, "k", "new").await;
    cluster.mesh().isolate(isolated);
    eventually(START, "the bound passes", async || {
        let reply = reader.run("GET k").await;
        ensure(reply.starts_with("-NOQUORUM"), reply)
    })
    .await;
    assert!(cluster.metric(isolated, "flaredb_local_read_fallbacks_total").await.unwrap() > 0.0);
    sleeper.send("GET k").await;
    cluster.resume(frozen);
    let reply = sleeper.reply().await;
    assert!(reply == r#""new""# || reply.starts_with('-'), "{reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_connection_reads_its_writes_in_every_shard_and_through_both_switches() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(Duration::from_millis(10)).await;
    cluster.start_all().await.unwrap();
    let stores = Redis { cluster, ports };
    let (cluster, client) = (&stores.cluster, stores.cluster.client());
    stores.connect(0).await.expect(&[("MSET a 0 z 0", "+OK")]).await;
    client.enable_placement(Default::default()).await.unwrap();
    client.set_placement_paused(true).await.unwrap();
    client.shard_namespace("default", false).await.unwrap();
    client
        .change_policies("default", PolicyChange::default().with_max_staleness(HOUR))
        .await
        .unwrap();
    let parent = settled(&client, "default").await.id;
    let child = split(&client, "default", "m").await;

    for region in [parent, child] {
        cluster.move_leader(region, 1).await;
    }
    let mut redis = stores.reader(0, "z", "0").await;
    for has_switched in [false, true] {
        for (key, round) in ["a", "z"].into_iter().cycle().zip(1..7) {
            let (get, value) = (format!("GET {key}"), |text: String| format!("\"{text}\""));
            redis
                .expect(&[
                    (&format!("SET {key} {round}"), "+OK"),
                    (&get, &value(format!("{round}"))),
                ])
                .await;
            let job = format!("SETRANGE {key} 1 x");
            redis.expect(&[(&job, ":2"), (&get, &value(format!("{round}x")))]).await;
            redis
                .expect(&[
                    (&format!("RPUSH {key}:list v"), ":1"),
                    (&format!("LLEN {key}:list"), ":1"),
                ])
                .await;
            redis
                .expect(&[
                    (&format!("BLPOP {key}:list 0"), "["),
                    (&format!("LLEN {key}:list"), ":0"),
                ])
                .await;
            assert!(
                stores.is_local(0, &mut redis, &get).await,
                "only the first read needs the barrier"
            );
        }
        if !has_switched {
            flaredb(cluster, "ns set-mode default eventual").await;
            redis.expect(&[("SET a eventual", "+OK"), ("GET a", r#""eventual""#)]).await;
            flaredb(cluster, "ns set-mode default strong").await;
            redis.expect(&[("GET a", r#""eventual""#)]).await;
        }
    }

    // Two stores now have no replica.
    flaredb(cluster, "ns create solo --replicas 1 --max-staleness 1h").await;
    for store in 0..3 {
        let mut redis = stores.select(store, "solo").await;
        let (set, value) = (format!("SET k {store}"), format!("\"{store}\""));
        redis
            .expect(&[
                ("READONLY", "+OK"),
                (&set, "+OK"),
                ("GET k", &value),
                ("GETRANGE k 0 0", &value),
            ])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_the_cluster_port_only_a_replica_reads_locally() {
    let mut cluster = Cluster::prepare(3, &[]);
    let [_data, _sentinels, ports] =
        resp::DISCOVERY_FLAGS.map(|flag| resp::add_ports_as(&mut cluster, flag));
    cluster.start_all().await.unwrap();
    let stores = Redis { cluster, ports };
    flaredb(&stores.cluster, "ns update default --max-staleness 1h").await;
    eventually(START, "the replicas read locally, and the primary does not", async || {
        let mut found = Vec::new();
        for store in 0..3 {
            let mut redis = stores.connect(store).await;
            redis.run("READONLY").await;
            let is_primary = redis.run("ROLE").await.contains("master");
            found.push((is_primary, stores.is_local(store, &mut redis, "GET k").await));
        }
        found.sort_unstable();
        ensure(found == [(false, true), (false, true), (true, false)], format!("{found:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bounds_are_validated_and_survive_other_updates_both_switches_and_a_backup() {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client();
    let bounds_of =
        async |name| Bounds::of(client.describe_namespace(name).await.unwrap().policies.as_ref());
    let created =
        flaredb(&cluster, "-o json ns create shop --max-staleness 1s --max-unreplicated 1h").await;
    assert!(created.replace(' ', "").contains(r#""max_staleness_ms":"1000""#), "{created}");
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
    let both = Bounds { max_staleness: Some(Duration::from_secs(1)), max_unreplicated: Some(HOUR) };
    assert_eq!([bounds_of("shop").await, bounds_of("copy").await], [both; 2]);

    let error = client
        .change_policies(
            "shop",
            PolicyChange::default().with_max_staleness(Duration::from_millis(99)),
        )
        .await
        .unwrap_err();
    assert!(error.message.contains("between 100 ms and 30 days"), "{error}");
    client.enable_placement(Default::default()).await.unwrap();
    let error = client.set_replicas("shop", 1, false).await.unwrap_err();
    assert!(error.message.contains("one replica"), "{error}");
    flaredb(&cluster, "ns update shop --replicas 1 --max-unreplicated off --max-staleness off")
        .await;
    assert_eq!(bounds_of("shop").await, Bounds::default());
    let error = client
        .change_policies("shop", PolicyChange::default().with_max_unreplicated(HOUR))
        .await
        .unwrap_err();
    assert!(error.message.contains("one replica"), "{error}");
}
