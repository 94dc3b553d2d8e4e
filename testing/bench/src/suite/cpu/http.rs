//! A caller of the HTTP API that keeps its connections open.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, StatusCode};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use rdb_load::Caller;
use std::net::SocketAddr;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Clones share a pool of connections, which grows to one for each concurrent call.
#[derive(Clone)]
pub(super) struct Client {
    pool: legacy::Client<HttpConnector, Full<Bytes>>,
    namespace_url: String,
}

impl Client {
    pub(super) fn new(addr: SocketAddr, namespace: &str) -> Client {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let pool = legacy::Client::builder(TokioExecutor::new()).build(connector);
        Client { pool, namespace_url: format!("http://{addr}/v1/kv/{namespace}") }
    }

    /// Returns whether the key exists.
    async fn call(&self, method: Method, key: &[u8], body: Bytes) -> Result<bool, Failure> {
        let url = format!("{}/{}", self.namespace_url, str::from_utf8(key)?);
        let request = Request::builder().method(method).uri(url).body(Full::new(body))?;
        let (head, body) = self.pool.request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        match head.status {
            StatusCode::NOT_FOUND => Ok(false),
            status if status.is_success() => Ok(true),
            status => Err(format!("{status}: {}", body.escape_ascii()).into()),
        }
    }
}

impl Caller for Client {
    type Error = Failure;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        let has_written = self.call(Method::PUT, &key, value).await?;
        has_written.then_some(()).ok_or_else(|| "the namespace does not exist".into())
    }

    async fn get(&self, key: Bytes) -> Result<bool, Failure> {
        self.call(Method::GET, &key, Bytes::new()).await
    }

    async fn scan(&self, _: Bytes, _: Bytes) -> Result<bool, Failure> {
        Err("this caller does not scan".into())
    }
}
