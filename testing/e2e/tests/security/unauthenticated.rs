//! A caller without a token is rejected before its request is parsed.

use super::*;
use prost::Message;
use rdb_testkit::security::channel;
use tower::ServiceExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_authenticates_before_it_parses() {
    let secure = Secure::with_auth(1, &[]).await;
    let document = secure.curl(0, "/openapi.json", &[]).await.body;
    let document: Value = serde_json::from_str(&document).unwrap();
    let paths = document["paths"].as_object().unwrap();
    let mut routes = 0;
    for (path, methods) in paths.iter().filter(|(path, _)| path.starts_with("/v1/")) {
        let path = path.replace(['{', '}'], "") + "?unknown=%zz";
        for method in methods.as_object().unwrap().keys() {
            let method = method.to_uppercase();
            let args = ["-X", &method, "-H", "If-Match: garbage", "-d", "not JSON"];
            let response = secure.curl(0, &path, &args).await;
            assert_eq!(response.status, 401, "{method} {path}: {}", response.body);
            routes += 1;
        }
    }
    assert!(routes > 20, "{routes}");

    // This client sends the whole body without waiting for `100 Continue`.
    let body = secure.cluster.dir().join("body.json");
    let compares = vec!["{}"; 1_300_000].join(",");
    std::fs::write(&body, format!(r#"{{"compare":[{compares}]}}"#)).unwrap();
    let args = ["-H", "Expect:", "--json", &format!("@{}", body.display())];
    assert_eq!(secure.curl(0, "/v1/txn/shop", &args).await.status, 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_authenticates_before_its_message_arrives() {
    let secure = Secure::with_auth(1, &[]).await;
    let channel = channel(secure.cluster.addr(0), secure.ca.files()).unwrap();
    let send = async |path: &str, start: &'static [u8]| {
        let start = futures::stream::iter([Ok::<_, tonic::Status>(http_body::Frame::data(
            bytes::Bytes::from(start),
        ))]);
        let unfinished = futures::StreamExt::chain(start, futures::stream::pending());
        let body = tonic::body::Body::new(http_body_util::StreamBody::new(unfinished));
        let request =
            tonic::codegen::http::Request::post(path).header("content-type", "application/grpc");
        let response = channel.clone().oneshot(request.body(body).unwrap());
        let status = tonic::Status::from_header_map(response.await.unwrap().headers());
        status.unwrap().code()
    };
    let files = prost_types::FileDescriptorSet::decode(rdb_proto::DESCRIPTORS).unwrap();
    for file in &files.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let expected = match service.name() {
                    // Without a store's certificate, its message may have only 4 KiB.
                    "Join" => Code::InvalidArgument,
                    _ => Code::Unauthenticated,
                };
                // The prefix of a message of 1 MiB.
                assert_eq!(send(&path, &[0, 0, 0x10, 0, 0]).await, expected, "{path}");
            }
        }
    }
    let handshake = send("/flaredb.raft.v1.Peer/Exchange", &[0, 0, 0x10, 0, 0]).await;
    assert_eq!(handshake, Code::PermissionDenied);

    let records = secure.audit(0);
    let get = records.iter().find(|it| it["operation"] == "Get").unwrap();
    assert_eq!(get["result"], "UNAUTHENTICATED");
    assert_eq!(get["detail"], "/flaredb.kv.v1.Kv/Get");
    let login = ["--oauth2-bearer", ROOT_TOKEN];
    let metrics = secure.curl(0, "/metrics", &login).await.body;
    let is_counted = |line: &str| {
        line.contains(r#"method="Put""#) && line.to_uppercase().contains("UNAUTHENTICATED")
    };
    assert!(metrics.lines().any(is_counted), "{metrics}");
}
