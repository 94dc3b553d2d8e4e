//! Streams changes to keys as server-sent events.
//!
//! Invariant: an event holds one whole watch message, and its id is that message's token. A client that
//! reconnects with `Last-Event-ID` therefore misses nothing, on any store.

use super::events::{self, LAST_EVENT_ID, ServerSentEvent};
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::response::sse::Event;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::StreamExt;
use rdb_json::kv::Changes;
use rdb_proto::kv;
use rdb_runtime::error::Error;
use std::sync::Arc;
use std::time::Duration;

/// One day.
const MAX_TIMEOUT_MS: i64 = 86_400_000;

/// Watch keys
///
/// Streams changes as server-sent events. The first event comes at once, and later ones at most 2 s apart, with
/// an empty list if nothing changed. An error ends the stream with an event named `problem`.
/// With `Accept: text/event-stream`, an error with status 429, 503 or 504 is also sent that way, so that an `EventSource` reconnects.
#[utoipa::path(
    get,
    path = "/v1/watch/{ns}",
    tag = "kv",
    operation_id = "watch_keys",
    params(
        super::openapi::NamespacePath,
        ("key" = Option<String>, Query, description = "Only this key; percent-encoded bytes"),
        ("prefix" = Option<String>, Query, description = "Only keys with this prefix; cannot be combined with `key`"),
        ("from_revision" = Option<i64>, Query, minimum = 0, description = "Start at this revision of a strong namespace"),
        ("session" = Option<String>, Query, description = "Start after this session token, such as that of a listing"),
        ("timeout_ms" = Option<i64>, Query, minimum = 1, maximum = 86_400_000, description = "End the stream after this time; by default it stays open"),
        ("Last-Event-ID" = Option<String>, Header, description = "Resume after this event; overrides `from_revision` and `session`"),
    ),
    responses(
        (status = 200, description = "Events whose data has the schema Changes", body = ServerSentEvent, content_type = "text/event-stream"),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 410, description = "The changes since that position are no longer retained", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn stream(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::of(&api, request).map_err(|error| Problem::of(&error))?;
    let (message, timeout) = parse(&mut call).map_err(|error| Problem::of(&error))?;
    let changes = api.keys.watch(&call.stream_context(), message).await?;
    let mut changes = api.stream_in_wall_time(changes);
    if let Some(timeout) = timeout {
        // The first message is always sent, so that the client has a position.
        let first = futures::stream::iter(changes.next().await);
        let rest = changes.take_until(tokio::time::sleep(timeout));
        changes = first.chain(rest).boxed();
    }
    events::respond(changes, |message| {
        let id = BASE64_STANDARD.encode(&message.session);
        Event::default().id(id).json_data(Changes::from(message))
    })
    .await
}

fn parse(call: &mut HttpRequest) -> Result<(kv::WatchRequest, Option<Duration>), Error> {
    let query = &mut call.query;
    let (key, prefix, session) =
        (query.bytes("key"), query.bytes("prefix"), query.bytes("session"));
    let from_revision = query.number("from_revision", 0..=i64::MAX)?;
    let timeout_ms = query.millis("timeout_ms", 1..=MAX_TIMEOUT_MS)?;
    query.reject_unknown()?;
    // A browser reconnects to the original URL, so the header must win.
    let (field, token, from_revision) = match call.header(&LAST_EVENT_ID)? {
        Some(id) if !id.is_empty() => ("Last-Event-ID", id.as_bytes(), None),
        _ => ("session", session.as_deref().unwrap_or_default(), from_revision),
    };
    let session = BASE64_STANDARD.decode(token).map_err(|error| {
        let text = format!(
            "{field} is not base64 ({error}); send an event id or a session token, percent-encoded if it is in the URL"
        );
        Error::invalid(field, text)
    })?;
    let message = kv::WatchRequest {
        namespace: call.namespace.clone(),
        key: key.unwrap_or_default(),
        prefix: prefix.unwrap_or_default(),
        from_revision: from_revision.unwrap_or(0).unsigned_abs(),
        session: session.into(),
        notices: false,
    };
    let timeout = timeout_ms.map(|ms| Duration::from_millis(ms.unsigned_abs()));
    Ok((message, timeout))
}
