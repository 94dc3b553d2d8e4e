//! Streams a scan as one JSON document, with a link to the next page.
//!
//! Invariants:
//! - At most two scan pages are in memory, whatever the length of the listing.
//! - A document that parses is complete: if the scan fails, the connection is aborted.

use super::encoding::percent_encode;
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::{Api, ApiStream};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use rdb_json::kv::{Entry, Listing, Receipt};
use rdb_proto::kv;
use rdb_runtime::error::Error;
use rdb_types::key::prefix_end;
use rdb_types::session::joined;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long a client may take to read one page. The listener already disconnects stalled clients
/// ([`super::IDLE_TIMEOUT`]); this allows for the slowest rate that it tolerates.
const PAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The limit of a listing that sets none.
const DEFAULT_LIMIT: i64 = 1000;
/// The longest listing. It is streamed, so this only keeps numbers small.
const MAX_LIMIT: i64 = 1_000_000_000;

/// The parameters of a listing.
#[derive(Debug, Default)]
struct ScanParams {
    namespace: String,
    prefix: Bytes,
    start: Bytes,
    end: Bytes,
    /// The last key of the previous listing.
    after: Option<Bytes>,
    limit: u32,
    reverse: bool,
    keys_only: bool,
    knows_types: bool,
    consistency: Option<Bytes>,
}

impl ScanParams {
    fn of(call: &mut HttpRequest) -> Result<(ScanParams, kv::ReadOptions), Error> {
        let query = &mut call.query;
        // Kept verbatim for the URL of the next page.
        let consistency = query.peek("consistency");
        let read = query.consistency()?;
        let limit = query.number("limit", 1..=MAX_LIMIT)?;
        let params = ScanParams {
            prefix: query.bytes("prefix").unwrap_or_default(),
            start: query.bytes("start").unwrap_or_default(),
            end: query.bytes("end").unwrap_or_default(),
            after: query.bytes("after"),
            limit: u32::try_from(limit.unwrap_or(DEFAULT_LIMIT)).unwrap_or(u32::MAX),
            reverse: query.flag("reverse")?,
            keys_only: query.flag("keys_only")?,
            knows_types: query.flag("knows_types")?,
            consistency,
            namespace: call.namespace.clone(),
        };
        query.reject_unknown()?;
        let options = kv::ReadOptions { consistency: read, ..Default::default() };
        Ok((params, options))
    }

    /// Builds the scan request. It asks for one extra entry, which shows whether there are more.
    fn scan(&self, read: kv::ReadOptions) -> kv::ScanRequest {
        let mut scan = kv::ScanRequest {
            namespace: self.namespace.clone(),
            prefix: self.prefix.clone(),
            start: self.start.clone(),
            end: self.end.clone(),
            limit: self.limit.saturating_add(1),
            reverse: self.reverse,
            keys_only: self.keys_only,
            read: Some(read),
            knows_types: self.knows_types,
        };
        let Some(after) = &self.after else {
            return scan;
        };
        let bounded = !scan.start.is_empty() || !scan.end.is_empty();
        if !scan.prefix.is_empty() {
            if bounded {
                // The API rejects a prefix with bounds, as it does without `after`.
                return scan;
            }
            // The API takes a prefix or bounds, but a later page needs both. Convert the prefix to bounds.
            scan.end = prefix_end(&scan.prefix).unwrap_or_default();
            scan.start = std::mem::take(&mut scan.prefix);
        }
        if self.reverse {
            if scan.end.is_empty() || *after < scan.end {
                scan.end = after.clone();
            }
        } else {
            let mut next = BytesMut::with_capacity(after.len() + 1);
            next.put_slice(after);
            next.put_u8(0);
            scan.start = scan.start.max(next.freeze());
        }
        scan
    }

