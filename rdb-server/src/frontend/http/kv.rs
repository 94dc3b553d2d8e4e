//! Handlers for a single key: GET, HEAD, PUT and DELETE.
//!
//! The body is the raw value, and the receipt is in the headers. A precondition turns a write into
//! a compare-and-swap on a version that satisfies it.
//!
//! Invariant: only a failed precondition returns 412, so clients can tell it from other errors.

use super::etag::etag;
use super::openapi::CommonErrors;
use super::preconditions::{Preconditions, Resource, Verdict, not_modified};
use super::problem::{Document, Problem};
use super::request::{HttpRequest, REQUEST_ID, SESSION};
use crate::api::Api;
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_json::kv::{Deleted, Put, Receipt};
use rdb_proto::kv::{self, compare_and_swap_request::Change};
use rdb_request::context::RequestContext;
use rdb_runtime::error::{Error, Outcome};
use rdb_status::text::mode as mode_name;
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
const CHANGE_TAG: HeaderName = HeaderName::from_static("flaredb-change-tag");

/// Encodes a receipt as headers.
pub(super) fn receipt_headers(receipt: &kv::Receipt) -> HeaderMap {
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

/// Merges the request's session token into the receipt. Only a read has checked that
/// token.
pub(super) fn receipt_of(
    receipt: Option<kv::Receipt>,
    request_token: &Bytes,
    is_read: bool,
) -> kv::Receipt {
    let mut receipt = receipt.unwrap_or_default();
    let checked_token: &[u8] = if is_read { request_token } else { &[] };
    receipt.session = joined(request_token, checked_token, &receipt.session);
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
        ("consistency" = inline(Option<rdb_json::kv::Consistency>), Query, description = "`default` is linearizable in a strong namespace and local in an eventual one"),
        super::openapi::PreconditionHeaders,
        ("If-Modified-Since" = Option<String>, Header, description = "An HTTP date. Return 304 if the key was last written by then; ignored in an eventual namespace"),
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
                ("FlareDB-Change-Tag" = Option<String>, description = "Changes with every write, also when an eventual replica merges an older one; absent: it equals the version"),
            )),
        (status = 304, description = "The key is unchanged according to `If-None-Match` or `If-Modified-Since`"),
        (status = 404, description = "No such key, or no such namespace", body = Document, content_type = "application/problem+json"),
        (status = 412, description = "The `If-Match` or `If-Unmodified-Since` precondition failed", body = Document, content_type = "application/problem+json"),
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
        call.query.reject_unknown()?;
        Ok((
            consistency,
            call.session_context()?,
            call.preconditions(false)?.shifted(api.clock_lead()),
        ))
    };
    let (consistency, context, mut preconditions) = parse().map_err(|error| Problem::of(&error))?;
    let message = kv::GetRequest {
        namespace: call.namespace.clone(),
        key: call.key.clone(),
        read: Some(kv::ReadOptions { consistency, ..Default::default() }),
    };
    let found = api.in_wall_time(api.keys.get(&context, message).await?);
    let receipt = receipt_of(found.receipt, context.session(), true);
    let mut headers = receipt_headers(&receipt);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if !found.found {
        return Err(Problem::no_key(&call.namespace).headers(headers));
    }
    let version = found.version;
    if let Ok(tag) = HeaderValue::try_from(etag(version)) {
        headers.insert(header::ETAG, tag);
    }
    if found.expires_at_ms != 0 {
        headers.insert(EXPIRES, HeaderValue::from(found.expires_at_ms));
    }
    if let Some(tag) = found.change_tag {
        headers.insert(CHANGE_TAG, HeaderValue::from(tag));
    }
    if receipt.mode != kv::Mode::Strong as i32 {
        preconditions.ignore_modified_since();
    }
    match preconditions.evaluate(Resource::Key(version)) {
        Verdict::Proceed => {}
        Verdict::NotModified => return Ok(not_modified(headers)),
        Verdict::Failed => return Err(Problem::precondition(version).headers(headers)),
    }
    if let Some(account) = &call.account {
        let admitted = account.admit(found.value.len());
        admitted.map_err(|error| Problem::of(&error))?;
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    Ok((headers, Body::from(found.value)).into_response())
}

