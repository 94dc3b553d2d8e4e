//! Tests `--evict`, and the other Redis settings that a backup keeps.

use super::real_stores::{TIMEOUT, client, endpoints, json, put_all, start};
use super::run;
use rdb_client::PolicyChange;
use rdb_e2e::resp::Resp;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::{ensure, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_is_healthy_when_full_refuses_locks_and_keeps_its_policy_only_with_its_data() {
    let port = Port::take().unwrap();
    let cluster = start(1, &["--resp-addr", &port.addr().to_string()]).await;
    let (at, file) = (&endpoints(&cluster), &cluster.dir().join("backup").display().to_string());
    assert!(
        run(at, &["ns", "create", "pages", "--evict", "allkeys-lru"])
            .err
            .contains("evicts nothing")
    );
    json(at, &["ns", "update", "pages", "--max-keys", "100", "--evict", "allkeys-lru"]);
    put_all(
        &client(&cluster),
        "pages",
        (0..1000_u32).map(|it| (it.to_be_bytes().to_vec(), vec![0])),
    )
    .await;
    let described = |name| json(at, &["ns", "describe", name]);
    eventually(TIMEOUT, "95 keys are left", async || {
        ensure(described("pages")["keys"] == "95", "more")
    })
    .await
    .unwrap();
    assert!(!run(at, &["status"]).out().contains("QUOTA_EXCEEDED"));
    let samples = rdb_testkit::metrics::scrape(cluster.http_addr(0)).await.unwrap();
    assert!(samples.iter().any(|it| it.is(r#"flaredb_namespace_evicts{namespace="pages"}"#)));
    let locked = run(at, &["-n", "pages", "lock", "job", "--", "true"]);
    assert!(locked.code != 0 && locked.err.contains("is a cache"), "{}", locked.err);

    json(at, &["put", "kept", "v"]);
    client(&cluster)
        .change_policies("pages", PolicyChange::default().with_keyspace_events("Ee".to_owned()))
        .await
        .unwrap();
    let mut redis = Resp::connect(port.addr()).await;
    redis.expect(&[("SELECT pages", "+OK")]).await;
    redis.load_library().await;
    json(at, &["backup", "create", file]);
    json(at, &["ns", "create", "plain", "--max-bytes", "1", "--evict", "allkeys-lru"]);
    for (from, to, policy, keys) in
        [("pages", "copy", "allkeys-lru", "95"), ("default", "plain", "none", "1")]
    {
        json(at, &["backup", "restore", file, "-n", from, "--as", to]);
        assert!(
            described(to)["quota"]["evict"] == policy && described(to)["keys"] == keys,
            "{}",
            described(to)
        );
    }
    assert_eq!(client(&cluster).describe_namespace("copy").await.unwrap().keyspace_events, "eE");
    assert_eq!(run(at, &["ns", "delete", "pages", "--yes"]).code, 0);
    let quota = &json(at, &["ns", "create", "pages"])["quota"];
    assert!(quota["evict"] == "none" && quota["max_keys"] == "100", "{quota}");
    redis
        .expect(&[("FUNCTION LIST", "[]"), ("SELECT copy", "+OK"), ("FCALL get 1 k", "$-1")])
        .await;
}