    /// The URL of the page that follows the key `last`.
    fn next_page_url(&self, last: &[u8]) -> String {
        let mut text =
            format!("/v1/kv/{}?limit={}", percent_encode(self.namespace.as_bytes()), self.limit);
        let bytes = [
            ("prefix", Some(&self.prefix)),
            ("start", Some(&self.start)),
            ("end", Some(&self.end)),
            ("consistency", self.consistency.as_ref()),
        ];
        for (name, value) in bytes {
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                text.push_str(&format!("&{name}={}", percent_encode(value)));
            }
        }
        for (name, set) in [
            ("reverse", self.reverse),
            ("keys_only", self.keys_only),
            ("knows_types", self.knows_types),
        ] {
            if set {
                text.push_str(&format!("&{name}=true"));
            }
        }
        text.push_str(&format!("&after={}", percent_encode(last)));
        text
    }
}

/// List keys
///
/// Streams keys in byte order from a consistent snapshot. `next` is the URL of the next page.
#[utoipa::path(
    get,
    path = "/v1/kv/{ns}",
    tag = "kv",
    operation_id = "list_keys",
    params(
        super::openapi::NamespacePath,
        ("prefix" = Option<String>, Query, description = "Only keys with this prefix; percent-encoded bytes"),
        ("start" = Option<String>, Query, description = "Inclusive lower bound; cannot be combined with `prefix`"),
        ("end" = Option<String>, Query, description = "Exclusive upper bound; cannot be combined with `prefix`"),
        ("after" = Option<String>, Query, description = "Resume after this key; set in `next`"),
        ("limit" = Option<i64>, Query, minimum = 1, maximum = 1_000_000_000i64, description = "Maximum number of entries; default 1000"),
        ("reverse" = Option<bool>, Query, description = "Last key first"),
        ("keys_only" = Option<bool>, Query, description = "Omit the values"),
        ("knows_types" = Option<bool>, Query, description = "List collections, with `value_type` and no value. Without this or `keys_only`, the listing fails with WRONG_TYPE at one"),
        ("consistency" = inline(Option<rdb_json::kv::Consistency>), Query, description = "Same as for reading a single key"),
        super::openapi::SessionHeader,
    ),
    responses(
        (status = 200, description = "The keys, with their values", body = Listing),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::of(&api, request).map_err(|error| Problem::of(&error))?;
    let (params, read) = ScanParams::of(&mut call).map_err(|error| Problem::of(&error))?;
    let context = call.session_context().map_err(|error| Problem::of(&error))?;
    let request_token = context.session().clone();
    let pages = api.keys.scan(&context, params.scan(read), Some(PAGE_TIMEOUT)).await?;
    let mut pages = api.pages_in_wall_time(pages).fuse().boxed();
    // Until the response starts, an error can still set the status code. A scan of slots begins with an empty page for each shard.
    let (mut first, mut regions) = (Vec::new(), BTreeSet::new());
    while let Some(page) = pages.next().await.transpose()? {
        let is_opening =
            page.entries.is_empty() && regions.insert(page.receipt.as_ref().map(|it| it.region_id));
        first.push(page);
        if !is_opening {
            break;
        }
    }
    let writer = Writer {
        remaining: params.limit as usize,
        params,
        written: 0,
        last: None,
        has_more: false,
        receipt: kv::Receipt { session: request_token.clone(), ..Default::default() },
        request_token,
    };
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    let body = Body::from_stream(document(writer, first, pages));
    Ok((headers, body).into_response())
}

/// Streams the JSON document, one chunk for each page.
fn document(
    writer: Writer,
    first: Vec<kv::ScanResponse>,
    pages: ApiStream<kv::ScanResponse>,
) -> impl Stream<Item = Result<Bytes, io::Error>> {
    let all_pages = futures::stream::iter(first).map(Ok).chain(pages);
    futures::stream::unfold(Some((writer, all_pages)), async |state| {
        let (mut writer, mut pages) = state?;
        match pages.next().await {
            Some(Ok(page)) => {
                let piece = writer.page(page);
                let state = piece.is_ok().then_some((writer, pages));
                Some((piece, state))
            }
            None => Some((writer.end(), None)),
            Some(Err(failed)) => {
                tracing::debug!(error = failed.error.message, "listing aborted");
                let error = io::Error::other(failed.error.message);
                Some((Err(error), None))
            }
        }
    })
}

