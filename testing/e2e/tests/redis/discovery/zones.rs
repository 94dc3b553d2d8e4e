//! Tests preferred zones, and the primary of each zone.

use super::{Stores, connect, replies};
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_testkit::cluster::{DATA, META};
use rdb_testkit::wait::ensure;
use std::sync::atomic::{AtomicBool, Ordering};

const ZONES: [&str; 3] = ["a", "b", "c"];

impl Stores {
    /// Waits until a Sentinel answers with this store.
    async fn names(&self, sentinel: usize, name: &str, store: usize) {
        let port = format!("\"{}\"", self.data[store].addr().port());
        let ask = format!("SENTINEL GET-MASTER-ADDR-BY-NAME {name}");
        replies(&self.sentinels[sentinel], &ask, &port).await;
    }

    /// Waits until this store leads both regions, and is the primary.
    async fn follow(&self, store: usize) {
        eventually(START, "the leaders move", async || {
            let mut leaders = Vec::new();
            for region in [META, DATA] {
                leaders.push(self.cluster.report(store, region).await?.leader as usize);
            }
            ensure(leaders == [store + 1; 2], format!("{leaders:?}"))
        })
        .await;
        self.names(store, "mymaster", store).await;
    }

    async fn prefer(&self, zones: &str) {
        self.cluster.cli_says(1, &["cluster", "prefer-zones", zones, "-o", "raw"], zones).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_and_the_primary_follow_the_first_healthy_zone_and_no_write_fails() {
    let mut stores = Stores::start_in(ZONES, &["--return-after=2s"]).await;
    let client = stores.cluster.client();
    stores.prefer("c").await;
    stores.follow(2).await;
    let unknown = client.prefer_zones(vec!["d".to_owned()]).await.unwrap_err();
    assert!(unknown.to_string().contains("the zones are a, b, c"), "{unknown}");

    // The store in zone b is never the primary, so it keeps this connection.
    let (mut writer, is_done) = (connect(&stores.data[1]).await, AtomicBool::new(false));
    let writes = async {
        for count in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            assert_eq!(writer.run("INCR n").await, format!(":{count}"));
        }
    };
    let change = async {
        stores.prefer("a,c").await;
        stores.follow(0).await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(writes, change);
    replies(&stores.sentinels[0], "SENTINEL FAILOVER mymaster", "-NOGOODSLAVE").await;
    let refused = client.transfer_leader(DATA, 2);
    assert!(refused.await.unwrap_err().to_string().contains("would return to zone"));

    stores.cluster.kill(0);
    stores.follow(2).await;
    let why = "outside the preferred zone \"a\": store 1 is unreachable";
    stores.cluster.cli_says(1, &["status"], why).await;
    stores.cluster.restart(0).await;
    stores.follow(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_returns_to_a_zone_that_has_only_just_recovered() {
    let mut stores = Stores::start_in(ZONES, &["--return-after=1h"]).await;
    stores.cluster.stop(0).await;
    let primary = stores.primary(&[1, 2]).await;
    stores.cluster.leader_among(DATA, &[1, 2]).await;
    stores.cluster.restart(0).await;
    stores.prefer("a").await;
    for why in ["store 1 has been healthy for less than", "it moves once a store there"] {
        stores.cluster.cli_says(1, &["status"], why).await;
    }
    assert_ne!(stores.cluster.leader_of(DATA).await, 0);
    assert_eq!(stores.primary(&[0, 1, 2]).await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_zone_has_a_primary_also_in_a_partition() {
    let mut stores =
        Stores::start_in(ZONES, &["--namespace-mode=cart=eventual", "--sentinel-list-zones=true"])
            .await;
    let primary = stores.primary(&[0, 1, 2]).await;
    let far = (primary + 1) % 3;
    let name = format!("mymaster-{}", ZONES[far]);
    for sentinel in 0..3 {
        stores.names(sentinel, &name, far).await;
    }
    replies(&stores.data[far], "INFO server", &format!("availability_zone:{}", ZONES[far])).await;
    replies(&stores.data[far], "HELLO 3", &format!(r#""availability_zone", "{}""#, ZONES[far]))
        .await;
    let mut sentinel = connect(&stores.sentinels[primary]).await;
    sentinel
        .expect(&[
            ("ROLE", r#"["sentinel", ["mymaster", "mymaster-a", "mymaster-b", "mymaster-c"]]"#),
            ("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster-d", "*-1"),
            (&format!("SENTINEL REPLICAS {name}"), "[]"),
            (&format!("SENTINEL FAILOVER {name}"), "-ERR the primary of a zone"),
            ("SUBSCRIBE +switch-master", "["),
        ])
        .await;
    let mut old = connect(&stores.data[primary]).await;
    eventually(START, "it is older than the Sentinels can disagree for", async || {
        let info = old.run("CLIENT INFO").await;
        let age = info.split(" age=").nth(1).and_then(|it| it.split(' ').next()?.parse().ok());
        ensure(age > Some(6u64), info)
    })
    .await;

    stores.cluster.mesh().isolate(far);
    replies(&stores.sentinels[far], super::ASK, "-IDONTKNOW").await;
    stores.names(far, &name, far).await;
    replies(&stores.sentinels[far], "SENTINEL MASTERS", &name).await;
    eventually(START, "a new connection writes locally", async || {
        let mut local = connect(&stores.data[far]).await;
        let replies = [local.run("SELECT cart").await, local.run("SET k v").await];
        ensure(replies == ["+OK"; 2], replies.join(" "))
    })
    .await;
    let [here, there] = [primary, far].map(|it| stores.data[it].addr().port());
    let switch = |from, to| format!("{name} 127.0.0.1 {from} 127.0.0.1 {to}");
    assert!(sentinel.reply().await.contains(&switch(there, here)));

    // A client that the zone's name has sent to the cluster's primary returns. An older one stays.
    let mut visitor = connect(&stores.data[primary]).await;
    visitor.expect(&[("PING", "+PONG")]).await;
    stores.cluster.mesh().heal();
    assert!(sentinel.reply().await.contains(&switch(here, there)));
    assert_eq!(visitor.reply().await, "closed");
    old.expect(&[("PING", "+PONG")]).await;
    stores.cluster.stop(far).await;
    stores.names(primary, &name, primary).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_cannot_reach_a_voter_is_not_preferred() {
    let stores = Stores::start_in(ZONES, &["--return-after=1s"]).await;
    stores.prefer("c").await;
    stores.follow(2).await;
    stores.cluster.mesh().partition(0, 1);
    eventually(START, "store 1 has missed store 2 for a while", async || {
        let status = stores.cluster.status(0).await?;
        ensure(status.contact_age_ms.get(&2).is_some_and(|age| *age > 3500), "it has not")
    })
    .await;
    stores.prefer("a,c").await;
    stores.cluster.cli_says(2, &["status"], "store 1 cannot reach store 2").await;
    assert_eq!(stores.cluster.leader_among(DATA, &[2]).await, 2);
    stores.cluster.mesh().heal();
    stores.follow(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_zone_that_is_cut_off_keeps_its_name_and_its_readers_within_max_staleness() {
    let stores = Stores::start_in(ZONES, &[]).await;
    let far = (stores.primary(&[0, 1, 2]).await + 1) % 3;
    stores
        .cluster
        .cli_says(far, &["ns", "update", "default", "--max-staleness", "1h"], "default")
        .await;
    let (mut writer, mut reader) =
        (connect(&stores.data[far]).await, connect(&stores.data[far]).await);
    writer.expect(&[("READONLY", "+OK"), ("SET k v", "+OK"), ("GET k", "\"v\"")]).await;
    reader.expect(&[("READONLY", "+OK"), ("GET k", "\"v\"")]).await;

    stores.cluster.mesh().isolate(far);
    assert_eq!(writer.reply().await, "closed");
    stores.names(far, &format!("mymaster-{}", ZONES[far]), far).await;
    reader.expect(&[("GET k", "\"v\"")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_lists_one_name_by_default_and_resolves_those_of_the_zones() {
    let stores = Stores::start_in(ZONES, &[]).await;
    stores.names(0, "mymaster-b", 1).await;
    let mut sentinel = connect(&stores.sentinels[0]).await;
    assert_eq!(sentinel.run("SENTINEL MASTERS").await.matches("mymaster").count(), 1);
    sentinel.expect(&[("ROLE", r#"["sentinel", ["mymaster"]]"#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_can_open_no_connection_is_replaced_and_causes_no_further_election() {
    let stores = Stores::start_in(ZONES, &["--return-after=1s"]).await;
    stores.prefer("c,a").await;
    stores.follow(2).await;
    stores.cluster.mesh().mute(2);
    stores.follow(0).await;
    replies(&stores.data[0], "SET k v", "+OK").await;
    let term = stores.cluster.report(0, DATA).await.unwrap().term;
    let age = async || stores.cluster.status(2).await.unwrap().contact_age_ms[&1];
    let before = age().await;
    eventually(START, "it could have returned several times", async || {
        ensure(age().await > before + 4000, "not yet")
    })
    .await;
    assert_eq!(stores.cluster.report(0, DATA).await.unwrap().term, term);
    let named = connect(&stores.sentinels[2]).await.run(super::ASK).await;
    assert!(!named.contains(&stores.data[2].addr().port().to_string()), "{named}");
    stores.cluster.mesh().heal();
    stores.follow(2).await;
}
