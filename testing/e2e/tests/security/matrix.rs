//! Every RPC and route against every kind of caller. The endpoints come from the descriptors and the OpenAPI document,
//! so a new one fails here until it has a row.

use super::*;
use http_body_util::{BodyExt, Full};
use prost::Message;
use rdb_proto::migrations;
use rdb_proto::{admin, auth, backup, kv, raft, scrub};
use rdb_testkit::security::channel;
use std::collections::{BTreeMap, BTreeSet};
use tonic::transport::Channel;
use tower::ServiceExt;

/// Tokens by name. Requests use the key `k1` of `shop`, or the missing namespace `gone`.
const TOKENS: [(&str, &str); 10] = [
    ("read", "read:shop read:gone"),
    ("write", "write:shop write:gone"),
    ("admin", "admin:shop admin:gone"),
    ("prefix", "admin:shop/k admin:gone/k"),
    ("other-prefix", "admin:shop/k2 admin:gone/k2"),
    ("other-namespace", "admin:sho admin:shop2"),
    ("read-all", "read:*"),
    ("admin-all", "admin:*"),
    ("monitor", "monitor"),
    ("operator", "root"),
];

// The callers that are allowed. Any other token gets PERMISSION_DENIED, and any other caller UNAUTHENTICATED.
const ANYONE: &str = "*";
const ANY_TOKEN: &str =
    "read write admin prefix other-prefix other-namespace read-all admin-all monitor operator";
const VISIBLE: &str = "read write admin prefix other-prefix read-all admin-all monitor operator";
const ANY_GRANT: &str = "read write admin prefix other-prefix read-all admin-all operator";
const READ_KEY: &str = "read write admin prefix read-all admin-all operator";
const READ_ALL: &str = "read write admin read-all admin-all operator";
const WRITE_KEY: &str = "write admin prefix admin-all operator";
const WRITE_ALL: &str = "write admin admin-all operator";
const ADMIN: &str = "admin admin-all operator";
const ADMIN_ALL: &str = "admin-all operator";
const MONITOR: &str = "monitor operator";
const ROOT: &str = "operator";
/// Everyone else gets PERMISSION_DENIED.
const STORE: &str = "store-certificate";

struct Caller {
    name: &'static str,
    secret: Option<String>,
    files: Files,
}

impl Caller {
    fn expects(&self, allowed: &str) -> Code {
        match allowed {
            _ if allowed == ANYONE || allowed.split(' ').any(|name| name == self.name) => Code::Ok,
            _ if allowed == STORE || TOKENS.iter().any(|(name, _)| *name == self.name) => {
                Code::PermissionDenied
            }
            _ => Code::Unauthenticated,
        }
    }
}

async fn callers(secure: &Secure) -> Vec<Caller> {
    let root = secure.root();
    let expired = CreateTokenRequest { ttl_ms: 1, ..new_token("expired", "root") };
    let mut secrets = vec![
        ("none", None),
        ("unknown", Some("x".repeat(40))),
        ("expired", Some(root.create_token(expired).await.unwrap().secret)),
        ("revoked", Some(secure.token("revoked", "root").await)),
    ];
    root.revoke_token("revoked").await.unwrap();
    for (name, grants) in TOKENS {
        secrets.push((name, Some(secure.token(name, grants).await)));
    }
    let callers =
        secrets.into_iter().map(|(name, secret)| Caller { name, secret, files: secure.ca.files() });
    // The token `operator` has not opted in to login by certificate.
    let certificates = [
        (STORE, Identity::Store(9)),
        ("client-certificate", Identity::Client("operator".to_owned())),
    ];
    let certificates = certificates.map(|(name, identity)| Caller {
        name,
        secret: None,
        files: secure.certificate(identity),
    });
    callers.chain(certificates).collect()
}

macro_rules! message {
    ($kind:path { $($field:ident: $value:expr),* }) => {{
        #[allow(unused_mut, reason = "some messages stay empty")]
        let mut message = <$kind>::default();
        $(message.$field = $value.into();)*
        message.encode_to_vec()
    }};
}