/// A listing that is being written.
struct Writer {
    params: ScanParams,
    /// Entries that may still be written.
    remaining: usize,
    written: usize,
    last: Option<Bytes>,
    has_more: bool,
    /// Covers all pages.
    receipt: kv::Receipt,
    /// The session token that the request carried.
    request_token: Bytes,
}

impl Writer {
    fn page(&mut self, page: kv::ScanResponse) -> Result<Bytes, io::Error> {
        if let Some(receipt) = page.receipt {
            let stalest = self.receipt.staleness_bound_ms;
            let session = joined(&self.receipt.session, &self.request_token, &receipt.session);
            self.receipt = kv::Receipt {
                session,
                staleness_bound_ms: receipt.staleness_bound_ms.max(stalest),
                ..receipt
            };
        }
        let mut out = Vec::new();
        for entry in &page.entries {
            if self.remaining == 0 {
                self.has_more = true;
                break;
            }
            out.extend_from_slice(match self.written {
                0 => b"{\"entries\":[\n",
                _ => b",\n",
            });
            serde_json::to_writer(&mut out, &Entry::of(entry, self.params.keys_only))?;
            self.remaining -= 1;
            self.written += 1;
            self.last = Some(entry.key.clone());
        }
        Ok(out.into())
    }

    fn end(&self) -> Result<Bytes, io::Error> {
        let mut out = Vec::new();
        if self.written == 0 {
            out.extend_from_slice(b"{\"entries\":[");
        }
        let next = match &self.last {
            Some(last) if self.has_more => Some(self.params.next_page_url(last)),
            _ => None,
        };
        out.extend_from_slice(b"\n],\"next\":");
        serde_json::to_writer(&mut out, &next)?;
        out.extend_from_slice(b",\"receipt\":");
        serde_json::to_writer(&mut out, &Receipt::from(&self.receipt))?;
        out.extend_from_slice(b"}\n");
        Ok(out.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params(prefix: &'static str, after: Option<&'static str>, reverse: bool) -> ScanParams {
        ScanParams {
            namespace: "n".into(),
            prefix: prefix.into(),
            after: after.map(Bytes::from),
            limit: 2,
            reverse,
            ..ScanParams::default()
        }
    }

    #[test]
    fn listing_resumes_after_its_last_key_in_both_directions() {
        let scan = params("p", Some("p1"), false).scan(kv::ReadOptions::default());
        assert_eq!(
            (&scan.prefix[..], &scan.start[..], &scan.end[..]),
            (&b""[..], &b"p1\0"[..], &b"q"[..])
        );
        let scan = params("p", Some("p1"), true).scan(kv::ReadOptions::default());
        assert_eq!((&scan.start[..], &scan.end[..]), (&b"p"[..], &b"p1"[..]));
        let scan = params("", Some("p1"), true).scan(kv::ReadOptions::default());
        assert_eq!((&scan.start[..], &scan.end[..]), (&b""[..], &b"p1"[..]));
        // An `after` outside the prefix does not widen the range.
        let scan = params("p", Some("a"), false).scan(kv::ReadOptions::default());
        assert_eq!((&scan.start[..], &scan.end[..]), (&b"p"[..], &b"q"[..]));
        assert_eq!(scan.limit, 3);
    }

    #[test]
    fn prefix_with_bounds_is_passed_on_for_the_api_to_reject() {
        for after in [None, Some("p1")] {
            let params = ScanParams { end: "p4".into(), ..params("p", after, false) };
            let scan = params.scan(kv::ReadOptions::default());
            assert_eq!((&scan.prefix[..], &scan.end[..]), (&b"p"[..], &b"p4"[..]));
        }
    }

    #[test]
    fn next_page_url_keeps_all_parameters() {
        let mut params = params("p/", None, true);
        params.consistency = Some("stale".into());
        assert_eq!(
            params.next_page_url(b"p/\xff&"),
            "/v1/kv/n?limit=2&prefix=p%2F&consistency=stale&reverse=true&after=p%2F%FF%26"
        );
    }
}
