//! Tests the HTTP API against real processes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]

#[path = "test_http/protocol.rs"]
mod http_edges;
#[path = "test_http/events.rs"]
mod http_events;
#[path = "test_http/kv.rs"]
mod http_kv;
#[path = "test_http/listing.rs"]
mod http_listing;
#[path = "test_http/operating.rs"]
mod http_operating;
#[path = "test_http/semantics.rs"]
mod http_semantics;
#[path = "test_http/tokens.rs"]
mod http_tokens;
mod support;
#[path = "test_http/web.rs"]
mod web;

use support::cluster::Cluster;

async fn one() -> Cluster {
    Cluster::start(1, &[]).await
}
