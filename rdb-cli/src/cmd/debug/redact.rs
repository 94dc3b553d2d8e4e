//! Removes keys from the stores' responses. It runs in the client, so it covers callers who may read keys.
//!
//! A storage error can quote a key in any encoding. A text that may hold such an error is therefore removed, not searched.

use bytes::Bytes;
use rdb_diagnostics::events::kind;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::events::{Event, Severity};
use rdb_proto::raft::Shard;
use rdb_proto::slowlog::SlowRequest;

const REDACTED: &str = "[redacted]";

pub(super) fn status(mut status: ClusterStatusResponse) -> ClusterStatusResponse {
    for row in status.namespaces.iter_mut().chain(&mut status.shards) {
        row.shard.iter_mut().for_each(bounds);
        row.last_switch.iter_mut().for_each(|end| text(&mut end.why));
    }
    // Any other error is the message of the store's last failure.
    for store in status.stores.iter_mut().filter(|it| {
        !it.error.split(": ").next().is_some_and(|it| it.ends_with("cannot be reached"))
    }) {
        cause(&mut store.error, ": ");
    }
    let stores = status.stores.iter_mut().flat_map(|store| &mut store.status);
    for region in stores.flat_map(|store| &mut store.regions) {
        text(&mut region.damage);
        for report in &mut region.namespaces {
            report.shard.iter_mut().for_each(bounds);
            report.progress.iter_mut().for_each(|progress| text(&mut progress.why));
        }
    }
    status
}

/// Removes the cause of a warning or an error, a token's grants, which have key prefixes, and any unknown message.
pub(super) fn event(event: &mut Event) {
    let separator = if !kind::ALL.iter().any(|kind| kind.is_of(event)) {
        ""
    } else if kind::AUTH_TOKEN_CREATED.is_of(event) {
        " with "
    } else if event.severity() != Severity::Info {
        ": "
    } else {
        return;
    };
    cause(&mut event.message, separator);
}

fn cause(message: &mut String, separator: &str) {
    if let Some(at) = message.find(separator) {
        message.replace_range(at + separator.len().., REDACTED);
    }
}

/// A client's name is arbitrary text too.
pub(super) fn slow_request(mut request: SlowRequest) -> SlowRequest {
    text(&mut request.client_name);
    SlowRequest { key: Bytes::new(), ..request }
}

fn bounds(shard: &mut Shard) {
    shard.is_start_hidden |= !std::mem::take(&mut shard.start).is_empty();
    shard.is_end_hidden |= !std::mem::take(&mut shard.end).is_empty();
}

fn text(text: &mut String) {
    if !text.is_empty() {
        REDACTED.clone_into(text);
    }
}
