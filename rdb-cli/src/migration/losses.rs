//! Tells the loss of a database from its ordinary deletions.
//!
//! A queue or a set of locks often becomes empty, so small numbers count only if they go at once. Deletions are held back while
//! the source shrinks, so that the target is still whole when a purge shows as one.

use bytes::Bytes;
use std::collections::BTreeSet;

/// The fewest keys that make a loss if they go at once, and if they go one by one.
const SUDDEN_KEYS: u64 = 10;
const GRADUAL_KEYS: u64 = 100;
/// Deletions are applied once the source has not shrunk for this long, or has grown back.
const QUIET_MS: u64 = 1000;
const MAX_HOLD_MS: u64 = 60_000;
const MAX_HELD_KEYS: usize = 500_000;
/// A size that lasts this long is no longer taken for a backlog.
const LASTING_MS: u64 = 600_000;

/// Whether it needs consent that `lost` keys go and `kept` ones stay, when `total` keys take their place.
pub(super) fn is_most(lost: u64, kept: u64, total: u64) -> bool {
    lost > kept && (lost > total || lost >= SUDDEN_KEYS)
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
}

impl Losses {
    /// Whether the source has lost its data, now that `gone` more keys are missing and `left` remain.
    pub(super) fn is_loss(&self, gone: u64, left: u64) -> bool {
        let in_all = self.usual_keys.saturating_sub(left).max(gone);
        (gone > 0 && in_all >= GRADUAL_KEYS && in_all > left)
            || (gone >= SUDDEN_KEYS
                && (gone > 9 * left || gone.min(self.usual_keys.saturating_sub(left)) > left))
            || (left == 0 && gone.min(self.usual_keys) > 1)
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
        let (mut losses, mut before) = (Losses::default(), 0);
        for (size, now_ms) in sizes.into_iter().zip((0..).map(|it| it * interval_ms)) {
            if losses.is_due(now_ms) {
                losses.held.clear();
                losses.observe(before, 0, now_ms);
            }
            losses.held.extend((size..before).map(|it| format!("{now_ms} {it}").into()));
            let copied = size + losses.held.len() as u64;
            if losses.is_loss(before.saturating_sub(size), size) {
                return Some(copied);
            }
            losses.observe(copied, 0, now_ms);
            before = size;
        }
        None
    }

    #[test]
    fn a_purge_stops_before_the_first_deletion_and_a_slow_one_at_half() {
        assert_eq!(stops(50, [3, 0]), Some(3));
        assert_eq!(stops(50, [0, 40, 1]), Some(40));
        assert_eq!(stops(50, (0..=1000).rev()), Some(1000));
        assert_eq!(stops(5000, (0..=1000).rev()), Some(500));
        assert_eq!(
            stops(5000, [0].into_iter().chain([1000; 250]).chain((0..1000).rev())),
            Some(500)
        );
    }

    #[test]
    fn locks_backlogs_and_expiry_are_no_loss() {
        assert_eq!(stops(50, [1, 0, 4, 0, 9, 0]), None);
        assert_eq!(stops(50, (0..=60).rev()), None);
        assert_eq!(stops(50, [5].into_iter().chain((0..250).rev().map(|it| 5 + 20 * it))), None);
        let mut losses = Losses::default();
        losses.observe(1000, 0, 0);
        losses.observe(100, 900, 1);
        assert!(!losses.is_loss(1, 99));
    }
}
