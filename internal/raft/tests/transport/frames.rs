//! Tests the connections of the lanes, and the limits of a framed connection.

use super::abuse::hello;
use crate::transport::harness::*;
use prost::Message;
use rdb_proto::raft::PeerRequest;
use rdb_raft::transport::tcp::TcpOptions;
use rdb_raft::transport::tcp::frames::PREFACE;
use rdb_raft::transport::{Lane, Transport, TransportError};
use rdb_runtime::permits::Kind;
use rdb_types::RegionId;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

async fn until_open(server: &Server, kind: Kind, count: usize) {
    let reached = async {
        while server.permits.open(kind) != count {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let reached = timeout(LONG_TIMEOUT, reached).await;
    reached.unwrap_or_else(|_| panic!("{} connections, not {count}", server.permits.open(kind)));
}

fn frame(message: &PeerRequest) -> Vec<u8> {
    [&(message.encoded_len() as u32).to_be_bytes()[..], &message.encode_to_vec()].concat()
}

/// Forwards connections to `target`, at about `bytes_per_tick` every 10 ms. With `only_http2`, it rejects the others.
async fn proxy(target: String, only_http2: bool, bytes_per_tick: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let target = target.clone();
            tokio::spawn(async move {
                let (mut from_caller, mut to_caller) = near.into_split();
                let mut buffer = vec![0; bytes_per_tick];
                from_caller.peek(&mut buffer).await?;
                if only_http2 && buffer[0] != b'P' {
                    return to_caller.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
                }
                let (mut from_store, mut to_store) = TcpStream::connect(target).await?.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from_store, &mut to_caller).await });
                while let count @ 1.. = from_caller.read(&mut buffer).await? {
                    to_store.write_all(&buffer[..count]).await?;
                    sleep(Duration::from_millis(10)).await;
                }
                Ok(())
            });
        }
    });
    address
}

#[tokio::test]
async fn each_lane_has_a_connection_of_its_own() {
    let server = Server::start(2).await;
    let transport = dialler(&server.address);
    for lane in Lane::ALL {
        let call = transport.call(store(2), lane, RegionId(1), request("echo"), LONG_TIMEOUT);
        assert_eq!(text(call.await).unwrap(), "echo");
    }
    until_open(&server, Kind::Store, Lane::ALL.len()).await;
    drop(transport);
    until_open(&server, Kind::Store, 0).await;
}

#[tokio::test]
async fn a_proxy_that_passes_only_http2_is_named() {
    let server = Server::start(2).await;
    let transport = dialler(&proxy(server.address.clone(), true, 64 << 10).await);
    match ask(&*transport, store(2), "echo", LONG_TIMEOUT).await {
        Err(TransportError::Unreachable { why, .. }) => assert!(why.contains("proxy"), "{why}"),
        other => panic!("{other:?}"),
    }
}

/// The store reads nothing at its limit of requests, not even keepalives.
#[tokio::test]
async fn a_full_lane_stays_connected() {
    let options = TcpOptions { max_in_flight: 1, ..TcpOptions::default() };
    let server = Server::start_with(2, "127.0.0.1:0", &options).await;
    let answer = ask(&*dialler(&server.address), store(2), "sleep 3000", LONG_TIMEOUT).await;
    assert_eq!(answer.unwrap(), "sleep 3000");
}

#[tokio::test]
async fn a_caller_without_a_certificate_is_told_why_it_is_not_served() {
    let options = TcpOptions { require_certificate: true, ..TcpOptions::default() };
    let server = Server::start_with(2, "127.0.0.1:0", &options).await;
    match ask(&*dialler(&server.address), store(2), "echo", LONG_TIMEOUT).await {
        Err(TransportError::Unreachable { why, .. }) => {
            assert!(why.contains("--tls-cert"), "{why}")
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_request_that_takes_longer_than_the_keepalive_timeout_to_send_arrives() {
    let server = Server::start(2).await;
    let options = TcpOptions {
        keep_alive_interval: Duration::from_millis(200),
        keep_alive_timeout: Duration::from_secs(1),
        ..TcpOptions::default()
    };
    let transport = dialler_with(&proxy(server.address.clone(), false, 1000).await, options);
    let command = format!("large 1 {}", "x".repeat(200_000));
    assert_eq!(ask(&*transport, store(2), &command, LONG_TIMEOUT).await.unwrap(), "x");
}

#[tokio::test]
async fn invalid_frames_end_their_connection_and_serve_nothing() {
    let server = Server::start(2).await;
    let echo = frame(&PeerRequest { id: 1, body: Some(request("echo")), ..Default::default() });
    let length = |bytes: u32| bytes.to_be_bytes().to_vec();
    let (preface, greeting) = (PREFACE.to_vec(), frame(&hello(1, 2)));
    for parts in [
        [b"\xf1 something else".to_vec(), greeting.clone(), echo.clone()],
        [preface.clone(), echo.clone(), greeting.clone()],
        [preface.clone(), frame(&hello(1, 3)), echo.clone()],
        [preface.clone(), frame(&hello(UNSERVED_STORE, 2)), echo.clone()],
        [preface.clone(), length(2 << 20), Vec::new()],
        [preface.clone(), greeting.clone(), length(17 << 20)],
        [preface.clone(), greeting.clone(), [length(2), vec![0xff; 2], echo.clone()].concat()],
        // Keepalives do not extend the time for `Hello`.
        [preface.clone(), length(0), length(0)],
    ] {
        let mut socket = TcpStream::connect(&server.address).await.unwrap();
        socket.write_all(&parts.concat()).await.unwrap();
        timeout(LONG_TIMEOUT, socket.read_to_end(&mut Vec::new())).await.unwrap().ok();
    }
    assert!(server.seen().is_empty());
    for kind in [Kind::Client, Kind::Store] {
        until_open(&server, kind, 0).await;
    }

    // The same bytes in order are served, even one at a time.
    let mut socket = TcpStream::connect(&server.address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    for byte in [preface, greeting, length(0), echo].concat() {
        socket.write_u8(byte).await.unwrap();
        tokio::task::yield_now().await;
    }
    while server.seen().is_empty() {
        assert!(timeout(LONG_TIMEOUT, socket.read(&mut [0; 256])).await.unwrap().unwrap() > 0);
    }
}
