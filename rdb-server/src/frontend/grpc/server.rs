//! The HTTP/2 settings of the gRPC port.

use std::time::Duration;
use tonic::transport::Server;

/// The flow-control window of a stream. It covers 60 ms at 1 Gbit/s.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Several stream windows, so that a stalled call cannot starve the others.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 5 * STREAM_WINDOW_BYTES;

/// The interval and the timeout of pings, which only free the resources of dead callers. They are long because a client
/// may be blocked for a while.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// How many calls on one connection may be cancelled before the server has accepted them. After a pause, it reads all
/// calls that timed out meanwhile at once. h2 closes the connection beyond this number, 20 by default.
const MAX_PENDING_RESETS: usize = 1 << 16;

pub(crate) fn server() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
        .max_concurrent_streams(Some(1024))
}
