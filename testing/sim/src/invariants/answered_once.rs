//! All retries of a request id get the same response, at any store.

use rdb_types::{StoreId, Timestamp};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "request ids answered once";

/// Whether `store` forwarded an eventual write, and may have sent its repeat to another replica. Only a UUIDv7 id then keeps
/// the repeat from being a new write. The arguments are the versions in the responses.
pub fn may_have_changed_replica(store: StoreId, first: u64, again: Option<u64>) -> bool {
    let origin = Timestamp(first).store();
    origin.is_some_and(|it| it != store) && again.is_none_or(|it| Timestamp(it).store() != origin)
}

/// The version returned for each write request id.
#[derive(Default)]
pub struct Answers(BTreeMap<Vec<u8>, String>);

impl Answers {
    /// Records the response to a write with this request id.
    ///
    /// # Errors
    /// An earlier response was different.
    pub fn record(&mut self, request_id: &[u8], answer: String) -> Result<(), String> {
        let known = self.0.entry(request_id.to_vec()).or_insert_with(|| answer.clone());
        if *known == answer {
            return Ok(());
        }
        Err(format!(
            "request {} was answered with {known}, and then with {answer}",
            request_id.escape_ascii()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_different_responses() {
        let mut answers = Answers::default();
        answers.record(b"a", "version 4".into()).unwrap();
        answers.record(b"a", "version 4".into()).unwrap();
        answers.record(b"b", "version 5".into()).unwrap();
        assert!(answers.record(b"a", "version 5".into()).is_err());
    }
}
