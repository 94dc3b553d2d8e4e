//! Tests what the numbered databases have in common: their mapping, their channels and their notifications.

use super::{Redis, Resp, resp};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_stores_follow_the_mapping_of_the_cluster_whatever_their_flags() {
    let mut redis = Redis::start(3, &["--resp-db", "0=app"]).await;
    redis.cluster.stop(1).await;
    redis.cluster.node_mut(1).remove_flag("--resp-db");
    redis.cluster.restart(1).await;
    redis.cluster.stop(2).await;
    redis.cluster.node_mut(2).set_flag("--resp-db", "0=other");
    redis.cluster.restart(2).await;
    let mut clients = Vec::new();
    for (store, reply) in ["+OK", "$-1", "$-1"].into_iter().enumerate() {
        clients.push(redis.connect(store).await);
        clients[store].expect(&[("SET lock v NX", reply)]).await;
    }
    redis.cluster.cli_says(0, &["status"], "configuration of store 3 has --resp-db 0=other").await;

    let (mut named, mut cart) = (redis.select(1, "default").await, redis.select(1, "1").await);
    redis.cluster.cli_says(0, &["cluster", "databases", "0=new"], "--yes").await;
    clients[0].expect(&[("EXISTS lock", ":1")]).await;
    redis
        .cluster
        .cli_says(0, &["cluster", "databases", "0=new,20=app", "--yes", "-o=raw"], "20=app")
        .await;
    for (store, reply) in ["+OK", "$-1", "$-1"].into_iter().enumerate() {
        assert_eq!(clients[store].reply().await, "closed");
        let steps = [("SET lock new NX", reply), ("SELECT 20", "+OK"), ("GET lock", r#""v""#)];
        redis.connect(store).await.expect(&steps).await;
    }
    for unchanged in [&mut named, &mut cart] {
        unchanged.expect(&[("EXISTS lock", ":0")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_joins_without_the_flag_has_the_same_database() {
    let mut redis = Redis::start(1, &["--resp-db", "0=app"]).await;
    redis.connect(0).await.expect(&[("SET lock v NX", "+OK")]).await;
    let port = rdb_testkit::ports::Port::take().unwrap();
    let store = redis.cluster.join(0, &["--resp-addr", &port.addr().to_string()]).unwrap();
    redis.cluster.wait_ready(store).await;
    Resp::connect(port.addr()).await.expect(&[("SET lock v NX", "$-1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_and_the_setting_of_notifications_cross_numbered_databases() {
    let redis = Redis::start(3, &["--namespace-mode", "own=strong"]).await;
    let (mut numbered, mut named) = (redis.select(1, "1").await, redis.select(1, "own").await);
    for subscriber in [&mut numbered, &mut named] {
        subscriber.expect(&[("SUBSCRIBE c", "[")]).await;
    }
    let mut publisher = redis.connect(0).await;
    publisher.expect(&[("PUBSUB NUMSUB c", r#"["c", :1]"#), ("PUBLISH c plain", ":1")]).await;
    let script = "redis.call('set', 'k', 1); return redis.call('publish', 'c', 'script')";
    publisher.write(&resp::encode(&["EVAL", script, "0"])).await;
    assert_eq!(publisher.reply().await, ":1");
    for text in ["plain", "script"] {
        assert_eq!(numbered.reply().await, format!(r#"["message", "c", "{text}"]"#));
    }
    redis.select(0, "own").await.expect(&[("PUBLISH c own", ":1")]).await;
    assert_eq!(named.reply().await, r#"["message", "c", "own"]"#);

    let steps = [("CONFIG SET notify-keyspace-events Ex", "+OK"), ("PSUBSCRIBE __keyevent@*", "[")];
    publisher.expect(&steps).await;
    for database in ["1", "7"] {
        let set = format!("SET in{database} v PX 10");
        redis.select(2, database).await.expect(&[(&set, "+OK")]).await;
        publisher.expect_events(&format!("expired in{database}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_needs_every_store() {
    let mut redis = Redis::start(3, &[]).await;
    redis.connect(2).await.expect(&[("SET lock v NX", "+OK")]).await;
    redis.cluster.stop(2).await;
    let change = ["cluster", "databases", "0=app", "--yes"];
    redis.cluster.cli_says(0, &change, "stores [3] do not respond").await;
    redis.connect(0).await.expect(&[("SET lock v NX", "$-1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_names_a_first_store_that_lacked_the_adopted_flag() {
    let mut cluster = super::Cluster::prepare(3, &["--resp-db", "0=app"]);
    cluster.node_mut(2).remove_flag("--resp-db");
    cluster.start_all().await.unwrap();
    cluster.cli_says(0, &["status"], "store 3 lacked --resp-db 0=app").await;
}
