//! Decides whether a Cluster client's slot map may lack a master.
//!
//! Such a client would send `FLUSHALL`, `DBSIZE` or `SCAN` to too few stores, and no reply would tell it. A client usually
//! loads its map on one of many connections, so the others have only indirect evidence.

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
    /// Whether the client is about to repeat only this store's part of a command.
    repeats_part: bool,
}

impl KnownMap {
    /// For a client that has just connected, loaded the map or been redirected.
    pub(in crate::resp) fn of(masters: u64) -> KnownMap {
        KnownMap { masters, ..KnownMap::default() }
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

    /// The error code for a command on all keys, unless it may run. `library` is the client's `LIB-NAME`.
    pub(super) fn reject(&mut self, masters: u64, library: &str) -> Option<&'static str> {
        if self.is_current(masters) {
            return std::mem::take(&mut self.repeats_part).then_some("ERR");
        }
        // valkey-glide reloads its map, but retries without the new master. It passes only other errors on.
        *self = KnownMap { repeats_part: library.starts_with("Glide"), ..KnownMap::of(masters) };
        Some("CLUSTERDOWN")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_slots_since_the_last_new_master_show_that_a_map_is_current() {
        let rejects = |uses: &[(u64, std::ops::Range<u16>)]| {
            let mut map = KnownMap::of(0);
            for (masters, slots) in uses {
                slots.clone().for_each(|slot| map.note_slot(*masters, slot));
            }
            map.reject(2, "").is_some()
        };
        assert!(rejects(&[(2, 0..30), (2, 0..30)]) && rejects(&[(1, 0..30), (2, 30..60)]));
        assert!(rejects(&[(1, 0..60)]) && !rejects(&[(2, 0..30), (2, 30..60)]));
    }
}
