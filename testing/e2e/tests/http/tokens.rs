//! Managing tokens. `security` checks who may, and `console` that the secrets log in.

use crate::http::one;
use crate::http::web::{ask, get};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_created_rotated_and_revoked_and_its_secret_is_sent_once() {
    let cluster = one().await;
    let post = async |path, body: &str| ask(&cluster, 0, "POST", path).json(body).send().await;
    let app = r#"{"name":"app","grants":["Read:shop/a:"],"ttl_ms":"1h"}"#;
    let response = post("/v1/tokens", app).await;
    assert_eq!(response.is(201).header("cache-control"), "no-store");
    let created = response.json();
    let ms = |field: &str| created["token"][field].as_str().unwrap().parse::<u64>().unwrap();
    assert_eq!(ms("expires_at_ms") - ms("created_at_ms"), 3_600_000);
    assert_eq!(created["token"]["grants"], json!(["read:shop/a:"]));
    assert!(created["secret"].as_str().unwrap().starts_with("fdb_"));
    assert_eq!(get(&cluster, "/v1/tokens").await.json(), json!({ "tokens": [created["token"]] }));
    assert!(!get(&cluster, "/v1/tokens").await.text().contains("fdb_"));

    post("/v1/tokens", app).await.refused(409, "ALREADY_EXISTS");
    post("/v1/tokens", r#"{"name":"B","grants":["root"]}"#).await.invalid("name");
    post("/v1/tokens", r#"{"name":"b","grants":["all"]}"#).await.invalid("grants");
    post("/v1/tokens", r#"{"name":"b","grants":["root"],"secret":"x"}"#).await.invalid("secret");
    post("/v1/tokens/app/rotate", "{}").await.invalid("body");

    // With a chosen secret, a retry changes nothing.
    let rotation = json!({ "overlap_ms": "1m", "secret": "s".repeat(32) }).to_string();
    let rotated = post("/v1/tokens/app/rotate", &rotation).await.is(200).json();
    assert_eq!(rotated["secret"], "s".repeat(32));
    assert_ne!(rotated["token"]["old_secret_until_ms"], "0");
    assert_eq!(post("/v1/tokens/app/rotate", &rotation).await.json(), rotated);

    let revoke = |path| ask(&cluster, 0, "DELETE", path);
    let conditional = revoke("/v1/tokens/app").header("If-Match", "\"1\"");
    conditional.send().await.refused(412, "PRECONDITION_FAILED");
    for _ in 0..2 {
        let revoked = revoke("/v1/tokens/app").send().await;
        assert_eq!(revoked.is(200).json(), json!({ "pending_stores": [] }));
    }
    assert_eq!(get(&cluster, "/v1/tokens").await.json(), json!({ "tokens": [] }));
    post("/v1/tokens/app/rotate", &rotation).await.refused(404, "TOKEN_NOT_FOUND");
    revoke("/v1/tokens/other").send().await.refused(404, "TOKEN_NOT_FOUND");
}
