//! Follows a key to its shard and to a store that has a replica.

use crate::shard::ShardRef;
use bytes::Bytes;
use futures::future::BoxFuture;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_storage::KeyRange;
use rdb_types::Sharding;
use tokio::time::Instant;

/// The metadata key of [`in_other_shard`].
const SHARD_NUMBER: &str = "shard_number";

/// A store's view of where keys are.
pub trait Locate: Send + Sync {
    /// The shard that holds a key, or `target` itself unless that is the whole of a sharded namespace.
    fn shard_for(&self, target: &ShardRef, key: &Bytes) -> ShardRef;

    /// The shards of a namespace.
    fn shards(&self, namespace: &str) -> Vec<ShardRef>;

    /// A namespace's sharding, and the span of the shard that holds a key. Without shards, that is all positions.
    fn span_of(&self, namespace: &str, key: &Bytes) -> (Sharding, KeyRange);

    /// Learns of a split from the error of a shard. Unless this fails, route the request again.
    fn follow_split<'a>(
        &'a self,
        at: &'a ShardRef,
        error: Error,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Error>>;

    /// Whether another store is known to serve the namespace for this one.
    fn is_remote(&self, shard: &ShardRef) -> bool;
}

/// Calls `run` with a key's shard, and again if the key has moved on.
pub async fn at_key<T, F: Future<Output = Result<T, Error>>>(
    map: &dyn Locate,
    (target, key): (&ShardRef, &Bytes),
    deadline: Instant,
    run: impl Fn(ShardRef) -> F,
) -> Result<T, Error> {
    loop {
        let at = map.shard_for(target, key);
        match run(at.clone()).await {
            Err(error) if target.is_whole() => map.follow_split(&at, error, deadline).await?,
            result => return result,
        }
    }
}

/// Runs `here` on this store's replica. Returns `None` if the request must be forwarded.
pub async fn try_here<T, F: Future<Output = Result<T, Error>>>(
    map: &dyn Locate,
    shard: &ShardRef,
    here: impl FnOnce() -> F,
) -> Option<Result<T, Error>> {
    if map.is_remote(shard) {
        return None;
    }
    Some(here().await).filter(|it| !it.as_ref().is_err_and(|it| is_moved(it) && !it.is_unknown()))
}

/// Whether the error says that another store or region may serve the request.
pub fn is_moved(error: &Error) -> bool {
    error.kind == Some(Kind::Moved)
}

/// Whether a split has moved the key out of the shard.
pub fn is_out_of_range(error: &Error) -> bool {
    error.kind == Some(Kind::OutOfRange)
}

/// Whether the keys of a request are in several groups or shards.
pub fn is_cross_group(error: &Error) -> bool {
    error.kind == Some(Kind::CrossGroup)
}

/// The error of a job without keys whose first key is in the shard with another [number](Sharding::shard_number).
pub fn in_other_shard(number: u32) -> Error {
    let text =
        "this script declares no key, and uses one of another shard: name that key, as in KEYS[1]";
    let error = Error::invalid("key", text).kind(Kind::CrossGroup);
    error.with(SHARD_NUMBER, number).outcome(Outcome::NotApplied)
}

/// The number in an error of [`in_other_shard`], unless an earlier attempt may have been applied.
pub fn other_shard(error: &Error) -> Option<u32> {
    error.metadata.get(SHARD_NUMBER).filter(|_| !error.is_unknown())?.parse().ok()
}
