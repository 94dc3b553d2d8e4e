//! Invalid input must get a clear error (code, reason and field), and the store must keep serving.
//! The limits are specified in `contracts/grpc.md`.

mod arguments;
mod connections;
mod messages;
mod ports;
mod unknown_namespaces;

use rdb_e2e::calls::{CallError, Plain, refused, text};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use rdb_proto::kv;
use tonic::Code;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

async fn one() -> (Cluster, Plain) {
    let cluster = Cluster::start(1, &["--max-value", "1MiB", "--max-request", "4MiB"]).await;
    let store = Plain::on(&cluster, 0).await;
    (cluster, store)
}

/// Asserts that the store is still ready, and serves writes and reads.
async fn assert_serves(cluster: &Cluster, after: &str) {
    let store = Plain::on(cluster, 0).await;
    store.put("alive", after).await.unwrap_or_else(|status| panic!("after {after}: {status:?}"));
    assert_eq!(text(&store.get("alive").await.unwrap()).as_deref(), Some(after));
    assert_eq!(
        http::get(cluster.http_addr(0), "/readyz").await.unwrap().status,
        200,
        "after {after}"
    );
    assert!(!cluster.log(0).contains("panicked"), "after {after}");
}

/// Asserts an `INVALID_ARGUMENT` error with this field and outcome.
#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(
    answer: Result<T, tonic::Status>,
    field: &str,
    outcome: &str,
) -> CallError {
    let rejection = refused(answer);
    rejection.is(Code::InvalidArgument, "INVALID_ARGUMENT").field(field).outcome(outcome);
    assert_eq!(rejection.retry_after, None, "repeating it cannot help: {rejection:?}");
    rejection
}

fn put_request() -> kv::PutRequest {
    kv::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }
}
