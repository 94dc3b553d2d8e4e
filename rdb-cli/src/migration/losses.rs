//! Tells the loss of a database from its ordinary deletions.
//!
//! A queue or a set of locks often becomes empty, so ordinary deletions count only against a size that has lasted. They are held
//! back while the source shrinks, so that the target is still whole when a purge shows as one.

use super::side::Continuity;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The fewest keys that make a loss if they go at once, and if they go one by one.
pub(super) const SUDDEN_KEYS: u64 = 10;
const GRADUAL_KEYS: u64 = 500;
/// The fewest recent keys, or elements, that make a loss if nearly all go at once.
const MANY: u64 = 100;
/// Deletions are applied once the source has not shrunk for this long, or has grown back.
const QUIET_MS: u64 = 1000;
const MAX_HOLD_MS: u64 = 60_000;
const MAX_HELD_KEYS: usize = 500_000;
/// A size that lasts this long is no longer taken for a backlog.
const LASTING_MS: u64 = 600_000;

/// Both sides of a database. Keys that are about to expire are not counted as missing.
#[derive(Default)]
pub(super) struct Tally {
    /// The source's keys.
    pub(super) total: u64,
    /// The keys of both sides.
    pub(super) shared: u64,
    /// The source lacks them, and they may be deleted.
    pub(super) surplus: u64,
    /// The source lacks them, and they must stay.
    pub(super) protected: u64,
    /// A value that was not read counts as unchanged.
    pub(super) unchanged: u64,
    /// Each key's number of elements is rounded down to a power of two.
    pub(super) source_elements: u64,
    pub(super) target_elements: u64,
}

impl Tally {
    pub(super) fn deletes_most(&self) -> bool {
        self.surplus > self.shared && (self.surplus > self.total || self.surplus >= SUDDEN_KEYS)
    }

    /// Leaves out some surplus keys, of the average size.
    pub(super) fn without(self, keys: u64) -> Tally {
        let keys = keys.min(self.surplus);
        let elements = self.target_elements / (self.shared + self.surplus).max(1) * keys;
        Tally {
            surplus: self.surplus - keys,
            target_elements: self.target_elements - elements,
            ..self
        }
    }

    /// Whether a flush, a failover or a restart has taken this database. The application may have begun to fill it again.
    pub(super) fn is_wiped(&self, gap: Continuity) -> bool {
        let before = self.shared + self.surplus;
        2 * self.total < before
            || (self.deletes_most()
                && (self.unchanged == 0
                    || (self.surplus >= GRADUAL_KEYS && self.surplus > 9 * self.shared)))
            || (self.target_elements >= MANY && 4 * self.source_elements < self.target_elements)
            || (gap >= Continuity::Flushed && before >= SUDDEN_KEYS && 20 * self.unchanged < before)
            || (gap == Continuity::Restarted && 2 * self.unchanged < before)
    }
}

/// A number of keys, and a Unix time.
#[derive(Default)]
struct Size {
    keys: u64,
    at_ms: u64,
}

#[derive(Default)]
pub(super) struct Losses {
    /// The copied keys that the source has deleted.
    pub(super) held: BTreeSet<Bytes>,
    /// The size before the first of them was held, and the lowest since.
    hold: Option<[Size; 2]>,
    left: u64,
    /// The size after the first copy, or a greater one that has lasted. Expiry lowers it.
    usual_keys: u64,
    /// The lowest size of the current period, and its start.
    period: Option<Size>,
    /// Whether the source can report a flush only as deletions, as a cluster does with one in a script.
    hides_flushes: bool,
}

impl Losses {
    pub(super) fn new(hides_flushes: bool) -> Losses {
        Losses { hides_flushes, ..Losses::default() }
    }

    /// Whether the source has lost its data, now that `gone` more keys are missing and `left` remain.
    pub(super) fn is_loss(&self, gone: u64, left: u64) -> bool {
        let (usual, held) = (self.usual_keys, self.held.len() as u64);
        let is_sudden = gone.min(usual) >= SUDDEN_KEYS && gone > left + held && 2 * gone > usual;
        let is_gradual = gone > 0 && usual >= left + GRADUAL_KEYS;
        let looks_flushed = gone >= MANY && gone > 9 * (left + held);
        (2 * left < usual && (is_sudden || is_gradual)) || (self.hides_flushes && looks_flushed)
    }

