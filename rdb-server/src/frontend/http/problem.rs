//! Encodes errors as `application/problem+json` (RFC 9457).
//!
//! The reason, message and metadata of an API error pass through unchanged, so both front ends
//! report the same thing. Only HTTP-specific failures, such as an unknown route or a failed
//! precondition, get their reason here.
//!
//! Invariant: `Retry-After` is sent only when a retry is safe, exactly like gRPC's `RetryInfo`.

use crate::api::ApiError;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use rdb_json::Digits;
use rdb_runtime::error::{Error, Kind, Outcome, code};
use rdb_types::Reason;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::Code;
use utoipa::ToSchema;

/// The media type of an error response.
pub(super) const MEDIA_TYPE: &str = "application/problem+json";

/// The requested key does not exist.
const KEY_NOT_FOUND: &str = "KEY_NOT_FOUND";
/// The requested token does not exist.
const TOKEN_NOT_FOUND: &str = "TOKEN_NOT_FOUND";
/// A precondition of the request (`If-Match`, `If-None-Match`) does not hold.
const PRECONDITION_FAILED: &str = "PRECONDITION_FAILED";
/// No route matches the path.
const ROUTE_NOT_FOUND: &str = "ROUTE_NOT_FOUND";
/// The route exists, but does not support the method.
const METHOD_NOT_ALLOWED: &str = "METHOD_NOT_ALLOWED";
/// The body has an unsupported media type or content coding.
const UNSUPPORTED_MEDIA_TYPE: &str = "UNSUPPORTED_MEDIA_TYPE";

/// An error response.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub(super) struct Document {
    /// `urn:flaredb:reason:` and the reason.
    #[serde(rename = "type")]
    #[schema(example = "urn:flaredb:reason:NO_QUORUM")]
    kind: String,
    /// The reason in human-readable form.
    #[schema(example = "no quorum")]
    title: String,
    /// The HTTP status code.
    #[schema(minimum = 400, maximum = 599)]
    status: u16,
    /// What happened, why, and what to do next.
    detail: String,
    /// As in gRPC's ErrorInfo; see contracts/grpc.md.
    #[schema(example = "NO_QUORUM")]
    reason: String,
    /// For a write: `not_applied`, or `unknown` if it may have been applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<String>,
    /// The invalid field, header or parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    /// Details that depend on the reason, such as region, leader or limit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
    /// If present, a retry is safe and may succeed after this delay. If absent, do not retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<Digits>,
}

/// An error response with its headers.
#[derive(Debug)]
pub(crate) struct Problem(Box<Inner>);

#[derive(Debug)]
struct Inner {
    status: StatusCode,
    reason: String,
    detail: String,
    metadata: BTreeMap<String, String>,
    retry_after: Option<Duration>,
    headers: HeaderMap,
}

impl Problem {
    fn new(status: StatusCode, reason: &str, detail: impl Into<String>) -> Problem {
        Problem(Box::new(Inner {
            status,
            reason: reason.to_owned(),
            detail: detail.into(),
            metadata: BTreeMap::new(),
            retry_after: None,
            headers: HeaderMap::new(),
        }))
    }

    /// Rejects a read before it reaches the API.
    pub(super) fn of(error: &Error) -> Problem {
        Problem::from(ApiError::idempotent(error.clone()))
    }

    /// Rejects a write before it reaches the API.
    pub(crate) fn rejected(error: Error) -> Problem {
        Problem::of(&error.outcome(Outcome::NotApplied))
    }

    /// 404 for a missing key.
    pub(super) fn no_key(namespace: &str) -> Problem {
        let namespace = match namespace {
            "" => "default",
            name => name,
        };
        Problem::new(
            StatusCode::NOT_FOUND,
            KEY_NOT_FOUND,
            format!("namespace {namespace} has no such key"),
        )
        .with("namespace", namespace)
    }

    /// 404 for a change of a missing token.
    pub(super) fn no_token(detail: &str) -> Problem {
        Problem::new(StatusCode::NOT_FOUND, TOKEN_NOT_FOUND, detail)
            .with("outcome", Outcome::NotApplied.as_str())
    }

