//! Key listings: pagination, order, binary data and streaming.

use crate::http::one;
use crate::http::web::{ask, get, put};
use rdb_e2e::cluster::Cluster;
use serde_json::Value;

async fn fill(cluster: &Cluster, keys: &[&str]) {
    for key in keys {
        let path = format!("/v1/kv/default/{key}");
        put(cluster, &path, key.as_bytes()).await.is(200);
    }
}

fn keys(listing: &Value) -> Vec<&str> {
    let entries = listing["entries"].as_array().unwrap().iter();
    entries.map(|entry| entry["key"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_is_paginated_through_next() {
    let cluster = one().await;
    fill(&cluster, &["a", "p%2F1", "p%2F2", "p%2F3", "p%2F4", "p%2F5", "q"]).await;
    for (turn, expected) in [
        ("", ["p/1", "p/2", "p/3", "p/4", "p/5"]),
        ("&reverse=true", ["p/5", "p/4", "p/3", "p/2", "p/1"]),
    ] {
        let mut next = Some(format!("/v1/kv/default?prefix=p/&limit=2{turn}"));
        let (mut found, mut pages) = (Vec::new(), 0);
        while let Some(path) = next {
            let answer = get(&cluster, &path).await;
            let listing = answer.is(200).json();
            found.extend(keys(&listing).into_iter().map(str::to_owned));
            next = listing["next"].as_str().map(str::to_owned);
            pages += 1;
        }
        assert_eq!((found, pages), (expected.map(str::to_owned).to_vec(), 3));
    }
    let range = get(&cluster, "/v1/kv/default?start=p/2&end=p/4").await.json();
    assert_eq!(keys(&range), ["p/2", "p/3"]);
    // The limit equals the number of keys, so there is no next page.
    let all = get(&cluster, "/v1/kv/default?limit=7").await.json();
    assert_eq!((keys(&all).len(), &all["next"]), (7, &Value::Null));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_listing_has_a_receipt_and_an_unknown_namespace_is_404() {
    let cluster = one().await;
    let empty = get(&cluster, "/v1/kv/default?prefix=none").await;
    let listing = empty.is(200).json();
    assert_eq!(listing["entries"], Value::Array(Vec::new()));
    assert_eq!(listing["next"], Value::Null);
    assert_eq!(listing["receipt"]["mode"], "strong");
    get(&cluster, "/v1/kv/nowhere").await.refused(404, "NAMESPACE_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_is_text_and_other_bytes_are_base64_and_numbers_are_strings() {
    let cluster = one().await;
    put(&cluster, "/v1/kv/default/%FFkey", b"\x00\xFF").await.is(200);
    put(&cluster, "/v1/kv/default/k%22%0A?ttl_ms=60000", "grüße\"\n".as_bytes()).await.is(200);
    let listing = get(&cluster, "/v1/kv/default").await.json();
    let text = &listing["entries"][0];
    assert_eq!((&text["key"], &text["value"]), (&"k\"\n".into(), &"grüße\"\n".into()));
    assert!(text["expires_at_ms"].as_str().unwrap().parse::<u64>().unwrap() > 0);
    let bytes = &listing["entries"][1];
    assert_eq!(
        (&bytes["key_base64"], &bytes["value_base64"]),
        (&"/2tleQ==".into(), &"AP8=".into())
    );
    assert!(bytes.get("key").is_none() && bytes.get("value").is_none());
    for number in ["version", "revision", "create_revision", "expires_at_ms"] {
        assert!(bytes[number].is_string(), "{number} in {bytes}");
    }
    let only = get(&cluster, "/v1/kv/default?keys_only=true").await.json();
    assert!(only["entries"][0].get("value").is_none());
    // The `next` URL also works after a key that is not UTF-8.
    let first = get(&cluster, "/v1/kv/default?limit=1&reverse=true").await.json();
    let rest = get(&cluster, first["next"].as_str().unwrap()).await.json();
    assert_eq!(keys(&rest), ["k\"\n"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_of_many_megabytes_is_streamed_and_whole() {
    let cluster = one().await;
    let value = vec![b'x'; 512 << 10];
    for number in 0..24 {
        put(&cluster, &format!("/v1/kv/default/{number:02}"), &value).await.is(200);
    }
    let answer = get(&cluster, "/v1/kv/default?limit=1000000").await;
    assert_eq!(answer.header("transfer-encoding"), "chunked");
    let listing = answer.is(200).json();
    assert_eq!(keys(&listing).len(), 24);
    assert_eq!(listing["next"], Value::Null);
    let lengths = listing["entries"].as_array().unwrap().iter();
    let total: usize = lengths.map(|entry| entry["value"].as_str().unwrap().len()).sum();
    assert_eq!(total, 24 * value.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_continues_after_a_key_of_maximum_length() {
    let cluster = one().await;
    let longest = "k".repeat(4096);
    fill(&cluster, &[&longest, "z"]).await;
    let first = get(&cluster, "/v1/kv/default?limit=1").await.json();
    assert_eq!(keys(&first), [&longest]);
    let rest = get(&cluster, first["next"].as_str().unwrap()).await.json();
    assert_eq!(keys(&rest), ["z"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_lists_its_keys_and_subfolders_in_pages() {
    let cluster = one().await;
    let all = ["a", "a/", "a/1", "a/b:1", "a/b:2", "a/c/1", "a0", "gone/1", "u:1/x", "%FF:1"];
    fill(&cluster, &all).await;
    ask(&cluster, 0, "DELETE", "/v1/kv/default/gone/1").send().await.is(200);
    for (query, expected) in [
        ("", &["[a/] a", "[u:] a0", "[/zo=]"][..]),
        ("&prefix=a/", &["a/ a/1", "[a/b:] [a/c/]"]),
        ("&prefix=a/b&separators=/", &["a/b:1 a/b:2"]),
        ("&prefix=u&separators=/&consistency=stale", &["[u:1/]"]),
        ("&prefix=a/&after=0", &["a/ a/1", "[a/b:] [a/c/]"]),
        ("&prefix=a/&after=b", &[""]),
    ] {
        let (mut next, mut pages) = (Some(format!("/v1/folders/default?limit=2{query}")), vec![]);
        while let Some(path) = next {
            let page = get(&cluster, &path).await.is(200).json();
            let folders = page["folders"].as_array().unwrap().iter().map(|folder| {
                let prefix = folder.get("prefix").unwrap_or(&folder["prefix_base64"]);
                format!("[{}]", prefix.as_str().unwrap())
            });
            let names = folders.chain(keys(&page).into_iter().map(str::to_owned));
            pages.push(Vec::from_iter(names).join(" "));
            next = page["next"].as_str().map(str::to_owned);
        }
        assert_eq!(pages, expected, "{query}");
    }
    get(&cluster, "/v1/folders/default?separators=%FF").await.invalid("separators");
    get(&cluster, "/v1/folders/default?limit=1001").await.invalid("limit");
    get(&cluster, "/v1/folders/nowhere").await.refused(404, "NAMESPACE_NOT_FOUND");
}
