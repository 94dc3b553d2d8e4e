//! Archives to a mock S3 service that leaves an upload without a reply, ends its listings early, and holds a foreign key.

use super::archive::shell_of;
use crate::cli::real_stores::{TIMEOUT, start};
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use rdb_testkit::wait::{ensure, eventually};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// No listing has more keys, nor a token for the rest.
const PAGE_KEYS: usize = 2;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// The next upload gets no reply.
    hangs: bool,
    uploads: usize,
    ignores_start_after: bool,
}

type Shared = Arc<Mutex<Bucket>>;

fn list(bucket: &Bucket, query: &BTreeMap<String, String>) -> String {
    let after =
        query.get("start-after").filter(|_| !bucket.ignores_start_after).map_or("", String::as_str);
    let limit = query.get("max-keys").map_or(PAGE_KEYS, |it| PAGE_KEYS.min(it.parse().unwrap()));
    let mut keys = bucket
        .objects
        .iter()
        .filter(|(key, _)| key.starts_with(&query["prefix"]) && key.as_str() > after);
    let entry = |(key, bytes): (&String, &Bytes)| {
        let size = bytes.len();
        format!(
            "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        )
    };
    let page = String::from_iter(keys.by_ref().take(limit).map(entry));
    format!(
        "<ListBucketResult><IsTruncated>{}</IsTruncated>{page}</ListBucketResult>",
        keys.next().is_some()
    )
}

async fn serve(
    State(bucket): State<Shared>,
    Query(query): Query<BTreeMap<String, String>>,
    (method, uri, headers): (Method, Uri, HeaderMap),
    body: Bytes,
) -> Response {
    if method == Method::PUT && std::mem::take(&mut bucket.lock().unwrap().hangs) {
        return std::future::pending().await;
    }
    let (key, mut bucket) = (uri.path().trim_start_matches("/backups/"), bucket.lock().unwrap());
    if query.contains_key("list-type") {
        return list(&bucket, &query).into_response();
    } else if method == Method::PUT {
        bucket.uploads += 1;
        bucket.objects.insert(key.to_owned(), body);
        return [("etag", "1")].into_response();
    }
    let Some(object) = bucket.objects.get(key) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let Some(range) = headers.get("range") else { return object.clone().into_response() };
    let end: usize = range.to_str().unwrap().trim_start_matches("bytes=0-").parse().unwrap();
    let part = object.slice(..object.len().min(end + 1));
    let range = format!("bytes 0-{}/{}", part.len() - 1, object.len());
    (StatusCode::PARTIAL_CONTENT, [("content-range", range)], part).into_response()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_latest_point_is_stored_at_once_after_a_silence_and_is_found() {
    let (cluster, bucket) = (start(1, &[]).await, Shared::default());
    bucket.lock().unwrap().objects.insert("prod/0//foreign".to_owned(), Bytes::new());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let shell = shell_of(&cluster, listener.local_addr().unwrap());
    let service = axum::Router::new().fallback(serve).with_state(bucket.clone());
    tokio::spawn(axum::serve(listener, service).into_future());
    let _follower = shell.follow("");
    shell.settle().await;
    shell.settle().await;

    bucket.lock().unwrap().hangs = true;
    let mut before = None;
    let has_resumed = async || {
        shell.expect("put k during", 0, "").await;
        let bucket = bucket.lock().unwrap();
        ensure(!bucket.hangs && bucket.uploads > *before.get_or_insert(bucket.uploads), "no upload")
    };
    eventually(TIMEOUT, "the follower gives up on the upload", has_resumed).await.unwrap();
    shell.expect("put k last", 0, "").await;
    let is_stored = async || {
        shell
            .expect("backup restore ARCHIVE --at latest -n default --as copy --replace", 0, "")
            .await;
        let value = shell.expect("get k -n copy", 0, "").await;
        ensure(value == "last", value)
    };
    eventually(TIMEOUT, "the last write is stored", is_stored).await.unwrap();
    let uploads = bucket.lock().unwrap().uploads - before.unwrap();
    assert!(uploads < 20, "{uploads} points had queued up during the silence");

    bucket.lock().unwrap().objects.remove("prod/0//foreign");
    bucket.lock().unwrap().ignores_start_after = true;
    shell.expect("backup verify ARCHIVE --at latest", 1, "ends its listing early").await;
}
