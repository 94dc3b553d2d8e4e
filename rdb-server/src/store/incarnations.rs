//! Persists this data directory's incarnations and those seen of other stores. See
//! [`crate::cluster::incarnations`].
//!
//! Invariant: an incarnation is synced before the store serves or dials. [`record_incarnation`] runs during construction
//! and waits for the sync.

use super::StartError;
use crate::cluster::{MembershipUpdate, Persist, incarnations};
use prost::Message;
use rdb_proto::raft::{IncarnationHistory, Start};
use rdb_runtime::store_keys as layout;
use rdb_storage::{Committer, Durability, Engine, Family, KeyRange, StorageError, WriteBatch};
use std::collections::BTreeMap;

/// Durably records a new incarnation of this directory. Nothing else writes to the disk yet, so this bypasses the
/// committer, which a simulation would have to wait for.
///
/// # Errors
/// The directory was marked by [`mark_unusable`] and `separate_from` does not lift that, or the disk cannot be read or
/// written.
pub(super) fn record_incarnation(
    engine: &dyn Engine,
    incarnation: u64,
    separate_from: &[String],
) -> Result<IncarnationHistory, StartError> {
    let before = stored(engine)?;
    let is_lifted = separate_from
        .iter()
        .any(|id| before.claimed_by.iter().any(|ids| ids.split(',').any(|it| it == id)));
    if !before.refused.is_empty() && !is_lifted {
        return Err(StartError::Disk(before.refused));
    }
    let now = incarnations::started(before, incarnation);
    engine.write(&history_batch(&now))?;
    engine.sync()?;
    Ok(now)
}

/// The last seen incarnation of each other store.
pub(super) fn last_seen(engine: &dyn Engine) -> Result<BTreeMap<u32, Start>, StorageError> {
    let prefix = layout::row(LAST_SEEN_PREFIX);
    let mut seen = BTreeMap::new();
    for row in engine.scan(Family::Region, &KeyRange::prefix(&prefix), false) {
        let (key, value) = row?;
        let corrupt_row =
            |what: String| StorageError::corruption("the incarnations of the other stores", what);
        let store = std::str::from_utf8(&key[prefix.len()..])
            .ok()
            .and_then(|id| id.parse().ok())
            .ok_or_else(|| corrupt_row(format!("a row with the key {key:?}")))?;
        let start = Start::decode(value).map_err(|error| corrupt_row(error.to_string()))?;
        seen.insert(store, start);
    }
    Ok(seen)
}

/// Persists what is learned from other stores. All batches share one write-ahead log, so no later write of this store
/// becomes durable without it.
pub(super) fn persist(committer: Committer) -> Persist {
    Box::new(move |update| {
        let (key, value) = match update {
            MembershipUpdate::Start(store, start) => {
                (format!("{LAST_SEEN_PREFIX}{store}"), start.encode_to_vec())
            }
            MembershipUpdate::Roster(roster) => ("roster".to_owned(), roster.encode_to_vec()),
            MembershipUpdate::Separated(config) => ("plan".to_owned(), config.encode_to_vec()),
        };
        let mut batch = WriteBatch::new();
        batch.put(Family::Region, layout::row(&key), value);
        let done = move |result: Result<(), StorageError>| {
            if let Err(error) = result {
                tracing::warn!(key, %error, "could not persist what another store reported");
            }
        };
        committer.submit(batch, Durability::Synced, Box::new(done));
    })
}

/// Marks this directory so that it does not start again, except with `--separate-from` and a cluster of the list `claimed_by`.
pub(super) async fn mark_unusable(
    engine: &dyn Engine,
    committer: &Committer,
    why: &str,
    claimed_by: Option<String>,
) -> Result<(), StorageError> {
    let refused = IncarnationHistory { refused: why.to_owned(), claimed_by, ..stored(engine)? };
    committer.commit(history_batch(&refused), Durability::Synced).await
}

/// The key prefix of rows about other stores. The store id follows it.
const LAST_SEEN_PREFIX: &str = "seen/";

pub(super) fn stored(engine: &dyn Engine) -> Result<IncarnationHistory, StorageError> {
    match engine.get(Family::Region, &layout::row("starts"))? {
        None => Ok(IncarnationHistory::default()),
        Some(stored) => IncarnationHistory::decode(stored).map_err(|error| {
            StorageError::corruption("the incarnation counter", error.to_string())
        }),
    }
}

fn history_batch(history: &IncarnationHistory) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Family::Region, layout::row("starts"), history.encode_to_vec());
    batch
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::MemoryEngine;

    #[test]
    fn incarnation_survives_power_loss() {
        let engine = MemoryEngine::new();
        for count in 1..=3 {
            let now = record_incarnation(&engine, 100 + count, &[]).unwrap();
            assert_eq!((now.count, now.incarnations[0]), (count, 100 + count));
            assert_eq!(engine.unsynced_batches(), 0);
            engine.crash(0);
        }
    }

    #[tokio::test]
    async fn rejected_directory_does_not_start_again() {
        let engine = std::sync::Arc::new(MemoryEngine::new());
        let (committer, mut driver) = Committer::manual(engine.clone(), Box::new(|_| ()));
        record_incarnation(&*engine, 1, &[]).unwrap();
        let marked = mark_unusable(&*engine, &committer, "an older copy", None);
        let written = async {
            let group = driver.next_group().await.unwrap();
            driver.run(group);
        };
        futures::join!(async { marked.await.unwrap() }, written);
        engine.crash(0);
        let error = record_incarnation(&*engine, 2, &["a".into()]).unwrap_err();
        assert_eq!(error.to_string(), "an older copy");
    }

    #[tokio::test]
    async fn incarnations_of_other_stores_are_persisted() {
        let engine = std::sync::Arc::new(MemoryEngine::new());
        let (committer, mut driver) = Committer::manual(engine.clone(), Box::new(|_| ()));
        let record_update = persist(committer);
        let start = |count| Start { count, incarnation: u64::MAX - count };
        for (store, count) in [(2, 1), (3, 1), (2, 4), (1023, 2)] {
            record_update(MembershipUpdate::Start(store, start(count)));
        }
        let group = driver.next_group().await.unwrap();
        driver.run(group);
        engine.crash(0);
        let expected = BTreeMap::from([(2, start(4)), (3, start(1)), (1023, start(2))]);
        assert_eq!(last_seen(&*engine).unwrap(), expected);
    }
}
