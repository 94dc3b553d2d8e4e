//! What commands require of their namespace, and what their writes mean in an eventual one.

/// What a command requires of its namespace. A namespace that offers a level offers the lower ones too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    /// Reads, and unconditional writes of strings.
    #[default]
    Nothing = 0,
    /// Unconditional writes of hashes, sets and sorted sets. Every eventual namespace merges them.
    Merging = 1,
    /// Increments, which merge by addition under the atomics policy `local`.
    Increments = 2,
    /// Conditions and other read-modify-write commands, which under that policy are atomic on one store.
    Atomics = 3,
    /// Writes of lists and streams, pops, and blocking.
    Strong = 4,
}

impl Needs {
    /// The level with a number. An unknown one is the highest.
    pub fn from_number(number: u32) -> Needs {
        let all = [Needs::Nothing, Needs::Merging, Needs::Increments, Needs::Atomics];
        all.get(number as usize).copied().unwrap_or(Needs::Strong)
    }

    /// The level for changing the elements of a collection.
    pub(crate) fn of(kind: rdb_types::collection::Kind) -> Needs {
        if kind.merges() { Needs::Merging } else { Needs::Strong }
    }
}

/// The meaning of one write of a key or row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    Overwrite,
    Increment,
    SetExpiry,
    /// A header is written because its rows have changed.
    ChangeElements,
}

/// The changes to a key that was not overwritten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// Whether the string is the result of increments. Otherwise it is unchanged.
    pub increments: bool,
    /// Whether a command set or removed the expiry.
    pub sets_expiry: bool,
}

impl Intent {
    /// The key's edit after this write. `is_overwritten` says that an earlier write replaced or deleted its string.
    pub(super) fn apply(self, before: Option<Edit>, is_overwritten: bool) -> Option<Edit> {
        let edit = before.unwrap_or_default();
        match self {
            Intent::ChangeElements => before,
            Intent::Increment if !is_overwritten => Some(Edit { increments: true, ..edit }),
            Intent::SetExpiry if !is_overwritten => Some(Edit { sets_expiry: true, ..edit }),
            _ => None,
        }
    }
}