    /// 412 for a failed precondition on a key. `current_version` is 0 if the key does not exist.
    pub(super) fn precondition(current_version: u64) -> Problem {
        let key_state = match current_version {
            0 => "the key does not exist".to_owned(),
            version => format!("the key has version {version}"),
        };
        let mut problem = Problem::new(
            StatusCode::PRECONDITION_FAILED,
            PRECONDITION_FAILED,
            format!("the precondition failed: {key_state}; read the key again before retrying"),
        )
        .with("current_version", current_version);
        if current_version != 0 {
            problem = problem.header(header::ETAG, &super::etag::etag(current_version));
        }
        problem
    }

    /// 412 for a resource that has no entity tag.
    pub(super) fn unversioned() -> Problem {
        Problem::new(
            StatusCode::PRECONDITION_FAILED,
            PRECONDITION_FAILED,
            "the precondition failed: this resource exists and has no ETag; only keys have one",
        )
    }

    /// 415 for a body with a content coding, such as gzip.
    pub(super) fn encoded(coding: &str) -> Problem {
        Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            UNSUPPORTED_MEDIA_TYPE,
            format!(
                "Content-Encoding {coding:?} is not supported: send the body uncompressed, or omit the header to store compressed bytes as they are"
            ),
        )
        .with("field", "Content-Encoding")
        .with("outcome", Outcome::NotApplied.as_str())
        .header(header::ACCEPT_ENCODING, "identity")
    }

    /// 404 for an unknown route.
    pub(super) fn no_route(path: &str) -> Problem {
        Problem::new(
            StatusCode::NOT_FOUND,
            ROUTE_NOT_FOUND,
            format!("no route matches {path}; see /docs or /openapi.json, or the console at /ui/"),
        )
    }

    /// 405 for an unsupported method. axum adds the `Allow` header.
    pub(super) fn no_method(method: &str, path: &str) -> Problem {
        Problem::new(
            StatusCode::METHOD_NOT_ALLOWED,
            METHOD_NOT_ALLOWED,
            format!(
                "{path} does not support {method}; the Allow header lists the supported methods"
            ),
        )
    }

    /// 415 for a `Content-Type` other than JSON.
    pub(super) fn not_json(content_type: &str) -> Problem {
        let content_type = match content_type {
            "" => "no Content-Type".to_owned(),
            content_type => format!("Content-Type {content_type}"),
        };
        Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            UNSUPPORTED_MEDIA_TYPE,
            format!(
                "this route requires JSON, but the request has {content_type}: send `Content-Type: application/json` (curl --json does)"
            ),
        )
        .header(header::ACCEPT, "application/json")
        .with("field", "Content-Type")
        .with("outcome", Outcome::NotApplied.as_str())
    }

    /// 413 for a body over the limit. The body is discarded.
    pub(super) fn too_large(field: &str, key: &str, limit: u64) -> Problem {
        // Some limits are not configurable.
        let raise_hint = match key.contains('.') {
            true => ", or raise the limit on all stores",
            false => "",
        };
        let text = format!(
            "the body is larger than {key} allows ({limit} bytes); nothing was applied: send less{raise_hint}"
        );
        let error = Error::invalid(field, text).with("limit", limit);
        Problem::rejected(error).status(StatusCode::PAYLOAD_TOO_LARGE)
    }

    /// 408 for a body that did not arrive in time.
    pub(super) fn too_slow() -> Problem {
        let text = "the body did not arrive within consistency.request_timeout; nothing was applied: send it faster, or in smaller pieces";
        Problem::rejected(Error::new(Reason::DeadlineExceeded, text))
            .status(StatusCode::REQUEST_TIMEOUT)
    }

    /// Builds the response body.
    pub(super) fn document(&self) -> Document {
        let Inner { status, reason, detail, retry_after, .. } = &*self.0;
        let mut metadata = self.0.metadata.clone();
        Document {
            kind: format!("urn:flaredb:reason:{reason}"),
            title: reason.to_lowercase().replace('_', " "),
            status: status.as_u16(),
            detail: detail.clone(),
            outcome: metadata.remove("outcome"),
            field: metadata.remove("field"),
            metadata,
            retry_after_ms: retry_after.map(|delay| Digits::from(delay.as_millis() as u64)),
            reason: reason.clone(),
        }
    }

    /// Replaces the status code.
    pub(super) fn status(mut self, status: StatusCode) -> Problem {
        self.0.status = status;
        self
    }

    /// Adds metadata.
    #[must_use]
    pub(super) fn with(mut self, key: &str, value: impl ToString) -> Problem {
        self.0.metadata.insert(key.to_owned(), value.to_string());
        self
    }

    /// Adds a header, unless `value` is invalid in one.
    #[must_use]
    pub(super) fn header(mut self, name: HeaderName, value: &str) -> Problem {
        if let Ok(value) = HeaderValue::from_str(value) {
            self.0.headers.insert(name, value);
        }
        self
    }

    /// Adds headers.
    #[must_use]
    pub(super) fn headers(mut self, headers: HeaderMap) -> Problem {
        self.0.headers.extend(headers);
        self
    }
}

