//! The names of hidden namespaces, and the phases of a load.

use crate::backup::Gap;
use crate::raft::load::Phase;
use crate::raft::{Load, NamespaceRow};
use bytes::Bytes;

/// The name of a hidden namespace is this and the id of its load.
const HIDDEN_PREFIX: &str = "flaredb-load.";

/// Whether a name is reserved for loads.
pub fn is_hidden_name(name: &str) -> bool {
    name.strip_prefix(HIDDEN_PREFIX)
        .is_some_and(|id| id.len() == 16 && id.bytes().all(|it| it.is_ascii_hexdigit()))
}

impl NamespaceRow {
    /// Whether a load is filling it. No list of namespaces shows it, and no backup has it.
    pub fn is_hidden(&self) -> bool {
        is_hidden_name(&self.name)
    }
}

impl Load {
    /// The name of the namespace that it fills.
    pub fn hidden_name(&self) -> String {
        format!("{HIDDEN_PREFIX}{:016x}", self.id)
    }

    /// Whether it is neither published nor given up.
    pub fn is_unfinished(&self) -> bool {
        matches!(self.phase(), Phase::Loading | Phase::Publishing)
    }
}

impl Gap {
    /// Whether a key belongs to it.
    pub fn contains(&self, key: &Bytes) -> bool {
        match self.first_slot {
            Some(first) => {
                (first..=self.last_slot).contains(&rdb_types::sharding::slot_of(key).into())
            }
            None => *key >= self.start && (self.end.is_empty() || *key < self.end),
        }
    }
}
