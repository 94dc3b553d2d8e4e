//! A gRPC connection that does not reconnect, and that reads a response only when told to.

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use rdb_e2e::calls::LONG_TIMEOUT;
use rdb_proto::kv;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::codegen::http::Request;

pub(crate) struct Connection {
    send: SendRequest<Bytes>,
    driver: JoinHandle<()>,
}

impl Connection {
    /// The store can send `window` bytes of each response before it has to wait.
    pub(crate) async fn open(addr: SocketAddr, window: u32) -> Connection {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window);
        let (send, connection) = builder.handshake(stream).await.unwrap();
        let driver = tokio::spawn(async move { drop(connection.await) });
        Connection { send, driver }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    /// Starts a call of the `Kv` service, or of another if `method` is a whole path.
    pub(crate) async fn start(
        &self,
        method: &str,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
        let service = if method.starts_with('/') { "" } else { "/flaredb.kv.v1.Kv/" };
        let request = Request::post(format!("http://store{service}{method}"))
            .header("content-type", "application/grpc")
            .body(())
            .unwrap();
        self.send.clone().ready().await?.send_request(request, false)
    }

    /// Sends a call with one message, and waits for the headers of its response.
    pub(crate) async fn call(
        &self,
        method: &str,
        message: &impl Message,
    ) -> Result<RecvStream, h2::Error> {
        let (response, mut request) = self.start(method).await?;
        request.send_data(frame(message), true)?;
        let response = tokio::time::timeout(LONG_TIMEOUT, response).await.unwrap()?;
        Ok(response.into_body())
    }

    /// Sends an encoded message, reads the whole response, and returns its status.
    pub(crate) async fn status_of(
        &self,
        method: &str,
        message: &[u8],
    ) -> Result<Status, h2::Error> {
        let (response, mut request) = self.start(method).await?;
        let length = (message.len() as u32).to_be_bytes();
        request.send_data([&[0], &length[..], message].concat().into(), true)?;
        let (head, mut body) = response.await?.into_parts();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Ok(status);
        }
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data?.len())?;
        }
        Ok(Status::from_header_map(&body.trailers().await?.unwrap()).unwrap())
    }

    /// Checks that the store still answers on this connection.
    pub(crate) async fn assert_serves(&self) {
        let mut body = self.call("Get", &get("absent")).await.unwrap();
        while let Some(data) = body.data().await {
            data.unwrap();
        }
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// A message with its gRPC prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let mut frame = vec![0];
    frame.extend((message.encoded_len() as u32).to_be_bytes());
    message.encode(&mut frame).unwrap();
    frame.into()
}

pub(crate) fn get(key: &'static str) -> kv::GetRequest {
    kv::GetRequest { key: key.into(), ..Default::default() }
}
