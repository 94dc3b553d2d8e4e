//! The target of a request: a namespace, or one of its shards.

use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::MetaState;
use rdb_region::meta::shards::SEPARATOR;
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, NamespaceName};

/// A whole namespace, which need not exist, or exactly one shard.
///
/// A request for a whole namespace follows its keys to their shards. One for a shard goes only there, and gets
/// `Kind::OutOfRange` for keys that the shard has given up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardRef {
    name: String,
    id: Option<NamespaceId>,
}

impl ShardRef {
    /// A whole namespace. The empty name means `default`.
    pub fn whole(name: impl Into<String>) -> ShardRef {
        let name = Some(name.into()).filter(|name| !name.is_empty());
        ShardRef { name: name.unwrap_or_else(|| NamespaceName::DEFAULT.to_owned()), id: None }
    }

    /// The shard in a row, or the whole namespace if it is not sharded.
    pub fn of(row: &NamespaceRow) -> ShardRef {
        ShardRef { name: row.name.clone(), id: row.shard.as_ref().map(|_| NamespaceId(row.id)) }
    }

    /// The namespace's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this is a whole namespace.
    pub fn is_whole(&self) -> bool {
        self.id.is_none()
    }

    /// The row, unless it is unknown or deleted. That of a whole namespace is also that of its first shard.
    pub fn row<'t>(&self, tables: &'t MetaState) -> Option<&'t NamespaceRow> {
        match self.id {
            None => tables.namespace(&self.name),
            Some(id) => tables.row(id).filter(|row| row.name == self.name && !row.deleted),
        }
    }

    /// See [`MetaState::check_not_merged`].
    pub fn check_not_merged(&self, tables: &MetaState) -> Result<(), Error> {
        self.id.map_or(Ok(()), |id| tables.check_not_merged(&self.name, id))
    }

    /// The form in `RunJobs`, `SyncWaiters` and `Waiter`: `orders`, or `orders#17` for a shard.
    pub fn to_wire(&self) -> String {
        self.id.map_or_else(|| self.name.clone(), |id| format!("{}{SEPARATOR}{}", self.name, id.0))
    }

    /// The inverse of [`ShardRef::to_wire`]. Malformed text becomes a name that no namespace has.
    pub fn from_wire(text: &str) -> ShardRef {
        let shard = text.split_once(SEPARATOR).and_then(|(name, id)| {
            Some(ShardRef { name: name.to_owned(), id: Some(NamespaceId(id.parse().ok()?)) })
        });
        shard.unwrap_or_else(|| ShardRef::whole(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_form_survives_decoding() {
        for (text, name, is_whole) in [("a", "a", true), ("a#17", "a", false), ("a#", "a#", true)] {
            let shard = ShardRef::from_wire(text);
            assert_eq!((&*shard.to_wire(), shard.name(), shard.is_whole()), (text, name, is_whole));
        }
    }
}
