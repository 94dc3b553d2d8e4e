//! Parses the path, headers and body of a request.
//!
//! Invariants: a body is read only up to its size limit, and counts against the receive budget until
//! the request is dropped. One deadline covers the whole request, from its headers to the response.

use super::encoding::{percent_decode, percent_decode_text};
use super::json;
use super::listener::{Remote, buffering};
use super::preconditions::Preconditions;
use super::problem::Problem;
use super::query::Query;
use crate::api::Api;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderName, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use parking_lot::Mutex;
use rdb_request::client_buffers::{Account, Received};
use rdb_request::context::{Caller, Credentials, RequestContext};
use rdb_runtime::error::Error;
use rdb_types::Reason;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// The header with the request id, which makes a retry safe.
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("flaredb-request-id");
/// The header with the session token, in base64.
pub(super) const SESSION: HeaderName = HeaderName::from_static("flaredb-session");

/// The size limit of a JSON body: a hundred times the largest reasonable one.
const MAX_JSON_BYTES: usize = 64 << 10;

/// A request with its path and query parsed, and its body not yet read.
pub(super) struct HttpRequest {
    /// The namespace, store id or token name in the path, or empty if there is none.
    pub(super) namespace: String,
    /// The path after the namespace, including slashes.
    pub(super) key: Bytes,
    pub(super) query: Query,
    headers: HeaderMap,
    credentials: Credentials,
    pub(super) account: Option<Arc<Account>>,
    pub(super) received: Received,
    /// Never contended. `Body` is not `Sync`, and handlers borrow the request across awaits.
    body: Mutex<Body>,
    deadline: Instant,
}

impl HttpRequest {
    /// Parses everything except the body.
    pub(super) fn of(api: &Api, request: Request) -> Result<HttpRequest, Error> {
        let deadline = api.gate.default_deadline();
        let (head, body) = request.into_parts();
        // `/v1/kv/NAMESPACE/KEY`, `/v1/namespaces/NAMESPACE/WHAT`.
        let mut parts = head.uri.path().splitn(5, '/').skip(3);
        let namespace = parts.next().unwrap_or_default();
        let key = parts.next().unwrap_or_default();
        let remote = head.extensions.get::<ConnectInfo<Remote>>();
        Ok(HttpRequest {
            account: remote.map(|remote| remote.0.account(api.gate.buffers())),
            received: api.gate.buffers().receiving.open(),
            namespace: percent_decode_text("namespace", namespace, false)?,
            key: percent_decode("key", key, false)?,
            query: Query::parse(head.uri.query())?,
            credentials: head.extensions.get().cloned().unwrap_or_default(),
            headers: head.headers,
            body: Mutex::new(body),
            deadline,
        })
    }

    /// Parses a read request that takes no query parameters.
    pub(super) fn plain_read(api: &Api, request: Request) -> Result<HttpRequest, Problem> {
        HttpRequest::plain(api, request).map_err(|error| Problem::of(&error))
    }

    /// Parses a write request that takes no query parameters.
    pub(super) fn plain_write(api: &Api, request: Request) -> Result<HttpRequest, Problem> {
        HttpRequest::plain(api, request).map_err(Problem::rejected)
    }

    fn plain(api: &Api, request: Request) -> Result<HttpRequest, Error> {
        let call = HttpRequest::of(api, request)?;
        call.query.reject_unknown()?;
        Ok(call)
    }

    /// The context for an operation that does not use sessions.
    pub(super) fn context(&self) -> RequestContext {
        RequestContext::new(Caller::Http, Some(self.deadline))
            .with_account(self.account.clone())
            .with_credentials(self.credentials.clone())
    }

    /// The context for a stream that has no deadline.
    pub(super) fn stream_context(&self) -> RequestContext {
        RequestContext::new(Caller::Http, None).with_credentials(self.credentials.clone())
    }

    /// Returns a header as text. A repeated header is an error.
    pub(super) fn header(&self, name: &HeaderName) -> Result<Option<&str>, Error> {
        let mut given = self.headers.get_all(name).iter();
        let Some(value) = given.next() else {
            return Ok(None);
        };
        if given.next().is_some() {
            return Err(Error::invalid(name.as_str(), format!("the header {name} is given twice")));
        }
        value.to_str().map(Some).map_err(|_| {
            Error::invalid(
                name.as_str(),
                format!("the header {name} holds bytes that are not ASCII text"),
            )
        })
    }

    /// The preconditions of a read or a write.
    pub(super) fn preconditions(&self, is_write: bool) -> Result<Preconditions, Error> {
        Preconditions::of(&self.headers, is_write)
    }