#[rustfmt::skip]
fn rpc_rows() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let member = raft::Member { store_id: 9, ..Default::default() };
    let store = raft::RegisterStore { member: Some(member.clone()), ..Default::default() };
    let names = |names: &[&str]| Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
    vec![
        ("Kv/Get", message!(kv::GetRequest { namespace: "shop", key: "k1" }), READ_KEY),
        ("Kv/Get", message!(kv::GetRequest { key: "k1" }), "read-all admin-all operator"),
        ("Kv/Put", message!(kv::PutRequest { namespace: "shop", key: "k1" }), WRITE_KEY),
        ("Kv/Delete", message!(kv::DeleteRequest { namespace: "shop", key: "k1" }), WRITE_KEY),
        ("Kv/CompareAndSwap", message!(kv::CompareAndSwapRequest { namespace: "shop", key: "k1" }), WRITE_KEY),
        ("Kv/Scan", message!(kv::ScanRequest { namespace: "shop" }), READ_ALL),
        ("Kv/Scan", message!(kv::ScanRequest { namespace: "shop", prefix: "k" }), READ_KEY),
        ("Kv/Scan", message!(kv::ScanRequest { namespace: "shop", start: "k1", end: "l" }), READ_KEY),
        ("Kv/Scan", message!(kv::ScanRequest { namespace: "shop", start: "k1" }), READ_ALL),
        ("Kv/Scan", message!(kv::ScanRequest { namespace: "shop", end: "k1" }), READ_ALL),
        ("Kv/Watch", message!(kv::WatchRequest { namespace: "shop" }), READ_ALL),
        ("Kv/Watch", message!(kv::WatchRequest { namespace: "shop", key: "k1" }), READ_KEY),
        ("Kv/Watch", message!(kv::WatchRequest { namespace: "shop", prefix: "k" }), READ_KEY),
        ("Kv/Batch", vec![], ANY_TOKEN),
        ("Kv/Txn", message!(kv::TxnRequest { namespace: "shop" }), ANY_GRANT),
        ("Kv/Txn", message!(kv::TxnRequest { namespace: "shop", compare: [kv::Compare::exists("k1", true)] }), READ_KEY),
        ("Kv/Txn", message!(kv::TxnRequest { namespace: "shop", compare: [kv::Compare::count("", 0)] }), READ_ALL),
        ("Kv/Txn", message!(kv::TxnRequest { namespace: "shop", success: [kv::TxnOp::get_prefix("", 0)] }), READ_ALL),
        ("Kv/Txn", message!(kv::TxnRequest { namespace: "shop", success: [kv::TxnOp::delete_prefix("k", 0)] }), WRITE_KEY),
        ("Kv/Txn", message!(kv::TxnRequest { namespace: "shop", success: [kv::TxnOp::get("k1")], failure: [kv::TxnOp::increment("1", 1)] }), WRITE_ALL),
        ("RaftService/GetMode", message!(raft::GetModeRequest { namespace: "shop" }), VISIBLE),
        ("RaftService/ListNamespaceModes", vec![], ANY_TOKEN),
        ("RaftService/UpdateNamespaceMode", message!(raft::UpdateNamespaceModeRequest { namespace: "gone" }), ADMIN),
        ("RaftService/CreateNamespace", message!(raft::CreateNamespaceRequest { name: "shop" }), ADMIN),
        ("RaftService/UpdateNamespace", message!(raft::UpdateNamespaceRequest { name: "gone" }), ADMIN),
        ("RaftService/DeleteNamespace", message!(raft::DeleteNamespaceRequest { name: "gone" }), ADMIN),
        ("RaftService/DescribeNamespace", message!(raft::DescribeNamespaceRequest { name: "shop" }), VISIBLE),
        ("RaftService/ListNamespaces", vec![], ANY_TOKEN),
        ("RaftService/ReplicationStatus", message!(raft::ReplicationStatusRequest { namespace: "shop" }), VISIBLE),
        ("RaftService/ListConflicts", message!(raft::ListConflictsRequest { namespace: "shop" }), READ_ALL),
        ("RaftService/ListConflicts", message!(raft::ListConflictsRequest { namespace: "shop", prefix: "k" }), READ_KEY),
        ("RaftService/RestoreConflict", message!(raft::RestoreConflictRequest { namespace: "shop", all: true }), WRITE_ALL),
        ("RaftService/RestoreConflict", message!(raft::RestoreConflictRequest { namespace: "shop", prefix: "k" }), WRITE_KEY),
        ("RaftService/DismissConflicts", message!(raft::DismissConflictsRequest { namespace: "shop", all: true }), WRITE_ALL),
        ("RaftService/DismissConflicts", message!(raft::DismissConflictsRequest { namespace: "shop", prefix: "k" }), WRITE_KEY),
        ("Join/Join", message!(raft::JoinRequest { store: store }), STORE),
        ("Admin/ClusterStatus", vec![], MONITOR),
        ("Admin/ClusterStatus", message!(admin::ClusterStatusRequest { routing_only: true }), ANY_TOKEN),
        ("Admin/TransferLeader", vec![], ROOT),
        ("Admin/Reload", vec![], ROOT),
        ("Admin/SetLogLevel", vec![], ROOT),
        ("Admin/AdvanceClock", vec![], ROOT),
        ("Admin/ListMembers", vec![], MONITOR),
        ("Admin/ListMembers", message!(admin::ListMembersRequest { local: true }), ANY_TOKEN),
        ("Admin/RemoveMember", vec![], ROOT),
        ("Admin/SetMemberRole", vec![], ROOT),
        ("Admin/SetQuota", message!(raft::SetQuota { namespace: "shop" }), ADMIN_ALL),
        ("Placement/EnablePlacement", message!(rdb_proto::placement::EnablePlacementRequest { dry_run: true }), ROOT),
        ("Placement/SetPlacementPaused", vec![], ROOT),
        ("Zones/PreferZones", vec![], ROOT),
        ("Placement/SetReplicas", message!(rdb_proto::placement::SetReplicasRequest { namespace: "gone" }), ADMIN),
        ("Placement/ShardNamespace", message!(rdb_proto::placement::ShardNamespaceRequest { namespace: "gone" }), ADMIN),
        ("Placement/SplitNamespace", message!(rdb_proto::placement::SplitNamespaceRequest { namespace: "gone" }), ADMIN),
        ("Placement/ListRegions", vec![], MONITOR),
        ("Placement/MoveReplica", vec![], ROOT),
        ("Archives/ReportArchive", vec![], ROOT),
        ("Archives/ReportArchive", message!(rdb_proto::archives::ReportArchiveRequest { namespace: "shop" }), READ_ALL),
        ("Archives/ForgetArchive", vec![], ANY_TOKEN),
        ("Backup/Create", vec![], ROOT),
        ("Backup/Create", message!(backup::CreateRequest { namespaces: names(&["shop"]) }), READ_ALL),
        ("Backup/Create", message!(backup::CreateRequest { namespaces: names(&["cart", "shop"]) }), "read-all admin-all operator"),
        ("Archive/TakePoint", vec![], ROOT),
        ("Archive/TakePoint", message!(rdb_proto::archive::PointRequest { last: Some(Default::default()) }), ROOT),
        ("Archive/TakePoint", message!(rdb_proto::archive::PointRequest { namespaces: names(&["shop"]) }), READ_ALL),
        ("Archive/TakePoint", message!(rdb_proto::archive::PointRequest { namespaces: names(&["shop"]), last: Some(Default::default()) }), READ_ALL),
        ("Backup/Confirm", vec![], ROOT),
        ("Backup/Inspect", vec![], ANY_TOKEN),
        ("Backup/Inspect", message!(backup::InspectRequest { namespaces: names(&["shop"]) }), ADMIN_ALL),
        ("Backup/Load", message!(backup::LoadRequest { namespace: "shop" }), ADMIN_ALL),
        ("Collections/Read", message!(rdb_proto::collections::ReadRequest { namespace: "shop", key: "k1" }), READ_KEY),
        ("Collections/Read", message!(rdb_proto::collections::ReadRequest { namespace: "shop", key: "1" }), READ_ALL),
        ("Collections/Export", message!(rdb_proto::collections::ExportRequest { namespace: "shop" }), READ_ALL),
        ("Collections/Export", message!(rdb_proto::collections::ExportRequest { namespace: "shop", prefix: "k" }), READ_KEY),
        ("Collections/Load", message!(rdb_proto::collections::LoadRequest { namespace: "shop", key: "k1" }), WRITE_KEY),
        ("Collections/Load", message!(rdb_proto::collections::LoadRequest { namespace: "shop", key: "1" }), WRITE_ALL),
        ("Functions/ListLibraries", message!(rdb_proto::collections::ListLibrariesRequest { namespace: "shop" }), READ_ALL),
        ("Migrations/ListDatabases", vec![], ANY_TOKEN),
        ("Migrations/SetDatabases", vec![], ROOT),
        ("Migrations/RecordMigration", message!(migrations::RecordMigrationRequest { migration: migration(false) }), WRITE_ALL),
        ("Migrations/RecordMigration", message!(migrations::RecordMigrationRequest { migration: migration(true) }), READ_ALL),
        ("Scrub/Poll", message!(scrub::PollRequest { namespace: "gone" }), ADMIN),
        ("SlowLog/ListSlowRequests", vec![], ANY_TOKEN),
        ("SlowLog/ResetSlowLog", vec![], ROOT),
        ("Diagnostics/GetStoreReport", vec![], MONITOR),
        ("Events/ListEvents", vec![], ANY_TOKEN),
        ("Auth/Status", vec![], ANY_TOKEN),
        ("Auth/Enable", vec![], ROOT),
        ("Auth/CreateToken", vec![], ROOT),
        ("Auth/RotateToken", vec![], ROOT),
        ("Auth/RevokeToken", message!(auth::RevokeTokenRequest { name: "revoked" }), ROOT),
        ("Auth/ListTokens", vec![], ROOT),
        ("Auth/RestoreToken", vec![], ROOT),
        ("Health/Check", vec![], ANYONE),
        ("Health/Watch", vec![], ANYONE),
    ]
}

