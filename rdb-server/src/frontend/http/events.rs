//! Sends an API stream as server-sent events.
//!
//! Each item is one unnamed event with JSON data. An error is a final event named `problem`.

use super::problem::Problem;
use crate::api::ApiStream;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use std::time::Duration;

/// Keeps a quiet stream well within [`super::IDLE_TIMEOUT`].
const KEEP_ALIVE: Duration = Duration::from_secs(10);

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
    let events = stream::iter(first.map(Ok))
        .chain(items)
        .map(move |item| match item {
            Ok(item) => encode(item),
            Err(error) => Event::default()
                .event("problem")
                .json_data(Problem::from(error).document()),
        });
    let keep_alive = axum::response::sse::KeepAlive::new().interval(KEEP_ALIVE);
    // Without this header, nginx buffers the events.
    let headers = [("x-accel-buffering", "no")];
    Ok((headers, Sse::new(events).keep_alive(keep_alive)).into_response())
}
