//! Formats a receipt, which describes how a request was served, as JSON or as a staleness note.

use rdb_client::Receipt;
use rdb_proto::convert;
use serde_json::{Value, json};

/// The receipt as JSON, or `null` if the store sent none.
pub(super) fn json(receipt: Option<&Receipt>) -> Value {
    receipt.map_or(Value::Null, |receipt| {
        let mut json = json!(rdb_server::json::Receipt::from(receipt));
        // Unlike HTTP, the CLI prints null if the mode is unspecified or unknown.
        json["mode"] = json!(convert::mode(receipt.mode).map(|mode| mode.as_str()));
        json
    })
}

/// The staleness bound of a store that has not caught up with a leader since it started.
const UNKNOWN_MS: u64 = u64::MAX;

/// Describes the staleness of a local read at `store_id`, which is at most `bound_ms` behind.
pub(super) fn staleness(store_id: u32, bound_ms: u64) -> String {
    match bound_ms {
        0 => format!("up to date: store {store_id} is the leader"),
        UNKNOWN_MS => format!(
            "staleness unknown: store {store_id} has not caught up with a leader since it started"
        ),
        bound_ms => format!("from store {store_id}, at most {bound_ms} ms old"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catching_up_is_not_reported_as_leaderless() {
        let text = staleness(3, UNKNOWN_MS);
        assert!(text.contains("has not caught up with a leader"), "{text}");
        assert!(!text.contains("heard of no leader"), "{text}");
    }
}
