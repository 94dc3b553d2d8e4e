//! Decides what a restore may overwrite.

use rdb_proto::raft::RestoreConflictRequest;
use rdb_runtime::error::{Error, Outcome};

/// When a conflict is restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    /// If its key or element has not been written since.
    Untouched,
    /// If its key or element has this change tag, which is 0 if it is absent.
    Tagged(u64),
    Always,
}

impl Condition {
    pub(super) fn of(request: &RestoreConflictRequest) -> Condition {
        match (request.overwrite, request.change_tag) {
            (false, _) => Condition::Untouched,
            (true, Some(tag)) => Condition::Tagged(tag),
            (true, None) => Condition::Always,
        }
    }

    /// Rejects a client's request whose fields contradict each other.
    pub(super) fn validate(request: &RestoreConflictRequest) -> Result<(), Error> {
        let (field, text) = if request.overwrite && request.if_untouched {
            ("overwrite", "give overwrite or if_untouched, not both")
        } else if request.change_tag.is_some() && (!request.overwrite || request.id.is_empty()) {
            ("change_tag", "change_tag needs id and overwrite")
        } else {
            return Ok(());
        };
        Err(Error::invalid(field, text).outcome(Outcome::NotApplied))
    }
}
