//! Oversized, malformed and wrong-version messages, alone and in batches.

use crate::bad_input::{MIB, assert_invalid, assert_serves, one, put_request};
use bytes::{BufMut, Bytes, BytesMut};
use rdb_e2e::calls::{CallError, Plain, channel, refused};
use rdb_e2e::cluster::Cluster;
use rdb_proto::admin::TransferLeaderRequest;
use rdb_proto::admin::admin_client::AdminClient;
use rdb_proto::kv::{self, batch_request, batch_response};
use rdb_proto::raft::DeleteNamespaceRequest;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use tokio::net::TcpStream;
use tonic::Code;

#[tokio::test]
async fn leader_transfer_to_an_invalid_store_is_rejected() {
    let (cluster, _) = one().await;
    let mut admin = AdminClient::new(channel(cluster.addr(0)).await);
    for to_store in [5, 0, 70_000] {
        let request = TransferLeaderRequest { region_id: 0, to_store };
        refused(admin.transfer_leader(request).await)
            .is(Code::InvalidArgument, "INVALID_ARGUMENT")
            .field("to_store");
    }
    // The target is already the leader.
    let request = TransferLeaderRequest { region_id: 0, to_store: 1 };
    let regions = admin.transfer_leader(request).await.unwrap();
    assert!(!regions.get_ref().regions.is_empty());
    assert_serves(&cluster, "after a lead that nobody could have").await;
}

/// Makes a call with an already framed message.
async fn raw(cluster: &Cluster, path: &'static str, frame: Bytes) -> Result<Bytes, tonic::Status> {
    let connection = h2_connection(cluster).await;
    let request = post(cluster, path).body(()).unwrap();
    let (answer, mut body) =
        connection.ready().await.unwrap().send_request(request, false).unwrap();
    // The response may arrive before everything is sent.
    let _ = body.send_data(frame, true);
    answered(answer).await
}

fn post(cluster: &Cluster, path: &str) -> tonic::codegen::http::request::Builder {
    tonic::codegen::http::Request::post(format!("http://{}{path}", cluster.addr(0)))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
}

async fn answered(answer: h2::client::ResponseFuture) -> Result<Bytes, tonic::Status> {
    let mut answer = answer.await.unwrap();
    let mut bytes = BytesMut::new();
    while let Some(data) = answer.body_mut().data().await {
        bytes.extend_from_slice(&data.unwrap());
    }
    let trailers = answer.body_mut().trailers().await.unwrap();
    let headers = trailers.as_ref().unwrap_or_else(|| answer.headers());
    match tonic::Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(bytes.freeze()),
    }
}

