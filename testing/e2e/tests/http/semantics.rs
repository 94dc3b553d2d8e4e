//! RFC 9110: preconditions, content codings, partial content and bodiless responses.

use crate::http::one;
use crate::http::web::{ask, get, put, raw};
use rdb_e2e::cluster::Cluster;

const KEY: &str = "/v1/kv/default/k";
const PAST: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
const FUTURE: &str = "Fri, 01 Jan 2100 00:00:00 GMT";

type Headers = &'static [(&'static str, &'static str)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preconditions_on_a_key_are_evaluated_in_order() {
    let cluster = one().await;
    // The headers, with V for the current version, and the status of a read and of a write.
    let cases: &[(Headers, u16, u16)] = &[
        (&[("If-Match", r#""1", "V""#)], 200, 200),
        (&[("If-Match", r#""1""#), ("If-Match", r#""a,b", "V","#)], 200, 200),
        (&[("If-Match", r#""1", "2""#)], 412, 412),
        (&[("If-Match", r#"W/"V""#)], 412, 412),
        (&[("If-Match", r#""other""#)], 412, 412),
        (&[("If-Match", "")], 412, 412),
        (&[("If-None-Match", r#""1", W/"V""#)], 304, 412),
        (&[("If-None-Match", r#""1""#)], 200, 200),
        (&[("If-None-Match", "*")], 304, 412),
        (&[("If-Match", r#""V""#), ("If-None-Match", "*")], 304, 412),
        (&[("If-Match", r#""1""#), ("If-None-Match", "*")], 412, 412),
        (&[("If-Match", "*"), ("If-None-Match", r#""1""#)], 200, 200),
        (&[("If-Unmodified-Since", PAST)], 412, 412),
        (&[("If-Unmodified-Since", "Sun Nov  6 08:49:37 1994")], 412, 412),
        (&[("If-Unmodified-Since", FUTURE)], 200, 200),
        (&[("If-Unmodified-Since", "yesterday")], 200, 400),
        (&[("If-Unmodified-Since", PAST), ("If-Match", r#""V""#)], 200, 200),
        (&[("If-Modified-Since", PAST)], 200, 200),
        (&[("If-Modified-Since", FUTURE)], 304, 200),
        (&[("If-Modified-Since", FUTURE), ("If-None-Match", r#""1""#)], 200, 200),
    ];
    for (headers, read, write) in cases {
        for (method, status) in [("GET", read), ("HEAD", read), ("PUT", write), ("DELETE", write)] {
            let before = put(&cluster, KEY, b"old").await;
            let version = before.is(200).header("etag").trim_matches('"');
            let mut request = ask(&cluster, 0, method, KEY);
            for (name, value) in *headers {
                request = request.header(name, &value.replace('V', version));
            }
            let answer = request.send().await;
            assert_eq!(answer.status, *status, "{method} {headers:?}: {answer:?}");
            let changed = get(&cluster, KEY).await.header("etag") != before.header("etag");
            let is_write = matches!(method, "PUT" | "DELETE");
            assert_eq!(changed, is_write && *status == 200, "{method} {headers:?}");
            if changed && method == "DELETE" {
                assert_eq!(answer.json()["existed"], true, "{headers:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preconditions_on_a_missing_key_or_in_an_eventual_namespace() {
    let cluster = Cluster::start(1, &["--namespace-mode", "cart=eventual"]).await;
    put(&cluster, "/v1/kv/cart/k", b"v").await.is(200);
    for (method, path, name, value, status) in [
        ("GET", KEY, "If-Match", "*", 404),
        ("PUT", KEY, "If-Unmodified-Since", FUTURE, 412),
        ("DELETE", KEY, "If-None-Match", "*", 200),
        ("PUT", "/v1/kv/new/k", "If-None-Match", "\"1\"", 200),
        ("GET", "/v1/kv/cart/k", "If-Modified-Since", FUTURE, 200),
        ("PUT", "/v1/kv/cart/k", "If-Unmodified-Since", FUTURE, 409),
        ("PUT", "/v1/kv/cart/k", "If-Match", "\"1\", \"2\"", 409),
    ] {
        let answer = ask(&cluster, 0, method, path).header(name, value).send().await;
        assert_eq!(answer.status, status, "{method} {path} {name}: {answer:?}");
    }
    let retryable = ask(&cluster, 0, "PUT", KEY).header("FlareDB-Request-Id", "id");
    let several = retryable.header("If-Match", "\"1\", \"2\"");
    several.send().await.invalid("If-Match");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_other_route_evaluates_preconditions() {
    let cluster = one().await;
    put(&cluster, "/v1/kv/mine/k", b"v").await.is(200);
    let document = get(&cluster, "/openapi.json").await.json();
    let mut routes: Vec<(String, String)> = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            assert!(operation["responses"]["412"].is_object(), "{method} {path}");
            if !path.contains("{key}") {
                // Without a timeout, a watch would never end.
                let path = path.replace("watch/{ns}", "watch/{ns}?timeout_ms=1");
                routes.push((method.to_uppercase(), path));
            }
        }
    }
    let undocumented = ["/livez", "/readyz", "/metrics", "/docs", "/openapi.json"];
    routes.extend(undocumented.map(|path| ("GET".to_owned(), path.to_owned())));
    for (method, path) in routes {
        let status = async |namespace: &str, name: &str, value: &str| {
            let request = ask(&cluster, 0, &method, &path.replace("{ns}", namespace));
            request.header(name, value).send().await.status
        };
        let route = format!("{method} {path}");
        assert_eq!(status("mine", "If-Match", "\"1\"").await, 412, "{route}");
        if path.contains("{ns}") {
            assert_eq!(status("typo", "If-Match", "\"1\"").await, 404, "{route}");
        }
        if method == "GET" {
            assert_eq!(status("mine", "If-None-Match", "*").await, 304, "{route}");
            assert_eq!(status("mine", "If-None-Match", "\"1\"").await, 200, "{route}");
        } else {
            assert_eq!(status("mine", "If-None-Match", "*").await, 412, "{route}");
            assert_eq!(status("mine", "If-Unmodified-Since", PAST).await, 400, "{route}");
        }
    }
    let wrong_method = ask(&cluster, 0, "DELETE", "/v1/cluster").header("If-Match", "\"1\"");
    assert_eq!(wrong_method.send().await.is(405).header("allow"), "GET,HEAD");
    let delete = ask(&cluster, 0, "DELETE", "/v1/namespaces/mine");
    delete.header("If-Match", "*").send().await.is(204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_without_a_body_states_no_wrong_length() {
    let cluster = one().await;
    let written = put(&cluster, KEY, b"value").await;
    for method in ["GET", "HEAD"] {
        for (path, etag) in [(KEY, written.header("etag")), ("/v1/cluster", "")] {
            let request = ask(&cluster, 0, method, path).header("If-None-Match", "*");
            let answer = request.send_raw().await;
            assert_eq!(answer.is(304).header("etag"), etag);
            assert!(answer.bytes.is_empty(), "{answer:?}");
            for name in ["content-length", "transfer-encoding", "content-type"] {
                assert_eq!(answer.header(name), "", "{method} {path}");
            }
        }
    }
    let listing = ask(&cluster, 0, "HEAD", "/v1/kv/default").send_raw().await;
    assert_eq!(listing.is(200).header("content-length"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_or_encoded_body_is_rejected() {
    let cluster = one().await;
    put(&cluster, KEY, b"0123456789").await.is(200);
    for (method, path) in [("PUT", KEY), ("PATCH", "/v1/namespaces/default")] {
        let with = |name, value| {
            ask(&cluster, 0, method, path).json(r#"{"policies":{}}"#).header(name, value)
        };
        let partial = with("Content-Range", "bytes 2-16/20").send().await;
        assert_eq!(partial.invalid("Content-Range")["outcome"], "not_applied");
        for coding in ["gzip", "identity, BR"] {
            let encoded = with("Content-Encoding", coding).send().await;
            encoded.refused(415, "UNSUPPORTED_MEDIA_TYPE");
            assert_eq!(encoded.header("accept-encoding"), "identity");
        }
    }
    let compressed = format!(
        "PUT {KEY} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"
    );
    raw(cluster.http_addr(0), compressed.as_bytes()).await.refused(501, "UNIMPLEMENTED");
    assert_eq!(get(&cluster, KEY).await.text(), "0123456789");
    let plain = ask(&cluster, 0, "PUT", KEY).header("Content-Encoding", "Identity");
    plain.send().await.is(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn words_and_quantities_are_accepted_as_people_type_them() {
    let cluster = one().await;
    let body = r#"{"name":"n","mode":"Eventual","policies":{"durability":"RELAXED","ttl_ms":"1h30m","conflict_log_bytes":"1GB"}}"#;
    let create = |body| ask(&cluster, 0, "POST", "/v1/namespaces").json(body);
    let made = create(body).send().await.is(201).json();
    assert_eq!(made["mode"], "eventual");
    assert_eq!(made["policies"]["durability"], "relaxed");
    assert_eq!(made["policies"]["ttl_ms"], "5400000");
    assert_eq!(made["policies"]["conflict_log_bytes"], "1000000000");
    create(r#"{"name":"m","policies":{"ttl_ms":"1M"}}"#).send().await.invalid("body");

    put(&cluster, &format!("{KEY}?ttl_ms=1.5h"), b"v").await.is(200);
    assert_ne!(get(&cluster, KEY).await.header("flaredb-expires-at-ms"), "");
    let listing = get(&cluster, "/v1/kv/default?keys_only=True&consistency=Stale").await;
    assert!(listing.is(200).json()["entries"][0].get("value").is_none());
}
