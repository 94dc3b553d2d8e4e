//! Handlers for a single key: GET, HEAD, PUT and DELETE.
//!
//! The body is the raw value, and the receipt is in the headers. A precondition turns a write into
//! a compare-and-swap: `If-Match` expects a version (`*` for any), and `If-None-Match: *` expects
//! no key. On a read the same headers produce 412 and 304.
//!
//! Invariant: only a failed precondition returns 412, so clients can tell it from other errors.

use super::etag::{Precondition, Tags, etag};
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::{HttpRequest, REQUEST_ID, SESSION};
use super::types::kv::{Deleted, Put, Receipt};
use super::types::mode_name;
use crate::api::{Api, RequestContext};
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_proto::kv::{self, compare_and_swap_request::Change};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::namespace::MAX_TTL_MS;
use rdb_types::session::joined;
use std::sync::Arc;

const MODE: HeaderName = HeaderName::from_static("flaredb-mode");
const EPOCH: HeaderName = HeaderName::from_static("flaredb-epoch");
const STORE: HeaderName = HeaderName::from_static("flaredb-store");
const REGION: HeaderName = HeaderName::from_static("flaredb-region");
const REVISION: HeaderName = HeaderName::from_static("flaredb-revision");
const STALENESS: HeaderName = HeaderName::from_static("flaredb-staleness-ms");
const EXPIRES: HeaderName = HeaderName::from_static("flaredb-expires-at-ms");

/// Encodes a receipt as headers.
fn receipt_headers(receipt: &kv::Receipt) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let session = BASE64_STANDARD.encode(&receipt.session);
    let numbers = [
        (EPOCH, receipt.epoch),
        (STORE, u64::from(receipt.store_id)),
        (REGION, receipt.region_id),
        (REVISION, receipt.revision),
        (STALENESS, receipt.staleness_bound_ms),
    ];
    headers.insert(MODE, HeaderValue::from_static(mode_name(receipt.mode)));
    for (name, number) in numbers {
        headers.insert(name, HeaderValue::from(number));
    }
    if let Ok(session) = HeaderValue::try_from(session) {
        headers.insert(SESSION, session);
    }
    headers
}

/// Merges the request's session token `before` into the receipt. Only a read has checked that
/// token.
fn receipt_of(receipt: Option<kv::Receipt>, before: &Bytes, is_read: bool) -> kv::Receipt {
    let mut receipt = receipt.unwrap_or_default();
    let asked: &[u8] = if is_read { before } else { &[] };
    receipt.session = joined(before, asked, &receipt.session);
    receipt
}

