//! Tests that misconfigured, stalled and non-store callers get a clear error and do not affect the
//! store.

use crate::transport::harness::*;
use bytes::BytesMut;
use prost::Message;
use rdb_proto::raft::{
    Hello, Member, PeerRequest, PeerResponse, ReadIndexRequest, peer_request, peer_response,
};
use rdb_raft::transport::tcp::frames::{Frames, PREFACE};
use rdb_raft::transport::tcp::{HANDSHAKE_TIMEOUT, PeerService, TcpOptions};
use rdb_raft::transport::{Lane, PeerHandler, Transport, TransportError};
use rdb_runtime::permits::{PROBATION, Permits};
use rdb_types::RegionId;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};

pub(super) fn hello(from: u32, to: u32) -> PeerRequest {
    let hello = Hello {
        from: Some(Member { store_id: from, ..Member::default() }),
        to_store: to,
        ..Hello::default()
    };
    PeerRequest { body: Some(peer_request::Body::Hello(hello)), ..PeerRequest::default() }
}

/// A store's connection that bypasses the transport.
struct Raw {
    output: OwnedWriteHalf,
    input: Frames,
}

impl Raw {
    async fn connect(address: &str) -> Raw {
        let (input, mut output) = TcpStream::connect(address).await.unwrap().into_split();
        output.write_all(PREFACE).await.unwrap();
        let input = Box::new(tokio::io::join(input, tokio::io::sink()));
        Raw { output, input: Frames::open(input, BytesMut::new(), None::<&()>).await.unwrap() }
    }

    async fn send(&mut self, request: PeerRequest) {
        let length = (request.encoded_len() as u32).to_be_bytes();
        self.output.write_all(&[&length[..], &request.encode_to_vec()].concat()).await.unwrap();
    }

    /// `None` once the connection has ended.
    async fn receive(&mut self) -> Option<PeerResponse> {
        let next = std::future::poll_fn(|context| self.input.poll_message(context));
        tokio::time::timeout(LONG_TIMEOUT, next).await.unwrap().ok()
    }
}

