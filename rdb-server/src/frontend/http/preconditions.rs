//! Conditional requests (RFC 9110, section 13).
//!
//! A key has an entity tag and a modification time, both given by its version. Other resources have
//! neither, and [`guard`] evaluates their preconditions.
//!
//! Invariant: a write is never applied under a precondition that cannot be checked. The RFC would
//! ignore such a date, but its sender asked for protection from a lost update.

use super::etag::Tags;
use super::problem::Problem;
use super::request::HttpRequest;
use crate::api::Api;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Timestamp;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The preconditions that apply to a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Preconditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
    unmodified_since: Option<SystemTime>,
    modified_since: Option<SystemTime>,
}

/// The resource that preconditions are evaluated against.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resource {
    /// A key at this version; 0 if it does not exist.
    Key(u64),
    /// A resource that exists, and has no entity tag or modification time.
    Unversioned,
}

/// The result of evaluating preconditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Proceed,
    /// 304 for a read, and 412 for a write.
    NotModified,
    /// 412.
    Failed,
}

impl Preconditions {
    /// Reads the headers. A tag takes precedence over the corresponding date.
    pub(super) fn of(headers: &HeaderMap, is_write: bool) -> Result<Preconditions, Error> {
        // `field` has a different released spelling for reads and writes.
        let field = |for_write, for_read| if is_write { for_write } else { for_read };
        let if_match = tags(headers, &header::IF_MATCH, field("If-Match", "if-match"))?;
        let none_match_field = field("If-None-Match", "if-none-match");
        let if_none_match = tags(headers, &header::IF_NONE_MATCH, none_match_field)?;
        let unmodified_since = match date(headers, &header::IF_UNMODIFIED_SINCE) {
            _ if if_match.is_some() => None,
            None if is_write && headers.contains_key(header::IF_UNMODIFIED_SINCE) => {
                return Err(Error::invalid(
                    "If-Unmodified-Since",
                    "If-Unmodified-Since must be one HTTP date, such as Sun, 06 Nov 1994 08:49:37 GMT",
                ));
            }
            date => date,
        };
        let modified_since = date(headers, &header::IF_MODIFIED_SINCE)
            .filter(|_| !is_write && if_none_match.is_none());
        Ok(Preconditions { if_match, if_none_match, unmodified_since, modified_since })
    }

    /// Converts the dates to cluster time, which versions use.
    pub(super) fn shifted(self, lead: rdb_types::Shift) -> Preconditions {
        let shift = |date: SystemTime| {
            let ms = date.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
            UNIX_EPOCH + Duration::from_millis(lead.unsigned(ms))
        };
        let (unmodified_since, modified_since) =
            (self.unmodified_since.map(shift), self.modified_since.map(shift));
        Preconditions { unmodified_since, modified_since, ..self }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Preconditions::default()
    }

    /// Drops `If-Modified-Since`. In an eventual namespace, a newer value can arrive with an old
    /// timestamp, so a date does not show that a client's copy is current.
    pub(super) fn ignore_modified_since(&mut self) {
        self.modified_since = None;
    }

    /// Evaluates the preconditions in the order of section 13.2.2.
    pub(super) fn evaluate(&self, resource: Resource) -> Verdict {
        let matches = |tags: &Tags| match (tags, resource) {
            (Tags::Any, Resource::Key(version)) => version != 0,
            (Tags::Any, Resource::Unversioned) => true,
            // The tag "0" matches a key that does not exist.
            (Tags::Versions(versions), Resource::Key(version)) => versions.contains(&version),
            (Tags::Versions(_), Resource::Unversioned) => false,
        };
        // Not rounded to the second, so that a change within the date's second counts.
        let modified_after = |date: SystemTime| match resource {
            // The key may have been deleted since the date.
            Resource::Key(0) => Some(true),
            Resource::Key(version) => {
                Some(UNIX_EPOCH + Duration::from_millis(Timestamp(version).unix_ms()) > date)
            }
            Resource::Unversioned => None,
        };
        if self.if_match.as_ref().is_some_and(|tags| !matches(tags))
            || self.unmodified_since.and_then(modified_after) == Some(true)
        {
            Verdict::Failed
        } else if self.if_none_match.as_ref().is_some_and(matches)
            || self.modified_since.and_then(modified_after) == Some(false)
        {
            Verdict::NotModified
        } else {
            Verdict::Proceed
        }
    }

    /// Whether a key at this version may be written.
    pub(super) fn allow(&self, version: u64) -> bool {
        self.evaluate(Resource::Key(version)) == Verdict::Proceed
    }

