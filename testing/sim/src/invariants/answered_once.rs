//! All retries of a request id get the same response, at any store.

use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "request ids answered once";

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
