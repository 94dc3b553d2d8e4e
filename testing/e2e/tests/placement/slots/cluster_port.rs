//! Tests what Redis clients see of shards of slots.

use super::*;
use rdb_client::PolicyChange;
use rdb_e2e::cluster::SLOW_ELECTIONS;
use rdb_types::Mode;
use std::collections::BTreeSet;

/// The quoted strings of a reply.
fn strings(reply: &str) -> Vec<String> {
    reply.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_one_slot_work_together_in_both_modes_through_a_store_without_a_replica() {
    let stores = Stores::start(4, &[], "--slot-shards 4 --replicas 3 --atomics local").await;
    let store = outsider(&stores.cluster, &stores.shards().await[3]) as usize - 1;
    let mut redis = stores.connect(store).await;
    for mode in [Mode::Strong, Mode::Eventual, Mode::Strong] {
        switch(&stores.admin, NAME, mode).await;
        let steps = [
            ("WATCH a x{a}", "+OK"),
            ("MULTI", "+OK"),
            ("SET state:{a} 1", "+QUEUED"),
            ("SADD history:{a} 1", "+QUEUED"),
            ("EXEC", "[+OK, :1]"),
            ("EVAL return(redis.call('incr','fence:{a}')) 1 a", ":1"),
            ("RENAME fence:{a} a", "+OK"),
            ("EVAL return(redis.call('keys','state:{a}*')) 1 a", r#"["state:{a}"]"#),
            (
                "MSET b 2 c 3",
                r#"-CROSSSLOT in a sharded namespace, a command, MULTI or script must stay in one slot, but "b" and "c""#,
            ),
            // These share a key group, and a shard.
            ("MSET b}1 2 b}2 3", "-CROSSSLOT"),
            ("WATCH a b", "-CROSSSLOT"),
            ("EVAL return(redis.call('get','b')) 1 a", "-CROSSSLOT"),
            ("EVAL return(redis.call('keys','st*')) 1 a", "-CROSSSLOT"),
            // A script without keys runs in the slot of the first that it uses.
            ("EVAL return(redis.call('incr',ARGV[1])) 0 n{a}", ":1"),
            ("EVAL return(redis.call('incr',ARGV[1])) 0 n{b}", ":1"),
            ("EVAL_RO return(redis.call('keys','n{a}*')) 0", r#"["n{a}"]"#),
            ("EVAL return(redis.call('del','n{a}')+redis.call('del','n{b}')) 0", "-CROSSSLOT"),
            ("EVAL return(redis.call('keys','n*')) 0", "-CROSSSLOT"),
            ("DEL n{a} n{b}", ":2"),
            ("SET b 2", "+OK"),
            ("HSET c f v", ":1"),
            ("INCR d", ":1"),
            ("WAIT 2 0", ":2"),
            ("MGET a b d", r#"["1", "2", "1"]"#),
            ("KEYS ?", r#"["a", "b", "c", "d"]"#),
            ("DEL b c", ":2"),
            ("DBSIZE", ":4"),
            ("FLUSHDB", "+OK"),
            ("DBSIZE", ":0"),
        ];
        redis.pipeline(&steps).await;
    }
    stores.run("ns create ranges --sharded").await.unwrap();
    redis.expect(&[("SELECT ranges", "+OK")]).await;
    assert!(redis.run("MSET x{a} 1 y{a} 1").await.contains("--slot-shards"));
    for (command, reason) in [
        ("ns split app m", "always has 4 shards"),
        ("ns update app --sharded --yes", "always has 4 shards"),
        ("ns create app --slot-shards 8 --replicas 3 --atomics local", "other settings"),
        ("ns create ranges --slot-shards 8", "other settings"),
        ("ns create more --slot-shards 257", "2..=256"),
    ] {
        let error = stores.run(command).await.unwrap_err();
        assert!(error.contains(reason), "{command}: {error}");
    }
    assert!(
        stores.run("region list -n app -o table").await.unwrap().contains("app slots 4096-8191")
    );
    stores.admin.delete_namespace(NAME).await.unwrap();
    eventually(SETTLE, "the name is free", async || {
        stores.run("ns create app --slot-shards 2").await
    })
    .await;
    assert_eq!(stores.shards().await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_owner_serves_and_counts_its_own_shards() {
    let args = [&SLOW_ELECTIONS[..], &["--watch-history", "1000"]].concat();
    let stores = Stores::start(3, &args, "--slot-shards 4").await;
    let (owners, mut plain) = (stores.owners().await, stores.connect(0).await);
    let (owner, other) = (owners[3], *owners.iter().find(|it| **it != owners[3]).unwrap());
    let foreign = KEYS[owners.iter().position(|it| *it == other).unwrap()];
    let moved = |key: &str, to: usize| {
        format!(
            "-MOVED {} {}",
            rdb_types::sharding::slot_of(key.as_bytes()),
            stores.nodes[to].addr()
        )
    };
    let mut node = stores.node(owner).await;
    node.pipeline(&[
        ("SET a 1", "+OK"),
        ("INCR a", ":2"),
        (&format!("SET {foreign} 1"), &moved(foreign, other)),
        ("HSET x{a} f v", ":1"),
        ("READONLY", "+OK"),
        (&format!("GET {foreign}"), &moved(foreign, other)),
        ("SET y{a} v EX 1000", "+OK"),
        ("ROLE", r#"["master""#),
        ("SELECT default", "-ERR SELECT is not allowed"),
        ("SELECT 0", "+OK"),
        ("CLUSTER COUNTKEYSINSLOT 15495", ":3"),
        ("CLUSTER GETKEYSINSLOT 15495 2", r#"["a", "x{a}"]"#),
        ("CLUSTER GETKEYSINSLOT 15495 0", "[]"),
        ("CLUSTER COUNTKEYSINSLOT 16384", "-ERR Invalid slot"),
    ])
    .await;
    stores
        .node(other)
        .await
        .expect(&[("CLUSTER COUNTKEYSINSLOT 15495", ":0"), ("DBSIZE", ":0")])
        .await;
    assert!(node.run("INFO keyspace").await.contains("db0:keys=3,expires=1"));
    assert!(!node.run("CLUSTER NODES").await.contains("slave"));

    // Each shard is large enough to be flushed in one entry.
    let fill = "for i = 1, 1100 do redis.call('SET', '{' .. KEYS[1] .. '}' .. i, i) end";
    for key in KEYS {
        assert_eq!(plain.call(&["EVAL", fill, "1", key]).await, "$-1");
    }
    let (mut scanned, mut sizes) = (Vec::new(), Vec::new());
    for store in 0..3 {
        let (mut node, mut cursor, before) =
            (stores.node(store).await, "0".to_owned(), scanned.len());
        loop {
            let mut page = strings(&node.run(&format!("SCAN {cursor} COUNT 300")).await);
            cursor = page.remove(0);
            scanned.extend(page);
            if cursor == "0" {
                break;
            }
        }
        sizes.push(scanned.len() - before);
        node.expect(&[("DBSIZE", &format!(":{}", sizes[store]))]).await;
        assert_eq!(strings(&node.run("KEYS *").await), scanned[before..]);
    }
    assert_eq!((scanned.len(), BTreeSet::from_iter(&scanned).len()), (4403, 4403));
    for _ in 0..20 {
        let key = node.run("RANDOMKEY").await;
        assert!(scanned.iter().any(|it| it == key.trim_matches('"')), "{key}");
    }
    let library = |value| {
        format!("#!lua name=lib\nredis.register_function('f', function() return {value} end)")
    };
    for store in 0..3 {
        assert_eq!(
            stores.node(store).await.call(&["FUNCTION", "LOAD", &library(1)]).await,
            r#""lib""#
        );
    }
    assert!(node.call(&["FUNCTION", "LOAD", &library(2)]).await.contains("already exists"));
    assert!(plain.call(&["FUNCTION", "LOAD", &library(1)]).await.contains("already exists"));
    for store in 0..3 {
        stores
            .node(store)
            .await
            .expect(&[("FUNCTION DELETE lib", "+OK"), ("FUNCTION LIST", "[]")])
            .await;
    }
    plain.expect(&[("SELECT default", "+OK"), ("SET kept 1", "+OK")]).await;
    node.expect(&[("FLUSHALL", "+OK"), ("DBSIZE", ":0")]).await;
    plain
        .expect(&[
            ("EXISTS kept", ":1"),
            ("SELECT 0", "+OK"),
            ("DBSIZE", &format!(":{}", 4403 - sizes[owner])),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_waiters_and_caches_follow_a_new_owner() {
    let stores = Stores::start(3, &SLOW_ELECTIONS, "--slot-shards 4").await;
    stores
        .admin
        .change_policies(NAME, PolicyChange::default().with_keyspace_events("E$".to_owned()))
        .await
        .unwrap();
    let (owners, mut writer) = (stores.owners().await, stores.connect(0).await);
    let (old, new) = (owners[3], (owners[3] + 1) % 3);
    let listen = async |store| {
        let mut listener = stores.node(store).await;
        listener.expect(&[("PSUBSCRIBE __keyevent@0__:*", "[")]).await;
        listener
    };
    let mut listeners = [listen(0).await, listen(1).await, listen(2).await];
    for key in KEYS.into_iter().chain(KEYS) {
        writer.expect(&[(&format!("SET {key} 1"), "+OK")]).await;
        let shard = KEYS.iter().position(|it| *it == key).unwrap();
        listeners[owners[shard]].expect_events(&format!("set {key}")).await;
    }
    let [mut channel, mut waiter, mut cache] =
        [stores.node(old).await, stores.node(old).await, stores.node(old).await];
    channel.expect(&[("SSUBSCRIBE {a}news", "[")]).await;
    cache.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK"), ("GET a", r#""1""#)]).await;
    waiter.send("BLPOP one{a} two{a} 0").await;
    let mut walker = stores.node(old).await;
    let cursor = strings(&walker.run("SCAN 0 COUNT 1 MATCH nothing*").await).remove(0);
    assert_eq!(cursor, "0");
    writer.expect(&[("HSET z{a} f v", ":1")]).await;
    let cursor = strings(&walker.run("SCAN 0 COUNT 1").await).remove(0);

    stores.cluster.move_leader(stores.shards().await[3].id, new).await;
    assert_eq!(stores.owners().await[3], new);
    for store in [old, new] {
        assert_eq!(listeners[store].reply().await, "closed");
    }
    assert!(
        walker.run(&format!("SCAN {cursor} COUNT 100")).await.contains("z{a}"),
        "a cursor keeps its shards"
    );
    let (mut listener, mut node) = (listen(new).await, stores.node(new).await);
    node.expect(&[
        ("SET a 2", "+OK"),
        ("RPUSH two{a} job", ":1"),
        ("SPUBLISH {a}news hello", ":1"),
    ])
    .await;
    listener.expect_events("set a").await;
    assert!(cache.reply().await.starts_with(r#">["invalidate""#));
    assert_eq!(waiter.reply().await, r#"["two{a}", "job"]"#);
    assert_eq!(channel.reply().await, r#"["smessage", "{a}news", "hello"]"#);
    cache.expect(&[("GET a", "-MOVED")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_cache_evicts_in_every_shard_and_outlives_an_owner_and_the_quorum() {
    let flags = "--slot-shards 4 --mode eventual --max-keys 200 --evict allkeys-lru";
    let mut stores = Stores::start(3, &[], flags).await;
    let mut redis = stores.connect(0).await;
    for number in 0..600 {
        eventually(SETTLE, "a write finds space", async || {
            let reply = redis.run(&format!("SET key:{number} v")).await;
            ensure(reply == "+OK", reply)
        })
        .await;
    }
    redis.until_within("DBSIZE", 100..=200).await;
    let owner = stores.owners().await[3];
    stores.cluster.kill(owner);
    let last = stores.owners().await[3];
    let third = stores.cluster.other_than(&[owner, last]);
    stores.cluster.kill(third);
    eventually(SETTLE, "the last store takes all slots", async || {
        let nodes = stores.node(last).await.run("CLUSTER NODES").await;
        ensure(
            nodes.contains("myself,master") && stores.owners_in(&nodes, 4) == [Some(last); 4],
            nodes,
        )
    })
    .await;
    stores
        .node(last)
        .await
        .pipeline(&[("SET a 1", "+OK"), ("SET b 1", "+OK"), ("MGET a b", r#"["1", "1"]"#)])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_move_to_the_preferred_zone_in_both_modes() {
    let stores = Stores::start(3, &["--return-after", "1s"], "--slot-shards 4").await;
    stores.admin.set_placement_paused(false).await.unwrap();
    for (mode, zone, store) in [(Mode::Strong, "b", 1), (Mode::Eventual, "c", 2)] {
        switch(&stores.admin, NAME, mode).await;
        stores.run(&format!("cluster prefer-zones {zone}")).await.unwrap();
        eventually(SETTLE, "the zone owns all shards", async || {
            let nodes = stores.node(0).await.run("CLUSTER NODES").await;
            ensure(stores.owners_in(&nodes, 4) == [Some(store); 4], nodes)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_whose_map_lacks_a_master_cannot_flush_or_count_a_part_unnoticed() {
    let stores = Stores::start(2, &SLOW_ELECTIONS, "--slot-shards 2 --replicas 2").await;
    let shards = stores.shards().await;
    for shard in &shards {
        stores.cluster.move_leader(shard.id, 0).await;
    }
    assert_eq!(stores.owners().await, [0, 0]);
    let [mut glide, mut busy, mut redirected] =
        [stores.node(0).await, stores.node(0).await, stores.node(0).await];
    glide.expect(&[("CLIENT SETINFO LIB-NAME GlidePy", "+OK")]).await;
    let [mut flusher, mut counter, mut updated, mut subscriber] =
        [stores.node(0).await, stores.node(0).await, stores.node(0).await, stores.node(0).await];
    counter.expect(&[("SET a 1", "+OK"), ("SET b 1", "+OK"), ("DBSIZE", ":2")]).await;
    for client in [&mut flusher, &mut updated, &mut busy, &mut redirected] {
        client.expect(&[("PING", "+PONG")]).await;
    }
    subscriber.expect(&[("PSUBSCRIBE *:news", "[")]).await;

    stores.cluster.move_leader(shards[1].id, 1).await;
    assert_eq!(stores.owners().await, [0, 1]);

    let steps =
        [("GET b", r#""1""#), ("CLUSTER INFO", ""), ("DBSIZE", "-CLUSTERDOWN"), ("DBSIZE", ":1")];
    counter.expect(&steps).await;
    glide.expect(&[("DBSIZE", "-ERR the cluster has a new master"), ("DBSIZE", "-ERR")]).await;
    redirected.expect(&[("GET a", "-MOVED"), ("DBSIZE", ":1")]).await;
    let is_own = |key: &String| Sharding::of(2).shard_number(key.as_bytes()) == 0;
    let keys = (0..600).map(|it| format!("key:{it}")).filter(is_own);
    let gets = Vec::from_iter(keys.map(|key| format!("GET {key}")));
    busy.pipeline(&Vec::from_iter(gets.iter().map(|it| (&**it, "$-1")))).await;
    busy.expect(&[("DBSIZE", ":1")]).await;
    updated
        .expect(&[("CLUSTER SLOTS", "["), ("DBSIZE", ":1"), ("PUBLISH a:news hello", ":1")])
        .await;
    assert!(
        subscriber.reply().await.contains("hello"),
        "without keyspace events, it stays connected"
    );

    let mut plain = stores.connect(0).await;
    updated.expect(&[("FLUSHALL", "+OK")]).await;
    plain.expect(&[("KEYS *", r#"["a"]"#)]).await;
    flusher
        .expect(&[("FLUSHALL", "-CLUSTERDOWN the cluster has a new master"), ("FLUSHALL", "+OK")])
        .await;
    plain.expect(&[("DBSIZE", ":0")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stores_without_a_shard_are_listed_as_replicas_and_replace_a_dead_owner() {
    let mut stores = Stores::start(3, &SLOW_ELECTIONS, "--slot-shards 2").await;
    for (store, shard) in stores.shards().await.into_iter().enumerate() {
        stores.cluster.move_leader(shard.id, store).await;
    }
    assert_eq!(stores.owners().await, [0, 1]);
    let mut stale = stores.node(1).await;
    stale.expect(&[("DBSIZE", ":0")]).await;
    for shard in stores.shards().await {
        stores.cluster.move_leader(shard.id, 0).await;
    }
    stores.cluster.move_leader(rdb_e2e::cluster::META, 2).await;
    let await_owners = async |stores: &Stores, is_awaited: fn(Option<usize>) -> bool| {
        eventually(SETTLE, "the owners change", async || {
            let nodes = stores.node(1).await.run("CLUSTER NODES").await;
            ensure(stores.owners_in(&nodes, 2).into_iter().all(is_awaited), nodes)
        })
        .await;
    };
    await_owners(&stores, |it| it == Some(0)).await;
    stale.expect(&[("DBSIZE", "-CLUSTERDOWN")]).await;
    let mut node = stores.node(1).await;
    for command in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
        let reply = node.run(command).await;
        let lists = |port: &Port| reply.contains(&format!(":{},", port.addr().port()));
        assert!(stores.nodes.iter().all(lists), "{reply}");
    }
    stores.connect(1).await.expect(&[("SET b 1", "+OK")]).await;
    node.expect(&[("ROLE", r#"["slave""#), ("DBSIZE", ":1"), ("KEYS *", r#"["b"]"#)]).await;
    node.expect(&[("FLUSHALL", "+OK"), ("DBSIZE", ":0")]).await;
    assert_eq!(node.run("CLUSTER NODES").await.matches("slave").count(), 2);
    node.expect(&[("GET a", "-MOVED"), ("READONLY", "+OK"), ("GET a", "$-1"), ("DEL a", "-MOVED")])
        .await;
    stores.cluster.kill(0);
    await_owners(&stores, |it| it > Some(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_without_keys_writes_an_eventual_key_only_on_its_owner() {
    let stores = Stores::start(3, &[], "--slot-shards 4 --mode eventual --atomics local").await;
    let owners = stores.owners().await;
    for (store, (key, owner)) in
        (0..3).flat_map(|it| KEYS.iter().zip(&owners).map(move |shard| (it, shard)))
    {
        let [write, read] = [("EVAL", "incr"), ("EVAL_RO", "exists")]
            .map(|(eval, command)| format!("{eval} return(redis.call('{command}','{key}')) 0"));
        let written = if store == *owner { ":1" } else { "-CROSSSLOT this script declares no key" };
        stores.node(store).await.expect(&[(&write, written), (&read, ":")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_of_the_most_shards_possible_flushes_no_other_database() {
    let stores = Stores::start(1, &[], "--slot-shards 256 --replicas 1").await;
    let mut plain = stores.connect(0).await;
    plain.expect(&[("SET a 1", "+OK"), ("SELECT 1", "+OK"), ("SET kept 1", "+OK")]).await;
    let mut node = stores.node(0).await;
    assert!(!node.run("INFO keyspace").await.contains("db1"));
    node.expect(&[("FLUSHALL", "+OK"), ("DBSIZE", ":0")]).await;
    plain.expect(&[("EXISTS kept", ":1")]).await;
}
