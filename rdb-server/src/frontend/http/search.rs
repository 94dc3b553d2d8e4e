//! The handler that finds keys by pattern and type, with their sizes.

use super::encoding::percent_encode;
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::{Api, FolderRequest};
use axum::Json;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use rdb_json::kv::{Entry, Match, SearchPage};
use rdb_proto::kv::KeyValue;
use rdb_redis::glob::Glob;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::in_place;
use rdb_types::collection::Kind;
use std::cmp::Reverse;
use std::sync::Arc;

const EXAMINED_KEYS: usize = 2000;
const MAX_PATTERN_BYTES: usize = 256;

struct Search {
    pattern: Bytes,
    glob: Glob,
    kind: Option<Kind>,
    largest: Option<i64>,
    after: Option<Bytes>,
}

/// Search keys
///
/// Examines up to 2,000 keys that have the pattern's literal prefix, and returns those that match, in key order and without values.
/// It needs the same grant as a scan of that prefix.
#[utoipa::path(
    get,
    path = "/v1/search/{ns}",
    tag = "kv",
    operation_id = "search_keys",
    params(
        super::openapi::NamespacePath,
        ("pattern" = Option<String>, Query, description = "As for the Redis command `KEYS`, up to 256 bytes; default `*`"),
        ("type" = Option<String>, Query, pattern = "^(string|hash|list|set|zset|stream)$", description = "Only keys of this type"),
        ("largest" = Option<i64>, Query, minimum = 1, maximum = 1000, description = "Only this many matches of the page, largest first"),
        ("after" = Option<String>, Query, description = "Resume after this key; set in `next`"),
    ),
    responses(
        (status = 200, description = "The matches of a page", body = SearchPage),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn page(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::of(&api, request).map_err(|error| Problem::of(&error))?;
    let search = Search::parse(&mut call).map_err(|error| Problem::of(&error))?;
    let (namespace, prefix, after) =
        (call.namespace.clone(), search.glob.prefix(), search.after.clone());
    let request = FolderRequest {
        namespace,
        prefix,
        after,
        limit: EXAMINED_KEYS,
        with_sizes: true,
        ..Default::default()
    };
    let page = api.in_wall_time(api.keys.list_folder(&call.context(), request).await?);
    let is_costly = search.glob.is_costly(page.entries.iter().map(|it| it.key.len()).sum());
    let mut found = in_place(is_costly, || {
        Vec::from_iter(page.entries.iter().zip(&page.sizes).filter(|(it, _)| search.matches(it)))
    });
    if let Some(count) = search.largest {
        found.sort_by_key(|(_, bytes)| Reverse(*bytes));
        found.truncate(count as usize);
    }
    let body = SearchPage {
        matches: found
            .into_iter()
            .map(|(it, bytes)| Match { entry: Entry::of(it, true), bytes: (*bytes).into() })
            .collect(),
        examined: (page.entries.len() as u64).into(),
        next: page.resume_after.map(|last| search.url_after(&call.namespace, &last)),
    };
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(body)).into_response())
}

impl Search {
    fn parse(HttpRequest { query, .. }: &mut HttpRequest) -> Result<Search, Error> {
        let pattern = query.bytes("pattern").unwrap_or("*".into());
        let glob = Glob::new(&pattern).ok().filter(|_| pattern.len() <= MAX_PATTERN_BYTES);
        let glob = glob.ok_or_else(|| {
            Error::invalid("pattern", format!("a pattern may have {MAX_PATTERN_BYTES} bytes"))
        })?;
        let unknown =
            || Error::invalid("type", "type must be string, hash, list, set, zset or stream");
        let kind =
            query.bytes("type").map(|name| Kind::named(&name).ok_or_else(unknown)).transpose()?;
        let search = Search {
            pattern,
            glob,
            kind,
            largest: query.number("largest", 1..=1000)?,
            after: query.bytes("after"),
        };
        query.reject_unknown().map(|()| search)
    }

    fn matches(&self, entry: &KeyValue) -> bool {
        self.kind.is_none_or(|it| it as i32 == entry.r#type) && self.glob.matches(&entry.key)
    }

    fn url_after(&self, namespace: &str, last: &[u8]) -> String {
        let [namespace, pattern, last] =
            [namespace.as_bytes(), &self.pattern, last].map(percent_encode);
        let kind = self.kind.map(|it| format!("&type={}", it.as_str())).unwrap_or_default();
        let largest = self.largest.map(|it| format!("&largest={it}")).unwrap_or_default();
        format!("/v1/search/{namespace}?pattern={pattern}{kind}{largest}&after={last}")
    }
}
