//! An HTTP/1.1 client that uses one connection per request.

use crate::security::{Authority, ROOT_TOKEN};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A response with its whole body.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub bytes: Vec<u8>,
    /// The body as text, with invalid UTF-8 replaced.
    pub body: String,
}

impl Response {
    fn new(status: u16, headers: HeaderMap, bytes: &[u8]) -> Response {
        Response {
            status,
            headers,
            bytes: bytes.to_vec(),
            body: String::from_utf8_lossy(bytes).into_owned(),
        }
    }

    /// A header's value, or `""` if it is absent.
    pub fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.and_then(|it| it.to_str().ok()).unwrap_or_default()
    }
}

/// Sends a GET request with the short timeout of a health probe.
pub async fn get(addr: SocketAddr, path: &str) -> Result<Response, String> {
    within(PROBE_TIMEOUT, async {
        if let Some(authority) = crate::security::everywhere() {
            return Ok(curl(authority, addr, path, &["--oauth2-bearer", ROOT_TOKEN]).await?);
        }
        Ok(send(addr, "GET", path, &[], &[]).await?)
    })
    .await
}

/// Sends a request. A truncated response is an error.
pub async fn send(
    addr: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(String, String)],
    body: &[u8],
) -> Result<Response, String> {
    let mut request = hyper::Request::builder()
        .method(method)
        .uri(format!("http://{addr}{path}"))
        .header("connection", "close");
    for (name, value) in headers {
        request = request.header(name, value);
    }
    within(TIMEOUT, async {
        let request = request.body(Full::new(Bytes::copy_from_slice(body)))?;
        let client = Client::builder(TokioExecutor::new()).build_http();
        let (head, body) = client.request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(Response::new(head.status.as_u16(), head.headers, &body))
    })
    .await
}

/// Sends bytes that a well-behaved client would not, and reads until the server closes the
/// connection. The returned body is everything after the headers, undecoded.
pub async fn send_raw(addr: SocketAddr, request: &[u8]) -> Result<Response, String> {
    within(TIMEOUT, async {
        let (mut stream, mut bytes) = (TcpStream::connect(addr).await?, Vec::new());
        // A server that rejects the request may reset the connection before reading all of it.
        let _ = stream.write_all(request).await;
        let _ = stream.read_to_end(&mut bytes).await;
        parse(&bytes)
    })
    .await
}

/// Sends a request over TLS, with curl and its arguments.
pub async fn curl(
    authority: &Authority,
    addr: SocketAddr,
    path: &str,
    args: &[&str],
) -> Result<Response, String> {
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["-q", "-sSi", "--noproxy", "*", "--cacert"]).arg(authority.path("ca.crt"));
    curl.args(args).arg(format!("https://{addr}{path}")).kill_on_drop(true);
    within(TIMEOUT, async {
        let output = curl.output().await?;
        match output.status.success() {
            true => parse(&output.stdout),
            false => Err(String::from_utf8_lossy(&output.stderr).into()),
        }
    })
    .await
}

fn parse(bytes: &[u8]) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
    let mut slots = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut slots);
    let (httparse::Status::Complete(end), Some(status)) = (head.parse(bytes)?, head.code) else {
        return Err(format!("incomplete response: {}", bytes.escape_ascii()).into());
    };
    let mut headers = HeaderMap::new();
    for header in head.headers {
        let name = HeaderName::try_from(header.name)?;
        headers.append(name, HeaderValue::from_bytes(header.value)?);
    }
    Ok(Response::new(status, headers, &bytes[end..]))
}

async fn within(
    limit: Duration,
    exchange: impl Future<Output = Result<Response, Box<dyn std::error::Error + Send + Sync>>>,
) -> Result<Response, String> {
    match timeout(limit, exchange).await {
        Ok(result) => result.map_err(|error| format!("{error:?}")),
        Err(_) => Err(format!("no response within {limit:?}")),
    }
}
