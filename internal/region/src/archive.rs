//! Continuous backup: the rows that have changed between two views of a shard.
//!
//! An archive is a chain of points. A full point has all stored rows, and each further one has those that may differ from
//! its parent's. `docs/internals/archive.md` explains why that is enough.
//!
//! | Step | Runs in | Module |
//! |---|---|---|
//! | list the keys that batches touch | every store | [`ChangeList`] |
//! | read their rows from a view | the shard's source | [`Delta`] |
//! | apply the points in order, and read a backup from the result | the CLI | [`Replay`] |

mod change_list;
mod delta;
mod replay;
#[cfg(test)]
mod tests;

pub use change_list::{ChangeList, Listed};
pub use delta::Delta;
pub use replay::{Failure, Replay};

use rdb_storage::Family;

fn family(is_chunk: bool) -> Family {
    if is_chunk { Family::Expiry } else { Family::Data }
}

/// Tells whether a catalog has changed since the last point.
pub fn hash_of(catalog: &rdb_proto::archive::Catalog) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&prost::Message::encode_to_vec(catalog))
}
