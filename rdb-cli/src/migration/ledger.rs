//! Remembers what one database of the target should hold: its values at the start, and those written since.
//!
//! Invariant: any other value there is another client's.

use super::digest::Fingerprint;
use super::table::{Id, Recent, Table};
use std::collections::HashMap;

/// The target's keys, after a survey of the source. Those that may have expired do not count as missing there.
#[derive(Default)]
pub(super) struct Tally {
    /// The source has them too.
    pub(super) shared: u64,
    /// The source lacks them, and they may be deleted.
    pub(super) surplus: u64,
    /// The source lacks them, and they must stay.
    pub(super) protected: u64,
}

#[derive(Clone, Copy, Default)]
#[repr(C, packed)]
struct Entry {
    hash: u32,
    expiry_s: u32,
    origin: Origin,
    /// Whether the source had the key, at or after the last survey.
    is_in_source: bool,
    /// Whether the target may have lost its last writes.
    is_rolled_back: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Origin {
    /// The target had it at the start.
    #[default]
    Earlier,
    Copied,
    /// See [`Fingerprint::matches`].
    CopiedSlowly,
}

/// A write that may have been applied, or some of its parts.
pub(super) struct Doubt {
    pub(super) whole: Fingerprint,
    /// The hash after each part but the last.
    pub(super) prefixes: Vec<u32>,
}

#[derive(Default)]
pub(super) struct Ledger {
    entries: Table<Entry>,
    fields: HashMap<Id, Vec<(u64, u32)>>,
    doubts: HashMap<Id, Vec<Doubt>>,
    /// The values that were replaced last.
    replaced: Recent,
    /// The numbers of earlier and of copied keys.
    counts: [u64; 2],
    /// Whether earlier keys may be deleted.
    deletes_earlier: bool,
    /// Whether the target may have lost deletions, which no pass has repeated yet.
    pub(super) is_rolled_back: bool,
    /// Whether a store of an eventual namespace has hung. It can apply an abandoned write after a newer one.
    pub(super) may_be_reordered: bool,
}

impl Entry {
    fn is_copied(self) -> bool {
        self.origin != Origin::Earlier
    }

