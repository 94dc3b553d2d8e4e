//! Quotas on keys, bytes and rate.

use super::*;
use rdb_client::NamespaceOptions;
use rdb_proto::raft::SetQuota;
use rdb_types::Reason;

fn quota(namespace: &str) -> SetQuota {
    SetQuota { namespace: namespace.to_owned(), ..SetQuota::default() }
}

fn is_over<T>(result: &Result<T, ClientError>) -> bool {
    result.as_ref().is_err_and(|error| {
        error.reason == Some(Reason::QuotaExceeded) && error.outcome != rdb_client::Outcome::Unknown
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_namespace_rejects_only_growth() {
    let cluster = Cluster::start(3, &["--namespace-mode", "cart=eventual"]).await;
    let follower = cluster.other_than(&[cluster.leader_of(rdb_e2e::cluster::DATA).await]);
    let client = cluster.client().on_endpoint(follower);
    for name in ["default", "cart"] {
        client.set_quota(SetQuota { max_keys: Some(10), ..quota(name) }).await.unwrap();
        for number in 0..5 {
            put(&client, name, &format!("k{number}")).await.unwrap();
        }
        let keys = Vec::from_iter((10..60).map(|number| number.to_string()));
        let burst = futures::future::join_all(keys.iter().map(|key| put(&client, name, key))).await;
        assert_eq!(burst.iter().filter(|result| result.is_ok()).count(), 5, "{name}");
        assert_eq!(burst.iter().filter(|result| is_over(result)).count(), 45, "{name}");
        put(&client, name, "k0").await.unwrap();
        assert!(get_stale(&client, name, "k0").await.unwrap());
        client.delete(name, "k1", Default::default()).await.unwrap();
        put(&client, name, "k9").await.unwrap();
        assert!(is_over(&put(&client, name, "k1").await));

        // Ten keys of 2 bytes with values of 5.
        let described =
            client.set_quota(SetQuota { max_bytes: Some(72), ..quota(name) }).await.unwrap();
        assert_eq!((described.bytes, described.quota.unwrap().max_keys), (70, 10));
        let resize = |bytes| client.put(name, "k0", vec![0; bytes], PutOptions::default());
        assert!(is_over(&resize(8).await));
        resize(7).await.unwrap();
        client.set_quota(SetQuota { max_bytes: Some(1), ..quota(name) }).await.unwrap();
        resize(6).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_to_one_store_fill_a_quota_exactly() {
    let cluster = Cluster::start(3, &["--namespace-mode", "cart=eventual"]).await;
    let follower = cluster.other_than(&[cluster.leader_of(rdb_e2e::cluster::DATA).await]);
    let client =
        Client::new(ClientOptions::new([cluster.addr(follower).to_string()]).with_batch(false))
            .unwrap();
    for (round, name) in (1..=15).flat_map(|round| [(round, "default"), (round, "cart")]) {
        let max_keys = Some(10 * round);
        client.set_quota(SetQuota { max_keys, ..quota(name) }).await.unwrap();
        let keys = Vec::from_iter((0..30).map(|number| format!("{round}/{number}")));
        let burst = futures::future::join_all(keys.iter().map(|key| put(&client, name, key))).await;
        let rejected = burst.iter().filter(|result| is_over(result)).count();
        assert_eq!((burst.iter().flatten().count(), rejected), (10, 20), "{name}");
    }
    // Puts of one new key share the last free slot.
    for (round, name) in (1..=10).flat_map(|round| [(round, "default"), (round, "cart")]) {
        client.set_quota(SetQuota { max_keys: Some(150 + round), ..quota(name) }).await.unwrap();
        let key = format!("shared/{round}");
        let burst = futures::future::join_all((0..16).map(|_| put(&client, name, &key))).await;
        assert_eq!(burst.iter().flatten().count(), 16, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_keeps_acknowledged_writes_beyond_the_quota() {
    let cluster = Cluster::start_meshed(2, &["--namespace-mode", "cart=eventual"]).await;
    let clients = [0, 1].map(|store| cluster.client().on_endpoint(store));
    for client in &clients {
        client.set_quota(SetQuota { max_keys: Some(1), ..quota("cart") }).await.unwrap();
    }
    cluster.mesh().partition(0, 1);
    put(&clients[0], "cart", "a").await.unwrap();
    put(&clients[1], "cart", "b").await.unwrap();
    cluster.mesh().heal();
    for (client, key) in clients.iter().zip(["b", "a"]) {
        eventually(START, "the write arrives", async || {
            ensure(get_stale(client, "cart", key).await.unwrap(), key)
        })
        .await;
        assert!(is_over(&put(client, "cart", "c").await));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rate_is_limited_per_namespace_and_recovers() {
    let cluster = Cluster::start(1, &["--namespace-mode", "cart=eventual"]).await;
    let (client, json) =
        (cluster.client(), [("content-type".to_owned(), "application/json".to_owned())]);
    let set = http::send(
        cluster.http_addr(0),
        "PATCH",
        "/v1/namespaces/cart/quota",
        &json,
        br#"{"max_rate":1}"#,
    );
    assert!(set.await.unwrap().body.contains(r#""max_rate":"1""#));
    let burst = |name| {
        futures::future::join_all((0..100).map(|_| put(&client, name, "k")).collect::<Vec<_>>())
    };
    let limited = burst("cart").await;
    assert!(
        limited.iter().any(Result::is_ok)
            && limited.iter().filter(|result| is_over(result)).count() > 50
    );
    assert!(burst("default").await.iter().all(Result::is_ok));
    let status = http::get(cluster.http_addr(0), "/v1/status").await.unwrap();
    assert!(status.body.contains("cart has exceeded max_rate"), "{}", status.body);
    for status in [429, 200] {
        eventually(START, "HTTP shares the limit", async || {
            let response = http::get(cluster.http_addr(0), "/v1/kv/cart/k").await?;
            ensure(
                response.status == status
                    && (status == 200 || response.header("retry-after") == "1"),
                response.body,
            )
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreating_a_namespace_keeps_its_quota() {
    let cluster = Cluster::start(1, &["--namespace-mode", "cart=eventual"]).await;
    let client = cluster.client();
    client.set_quota(SetQuota { max_keys: Some(1), ..quota("cart") }).await.unwrap();
    client.delete_namespace("cart").await.unwrap();
    assert_eq!(
        client
            .create_namespace("cart", NamespaceOptions::default())
            .await
            .unwrap()
            .quota
            .unwrap()
            .max_keys,
        1
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_monitor_sees_reached_quotas_and_expiring_tokens_in_the_status_and_the_metrics() {
    let secure = Secure::with_auth(1, &[]).await;
    let root = secure.root();
    let monitor = format!("Authorization: Bearer {}", secure.token("prom", "monitor").await);
    let read = async |path| secure.curl(0, path, &["-H", &monitor]).await.body;
    let status = async || serde_json::from_str::<Value>(&read("/v1/status").await).unwrap();
    let assert_no_findings = async || {
        let status = status().await;
        let mut findings = status["findings"].as_array().unwrap().iter();
        assert!(findings.all(|text| is_about_host_disk(text.as_str().unwrap())), "{status}");
    };
    let metric = async |series: &str| {
        let samples = rdb_testkit::metrics::parse(&read("/metrics").await).unwrap();
        samples.iter().find(|it| it.is(series)).map(|it| it.number)
    };
    let limit = |max_keys, max_bytes| SetQuota {
        max_keys: Some(max_keys),
        max_bytes: Some(max_bytes),
        ..quota("shop")
    };
    let rejections = r#"flaredb_quota_rejections_total{namespace="shop",quota="max_keys"}"#;
    let expiry = r#"flaredb_token_expiry_timestamp_seconds{token="app"}"#;
    root.set_quota(limit(1, 1000)).await.unwrap();
    assert_no_findings().await;
    assert_eq!(metric(rejections).await, Some(0.0));

    put(&root, "shop", "a").await.unwrap();
    assert!(is_over(&put(&root, "shop", "b").await));
    let app = CreateTokenRequest { ttl_ms: 600_000, ..new_token("app", "read:shop") };
    let app = root.create_token(app).await.unwrap();
    let found = status().await;
    assert_eq!(found["verdict"], "degraded");
    for finding in ["shop is at its quota (1 of max_keys 1)", "token app expires in"] {
        assert!(found["findings"].to_string().contains(finding), "{found}");
    }
    let expires_at = Duration::from_millis(app.token.unwrap().expires_at_ms);
    for (series, value) in [
        (rejections, Some(1.0)),
        (r#"flaredb_namespace_quota_keys{namespace="shop"}"#, Some(1.0)),
        (r#"flaredb_namespace_quota_bytes{namespace="shop"}"#, Some(1000.0)),
        (r#"flaredb_namespace_quota_rate{namespace="shop"}"#, None),
        (expiry, Some(expires_at.as_secs_f64())),
        (r#"flaredb_token_ttl_seconds{token="app"}"#, Some(600.0)),
        (r#"flaredb_token_ttl_seconds{token="root"}"#, None),
    ] {
        assert_eq!(metric(series).await, value, "{series}");
    }

    root.set_quota(limit(0, 0)).await.unwrap();
    root.revoke_token("app").await.unwrap();
    assert_no_findings().await;
    assert_eq!(metric(expiry).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_request_counts_against_the_rate() {
    let mut cluster = Cluster::prepare(1, &[]);
    let port = rdb_e2e::resp::add_ports(&mut cluster).remove(0);
    cluster.start_all().await.unwrap();
    let mut redis = rdb_e2e::resp::Resp::connect(port.addr()).await;
    redis.expect(&[("HSET h f v", ":1")]).await;
    cluster.client().set_quota(SetQuota { max_rate: Some(1), ..quota("default") }).await.unwrap();
    let commands = [
        "GET k",
        "SET k v",
        "INCR n",
        "HGET h f",
        "HSET h f w",
        "EVAL return(redis.call('SET',KEYS[1],1)) 1 k",
        "SCAN 0",
        "DBSIZE",
        "PUBLISH channel message",
        "WATCH k",
    ];
    for command in commands {
        eventually(START, command, async || {
            let reply = redis.run(command).await;
            ensure(reply.contains("(max_rate)"), reply)
        })
        .await;
    }
    let json = [("content-type".to_owned(), "application/json".to_owned())];
    for (method, path, body) in [
        ("GET", "/v1/kv/default/k", ""),
        ("PUT", "/v1/kv/default/k", "1"),
        ("DELETE", "/v1/kv/default/k", ""),
        ("GET", "/v1/kv/default?prefix=k", ""),
        ("GET", "/v1/collections/default/h", ""),
        ("GET", "/v1/folders/default", ""),
        ("POST", "/v1/txn/default", r#"{"success":[{"get":{"key":"k"}}]}"#),
        ("POST", "/v1/txn/default", r#"{"success":[{"delete":{"key":"k"}}]}"#),
    ] {
        eventually(START, &format!("{method} {path} {body}"), async || {
            let sent = http::send(cluster.http_addr(0), method, path, &json, body.as_bytes());
            let response = sent.await?;
            ensure(response.status == 429, response.body)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_reads_large_values_one_by_one_and_counts_each_once() {
    let mut cluster = Cluster::prepare(1, &[]);
    let port = rdb_e2e::resp::add_ports(&mut cluster).remove(0);
    cluster.start_all().await.unwrap();
    let (client, value) = (cluster.client(), "x".repeat(1 << 20));
    let mut redis = rdb_e2e::resp::Resp::connect(port.addr()).await;
    assert_eq!(redis.call(&["SET", "k", &value]).await, "+OK");
    client.set_quota(SetQuota { max_rate: Some(40), ..quota("default") }).await.unwrap();
    redis.pipeline(&[("GET k", "\"x"); 32]).await;
    let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let metrics = http::send_raw(cluster.http_addr(0), request).await.unwrap().body;
    // Each batch has one duration.
    assert!(metrics.contains("request_seconds_count{method=\"Get\",mode=\"strong\"} 32\n"));
    assert_eq!(metrics.matches("requests_total{method=\"Get\"").count(), 1, "none failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_is_admitted_like_its_commands_one_by_one() {
    use crate::placement::{outsider, settled};
    let mut cluster = Cluster::prepare(2, &["--resp-db", "1=shop", "--resp-db", "2=cart"]);
    let ports = rdb_e2e::resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = cluster.client();
    client.enable_placement(Default::default()).await.unwrap();
    for (name, mode) in [("shop", rdb_types::Mode::Strong), ("cart", rdb_types::Mode::Eventual)] {
        client.create_namespace(name, NamespaceOptions::new(mode).with_replicas(1)).await.unwrap();
        let forwarder = outsider(&cluster, &settled(&client, name).await) as usize - 1;
        for store in [forwarder, 1 - forwarder] {
            client
                .on_endpoint(store)
                .set_quota(SetQuota { max_keys: Some(2), ..quota(name) })
                .await
                .unwrap();
        }
        for port in &ports {
            let mut redis = rdb_e2e::resp::Resp::connect(port.addr()).await;
            let commands =
                "SET a 1,SET a 2,SET b 1,SET a 3,SET c 1,SET c 2,DEL b,SET d 1,SET e 1,FLUSHDB";
            redis
                .write(format!("SELECT {name}\r\n{}\r\n", commands.replace(',', "\r\n")).as_bytes())
                .await;
            let mut kinds = String::new();
            for _ in 0..11 {
                kinds += &redis.reply().await[..1];
            }
            assert_eq!(kinds, "+++++--:+-+", "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_commands_take_none_of_the_rate() {
    let mut secure = Secure::prepare(1, &[]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let port = rdb_e2e::resp::add_ports(&mut secure.cluster).remove(0);
    secure.start(0..1).await;
    secure.root().set_quota(SetQuota { max_rate: Some(10), ..quota("default") }).await.unwrap();
    let mut redis = super::redis::connect_with(&secure.ca.files(), port.addr());
    let auth = format!("AUTH {}", secure.token("app", "write:default/a").await);
    redis.expect(&[(&auth, "+OK")]).await;
    for denied in ["GET z", "SET z v"] {
        redis.pipeline(&[(denied, "-NOPERM"); 30]).await;
        redis.expect(&[("SET a v", "+OK")]).await;
    }
}
