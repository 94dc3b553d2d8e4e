//! Selects the conflicts that a restore or a dismissal applies to.

use super::id::ConflictId;
use super::merge::MergedRow;
use bytes::Bytes;
use rdb_runtime::error::{Error, Outcome};

pub(super) enum Selection {
    One(ConflictId),
    /// The conflicts of all keys with this prefix.
    Prefix(Bytes),
}

impl Selection {
    /// Reads the fields of a request, of which exactly one must be set.
    pub(super) fn parse(id: &str, all: bool, prefix: &Bytes) -> Result<Selection, Error> {
        match (id, all, prefix.is_empty()) {
            ("", true, true) | ("", false, false) => Ok(Selection::Prefix(prefix.clone())),
            (id, false, true) if !id.is_empty() => ConflictId::parse(id).map(Selection::One),
            _ => Err(invalid("give exactly one of: a conflict id, a key prefix, or `all`")),
        }
    }

    /// The key prefix to list.
    pub(super) fn prefix(&self) -> Bytes {
        match self {
            Selection::One(id) => id.key.clone(),
            Selection::Prefix(prefix) => prefix.clone(),
        }
    }

    /// Whether a row listed under [`Selection::prefix`] is selected.
    pub(super) fn contains(&self, row: &MergedRow) -> bool {
        match self {
            Selection::One(id) => id.identifies(row),
            Selection::Prefix(_) => true,
        }
    }

    pub(super) fn is_one(&self) -> bool {
        matches!(self, Selection::One(_))
    }

    /// Fails if an id was given and no row matched it.
    pub(super) fn check_found(&self, matched: u64) -> Result<(), Error> {
        if self.is_one() && matched == 0 {
            return Err(invalid(
                "no reachable replica lists this conflict: it was restored, dismissed or evicted from the full log; `flaredb conflicts` lists the current ones",
            ));
        }
        Ok(())
    }
}

fn invalid(text: &str) -> Error {
    Error::invalid("id", text).outcome(Outcome::NotApplied)
}
