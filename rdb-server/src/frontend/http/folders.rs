//! The handler that lists the keys and folders under a prefix.

use super::encoding::percent_encode;
use super::kv::receipt_of;
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::{Api, FolderRequest};
use axum::Json;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use rdb_json::kv::{Entry, Folder, FolderListing, Receipt};
use rdb_proto::kv;
use rdb_runtime::error::Error;
use std::sync::Arc;

const DEFAULT_LIMIT: i64 = 100;
const MAX_LIMIT: i64 = 1000;
const MAX_SEPARATORS: usize = 8;

/// List a folder
///
/// Lists the keys with a prefix, without their values. Keys that have a separator after the prefix are listed once, as the
/// folder that ends at the first separator. The cost does not depend on the number of keys in a folder.
#[utoipa::path(
    get,
    path = "/v1/folders/{ns}",
    tag = "kv",
    operation_id = "list_folder",
    params(
        super::openapi::NamespacePath,
        ("prefix" = Option<String>, Query, description = "A folder, or any other start of a key; percent-encoded bytes"),
        ("separators" = Option<String>, Query, pattern = "^[!-~]{0,8}$", description = "Each of these characters ends the name of a folder; default `/:`"),
        ("after" = Option<String>, Query, description = "Resume after this key or folder; set in `next`"),
        ("limit" = Option<i64>, Query, minimum = 1, maximum = 1000, description = "Maximum number of keys and folders; default 100. A page also ends after about 1 MiB"),
        ("consistency" = inline(Option<rdb_json::kv::Consistency>), Query, description = "Same as for reading a single key"),
        super::openapi::SessionHeader,
    ),
    responses(
        (status = 200, description = "A page of keys and folders", body = FolderListing),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::of(&api, request).map_err(|error| Problem::of(&error))?;
    let consistency = call.query.peek("consistency").unwrap_or("default".into());
    let message = parse(&mut call).map_err(|error| Problem::of(&error))?;
    let context = call.session_context().map_err(|error| Problem::of(&error))?;
    let page = api.in_wall_time(api.keys.list_folder(&context, message.clone()).await?);
    let listing = FolderListing {
        folders: page.folders.iter().map(|prefix| Folder::of(prefix)).collect(),
        entries: page.entries.iter().map(|entry| Entry::of(entry, true)).collect(),
        next: page.resume_after.map(|last| next_page_url(&message, &consistency, &last)),
        receipt: Receipt::from(&receipt_of(page.receipt, context.session(), true)),
    };
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(listing)).into_response())
}

fn parse(call: &mut HttpRequest) -> Result<FolderRequest, Error> {
    let query = &mut call.query;
    let separators = query.bytes("separators").unwrap_or(Bytes::from_static(b"/:"));
    if separators.len() > MAX_SEPARATORS || !separators.iter().all(u8::is_ascii_graphic) {
        let text = format!("separators must be at most {MAX_SEPARATORS} visible ASCII characters");
        return Err(Error::invalid("separators", text));
    }
    let message = FolderRequest {
        namespace: call.namespace.clone(),
        prefix: query.bytes("prefix").unwrap_or_default(),
        separators,
        with_sizes: false,
        after: query.bytes("after"),
        limit: query.number("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT) as usize,
        read: Some(kv::ReadOptions { consistency: query.consistency()?, ..Default::default() }),
    };
    query.reject_unknown()?;
    Ok(message)
}

fn next_page_url(request: &FolderRequest, consistency: &[u8], last: &[u8]) -> String {
    let FolderRequest { namespace, prefix, separators, limit, .. } = request;
    let [namespace, prefix, separators, consistency, last] =
        [namespace.as_bytes(), prefix, separators, consistency, last].map(percent_encode);
    format!(
        "/v1/folders/{namespace}?limit={limit}&prefix={prefix}&separators={separators}&consistency={consistency}&after={last}"
    )
}