    /// Notes the number of copied keys, which includes the held ones, after `expired` have gone.
    pub(super) fn observe(&mut self, copied: u64, expired: u64, now_ms: u64) {
        let left = copied.saturating_sub(self.held.len() as u64);
        let now = || Size { keys: left, at_ms: now_ms };
        let excused = if self.usual_keys < GRADUAL_KEYS { u64::MAX } else { expired };
        self.usual_keys -= excused.min(self.usual_keys.saturating_sub(copied));
        match &mut self.period {
            Some(period) if now_ms < period.at_ms + LASTING_MS => {
                period.keys = period.keys.min(left)
            }
            period => {
                let lasting = period.replace(now()).map_or(left, |it| it.keys.min(left));
                self.usual_keys = self.usual_keys.max(lasting);
            }
        }
        self.hold = match self.hold.take() {
            _ if self.held.is_empty() => None,
            Some([before, low]) => Some([before, if left < low.keys { now() } else { low }]),
            None => Some([Size { keys: self.left, at_ms: now_ms }, now()]),
        };
        self.left = left;
    }

    /// The number of held keys whose place new keys have taken.
    pub(super) fn turnover(&self) -> u64 {
        let fall =
            self.hold.as_ref().map_or(0, |[before, _]| before.keys.saturating_sub(self.left));
        (self.held.len() as u64).saturating_sub(fall)
    }

    /// Whether the held keys should be deleted.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.hold.as_ref().is_some_and(|[before, low]| {
            self.left >= before.keys
                || now_ms >= (low.at_ms + QUIET_MS).min(before.at_ms + MAX_HOLD_MS)
                || self.held.len() >= MAX_HELD_KEYS
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows a source whose size changes once in each interval. Returns the size of the target if that stops.
    fn stops(interval_ms: u64, sizes: impl IntoIterator<Item = u64>) -> Option<u64> {
        let (mut losses, mut before) = (Losses::new(true), 0);
        for (size, now_ms) in sizes.into_iter().zip((0..).map(|it| it * interval_ms)) {
            if losses.is_due(now_ms) {
                losses.held.clear();
                losses.observe(before, 0, now_ms);
            }
            let copied = size.max(before) + losses.held.len() as u64;
            if losses.is_loss(before.saturating_sub(size), size) {
                return Some(copied);
            }
            losses.held.extend((size..before).map(|it| format!("{now_ms} {it}").into()));
            losses.observe(copied, 0, now_ms);
            before = size;
        }
        None
    }

    #[test]
    fn a_purge_stops_before_the_first_deletion_and_a_slow_one_at_half() {
        assert_eq!(stops(50, [30, 0]), Some(30));
        assert_eq!(stops(50, [0, 400, 1]), Some(400));
        assert_eq!(stops(50, (0..=1000).rev()), Some(1000));
        assert_eq!(stops(5000, (0..=1000).rev()), Some(500));
        assert_eq!(
            stops(5000, [0].into_iter().chain([1000; 250]).chain((0..1000).rev())),
            Some(500)
        );
    }

    #[test]
    fn a_refilled_source_is_told_from_a_busy_one() {
        for (
            what,
            [total, shared, surplus, unchanged, source_elements, target_elements],
            expected,
        ) in [
            ("empty", [0, 0, 1, 0, 0, 1], [true, true]),
            ("swapped", [50, 0, 50, 0, 50, 50], [true, true]),
            ("hashes begun again", [5, 5, 0, 0, 5, 20_000], [true, true]),
            ("other values", [1000, 1000, 900, 0, 1000, 1900], [false, true]),
            ("other jobs", [35, 5, 30, 3, 35, 35], [false, true]),
            ("some writes", [1000, 900, 100, 700, 1000, 1000], [false, false]),
        ] {
            let tally = Tally {
                total,
                shared,
                surplus,
                protected: 0,
                unchanged,
                source_elements,
                target_elements,
            };
            assert_eq!(
                [Continuity::Replaced, Continuity::Restarted].map(|it| tally.is_wiped(it)),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn locks_backlogs_and_expiry_are_no_loss() {
        assert_eq!(stops(50, [1, 0, 4, 0, 9, 0]), None);
        assert_eq!(stops(50, (0..=300).rev()), None);
        assert_eq!(stops(50, [5].into_iter().chain((0..250).rev().map(|it| 5 + 200 * it))), None);
        let mut losses = Losses::default();
        losses.observe(1000, 0, 0);
        losses.observe(100, 900, 1);
        assert!(!losses.is_loss(1, 99));
    }
}