    fn fingerprint(self, fields: Option<&Vec<(u64, u32)>>) -> Fingerprint {
        Fingerprint {
            hash: self.hash,
            expiry_s: self.expiry_s,
            fields: fields.cloned().unwrap_or_default(),
        }
    }
}

fn value_id(id: Id, hash: u32) -> u128 {
    u128::from(id.0) << 32 | u128::from(hash)
}

impl Ledger {
    pub(super) fn new(deletes_earlier: bool) -> Ledger {
        Ledger { deletes_earlier, ..Ledger::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.counts == [0, 0]
    }

    /// The number of keys that follow the source's deletions.
    pub(super) fn owned(&self) -> u64 {
        self.counts[usize::from(!self.deletes_earlier)..].iter().sum()
    }

    pub(super) fn clear(&mut self) {
        *self = Ledger::new(self.deletes_earlier);
    }

    fn entry(&self, id: Id) -> Entry {
        self.entries
            .get(id)
            .unwrap_or(Entry { is_rolled_back: self.is_rolled_back, ..Entry::default() })
    }

    /// Notes a restart or a failover of the target.
    pub(super) fn roll_back(&mut self) {
        self.is_rolled_back = true;
        self.entries.retain(|_, it| {
            it.is_rolled_back = true;
            true
        });
    }

    pub(super) fn knows(&self, id: Id) -> bool {
        self.entries.get(id).is_some()
    }

    pub(super) fn is_copied(&self, id: Id) -> bool {
        self.entries.get(id).is_some_and(Entry::is_copied)
    }

    /// A rollback can bring back a key that was deleted.
    pub(super) fn may_delete(&self, id: Id) -> bool {
        self.entries.get(id).map_or(self.is_rolled_back || self.may_be_reordered, |it| {
            it.is_copied() || self.deletes_earlier
        })
    }

    pub(super) fn is_in_source(&self, id: Id) -> bool {
        self.entries.get(id).is_some_and(|it| it.is_in_source)
    }

    /// Whether the target can hold this value without another client's write.
    pub(super) fn explains(&self, id: Id, found: &Fingerprint, now_ms: u64) -> bool {
        let entry = self.entry(id);
        let is_outcome = |Doubt { whole, prefixes }: &Doubt| {
            whole.matches(found, now_ms, true)
                || (prefixes.contains(&found.hash)
                    && found.fields.iter().all(|it| whole.deadline_of(it.0).is_some()))
        };
        entry.fingerprint(self.fields.get(&id)).matches(
            found,
            now_ms,
            entry.origin == Origin::CopiedSlowly,
        ) || self.doubts.get(&id).is_some_and(|it| it.iter().any(is_outcome))
            || self.is_outdated(id, found)
            || (entry.is_rolled_back
                && (found.is_missing() || self.replaced.contains(value_id(id, found.hash))))
    }

    /// Whether an earlier write of this run has overtaken the last.
    pub(super) fn is_outdated(&self, id: Id, found: &Fingerprint) -> bool {
        self.may_be_reordered
            && self.entry(id).hash != found.hash
            && self.replaced.contains(value_id(id, found.hash))
    }

    pub(super) fn record(&mut self, id: Id, value: Fingerprint, origin: Origin) {
        let entry = Entry {
            hash: value.hash,
            expiry_s: value.expiry_s,
            origin,
            is_in_source: true,
            is_rolled_back: false,
        };
        if let Some(old) = self.set(id, (!value.is_missing()).then_some(entry)) {
            self.replaced.insert(value_id(id, old.hash));
        }
        self.doubts.remove(&id);
        match value.fields.is_empty() {
            true => self.fields.remove(&id),
            false => self.fields.insert(id, value.fields),
        };
    }

    pub(super) fn doubt(&mut self, id: Id, doubt: Doubt) {
        let old = self.entry(id);
        self.set(id, Some(Entry { origin: Origin::CopiedSlowly, ..old }));
        self.note_parts(id, &[doubt.whole.hash]);
        let doubts = self.doubts.entry(id).or_default();
        doubts.retain(|it| it.whole != doubt.whole || it.prefixes != doubt.prefixes);
        doubts.push(doubt);
    }

    /// Notes the hashes that a key has on the way to its next value.
    pub(super) fn note_parts(&mut self, id: Id, hashes: &[u32]) {
        for hash in hashes {
            self.replaced.insert(value_id(id, *hash));
        }
    }

    fn set(&mut self, id: Id, new: Option<Entry>) -> Option<Entry> {
        new.inspect(|it| self.counts[usize::from(it.is_copied())] += 1);
        self.entries.set(id, new).inspect(|it| self.counts[usize::from(it.is_copied())] -= 1)
    }

    pub(super) fn begin_survey(&mut self) {
        self.entries.retain(|_, it| {
            it.is_in_source = false;
            true
        });
    }

    pub(super) fn note_in_source(&mut self, id: Id) {
        if let Some(entry) = self.entries.get(id) {
            self.entries.set(id, Some(Entry { is_in_source: true, ..entry }));
        }
    }

    pub(super) fn tally(&mut self, now_ms: u64) -> Tally {
        let mut tally = Tally::default();
        self.entries.retain(|id, it| {
            let may_be_gone = it.fingerprint(self.fields.get(&id)).may_be_gone(now_ms)
                && !self.doubts.contains_key(&id);
            match it.is_in_source {
                true => tally.shared += 1,
                _ if may_be_gone => {}
                _ if it.is_copied() || self.deletes_earlier => tally.surplus += 1,
                _ => tally.protected += 1,
            }
            true
        });
        tally
    }

    pub(super) fn has_contents(&self, id: Id, value: &Fingerprint) -> bool {
        let is_close =
            |it: Entry| it.expiry_s.abs_diff(value.expiry_s) <= super::digest::TOLERANCE_S;
        self.entries.get(id).is_some_and(|it| it.hash == value.hash && is_close(it))
    }

    /// Ends a copy of everything, and drops the keys that neither side has.
    pub(super) fn end_pass(&mut self) {
        self.is_rolled_back = false;
        self.entries.retain(|id, it| {
            let stays = it.is_in_source || !(it.is_copied() || self.deletes_earlier);
            if !stays {
                self.counts[usize::from(it.is_copied())] -= 1;
                self.replaced.insert(value_id(id, it.hash));
                self.fields.remove(&id);
                self.doubts.remove(&id);
            }
            stays
        });
    }
}
