//! Stops the time of a hash's fields for a job that is slower than they expire. Redis stops all time during a command.
//!
//! A commit that fails again *pins* its keys. Until it succeeds or the pin ends, readers and its retry use the pin's time, and
//! ticks leave the fields alone.
//! A pin is stored like an [upload](crate::deferred) without chunks.
//!
//! Invariant: the time of a key's fields never goes back, so a field that a reader has seen expire does not return.

use super::Applier;
use crate::deferred::pinned_ms;
use bytes::Bytes;

use rdb_proto::raft::DeferredRows;
use rdb_types::NamespaceId;
use xxhash_rust::xxh3::xxh3_64;

/// Limits of a namespace. They are part of the wire version.
const MAX_PINS: usize = 64;
const MAX_PIN_MS: u64 = 10_000;

impl Applier<'_> {
    /// The latest time of the fields of these keys.
    pub(super) fn field_time_ms(&self, namespace: NamespaceId, keys: &[Bytes], now_ms: u64) -> u64 {
        let all = self.deferred(namespace);
        keys.iter().map(|it| pinned_ms(all, it, now_ms).unwrap_or(now_ms)).max().unwrap_or(now_ms)
    }

    /// Pins the keys at the present, or with a duration of 0 releases them.
    pub(super) fn set_pins(
        &mut self,
        namespace: NamespaceId,
        keys: &[Bytes],
        now_ms: u64,
        duration_ms: u64,
    ) {
        let Some(state) = self.state.namespaces.get_mut(&namespace) else { return };
        self.touched.insert(namespace);
        state.deferred.retain(|pin| pin.pinned_ms == 0 || keys.iter().all(|it| *it != pin.key));
        if duration_ms > 0 && state.deferred.len() + keys.len() <= MAX_PINS {
            state.deferred.extend(keys.iter().map(|it| DeferredRows {
                id: xxh3_64(it),
                key: Bytes::copy_from_slice(it),
                pinned_ms: now_ms,
                expires_at_ms: now_ms + duration_ms.min(MAX_PIN_MS),
                ..DeferredRows::default()
            }));
        }
    }
}
