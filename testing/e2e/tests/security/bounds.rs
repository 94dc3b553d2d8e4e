//! The bounds of shards are keys, so only a caller who may read them sees them.

use super::{Secure, put};
use rdb_client::{Client, ReadOptions, Receipt, ScanOptions, TxnOp, TxnRequest};
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_proto::admin::ClusterStatusRequest;
use rdb_proto::admin::admin_client::AdminClient;
use rdb_proto::placement::ListRegionsRequest;
use rdb_testkit::security::{ROOT_TOKEN, channel};
use rdb_testkit::wait::ensure;
use serde_json::{Value, json};

/// Not in key order, so that the order of the regions' ids differs from it.
const BOUNDS: [&str; 4] = ["z-secret", "a-secret", "own/m", "b-secret"];

async fn split(root: &Client, key: &'static str) {
    eventually(START, "the split finishes", async || {
        let split = root.split_namespace("shop", key).await.map_err(|it| it.to_string())?;
        ensure(split.is_finished, format!("{split:?}"))
    })
    .await;
}

async fn sharded() -> Secure {
    let secure = Secure::with_auth(1, &[]).await;
    let root = secure.root();
    root.enable_placement(Default::default()).await.unwrap();
    root.shard_namespace("shop", false).await.unwrap();
    for key in BOUNDS {
        split(&root, key).await;
    }
    secure
}

fn bounds_in(text: &str) -> Vec<&str> {
    BOUNDS.into_iter().filter(|bound| text.contains(bound)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitoring_shows_only_the_bounds_that_the_caller_may_read() {
    let secure = sharded().await;
    let partial = secure.token("partial", "monitor read:shop/own/").await;
    for (secret, visible) in [
        (ROOT_TOKEN, &BOUNDS[..]),
        (&secure.token("reader", "monitor read:shop").await, &BOUNDS),
        (&secure.token("monitor", "monitor read:cart").await, &[]),
        (&partial, &["own/m"]),
    ] {
        let (client, bearer) =
            (secure.with_token(0, secret), format!("Authorization: Bearer {secret}"));
        for text in [
            format!("{:?}", client.list_regions(ListRegionsRequest::default()).await.unwrap()),
            format!("{:?}", client.cluster_status().await.unwrap()),
            secure.curl(0, "/v1/regions", &["-H", &bearer]).await.body,
        ] {
            assert_eq!(bounds_in(&text), visible, "{text}");
        }
        for path in ["/v1/cluster", "/v1/status", "/v1/events", "/v1/namespaces", "/metrics"] {
            let response = secure.curl(0, path, &["-H", &bearer]).await;
            assert_eq!((response.status, bounds_in(&response.body)), (200, vec![]), "{path}");
        }
    }

    let bearer = format!("Authorization: Bearer {partial}");
    let listed = secure.curl(0, "/v1/regions?namespace=shop", &["-H", &bearer]).await;
    let listed: Value = serde_json::from_str(&listed.body).unwrap();
    let ranges = listed["regions"].as_array().unwrap().iter().map(|it| it["range"].clone());
    let expected = [
        json!({ "position": 0, "start": "", "end_hidden": true }),
        json!({ "position": 4, "start_hidden": true, "end": "" }),
        json!({ "position": 1, "start_hidden": true, "end_hidden": true }),
        json!({ "position": 3, "start": "own/m", "end_hidden": true }),
        json!({ "position": 2, "start_hidden": true, "end": "own/m" }),
    ];
    assert_eq!(Vec::from_iter(ranges), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_lead_only_to_the_keys_of_the_caller() {
    let secure = sharded().await;
    let mut admin = AdminClient::new(channel(secure.cluster.addr(0), secure.ca.files()).unwrap());
    for (name, grant, visible, shards) in [
        ("reader", "read:shop", &BOUNDS[..], 4),
        ("other", "read:cart", &[], 0),
        ("monitor", "monitor", &[], 0),
        ("partial", "read:shop/own/", &["own/m"], 2),
    ] {
        let mut request = tonic::Request::new(ClusterStatusRequest { routing_only: true });
        let bearer = format!("Bearer {}", secure.token(name, grant).await);
        request.metadata_mut().insert("authorization", bearer.parse().unwrap());
        let routes = admin.cluster_status(request).await.unwrap().into_inner();
        assert_eq!(bounds_in(&format!("{routes:?}")), visible, "{name}");
        assert_eq!(routes.shards.len(), shards, "{name}");
    }
}

/// The receipt of each kind of request for a key.
async fn receipts(client: &Client, key: &'static str) -> [Option<Receipt>; 8] {
    let txn = async |op| client.txn("shop", TxnRequest::of([op]), Default::default()).await;
    let scan = ScanOptions::default().with_prefix(key);
    let export = async || client.export("shop", key, ReadOptions::default()).await?.next().await;
    [
        client.put("shop", key, "1", Default::default()).await.unwrap().receipt,
        client.get("shop", key, ReadOptions::default()).await.unwrap().receipt,
        txn(TxnOp::get(key)).await.unwrap().receipt,
        txn(TxnOp::increment(key, 1)).await.unwrap().receipt,
        client.scanner("shop", scan).next().await.unwrap().unwrap().receipt,
        export().await.unwrap().unwrap().receipt,
        client.delete("shop", key, Default::default()).await.unwrap().receipt,
        client.read_collection("shop", key, Default::default()).await.unwrap().receipt,
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_has_a_substitute_that_sorts_like_the_bound() {
    let secure = sharded().await;
    let secret = secure.token("app", "write:shop/own/ write:shop/app/").await;
    let session = secure.with_token(0, &secret).session();
    let start_of = async |key| {
        let mut starts = receipts(&session, key).await.map(|it| it?.shard_start).to_vec();
        starts.dedup();
        assert!(starts.len() == 1 && !format!("{starts:?}").contains("secret"), "{starts:?}");
        starts.remove(0).unwrap()
    };
    let (app, parent) = (start_of("app/a").await, start_of("own/a").await);
    assert_eq!(start_of("own/x").await, "own/m");

    put(&session, "shop", "own/kept").await.unwrap();
    split(&secure.root(), "c-secret").await;
    let child = start_of("own/a").await;
    let keys = ["".into(), app, "app/".into(), "app0".into(), parent, child, "own/".into()];
    assert!(keys.is_sorted_by(|one, next| one < next), "{keys:?}");
    assert!(session.get("shop", "own/kept", ReadOptions::stale()).await.unwrap().found);
}