#[tokio::test]
async fn a_rejected_hello_reports_the_reason() {
    let server = Server::start(3).await; // dialled as store 2
    let transport = dialler(&server.address);
    for _ in 0..2 {
        match ask(&*transport, store(2), "echo", LONG_TIMEOUT).await {
            Err(TransportError::Unreachable { why, .. }) => {
                assert!(why.contains("this is store 3, not 2"), "{why}")
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(server.seen().is_empty());
}

#[tokio::test]
async fn no_request_is_sent_to_the_wrong_store() {
    // Store 3, which accepts a `Hello` addressed to any store.
    struct Impostor(Arc<Identity>);
    impl rdb_raft::transport::Handshake for Impostor {
        fn hello(&self, to: rdb_types::StoreId) -> Hello {
            self.0.hello(to)
        }
        fn accept(
            &self,
            hello: &Hello,
        ) -> Result<rdb_raft::transport::Greeting, rdb_runtime::error::Error> {
            self.0.accept(&Hello { to_store: 3, ..hello.clone() })
        }
        fn check_reply(
            &self,
            to: rdb_types::StoreId,
            reply: &rdb_proto::raft::HelloReply,
        ) -> Result<(), rdb_runtime::error::Error> {
            self.0.check_reply(to, reply)
        }
        fn address_of(&self, store: rdb_types::StoreId) -> Option<String> {
            self.0.address_of(store)
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let handler = Arc::new(Scripted::default());
    let options = TcpOptions::default();
    let service = PeerService::new(
        Arc::clone(&handler) as Arc<dyn PeerHandler>,
        Arc::new(Impostor(Identity::new(store(3)))),
        &options,
    );
    tokio::spawn(serve(listener, Permits::new(MAX_CONNECTIONS), service));
    match ask(&*dialler(&address), store(2), "echo", LONG_TIMEOUT).await {
        Err(TransportError::Unreachable { why, .. }) => {
            assert!(why.contains("dialled store 2, found 3"), "{why}")
        }
        other => panic!("{other:?}"),
    }
    assert!(handler.seen.lock().is_empty());
}

#[tokio::test]
async fn a_stream_without_hello_is_closed() {
    let server = Server::start(2).await;
    let started = Instant::now();
    assert_eq!(Raw::connect(&server.address).await.receive().await, None);
    assert!(started.elapsed() >= HANDSHAKE_TIMEOUT - Duration::from_millis(50));

    let mut raw = Raw::connect(&server.address).await;
    raw.send(hello(0, 2)).await;
    match raw.receive().await.and_then(|answer| answer.body) {
        Some(peer_response::Body::Error(error)) => {
            assert!(error.message.contains("0 is not a store id"), "{error:?}")
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(raw.receive().await, None, "the stream continues after a rejection");
}

#[tokio::test]
async fn an_identity_only_handshake_ends_after_its_reply() {
    let server = Server::start(2).await;
    let mut raw = Raw::connect(&server.address).await;
    raw.send(hello(UNSERVED_STORE, 2)).await;
    assert!(matches!(raw.receive().await.unwrap().body, Some(peer_response::Body::Hello(_))));
    assert_eq!(raw.receive().await, None);
}

#[tokio::test]
async fn invalid_requests_fail_and_the_stream_stays_open() {
    let server = Server::start(2).await;
    let mut raw = Raw::connect(&server.address).await;
    raw.send(hello(1, 2)).await;
    assert!(matches!(raw.receive().await.unwrap().body, Some(peer_response::Body::Hello(_))));
    let senseless = [
        PeerRequest { id: 7, ..PeerRequest::default() },
        PeerRequest { id: 8, ..hello(1, 2) },
        PeerRequest {
            id: 9,
            timeout_ms: u64::MAX,
            body: Some(peer_request::Body::ReadIndex(ReadIndexRequest::default())),
            ..PeerRequest::default()
        },
    ];
    for request in senseless {
        let id = request.id;
        raw.send(request).await;
        let answer = raw.receive().await.unwrap();
        assert_eq!(answer.id, id);
        match answer.body {
            Some(peer_response::Body::Error(error)) => {
                assert_eq!(error.reason, "INVALID_ARGUMENT", "{error:?}")
            }
            other => panic!("{other:?}"),
        }
    }
    // A request that times out gets no response, because its caller treats the outcome as unknown.
    raw.send(PeerRequest {
        id: 10,
        timeout_ms: 50,
        body: Some(request("sleep 100")),
        ..PeerRequest::default()
    })
    .await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    raw.send(PeerRequest {
        id: 11,
        timeout_ms: u64::MAX,
        body: Some(request("echo")),
        ..PeerRequest::default()
    })
    .await;
    let answer = raw.receive().await.unwrap();
    assert!(
        matches!(answer, PeerResponse { id: 11, body: Some(peer_response::Body::Propose(_)) }),
        "{answer:?}"
    );
}

#[tokio::test]
async fn garbage_on_the_port_does_not_affect_other_connections() {
    let server = Server::start(2).await;
    let transport = dialler(&server.address);
    ask(&*transport, store(2), "echo", LONG_TIMEOUT).await.unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let noise: Vec<u8> =
        (0..4096u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let garbage: [Vec<u8>; 6] = [
        noise.clone(),
        b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
        [&preface[..], &noise].concat(),
        [&preface[..], &settings, &noise].concat(),
        [&preface[..], &settings, &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]].concat(), // a frame of 16 MiB
        preface[..10].to_vec(),
    ];
    for bytes in &garbage {
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = Vec::new();
        // The connection must end. A reset counts.
        let _ = tokio::time::timeout(LONG_TIMEOUT, stream.read_to_end(&mut answer))
            .await
            .expect("the connection is held open");
    }
    assert_eq!(ask(&*transport, store(2), "echo still", LONG_TIMEOUT).await.unwrap(), "echo still");
}

#[tokio::test]
async fn a_silent_connection_is_closed() {
    let server = Server::start(2).await;
    let mut silent = TcpStream::connect(&server.address).await.unwrap();
    let mut half = TcpStream::connect(&server.address).await.unwrap();
    half.write_all(b"PRI * HTTP").await.unwrap();
    let started = Instant::now();
    for stream in [&mut silent, &mut half] {
        let mut answer = Vec::new();
        let end = tokio::time::timeout(LONG_TIMEOUT, stream.read_to_end(&mut answer)).await;
        assert!(end.is_ok(), "held open, with {answer:?} for an answer");
    }
    assert!(started.elapsed() >= HANDSHAKE_TIMEOUT - Duration::from_millis(100));
}

#[tokio::test]
async fn connections_beyond_the_limit_are_closed() {
    let server = Server::start(2).await;
    let transport = dialler(&server.address);
    ask(&*transport, store(2), "echo", LONG_TIMEOUT).await.unwrap();
    // The accepted store's connection does not count.
    let mut others = Vec::new();
    for _ in 0..MAX_CONNECTIONS + PROBATION {
        others.push(TcpStream::connect(&server.address).await.unwrap());
    }
    let mut one_more = TcpStream::connect(&server.address).await.unwrap();
    let started = Instant::now();
    // Read to the end, because an admitted connection would get a greeting first.
    let _ = tokio::time::timeout(LONG_TIMEOUT, one_more.read_to_end(&mut Vec::new()))
        .await
        .expect("one too many is held open");
    assert!(
        started.elapsed() < HANDSHAKE_TIMEOUT / 2,
        "not closed at once, but after {:?}",
        started.elapsed()
    );
    assert_eq!(ask(&*transport, store(2), "echo still", LONG_TIMEOUT).await.unwrap(), "echo still");
    // Released permits can be reused.
    drop(others);
    let other = dialler(&server.address);
    assert_eq!(ask_until_answered(&*other, store(2), "echo other").await, "echo other");
}

#[tokio::test]
async fn an_oversized_message_breaks_only_the_current_stream() {
    let server = Server::start_with(
        2,
        "127.0.0.1:0",
        &TcpOptions { max_message_bytes: 64 << 10, ..TcpOptions::default() },
    )
    .await;
    let transport = dialler(&server.address);
    for lane in [Lane::Forward, Lane::Control] {
        let large = request(vec![b'x'; 1 << 20]);
        match transport.call(store(2), lane, RegionId(1), large, LONG_TIMEOUT).await {
            Err(TransportError::NoAnswer { why, .. }) => assert!(why.contains("limit"), "{why}"),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(ask_until_answered(&*transport, store(2), "echo after").await, "echo after");
    assert_eq!(server.seen(), ["echo after"]);
}

#[tokio::test]
async fn a_closed_service_ends_its_streams() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let options = TcpOptions::default();
    let service =
        PeerService::new(Arc::new(Scripted::default()), Identity::new(store(2)), &options);
    tokio::spawn(serve(listener, Permits::new(MAX_CONNECTIONS), service.clone()));
    let transport = dialler(&address);
    ask(&*transport, store(2), "echo", LONG_TIMEOUT).await.unwrap();
    let outstanding =
        transport.call(store(2), Lane::Control, RegionId(1), request("never"), LONG_TIMEOUT);
    tokio::time::sleep(Duration::from_millis(50)).await;
    service.close();
    match outstanding.await {
        Err(TransportError::NoAnswer { why, .. }) => {
            assert!(why.contains("shutting down"), "{why}")
        }
        other => panic!("{other:?}"),
    }
}
