//! Decides whether a Cluster client's slot map may lack a master.
//!
//! Such a client would send `FLUSHALL`, `DBSIZE` or `SCAN` to too few stores, and no reply would tell it. A client usually
//! loads its map on one of many connections, so the others have only indirect evidence.

use std::time::Duration;

/// A little more than the interval at which valkey-glide reloads its map.
const GLIDE_REFRESH: Duration = Duration::from_secs(65);
/// A stale client that uses this many slots on one store has almost certainly been redirected.
const CONVINCING_SLOTS: u32 = 48;

/// The commands of a pipeline that are examined at once.
pub(super) const LOOKAHEAD: usize = 128;

/// What one connection shows of its client's map. `masters` is always [`crate::Redis::new_masters`].
#[derive(Debug, Default)]
pub(in crate::resp) struct KnownMap {
    /// The count of new masters that the map is known to include.
    masters: u64,
    /// A count of new masters, and a bit for each slot, modulo 64, that was used at that count.
    slots: (u64, u64),
    /// The count at which the client was last told to reload its map.
    warned_at: u64,
}

impl KnownMap {
    /// For a client that has just connected, loaded the map or been redirected.
    pub(in crate::resp) fn of(masters: u64) -> KnownMap {
        KnownMap { masters, ..KnownMap::default() }
    }

    pub(super) fn masters(&self) -> u64 {
        self.masters
    }

    pub(super) fn is_current(&self, masters: u64) -> bool {
        self.masters == masters
    }

    /// Notes a command that was not redirected.
    pub(super) fn note_slot(&mut self, masters: u64, slot: u16) {
        let earlier = if self.slots.0 == masters { self.slots.1 } else { 0 };
        self.slots = (masters, earlier | 1 << (slot % 64));
        if self.slots.1.count_ones() >= CONVINCING_SLOTS {
            *self = KnownMap::of(masters);
        }
    }

    /// The error code for a command on all keys, unless it may run. `age` is that of the newest master, and `library` the
    /// client's `LIB-NAME`.
    pub(super) fn reject(
        &mut self,
        (masters, age): (u64, Duration),
        command: &str,
        library: &str,
    ) -> Option<&'static str> {
        if self.is_current(masters) {
            return None;
        }
        // valkey-glide answers CLUSTERDOWN by repeating only this store's part, with the same map.
        if library.starts_with("Glide") && matches!(command, "dbsize" | "keys") {
            return (age < GLIDE_REFRESH).then_some("ERR");
        }
        (std::mem::replace(&mut self.warned_at, masters) != masters).then_some("CLUSTERDOWN")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glide_cannot_count_until_it_has_reloaded_its_map() {
        let mut map = KnownMap::of(0);
        let codes =
            [0, 60, 70].map(|it| map.reject((1, Duration::from_secs(it)), "keys", "GlidePy"));
        assert_eq!(codes, [Some("ERR"), Some("ERR"), None]);
    }

    #[test]
    fn only_many_slots_since_the_last_new_master_show_that_a_map_is_current() {
        let rejects = |uses: &[(u64, std::ops::Range<u16>)]| {
            let mut map = KnownMap::of(0);
            for (masters, slots) in uses {
                slots.clone().for_each(|slot| map.note_slot(*masters, slot));
            }
            map.reject((2, Duration::ZERO), "dbsize", "").is_some()
        };
        assert!(rejects(&[(2, 0..30), (2, 0..30)]) && rejects(&[(1, 0..30), (2, 30..60)]));
        assert!(rejects(&[(1, 0..60)]) && !rejects(&[(2, 0..30), (2, 30..60)]));
    }
}