/// Write a value
///
/// The body is the raw value. A precondition makes the write a compare-and-swap,
/// which requires a strong namespace or local atomics. `FlareDB-Request-Id` makes retries idempotent.
#[utoipa::path(
    put,
    path = "/v1/kv/{ns}/{key}",
    tag = "kv",
    operation_id = "put_value",
    params(
        super::openapi::KeyPath,
        ("ttl_ms" = Option<i64>, Query, minimum = 0, maximum = 3_162_240_000_000i64, description = "Milliseconds until the key expires, or a duration such as `1h30m`; 0 or absent: the namespace's default"),
        super::openapi::PreconditionHeaders,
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
        (status = 412, description = "A precondition failed", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The value is larger than `limits.max_value`", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn put(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut write = Write::of(&api, request, true)?;
    let value = write.call.value(api.keys.max_value_bytes()).await?;
    let (version, receipt) = match write.preconditions.is_empty() {
        true => {
            let message = kv::PutRequest {
                namespace: write.call.namespace.clone(),
                key: write.call.key.clone(),
                value,
                ttl_ms: write.ttl_ms,
                request_id: write.request_id.clone(),
                ..Default::default()
            };
            let response = api.keys.put(&write.context, message).await?;
            (response.version, response.receipt)
        }
        false => {
            let response = write.swap(&api, Change::Value(value)).await?;
            (response.new_version, response.receipt)
        }
    };
    let receipt = receipt_of(receipt, write.context.session(), false);
    let mut headers = write.response_headers(&receipt);
    if let Ok(tag) = HeaderValue::try_from(etag(version)) {
        headers.insert(header::ETAG, tag);
    }
    let body = Put { version: version.into(), receipt: Receipt::from(&receipt) };
    Ok((headers, Json(body)).into_response())
}

/// Delete a key
///
/// Deleting a missing key succeeds, with `existed` set to false, and never creates a namespace. A
/// precondition makes the delete a compare-and-swap.
#[utoipa::path(
    delete,
    path = "/v1/kv/{ns}/{key}",
    tag = "kv",
    operation_id = "delete_key",
    params(
        super::openapi::KeyPath,
        super::openapi::PreconditionHeaders,
        super::openapi::RequestIdHeader,
        super::openapi::SessionHeader,
    ),
    responses(
        (status = 200, description = "The key was deleted or did not exist", body = Deleted,
            headers(("FlareDB-Session" = String, description = "The updated session token"))),
        (status = 404, description = "The namespace was deleted, or does not exist and `consistency.auto_create` is off", body = Document, content_type = "application/problem+json"),
        (status = 412, description = "A precondition failed", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn delete(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let write = Write::of(&api, request, false)?;
    let (existed, version, receipt) = match write.preconditions.is_empty() {
        true => {
            let message = kv::DeleteRequest {
                namespace: write.call.namespace.clone(),
                key: write.call.key.clone(),
                request_id: write.request_id.clone(),
                ..Default::default()
            };
            let response = api.keys.delete(&write.context, message).await?;
            (response.existed, response.version, response.receipt)
        }
        false => {
            let response = write.swap(&api, Change::Delete(true)).await?;
            (response.current_version != 0, response.new_version, response.receipt)
        }
    };
    let receipt = receipt_of(receipt, write.context.session(), false);
    let headers = write.response_headers(&receipt);
    let body = Deleted { existed, version: version.into(), receipt: Receipt::from(&receipt) };
    Ok((headers, Json(body)).into_response())
}

/// A parsed write request, without its value.
struct Write {
    call: HttpRequest,
    preconditions: Preconditions,
    ttl_ms: i64,
    request_id: Bytes,
    context: RequestContext,
}

impl Write {
    /// Parses the request. `has_value` is true for a PUT, which may set a TTL.
    fn of(api: &Api, request: Request, has_value: bool) -> Result<Write, Problem> {
        let parse = || -> Result<Write, Error> {
            let mut call = HttpRequest::of(api, request)?;
            let preconditions = call.preconditions(true)?.shifted(api.clock_lead());
            let request_id = call.request_id()?;
            if !request_id.is_empty() {
                preconditions.check_repeatable()?;
            }
            let ttl_ms =
                if has_value { call.query.millis("ttl_ms", 0..=MAX_TTL_MS)? } else { None };
            call.query.reject_unknown()?;
            Ok(Write {
                preconditions,
                ttl_ms: ttl_ms.unwrap_or(0),
                request_id,
                context: call.session_context()?,
                call,
            })
        };
        parse().map_err(Problem::rejected)
    }

    /// Changes the key if the preconditions hold, and fails with 412 otherwise. The response's
    /// `current_version` is the version that was replaced.
    async fn swap(&self, api: &Api, change: Change) -> Result<kv::CompareAndSwapResponse, Problem> {
        let version = self.preconditions.only_version();
        let message = kv::CompareAndSwapRequest {
            namespace: self.call.namespace.clone(),
            key: self.call.key.clone(),
            expected_version: version.unwrap_or(0),
            change: Some(change),
            ttl_ms: self.ttl_ms,
            request_id: self.request_id.clone(),
            seen_epoch: 0,
        };
        let allow = |version| self.preconditions.allow(version);
        let mut response = match version {
            Some(_) => api.keys.compare_and_swap(&self.context, message).await?,
            None => api.keys.swap_if(&self.context, message, allow).await?,
        };
        if response.success {
            response.current_version = version.unwrap_or(response.current_version);
            return Ok(response);
        }
        let receipt = receipt_of(response.receipt, self.context.session(), false);
        Err(Problem::precondition(response.current_version)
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