/// Get a value
///
/// The body is the raw value. The headers carry its version (`ETag`) and the receipt. `HEAD`
/// returns only the headers.
#[utoipa::path(
    get,
    path = "/v1/kv/{ns}/{key}",
    tag = "kv",
    operation_id = "get_value",
    params(
        super::openapi::KeyPath,
        ("consistency" = inline(Option<super::types::kv::Consistency>), Query, description = "`default` is linearizable in a strong namespace and local in an eventual one"),
        ("If-None-Match" = Option<String>, Header, pattern = "^([*]|((W/)?\"[!#-+\\--~]*\"|[0-9]+)(, ?((W/)?\"[!#-+\\--~]*\"|[0-9]+))*)$", description = "Return 304 if the key still has one of these versions; `*`: any"),
        ("If-Match" = Option<String>, Header, pattern = "^([*]|((W/)?\"[!#-+\\--~]*\"|[0-9]+)(, ?((W/)?\"[!#-+\\--~]*\"|[0-9]+))*)$", description = "Return 412 if the key has none of these versions; `*`: any"),
        super::openapi::SessionHeader,
    ),
    responses(
        (status = 200, description = "The value", body = Vec<u8>, content_type = "application/octet-stream",
            headers(
                ("ETag" = String, description = "The version, in quotes"),
                ("FlareDB-Session" = String, description = "The updated session token; send it with the next request"),
                ("FlareDB-Mode" = String, description = "strong or eventual"),
                ("FlareDB-Epoch" = String, description = "Epoch of the namespace"),
                ("FlareDB-Store" = String, description = "The store that served the request"),
                ("FlareDB-Region" = String, description = "The region that holds the key"),
                ("FlareDB-Revision" = String, description = "The region's revision; 0 in an eventual namespace"),
                ("FlareDB-Staleness-Ms" = String, description = "Upper bound on staleness; 0: linearizable; 18446744073709551615: not known"),
                ("FlareDB-Expires-At-Ms" = Option<String>, description = "Unix time; absent: never"),
            )),
        (status = 304, description = "The key has the version of If-None-Match"),
        (status = 404, description = "No such key, or no such namespace", body = Document, content_type = "application/problem+json"),
        (status = 412, description = "The key has none of the versions of If-Match", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn get(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::of(&api, request).map_err(|error| Problem::of(&error))?;
    let mut parse = || -> Result<_, Error> {
        let consistency = call.query.consistency()?;
        call.query.done()?;
        let if_match = Tags::of(&call, &header::IF_MATCH)?;
        let if_none_match = Tags::of(&call, &header::IF_NONE_MATCH)?;
        Ok((
            consistency,
            call.session_context()?,
            if_match,
            if_none_match,
        ))
    };
    let (consistency, context, if_match, if_none_match) =
        parse().map_err(|error| Problem::of(&error))?;
    let message = kv::GetRequest {
        namespace: call.namespace.clone(),
        key: call.key.clone(),
        read: Some(kv::ReadOptions {
            consistency,
            ..Default::default()
        }),
    };
    let found = api.get(&context, message).await?;
    let mut headers = receipt_headers(&receipt_of(found.receipt, context.session(), true));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    let version = if found.found { found.version } else { 0 };
    if let Some(tags) = if_match
        && !(found.found && tags.name(version, false))
    {
        return Err(Problem::precondition(version).headers(headers));
    }
    if !found.found {
        return Err(Problem::no_key(&call.namespace).headers(headers));
    }
    if let Ok(tag) = HeaderValue::try_from(etag(version)) {
        headers.insert(header::ETAG, tag);
    }
    if found.expires_at_ms != 0 {
        headers.insert(EXPIRES, HeaderValue::from(found.expires_at_ms));
    }
    if if_none_match.is_some_and(|tags| tags.name(version, true)) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    Ok((headers, Body::from(found.value)).into_response())
}

/// Write a value
///
/// The body is the raw value. `If-Match` or `If-None-Match` makes the write a compare-and-swap,
/// which requires a strong namespace. `FlareDB-Request-Id` makes retries idempotent.
#[utoipa::path(
    put,
    path = "/v1/kv/{ns}/{key}",
    tag = "kv",
    operation_id = "put_value",
    params(
        super::openapi::KeyPath,
        ("ttl_ms" = Option<i64>, Query, minimum = 0, maximum = 3_162_240_000_000i64, description = "Milliseconds until the key expires; 0 or absent: the namespace's default"),
        ("If-Match" = Option<String>, Header, pattern = "^([*]|\"(0|[1-9][0-9]{0,18})\"|0|[1-9][0-9]{0,18})$", description = "Only if the key has this version, in `ETag` form: `\"123\"`; `*`: only if the key exists (not allowed with a request id)"),
        ("If-None-Match" = inline(Option<super::types::kv::Star>), Header, description = "`*`: only if the key does not exist"),
        super::openapi::RequestIdHeader,
        super::openapi::SessionHeader,
    ),
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "The value"),
    responses(
        (status = 200, description = "Written", body = Put,
            headers(
                ("ETag" = String, description = "The new version, in quotes"),
                ("FlareDB-Session" = String, description = "The updated session token"),
            )),
        (status = 404, description = "The namespace was deleted, or does not exist and `consistency.auto_create` is off", body = Document, content_type = "application/problem+json"),
        (status = 412, description = "The `If-Match` or `If-None-Match` precondition failed", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The value is larger than `limits.max_value`", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn put(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut write = Write::of(&api, request, true)?;
    let value = write.call.value(api.max_value_bytes()).await?;
    let (version, receipt) = match write.expected {
        Precondition::Unconditional => {
            let message = kv::PutRequest {
                namespace: write.call.namespace.clone(),
                key: write.call.key.clone(),
                value,
                ttl_ms: write.ttl_ms,
                request_id: write.request_id.clone(),
                ..Default::default()
            };
            let done = api.put(&write.context, message).await?;
            (done.version, done.receipt)
        }
        Precondition::Exists => {
            let done = write.swap(&api, None, Change::Value(value)).await?;
            (done.new_version, done.receipt)
        }
        Precondition::Version(version) => {
            let done = write
                .swap(&api, Some(version), Change::Value(value))
                .await?;
            (done.new_version, done.receipt)
        }
    };
    let receipt = receipt_of(receipt, write.context.session(), false);
    let mut headers = write.response_headers(&receipt);
    if let Ok(tag) = HeaderValue::try_from(etag(version)) {
        headers.insert(header::ETAG, tag);
    }
    let body = Put {
        version: version.into(),
        receipt: Receipt::from(&receipt),
    };
    Ok((headers, Json(body)).into_response())
}

/// Delete a key
///
/// Deleting a missing key succeeds, with `existed` set to false. `If-Match` makes the delete a
/// compare-and-swap.
#[utoipa::path(
    delete,
    path = "/v1/kv/{ns}/{key}",
    tag = "kv",
    operation_id = "delete_key",
    params(
        super::openapi::KeyPath,
        ("If-Match" = Option<String>, Header, pattern = "^([*]|\"(0|[1-9][0-9]{0,18})\"|0|[1-9][0-9]{0,18})$", description = "Only if the key has this version; `*`: only if the key exists (not allowed with a request id)"),
        super::openapi::RequestIdHeader,
        super::openapi::SessionHeader,
    ),
    responses(
        (status = 200, description = "The key was deleted or did not exist", body = Deleted,
            headers(("FlareDB-Session" = String, description = "The updated session token"))),
        (status = 404, description = "The namespace was deleted, or does not exist and `consistency.auto_create` is off", body = Document, content_type = "application/problem+json"),
        (status = 412, description = "The key has another version", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn delete(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let write = Write::of(&api, request, false)?;
    let (existed, version, receipt) = match write.expected {
        Precondition::Unconditional => {
            let message = kv::DeleteRequest {
                namespace: write.call.namespace.clone(),
                key: write.call.key.clone(),
                request_id: write.request_id.clone(),
                ..Default::default()
            };
            let done = api.delete(&write.context, message).await?;
            (done.existed, done.version, done.receipt)
        }
        Precondition::Exists => {
            let done = write.swap(&api, None, Change::Delete(true)).await?;
            (true, done.new_version, done.receipt)
        }
        Precondition::Version(version) => {
            let done = write
                .swap(&api, Some(version), Change::Delete(true))
                .await?;
            (version != 0, done.new_version, done.receipt)
        }
    };
    let receipt = receipt_of(receipt, write.context.session(), false);
    let headers = write.response_headers(&receipt);
    let body = Deleted {
        existed,
        version: version.into(),
        receipt: Receipt::from(&receipt),
    };
    Ok((headers, Json(body)).into_response())
}

/// A write, but for its value.
struct Write {
    call: HttpRequest,
    expected: Precondition,
    ttl_ms: i64,
    request_id: Bytes,
    context: RequestContext,
}

impl Write {
    /// `has_value`: it is a PUT, so it may create, and may expire.
    fn of(api: &Api, request: Request, has_value: bool) -> Result<Write, Problem> {
        let parse = || -> Result<Write, Error> {
            let mut call = HttpRequest::of(api, request)?;
            let expected = Precondition::of(&call)?;
            if !has_value && call.header(&header::IF_NONE_MATCH)?.is_some() {
                let text = "If-None-Match is not allowed with DELETE";
                return Err(Error::invalid("If-None-Match", text));
            }
            let ttl_ms = if has_value {
                call.query.number("ttl_ms", 0..=MAX_TTL_MS)?
            } else {
                None
            };
            call.query.done()?;
            Ok(Write {
                expected,
                ttl_ms: ttl_ms.unwrap_or(0),
                request_id: call.request_id()?,
                context: call.session_context()?,
                call,
            })
        };
        parse().map_err(Problem::rejected)
    }

    /// Changes the key if it has `version`, or any version if that is `None`. Fails with 412
    /// otherwise.
    async fn swap(
        &self,
        api: &Api,
        version: Option<u64>,
        change: Change,
    ) -> Result<kv::CompareAndSwapResponse, Problem> {
        let message = kv::CompareAndSwapRequest {
            namespace: self.call.namespace.clone(),
            key: self.call.key.clone(),
            expected_version: version.unwrap_or(0),
            change: Some(change),
            ttl_ms: self.ttl_ms,
            request_id: self.request_id.clone(),
            seen_epoch: 0,
        };
        let done = match version {
            Some(_) => api.compare_and_swap(&self.context, message).await?,
            None => api.swap_if_exists(&self.context, message).await?,
        };
        if done.success {
            return Ok(done);
        }
        let receipt = receipt_of(done.receipt, self.context.session(), false);
        Err(Problem::precondition(done.current_version)
            .with("outcome", Outcome::NotApplied.as_str())
            .headers(self.response_headers(&receipt)))
    }

    fn response_headers(&self, receipt: &kv::Receipt) -> HeaderMap {
        let mut headers = receipt_headers(receipt);
        if !self.request_id.is_empty()
            && let Ok(id) = HeaderValue::from_bytes(&self.request_id)
        {
            headers.insert(REQUEST_ID, id);
        }
        headers
    }
}
