//! Formats a receipt, which describes how a request was served, as JSON or as a staleness note.

use rdb_client::Receipt;
use rdb_proto::convert;
use rdb_proto::kv::Mode;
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

/// Describes the staleness of a local read.
pub(super) fn staleness(receipt: &Receipt) -> String {
    let (store_id, is_eventual) = (receipt.store_id, receipt.mode() == Mode::Eventual);
    match receipt.staleness_bound_ms {
        UNKNOWN_MS if is_eventual => {
            format!("staleness unknown: store {store_id} has not yet caught up with every replica")
        }
        0 if !is_eventual => format!("up to date: store {store_id} is the leader"),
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
        let mut receipt = Receipt { staleness_bound_ms: UNKNOWN_MS, ..Receipt::default() };
        let text = staleness(&receipt);
        assert!(text.contains("has not caught up with a leader"), "{text}");
        assert!(!text.contains("heard of no leader"), "{text}");
        receipt.set_mode(Mode::Eventual);
        assert!(staleness(&receipt).ends_with("every replica"));
    }
}
