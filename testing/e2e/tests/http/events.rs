//! Server-sent events: watches, and the progress of a switch.

use crate::http::one;
use crate::http::web::{Answer, ask, get, put};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// The values of one field, from all events.
fn fields<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let value = |line: &'a str| line.strip_prefix(name)?.strip_prefix(": ");
    text.lines().filter_map(value).collect()
}

fn data(text: &str) -> Vec<Value> {
    let data = fields(text, "data").into_iter();
    data.map(|it| serde_json::from_str(it).unwrap()).collect()
}

/// Each change as its type, key and value.
fn changes(answer: &Answer) -> Value {
    let data = data(&answer.is(200).body);
    let events = data.iter().flat_map(|it| it["events"].as_array().unwrap());
    let change = |it: &Value| {
        let either = |name: &str| it.get(name).or(it.get(format!("{name}_base64"))).cloned();
        json!([it["type"], either("key"), either("value")])
    };
    events.map(change).collect()
}

fn last_id(answer: &Answer) -> String {
    fields(&answer.body, "id").pop().unwrap().to_owned()
}

/// Resumes a watch until it returns exactly these changes, and returns its last id.
async fn resume(cluster: &Cluster, store: usize, path: &str, id: &str, expected: Value) -> String {
    eventually(START, "the changes arrive", async || {
        let request = ask(cluster, store, "GET", path).header("Last-Event-ID", id);
        let answer = request.send().await;
        ensure(answer.status == 200 && changes(&answer) == expected, &answer.body)?;
        Ok(last_id(&answer))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_on_another_store_after_its_last_event() {
    let cluster = Cluster::start(3, &["--namespace-mode", "cart=eventual"]).await;
    for namespace in ["default", "cart"] {
        let key = |key: &str| format!("/v1/kv/{namespace}/{key}");
        put(&cluster, &key("k0"), b"before").await.is(200);
        let path = format!("/v1/watch/{namespace}?prefix=k&timeout_ms=100");
        let start = get(&cluster, &path).await;
        assert_eq!(start.header("content-type"), "text/event-stream");
        assert_eq!(changes(&start), json!([]));

        put(&cluster, &key("k1"), b"a\n\ndata: b").await.is(200);
        put(&cluster, &key("other"), b"x").await.is(200);
        put(&cluster, &key("k%FF"), &[0xFE]).await.is(200);
        let puts = json!([["put", "k1", "a\n\ndata: b"], ["put", "a/8=", "/g=="]]);
        let id = resume(&cluster, 1, &path, &last_id(&start), puts).await;

        ask(&cluster, 0, "DELETE", &key("k1")).send().await.is(200);
        // A browser repeats the original query when it reconnects.
        let path = format!("{path}&from_revision=1");
        resume(&cluster, 2, &path, &id, json!([["delete", "k1", null]])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_starts_at_a_revision_or_after_a_listing_and_rejects_bad_input() {
    let cluster = one().await;
    let first = put(&cluster, "/v1/kv/default/k", b"1").await;
    let listing = get(&cluster, "/v1/kv/default").await.json();
    put(&cluster, "/v1/kv/default/k", b"2").await.is(200);
    put(&cluster, "/v1/kv/default/k2", b"3").await.is(200);

    let path = "/v1/watch/default?key=k&timeout_ms=100";
    let from = format!("{path}&from_revision={}", first.header("flaredb-revision"));
    resume(&cluster, 0, &from, "", json!([["put", "k", "1"], ["put", "k", "2"]])).await;
    let session = listing["receipt"]["session"].as_str().unwrap().replace('+', "%2B");
    let after = format!("{path}&session={session}");
    resume(&cluster, 0, &after, "", json!([["put", "k", "2"]])).await;

    let request = ask(&cluster, 0, "GET", path).header("Last-Event-ID", "not base64");
    request.send().await.invalid("Last-Event-ID");
    get(&cluster, &format!("{path}&prefix=k")).await.refused(400, "INVALID_ARGUMENT");
    get(&cluster, &format!("{path}&revision=1")).await.invalid("revision");
    get(&cluster, "/v1/watch/missing").await.is(404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlives_the_request_timeout_and_ends_with_a_problem_event() {
    let args = ["--namespace-mode", "cart=eventual", "--request-timeout", "1500ms"];
    let cluster = Cluster::start(1, &args).await;
    let mut stream = BufReader::new(TcpStream::connect(cluster.http_addr(0)).await.unwrap());
    let request = b"GET /v1/watch/cart HTTP/1.0\r\n\r\n";
    stream.write_all(request).await.unwrap();
    // The second event is a progress notification, after 2 s.
    let mut text = String::new();
    while fields(&text, "data").len() < 2 {
        assert_ne!(stream.read_line(&mut text).await.unwrap(), 0, "{text}");
    }

    let request = ask(&cluster, 0, "PUT", "/v1/namespaces/cart/mode?wait=true");
    let switch = request.json(r#"{"mode":"strong"}"#).send().await;
    let last = data(&switch.is(202).body).pop().unwrap();
    assert_eq!([&last["step"], &last["mode"]], ["done", "strong"]);

    stream.read_to_string(&mut text).await.unwrap();
    assert_eq!(fields(&text, "event"), ["problem"]);
    assert_eq!(data(&text).pop().unwrap()["reason"], "MODE_CHANGED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_source_gets_a_transient_error_as_an_event_that_keeps_its_position() {
    let mut cluster = Cluster::start(2, &[]).await;
    let path = "/v1/watch/default?timeout_ms=1";
    let id = last_id(get(&cluster, path).await.is(200));
    let watch = async |cluster: &Cluster, path, accept| {
        let request = ask(cluster, 0, "GET", path).header("Accept", accept);
        request.header("Last-Event-ID", &id).send().await
    };
    let only_events = "text/event-stream";
    let missing = watch(&cluster, "/v1/watch/missing", only_events).await;
    missing.refused(404, "NAMESPACE_NOT_FOUND");

    cluster.kill(1);
    eventually(START, "the quorum is lost", async || {
        let answer = watch(&cluster, path, "text/event-stream, application/problem+json").await;
        ensure(answer.status == 503, &answer.body)
    })
    .await;
    let answer = watch(&cluster, path, only_events).await;
    assert_eq!(answer.is(200).header("content-type"), only_events);
    assert_eq!(fields(&answer.body, "event"), ["problem"]);
    assert_eq!(fields(&answer.body, "retry"), ["1000"]);
    assert_eq!(data(&answer.body)[0]["reason"], "NO_QUORUM");
    assert_eq!(last_id(&answer), id);
}