    /// The version that a write expects, if the preconditions allow exactly one.
    pub(super) fn only_version(&self) -> Option<u64> {
        let version = match (&self.if_match, &self.if_none_match) {
            (Some(Tags::Versions(versions)), _) if versions.len() == 1 => *versions.first()?,
            (_, Some(Tags::Any)) => 0,
            _ => return None,
        };
        self.allow(version).then_some(version)
    }

    /// Rejects a request id unless at most one version is allowed. A retry would expect the version
    /// that the first attempt wrote, and would therefore be a different request.
    pub(super) fn check_repeatable(&self) -> Result<(), Error> {
        let field = match (&self.if_match, &self.if_none_match) {
            (Some(Tags::Versions(versions)), _) if versions.len() <= 1 => return Ok(()),
            (_, Some(Tags::Any)) => return Ok(()),
            (Some(_), _) => "If-Match",
            (None, Some(_)) => "If-None-Match",
            (None, None) if self.unmodified_since.is_some() => "If-Unmodified-Since",
            (None, None) => return Ok(()),
        };
        let text = format!(
            "this {field} allows several versions, so it cannot be combined with FlareDB-Request-Id: send If-Match with the one version from the ETag"
        );
        Err(Error::invalid(field, text))
    }
}

/// The tags of a header, which may span several lines.
fn tags(headers: &HeaderMap, name: &HeaderName, field: &str) -> Result<Option<Tags>, Error> {
    let lines: Vec<&[u8]> = headers.get_all(name).iter().map(|line| line.as_bytes()).collect();
    if lines.is_empty() {
        return Ok(None);
    }
    let list = lines.join(&b',');
    let weak = name == header::IF_NONE_MATCH;
    Tags::parse(&list, weak).map(Some).ok_or_else(|| {
        let list = String::from_utf8_lossy(&list);
        let text = format!(
            "{field} is {list:?}; it must be * or versions in quotes, as in an ETag: \"123\""
        );
        Error::invalid(field, text)
    })
}

/// The date in a header, if it holds exactly one valid date.
fn date(headers: &HeaderMap, name: &HeaderName) -> Option<SystemTime> {
    let mut lines = headers.get_all(name).iter();
    let text = lines.next().filter(|_| lines.next().is_none())?;
    httpdate::parse_http_date(text.to_str().ok()?).ok()
}

/// A 304 response, given the headers of the 200 response that it replaces.
pub(super) fn not_modified(mut headers: HeaderMap) -> Response {
    headers.remove(header::CONTENT_TYPE);
    headers.remove(header::CONTENT_LENGTH);
    // axum adds `Content-Length: 0` to an empty body of known size, which misstates the length of the value.
    let body = Body::from_stream(futures::stream::empty::<Result<Bytes, Infallible>>());
    (StatusCode::NOT_MODIFIED, headers, body).into_response()
}

/// Middleware that evaluates preconditions for every resource that is not a key.
///
/// An error such as 404 takes precedence over a failed precondition (section 13.2.1).
pub(super) async fn guard(
    State(api): State<Arc<Api>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let is_write = !request.method().is_safe();
    let reject = |error| match is_write {
        true => Problem::rejected(error),
        false => Problem::of(&error),
    };
    let preconditions = Preconditions::of(request.headers(), is_write).map_err(reject)?;
    let verdict = preconditions.evaluate(Resource::Unversioned);
    if !is_write {
        let response = next.run(request).await;
        return match verdict {
            _ if !response.status().is_success() => Ok(response),
            Verdict::Proceed => Ok(response),
            Verdict::NotModified => Ok(not_modified(response.into_parts().0.headers)),
            Verdict::Failed => Err(Problem::unversioned()),
        };
    }
    if preconditions.unmodified_since.is_some() {
        let text = "If-Unmodified-Since cannot be checked: only keys have a modification time";
        return Err(reject(Error::invalid("If-Unmodified-Since", text)));
    }
    if verdict == Verdict::Proceed {
        return Ok(next.run(request).await);
    }
    let path = request.uri().path();
    let names_other = path.starts_with("/v1/members/") || path.starts_with("/v1/tokens/");
    let call = HttpRequest::of(&api, request).map_err(reject)?;
    if !call.namespace.is_empty() && !names_other {
        let found = api.catalog.describe_namespace(&call.context(), &call.namespace).await;
        found.map_err(|failed| reject(failed.error))?;
    }
    Err(Problem::unversioned().with("outcome", Outcome::NotApplied.as_str()))
}
