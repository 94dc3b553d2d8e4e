//! Counts the keys that a reader of an eventual namespace sees.

use super::EventualState;
use crate::layout;
use rdb_storage::{Family, StorageError, View};
use rdb_types::deadlines::is_due;
use rdb_types::{NamespaceId, Record, RegionId, Timestamp};

/// The number of keys, without those that have expired by `now`. [`EventualState::keys`] includes an expired collection
/// until its expiry is final, which a partition delays.
///
/// # Errors
/// Reading failed, or the data is corrupt.
pub fn live_keys(
    view: &dyn View,
    region: RegionId,
    namespace: NamespaceId,
    now: Timestamp,
) -> Result<u64, StorageError> {
    let state = EventualState::load(region, namespace, view)?;
    let (due, mut expired) = (layout::expiring_through(region, namespace, now.unix_ms()), 0);
    for row in view.scan(Family::Expiry, &due, false) {
        let Some((at_ms, key)) = layout::parse_expiring(&row?.0) else { continue };
        let hash = layout::parse_expiring_fields(&key).map(|(_, hash)| hash);
        let key = hash.as_ref().unwrap_or(&key);
        let Some(stored) = view.get(Family::Data, key.as_bytes())? else { continue };
        let record = Record::decode(stored)
            .map_err(|error| StorageError::corruption("data", error.to_string()))?;
        let has_expired = match hash {
            Some(_) => {
                record.deadlines().first_ms == at_ms
                    && record.is_expired(now)
                    && !is_due(record.expires_at_ms, now.unix_ms())
            }
            None => record.expires_at_ms == at_ms,
        };
        if has_expired && record.is_counted(state.expired_through_ms) {
            expired += record.key_count();
        }
    }
    Ok(state.keys.saturating_sub(expired))
}