    /// Returns the request id, or empty bytes if there is none.
    pub(super) fn request_id(&self) -> Result<Bytes, Error> {
        let id = self.header(&REQUEST_ID)?.unwrap_or_default();
        // A header can hold spaces and tabs, but in an id they are a mistake.
        if !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::invalid(
                REQUEST_ID.as_str(),
                format!(
                    "the header {REQUEST_ID} holds spaces or control characters: an id is made of visible ASCII characters"
                ),
            ));
        }
        Ok(Bytes::copy_from_slice(id.as_bytes()))
    }

    /// The context, with the token from the session header.
    pub(super) fn session_context(&self) -> Result<RequestContext, Error> {
        let text = self.header(&SESSION)?.unwrap_or_default();
        let token = BASE64_STANDARD.decode(text).map_err(|error| {
            Error::invalid(
                SESSION.as_str(),
                format!(
                    "the header {SESSION} is not base64 ({error}); send the value from an earlier response, or omit it"
                ),
            )
        })?;
        self.context().with_session(token.into())
    }

    /// Reads the body as a raw value.
    pub(super) async fn value(&mut self, limit: u64) -> Result<Bytes, Problem> {
        self.body("value", "limits.max_value", limit).await
    }

    /// Reads the body as JSON.
    pub(super) async fn json<T: DeserializeOwned>(&mut self) -> Result<T, Problem> {
        let text = self.json_text("this call", MAX_JSON_BYTES as u64).await?;
        json::parse(&text).map_err(invalid_json)
    }

    /// The text of a JSON body, up to the limit that `key` sets.
    pub(super) async fn json_text(&mut self, key: &str, limit: u64) -> Result<Bytes, Problem> {
        let kind = self.header(&header::CONTENT_TYPE).map_err(Problem::rejected)?;
        let kind = kind.unwrap_or_default();
        let media_type = kind.split(';').next().unwrap_or_default().trim();
        let is_json = media_type.eq_ignore_ascii_case("application/json")
            || media_type.eq_ignore_ascii_case("application/merge-patch+json");
        // A cross-site page can make a browser send other content types, but not JSON.
        if !is_json {
            return Err(Problem::not_json(kind));
        }
        self.body("body", key, limit).await
    }

    /// Rejects a body that is partial or encoded, because it would be taken for the whole content.
    fn check_body_is_plain(&self) -> Result<(), Problem> {
        if self.headers.contains_key(header::CONTENT_RANGE) {
            let text = "Content-Range is not supported: send the whole value";
            return Err(Problem::rejected(Error::invalid("Content-Range", text)));
        }
        let coding_other_than = |name: HeaderName, supported: &str| {
            let lines = self.headers.get_all(name).into_iter();
            let mut codings = lines
                .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
                .map(|coding| String::from_utf8_lossy(coding.trim_ascii()));
            codings.find(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(supported))
        };
        if let Some(coding) = coding_other_than(header::CONTENT_ENCODING, "identity") {
            return Err(Problem::encoded(&coding));
        }
        // hyper decodes `chunked` and passes the other codings through.
        if let Some(coding) = coding_other_than(header::TRANSFER_ENCODING, "chunked") {
            let text = format!("Transfer-Encoding {coding:?} is not supported: use only chunked");
            let error = Error::new(Reason::Unimplemented, text).with("field", "Transfer-Encoding");
            return Err(Problem::rejected(error));
        }
        Ok(())
    }

    async fn body(&mut self, field: &str, key: &str, limit: u64) -> Result<Bytes, Problem> {
        self.check_body_is_plain()?;
        let too_large = || Problem::too_large(field, key, limit);
        let body = std::mem::take(self.body.get_mut());
        // Checks the declared length first, so that a client waiting for `100 Continue` need not send the body.
        let declared_bytes = http_body::Body::size_hint(&body).lower();
        if declared_bytes > limit {
            return Err(too_large());
        }
        let read = async {
            let mut pieces = body.into_data_stream();
            let mut buffer = BytesMut::new();
            while let Some(piece) = pieces.next().await {
                let piece = piece.map_err(|error| {
                    let text = format!("the body is incomplete ({error}); nothing was applied");
                    Problem::rejected(Error::invalid(field, text))
                })?;
                if (buffer.len() + piece.len()) as u64 > limit {
                    return Err(too_large());
                }
                if let Err(error) = self.received.resize(buffer.len() + piece.len()) {
                    buffering::discard(Body::from_stream(pieces), self.deadline);
                    return Err(Problem::rejected(error));
                }
                buffer.extend_from_slice(&piece);
            }
            Ok(buffer.freeze())
        };
        match timeout_at(self.deadline, read).await {
            Ok(read) => read,
            Err(_elapsed) => Err(Problem::too_slow()),
        }
    }
}

/// The error for a body that cannot be parsed.
pub(super) fn invalid_json(error: serde_json::Error) -> Problem {
    let text = format!("invalid request body: {error}; see /docs");
    Problem::rejected(Error::invalid("body", text))
}