/// Sends one message. Errors other than denials count as `Ok`: the call got past the check.
pub(super) async fn call(
    secure: &Secure,
    files: &Files,
    secret: Option<&str>,
    path: &str,
    message: &[u8],
) -> Code {
    call_over(channel(secure.cluster.addr(0), files.clone()).unwrap(), secret, path, message).await
}

async fn call_over(channel: Channel, secret: Option<&str>, path: &str, message: &[u8]) -> Code {
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let mut request =
        tonic::codegen::http::Request::post(path).header("content-type", "application/grpc");
    if let Some(secret) = secret {
        request = request.header("authorization", format!("Bearer {secret}"));
    }
    let request =
        request.body(tonic::body::Body::new(Full::new(bytes::Bytes::from(frame)))).unwrap();
    let response = channel.oneshot(request).await.unwrap();
    match tonic::Status::from_header_map(response.headers()).map(|status| status.code()) {
        Some(
            denial @ (Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unavailable
            | Code::Unimplemented),
        ) => denial,
        // These two put errors in their reply.
        None if path.ends_with("/Join") || path.ends_with("/Exchange") => {
            let reply = response.into_body().frame().await.unwrap().unwrap().into_data().unwrap();
            let is_denied = String::from_utf8_lossy(&reply).contains("PERMISSION_DENIED");
            if is_denied { Code::PermissionDenied } else { Code::Ok }
        }
        _ => Code::Ok,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_admits_exactly_the_callers_of_its_row() {
    let mut paths = BTreeMap::new();
    for descriptors in [rdb_proto::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET] {
        for file in prost_types::FileDescriptorSet::decode(descriptors).unwrap().file {
            for (service, method) in
                file.service.iter().flat_map(|it| it.method.iter().map(move |method| (it, method)))
            {
                let name = format!("{}/{}", service.name(), method.name());
                paths.insert(name.clone(), format!("/{}.{name}", file.package()));
            }
        }
    }
    let rows = rpc_rows();
    assert_eq!(
        BTreeSet::from_iter(rows.iter().map(|row| row.0)),
        paths.keys().map(String::as_str).collect()
    );

    let secure = Secure::with_auth(1, &[]).await;
    for caller in callers(&secure).await {
        let channel = channel(secure.cluster.addr(0), caller.files.clone()).unwrap();
        for (number, (name, message, allowed)) in rows.iter().enumerate() {
            let got =
                call_over(channel.clone(), caller.secret.as_deref(), &paths[*name], message).await;
            assert_eq!(got, caller.expects(allowed), "{} calls {name} (row {number})", caller.name);
        }
    }
}

/// Each row has the route, the query string, the JSON body and the allowed callers.
#[rustfmt::skip]
const ROUTE_ROWS: &[(&str, &str, &str, &str)] = &[
    ("GET /v1/kv/{ns}/{key}", "", "", READ_KEY),
    ("PUT /v1/kv/{ns}/{key}", "", "", WRITE_KEY),
    ("DELETE /v1/kv/{ns}/{key}", "", "", WRITE_KEY),
    ("GET /v1/collections/{ns}/{key}", "", "", READ_KEY),
    ("POST /v1/collections/{ns}/{key}", "", r#"{"type":"set","name_base64":""}"#, WRITE_KEY),
    ("POST /v1/edits/{ns}/{key}", "", r#"{"change_tag":"1"}"#, WRITE_KEY),
    ("POST /v1/edits/{ns}/{key}", "", r#"{"change_tag":"1","value_base64":""}"#, WRITE_KEY),
    ("GET /v1/search/{ns}", "?pattern=*k", "", READ_ALL),
    ("GET /v1/search/{ns}", "?pattern=k*", "", READ_KEY),
    ("GET /v1/kv/{ns}", "", "", READ_ALL),
    ("GET /v1/kv/{ns}", "?prefix=k", "", READ_KEY),
    ("GET /v1/folders/{ns}", "", "", READ_ALL),
    ("GET /v1/folders/{ns}", "?after=k1", "", READ_ALL),
    ("GET /v1/folders/{ns}", "?prefix=k", "", READ_KEY),
    ("GET /v1/watch/{ns}", "?timeout_ms=1", "", READ_ALL),
    ("GET /v1/watch/{ns}", "?timeout_ms=1&prefix=k", "", READ_KEY),
    ("GET /v1/watch/{ns}", "?timeout_ms=1&key=k1", "", READ_KEY),
    ("POST /v1/txn/{ns}", "", r#"{"success":[{"delete":{"key":"k1"}}]}"#, WRITE_KEY),
    ("GET /v1/namespaces", "", "", ANY_TOKEN),
    ("POST /v1/namespaces", "", r#"{"name":"shop"}"#, ADMIN),
    ("GET /v1/namespaces/{ns}", "", "", VISIBLE),
    ("PUT /v1/namespaces/{ns}", "", r#"{"policies":{}}"#, ADMIN),
    ("PATCH /v1/namespaces/{ns}", "", r#"{"policies":{"ttl_ms":0}}"#, ADMIN),
    ("DELETE /v1/namespaces/{ns}", "", "", ADMIN),
    ("PUT /v1/namespaces/{ns}/notifications", "", r#"{"keyspace_events":""}"#, ADMIN),
("PATCH /v1/namespaces/{ns}/quota", "", "{}", ADMIN_ALL),
    ("GET /v1/namespaces/{ns}/replication", "", "", VISIBLE),
    ("GET /v1/namespaces/{ns}/mode", "", "", VISIBLE),
    ("PUT /v1/namespaces/{ns}/mode", "", r#"{"mode":"strong"}"#, ADMIN),
    ("PUT /v1/namespaces/{ns}/mode", "?wait=true", r#"{"mode":"strong"}"#, ADMIN),
    ("DELETE /v1/namespaces/{ns}/mode", "", "", ADMIN),
    ("GET /v1/namespaces/{ns}/conflicts", "", "", READ_ALL),
    ("POST /v1/namespaces/{ns}/conflicts/restore", "", r#"{"all":true}"#, WRITE_ALL),
    ("POST /v1/namespaces/{ns}/conflicts/dismiss", "", r#"{"all":true}"#, WRITE_ALL),
    ("GET /v1/cluster", "", "", MONITOR),
    ("GET /v1/status", "", "", MONITOR),
    ("GET /v1/regions", "", "", MONITOR),
    ("GET /v1/auth", "", "", ANY_TOKEN),
    ("GET /v1/events", "", "", ANY_TOKEN),
    ("GET /v1/history", "", "", MONITOR),
    ("GET /v1/slowlog", "", "", ANY_TOKEN),
    ("GET /v1/clients", "", "", MONITOR),
    ("GET /v1/tokens", "", "", ROOT),
    ("POST /v1/tokens", "", r#"{"name":"new","grants":["monitor"]}"#, ROOT),
    ("POST /v1/tokens/{name}/rotate", "", r#"{"overlap_ms":0}"#, ROOT),
    ("DELETE /v1/tokens/{name}", "", "", ROOT),
    ("GET /v1/members", "", "", MONITOR),
    ("DELETE /v1/members/{id}", "", "", ROOT),
    ("PUT /v1/members/{id}/role", "", r#"{"non_voting":true}"#, ROOT),
    ("GET /metrics", "", "", MONITOR),
    ("GET /readyz", "?verbose", "", MONITOR),
    ("GET /readyz", "", "", ANYONE),
    ("GET /livez", "", "", ANYONE),
    ("GET /ui/", "", "", ANYONE),
    ("GET /docs", "", "", ANYONE),
    ("GET /openapi.json", "", "", ANYONE),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_admits_exactly_the_callers_of_its_row() {
    const END: &str = "<end of response>";
    let secure = Secure::with_auth(1, &[]).await;
    let document: Value =
        serde_json::from_str(&secure.curl(0, "/openapi.json", &[]).await.body).unwrap();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let route = format!("{} {path}", method.to_uppercase());
            assert!(ROUTE_ROWS.iter().any(|row| row.0 == route), "{route} has no row");
        }
    }
    for caller in callers(&secure).await {
        let identity = caller
            .files
            .identity
            .as_ref()
            .map(|(cert, key)| [cert, key].map(|path| path.to_str().unwrap()));
        let mut login =
            Vec::from_iter(caller.secret.iter().flat_map(|secret| ["--oauth2-bearer", secret]));
        login.extend(identity.into_iter().flat_map(|[cert, key]| ["--cert", cert, "--key", key]));
        // One curl sends all of a caller's requests, because starting it costs more than they do.
        let mut curl = tokio::process::Command::new("curl");
        curl.arg("-q").kill_on_drop(true);
        for (number, (route, query, body, _)) in ROUTE_ROWS.iter().enumerate() {
            let (method, path) = route.split_once(' ').unwrap();
            let namespace = if *route == "DELETE /v1/namespaces/{ns}" { "gone" } else { "shop" };
            let path = path
                .replace("{ns}", namespace)
                .replace("{key}", "k1")
                .replace("{id}", "9")
                .replace("{name}", "new")
                + query;
            curl.args((number > 0).then_some("--next"));
            curl.args(["-sSi", "--noproxy", "*", "--max-time", "30", "-w", END, "-X", method]);
            curl.args(&login).arg("--cacert").arg(secure.ca.path("ca.crt"));
            if !body.is_empty() {
                curl.args(["-H", "Content-Type: application/json", "-d", body]);
            }
            curl.arg(format!("https://{}{path}", secure.cluster.http_addr(0)));
        }
        let output = curl.output().await.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{}", caller.name);
        let output = String::from_utf8_lossy(&output.stdout);
        let responses = Vec::from_iter(output.split_terminator(END));
        assert_eq!(responses.len(), ROUTE_ROWS.len());
        for ((route, query, _, allowed), response) in ROUTE_ROWS.iter().zip(responses) {
            let (got, name) = (denial(response), caller.name);
            assert_eq!(got, caller.expects(allowed), "{name} requests {route}{query}: {response}");
        }
    }
}

/// Classifies an HTTP response. Client errors other than denials count as `Ok`.
fn denial(response: &str) -> Code {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let has_challenge = head.contains("\nwww-authenticate: Bearer");
    match head.split(' ').nth(1).unwrap().parse::<u16>().unwrap() {
        401 if has_challenge && body.contains("UNAUTHENTICATED") => Code::Unauthenticated,
        403 if body.contains("PERMISSION_DENIED") => Code::PermissionDenied,
        401 | 403 | 500.. => Code::Unknown,
        _ => Code::Ok,
    }
}

fn migration(is_export: bool) -> migrations::Migration {
    migrations::Migration { namespace: "shop".to_owned(), is_export, ..Default::default() }
}
