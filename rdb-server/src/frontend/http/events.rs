//! Sends an API stream as server-sent events.
//!
//! Each item is one unnamed event with JSON data. An error is a final event named `problem`.

use super::problem::Problem;
use crate::api::ApiStream;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use std::convert::Infallible;
use std::time::Duration;

/// Keeps a quiet stream well within [`super::IDLE_TIMEOUT`].
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The delay before an `EventSource` reconnects after a transient error.
const RECONNECT: Duration = Duration::from_secs(1);

/// The id of the last event that a reconnecting client received.
pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// One event of a stream.
#[derive(utoipa::ToSchema)]
#[expect(dead_code, reason = "it describes the events that axum encodes")]
pub(super) struct ServerSentEvent {
    /// A JSON document.
    data: String,
    /// `problem` if the data is a Problem, which ends the stream.
    event: Option<String>,
    /// In a watch, the value for `Last-Event-ID`.
    id: Option<String>,
}

/// Waits for the first item, so that an early error sets the status code.
pub(super) async fn respond<T: Send + 'static>(
    mut items: ApiStream<T>,
    encode: fn(T) -> Result<Event, axum::Error>,
) -> Result<Response, Problem> {
    let first = items.next().await.transpose()?;
    let events = stream::iter(first.map(Ok)).chain(items).map(move |item| match item {
        Ok(item) => encode(item),
        Err(error) => Event::default().event("problem").json_data(Problem::from(error).document()),
    });
    let keep_alive = axum::response::sse::KeepAlive::new().interval(KEEP_ALIVE);
    // Without this header, nginx buffers the events.
    let headers = [("x-accel-buffering", "no")];
    Ok((headers, Sse::new(events).keep_alive(keep_alive)).into_response())
}

/// Middleware that sends a watch's transient error as a `problem` event, if the client accepts only event streams.
///
/// An `EventSource` reconnects when a stream ends, but gives up for good on any status other than 200.
pub(super) async fn keep_reconnecting(request: Request, next: Next) -> Response {
    let Some(event) = problem_event(&request) else {
        return next.run(request).await;
    };
    let response = next.run(request).await;
    let transient = [
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
        StatusCode::GATEWAY_TIMEOUT,
    ];
    if !transient.contains(&response.status()) {
        return response;
    }
    let (mut head, problem) = response.into_parts();
    let problem = to_bytes(problem, usize::MAX).await.unwrap_or_default();
    let event = event.data(String::from_utf8_lossy(&problem));
    for name in [header::CONTENT_TYPE, header::CONTENT_LENGTH, header::RETRY_AFTER] {
        head.headers.remove(name);
    }
    let events = Sse::new(stream::iter([Ok::<_, Infallible>(event)]));
    (head.headers, events).into_response()
}

/// A `problem` event without its data, if the request is that of an `EventSource` for a watch.
fn problem_event(request: &Request) -> Option<Event> {
    let text = |name| request.headers().get(name)?.to_str().ok();
    let is_event_source = request.method() == Method::GET
        && request.uri().path().starts_with("/v1/watch/")
        && text(header::ACCEPT)?.eq_ignore_ascii_case("text/event-stream");
    let event = is_event_source.then(|| Event::default().retry(RECONNECT).event("problem"))?;
    // By the standard, an event without an id on a new connection clears the client's position.
    Some(match text(LAST_EVENT_ID) {
        Some(id) => event.id(id),
        None => event,
    })
}