impl From<ApiError> for Problem {
    fn from(failed: ApiError) -> Problem {
        let retry_after = failed.error.retry_after(failed.idempotent);
        let error = failed.error;
        let is_value_error = error.metadata.get("field").is_some_and(|field| field == "value");
        let http = match error.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            _ if error.kind == Some(Kind::WrongType) => StatusCode::CONFLICT,
            _ if is_value_error && error.metadata.contains_key("limit") => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            _ => status_of(error.reason),
        };
        let mut problem = Problem::new(http, error.reason_name(), &error.message);
        if http == StatusCode::UNAUTHORIZED {
            problem = problem.header(header::WWW_AUTHENTICATE, "Bearer realm=\"flaredb\"");
        }
        problem.0.metadata = error.released_metadata();
        problem.0.retry_after = retry_after;
        problem
    }
}

/// Maps a reason to an HTTP status through its gRPC code, unless HTTP has a more specific status.
fn status_of(reason: Reason) -> StatusCode {
    if reason == Reason::NoSpace {
        return StatusCode::INSUFFICIENT_STORAGE;
    }
    match code(reason) {
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
        Code::OutOfRange => StatusCode::GONE,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let document = self.document();
        let Inner { status, retry_after, headers, .. } = *self.0;
        // Strings and numbers always serialize, and the status code would report the error even without a body.
        let text = serde_json::to_vec(&document).unwrap_or_default();
        let mut response = Response::new(Body::from(text));
        *response.status_mut() = status;
        response.headers_mut().extend(headers);
        let response_headers = response.headers_mut();
        response_headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
        response_headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(delay) = retry_after {
            // Rounded up to whole seconds.
            let seconds = delay.as_millis().div_ceil(1000).max(1) as u64;
            response_headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_a_status_and_unavailable_is_503() {
        for reason in Reason::IN_STORES {
            let problem = Problem::of(&Error::new(*reason, "x"));
            let expected = match reason {
                Reason::NoSpace => 507,
                Reason::Overloaded | Reason::QuotaExceeded => 429,
                Reason::Corruption => 500,
                Reason::Unimplemented => 501,
                Reason::DeadlineExceeded => 504,
                Reason::InvalidArgument => 400,
                Reason::NamespaceNotFound => 404,
                Reason::Compacted => 410,
                _ if code(*reason) == Code::Unavailable => 503,
                _ => 409,
            };
            assert_eq!(problem.0.status.as_u16(), expected, "{reason}");
        }
    }

    #[test]
    fn retry_after_is_whole_seconds_and_only_where_a_repeat_is_safe() {
        let refused = Error::new(Reason::NoQuorum, "x").outcome(Outcome::NotApplied);
        let response = Problem::of(&refused).into_response();
        assert_eq!(response.headers()[header::RETRY_AFTER], "1");
        let unknown = Error::new(Reason::OutcomeUnknown, "x").outcome(Outcome::Unknown);
        let response = Problem::from(ApiError::new(unknown, false)).into_response();
        assert!(!response.headers().contains_key(header::RETRY_AFTER));
    }

    #[test]
    fn a_value_over_the_limit_is_413_and_a_key_is_400() {
        let status = |field| Problem::of(&Error::over_limit(field, 4, 5)).0.status;
        assert_eq!(status("value"), StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(status("key"), StatusCode::BAD_REQUEST);
    }
}