async fn h2_connection(cluster: &Cluster) -> h2::client::SendRequest<Bytes> {
    let stream = TcpStream::connect(cluster.addr(0)).await.unwrap();
    let (send, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    send
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_limits_are_12_mib_for_a_value_and_16_mib_for_a_message() {
    let cluster = Cluster::start(1, &[]).await;
    let store = Plain::on(&cluster, 0).await;
    let put =
        |bytes| store.put_as(kv::PutRequest { value: vec![1; bytes].into(), ..put_request() });
    put(12 * MIB).await.unwrap();
    assert_invalid(put(12 * MIB + 1).await, "value", "not_applied");
    let rejection = refused(put(16 * MIB).await);
    assert!(rejection.message.contains("max_request"), "{rejection:?}");
    assert_serves(&cluster, "a message over the default limit").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_have_a_limit() {
    let (cluster, store) = one().await;
    let value = vec![1u8; 5 * MIB];
    let rejection =
        refused(store.put_as(kv::PutRequest { value: value.into(), ..put_request() }).await);
    too_large(&rejection);
    // A frame that declares 1 GiB and carries 10 bytes.
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(1 << 30);
    frame.put_slice(&[0; 10]);
    too_large(&refused(raw(&cluster, "/flaredb.kv.v1.Kv/Put", frame.freeze()).await));
    assert!(!store.get("k").await.unwrap().found);
    assert_serves(&cluster, "large messages").await;
}

/// Asserts the error for a message over `limits.max_request`.
#[track_caller]
fn too_large(rejection: &CallError) {
    rejection.is(Code::InvalidArgument, "INVALID_ARGUMENT").field("message").outcome("not_applied");
    assert_eq!(rejection.meta("limit"), "4194304", "{rejection:?}");
    assert!(rejection.message.contains("limits.max_request"), "{rejection:?}");
    assert_eq!(rejection.retry_after, None, "{rejection:?}");
    assert!(
        rejection.message.contains("the message has ") && !rejection.message.contains("decoded"),
        "{rejection:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_too_large_ends_its_stream_after_the_answers_before_it() {
    let (cluster, store) = one().await;
    let put = |id: u64, value: Vec<u8>| kv::BatchRequest {
        id,
        op: Some(batch_request::Op::Put(kv::PutRequest {
            key: format!("k{id}").into(),
            value: value.into(),
            ..Default::default()
        })),
        ..Default::default()
    };
    // Many messages precede it, so some are in flight when it arrives.
    let before = (1..=40).map(|id| put(id, vec![1; 100_000]));
    let messages: Vec<_> = before.chain([put(99, vec![1; 5 * MIB])]).collect();
    let mut answers =
        store.kv.clone().batch(futures::stream::iter(messages)).await.unwrap().into_inner();
    let mut answered = std::collections::BTreeSet::new();
    let end = loop {
        match answers.message().await {
            Ok(Some(answer)) => {
                for one in std::iter::once(&answer).chain(&answer.also) {
                    assert!(matches!(one.result, Some(batch_response::Result::Put(_))), "{one:?}");
                    answered.insert(one.id);
                }
            }
            end => break end,
        }
    };
    too_large(&refused(end));
    assert_eq!(answered.into_iter().collect::<Vec<_>>(), (1..=40).collect::<Vec<_>>());
    assert!(!store.get("k99").await.unwrap().found);
    assert_serves(&cluster, "a large message in a stream").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadline_error_comes_from_the_store_not_the_transport() {
    use prost::Message;
    let (cluster, _) = one().await;
    let connection = h2_connection(&cluster).await;
    let call = async |timeout: &str, body: Option<Bytes>| {
        let request = post(&cluster, "/flaredb.kv.v1.Kv/Put")
            .header("grpc-timeout", timeout)
            .body(())
            .unwrap();
        let mut ready = connection.clone().ready().await.unwrap();
        let (answer, mut sending) = ready.send_request(request, false).unwrap();
        if let Some(body) = body {
            let _ = sending.send_data(body, true); // the response may have arrived already
        }
        let answer = answered(answer).await;
        drop(sending);
        answer
    };
    // The message never arrives, so no service sees it.
    for timeout in ["0m", "1m", "7m", "250m"] {
        refused(call(timeout, None).await)
            .is(Code::DeadlineExceeded, "DEADLINE_EXCEEDED")
            .outcome("not_applied");
    }
    // Whichever layer responds, and whenever, it reports the write's outcome.
    let put = framed(&put_request().encode_to_vec());
    for turn in 0..200 {
        if let Err(status) = call(&format!("{}u", 50 * turn), Some(put.clone())).await {
            let rejection = CallError::of(&status);
            rejection.is(Code::DeadlineExceeded, "DEADLINE_EXCEEDED");
            assert!(
                ["not_applied", "unknown"].contains(&rejection.meta("outcome")),
                "{rejection:?}"
            );
        }
    }
    assert_serves(&cluster, "short deadlines").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_and_malformed_messages() {
    use prost::Message;
    let (cluster, store) = one().await;
    // Unknown fields of a newer client are ignored: 200 (a number) and 201 (bytes).
    let mut newer = put_request().encode_to_vec();
    prost::encoding::uint64::encode(200, &77, &mut newer);
    prost::encoding::string::encode(201, &"from the future".to_owned(), &mut newer);
    let answer = raw(&cluster, "/flaredb.kv.v1.Kv/Put", framed(&newer)).await.unwrap();
    let put = kv::PutResponse::decode(&answer[5..]).unwrap();
    assert_eq!(store.get("k").await.unwrap().version, put.version);

    // An undecodable message.
    let rejection = refused(raw(&cluster, "/flaredb.kv.v1.Kv/Put", framed(&[0xFF; 40])).await);
    rejection.is(Code::InvalidArgument, "INVALID_ARGUMENT").field("message").outcome("not_applied");
    // A string field with invalid UTF-8.
    let rejection =
        refused(raw(&cluster, "/flaredb.kv.v1.Kv/Put", framed(&[0x0A, 2, 0xC3, 0x28])).await);
    assert!(matches!(rejection.code, Code::Internal | Code::InvalidArgument), "{rejection:?}");
    // A frame marked as compressed, and a truncated frame.
    let rejection = refused(
        raw(&cluster, "/flaredb.kv.v1.Kv/Put", Bytes::from_static(&[1, 0, 0, 0, 1, 0])).await,
    );
    assert_ne!(rejection.code, Code::Ok);
    let rejection = refused(
        raw(&cluster, "/flaredb.kv.v1.Kv/Put", Bytes::from_static(&[0, 0, 0, 0, 99, 0])).await,
    );
    assert_ne!(rejection.code, Code::Ok);
    // An empty body, an unknown method and an unknown service.
    for path in ["/flaredb.kv.v1.Kv/Put", "/flaredb.kv.v1.Kv/Steal", "/no.such.Service/Call"] {
        let rejection = refused(raw(&cluster, path, Bytes::new()).await);
        assert!(
            matches!(
                rejection.code,
                Code::Internal | Code::InvalidArgument | Code::Unimplemented | Code::Unknown
            ),
            "{path}: {rejection:?}"
        );
        if path != "/flaredb.kv.v1.Kv/Put" {
            rejection.is(Code::Unimplemented, "UNIMPLEMENTED").outcome("not_applied");
            assert!(rejection.message.contains("does not implement that method"), "{rejection:?}");
            assert!(!rejection.message.contains("compress"), "{rejection:?}");
        }
    }
    // A delete needs an explicit name.
    let mut namespaces = RaftServiceClient::new(channel(cluster.addr(0)).await);
    let request = DeleteNamespaceRequest::default();
    refused(namespaces.delete_namespace(request).await)
        .is(Code::InvalidArgument, "INVALID_ARGUMENT")
        .field("name")
        .outcome("not_applied");
    assert_serves(&cluster, "odd messages").await;
}

/// Regression: a batch with more than 15 MiB for one region was rejected, regardless of the configured limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_may_be_as_large_as_the_configuration_says() {
    let cluster = Cluster::start(3, &["--max-request", "64MiB"]).await;
    let store = Plain::on(&cluster, 0).await;
    let put = |id: u64| kv::BatchRequest {
        id,
        op: Some(batch_request::Op::Put(kv::PutRequest {
            key: format!("k{id}").into(),
            value: vec![id as u8; MIB].into(),
            // On a busy machine the batch can cause an election. With ids, the store retries the puts.
            request_id: format!("put-{id}").into(),
            ..Default::default()
        })),
        ..Default::default()
    };
    let message = kv::BatchRequest { also: (2..=20).map(put).collect(), ..put(1) };
    let mut kv = store.kv.clone();
    let answers = kv.batch(futures::stream::iter([message])).await;
    let mut answers = answers.unwrap().into_inner();
    let mut answered = 0;
    while let Some(answer) = answers.message().await.unwrap() {
        for one in std::iter::once(&answer).chain(&answer.also) {
            let done = matches!(one.result, Some(batch_response::Result::Put(_)));
            assert!(done, "{one:?}");
            answered += 1;
        }
    }
    assert_eq!(answered, 20);
    let others = Plain::on(&cluster, 1).await;
    for id in 1..=20 {
        let found = others.get(&format!("k{id}")).await.unwrap();
        assert_eq!(found.value, vec![id; MIB], "k{id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_operation_in_a_batch_harms_only_itself() {
    let (cluster, store) = one().await;
    let put = |id, key: &str, value: &str| {
        let put = kv::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        kv::BatchRequest { id, op: Some(batch_request::Op::Put(put)), ..Default::default() }
    };
    let elsewhere = kv::PutRequest { namespace: "Illegal".into(), ..put_request() };
    let mut message = put(1, "good", "1");
    message.also = vec![
        kv::BatchRequest { id: 2, op: None, ..Default::default() },
        put(3, "", "empty key"),
        put(4, &"k".repeat(5000), "long key"),
        kv::BatchRequest {
            id: 5,
            op: Some(batch_request::Op::Put(elsewhere)),
            ..Default::default()
        },
        put(6, "also good", "6"),
        // Nested operations are ignored.
        kv::BatchRequest { also: vec![put(8, "nested", "x")], ..put(7, "outer", "7") },
    ];
    let mut answers = store
        .kv
        .clone()
        .batch(futures::stream::iter([message, put(9, "next message", "9")]))
        .await
        .unwrap()
        .into_inner();
    let mut by_id = std::collections::BTreeMap::new();
    while let Some(answer) = answers.message().await.unwrap() {
        for answer in std::iter::once(kv::BatchResponse { also: Vec::new(), ..answer.clone() })
            .chain(answer.also)
        {
            assert!(
                by_id.insert(answer.id, answer.result.unwrap()).is_none(),
                "{} was answered twice",
                answer.id
            );
        }
    }
    assert_eq!(by_id.keys().copied().collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6, 7, 9]);
    for (id, answer) in &by_id {
        let expected = match id {
            1 | 6 | 7 | 9 => None,
            2 => Some("op"),
            3 | 4 => Some("key"),
            _ => Some("namespace"),
        };
        match (answer, expected) {
            (batch_response::Result::Put(_), None) => {}
            (batch_response::Result::Failure(failure), Some(field)) => {
                assert_eq!(
                    (failure.code, failure.reason.as_str()),
                    (Code::InvalidArgument as i32, "INVALID_ARGUMENT"),
                    "{id}: {failure:?}"
                );
                let meta = |key: &str| failure.metadata.get(key).map(String::as_str);
                assert_eq!(
                    (meta("field"), meta("outcome"), failure.retry_after_ms),
                    (Some(field), Some("not_applied"), 0),
                    "{id}: {failure:?}"
                );
            }
            _ => panic!("{id}: {answer:?}"),
        }
    }
    assert!(store.get("also good").await.unwrap().found);
    assert!(!store.get("nested").await.unwrap().found);
    // A stream that ends in the middle of a message affects only that stream.
    let mut half = BytesMut::from(&framed(&[])[..]);
    half.put_slice(&[0, 0, 0, 0, 50, 1, 2, 3]);
    assert_ne!(
        refused(raw(&cluster, "/flaredb.kv.v1.Kv/Batch", half.freeze()).await).code,
        Code::Ok
    );
    assert_serves(&cluster, "broken batches").await;
}
