//! Decides what a follower asks for and what it stores. No I/O.

use crate::cmd::backup::archive::drops;
use crate::cmd::backup::archive::name::{Entry, Flags};
use rdb_proto::archive::Point;
use std::cell::Cell;
use std::time::Duration;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// A full point counts as at least this large, so that a small cluster does not get one every few seconds.
const MIN_FULL_BYTES: u64 = 1 << 20;
/// A point that is later than two intervals and this follows a gap.
const GAP_MS: u64 = 3000;

/// The end of a chain.
#[derive(Clone, Debug)]
pub(super) struct Tip {
    /// The latest point. If it was not stored because it is unchanged, it has the id of `file`.
    pub(super) point: Point,
    pub(super) file: Entry,
    /// The full point of the chain.
    pub(super) full: Entry,
    /// The size of the files after that.
    changed_bytes: u64,
    is_broken: bool,
    /// Whether it has files of an earlier follower that this one cannot read.
    pub(super) is_unchecked: bool,
}

impl Tip {
    /// `point` is in the last file of `chain`, which begins with a full one.
    pub(super) fn of_chain(chain: &[Entry], point: Point) -> Tip {
        let changed_bytes = chain[1..].iter().map(|it| it.bytes).sum();
        let (full, file) = (chain[0], chain[chain.len() - 1]);
        Tip { point, file, full, changed_bytes, is_broken: false, is_unchecked: false }
    }

    /// The tip after the next point, which has a file unless it is unchanged.
    pub(super) fn after(tip: Option<Tip>, point: Point, file: Option<Entry>) -> Option<Tip> {
        Some(match file {
            Some(file) if file.parent == 0 => Tip::of_chain(&[file], point),
            Some(file) => {
                let tip = tip?;
                Tip { point, file, changed_bytes: tip.changed_bytes + file.bytes, ..tip }
            }
            None => tip.map(|tip| Tip { point: Point { id: tip.file.id, ..point }, ..tip })?,
        })
    }

    /// The size of the chain.
    pub(super) fn bytes(&self) -> u64 {
        self.full.bytes + self.changed_bytes
    }

    /// Notes that the chain of `file` lacks a file, unless a full point has followed it.
    pub(super) fn break_chain(&mut self, file: &Entry) {
        self.is_broken |= self.full.time_ms <= file.time_ms;
    }
}

/// What to ask for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    Changes,
    /// A full point, if every namespace can be read.
    Full,
    /// A full point in any case, because the chain must not continue.
    NewChain,
}

pub(super) struct Schedule {
    every_ms: u64,
    /// The retention in force, which may be that of the archive or of another follower. Points record it.
    pub(super) keep_ms: Cell<u64>,
}

impl Schedule {
    pub(super) fn new(every: Duration, keep: Duration) -> Schedule {
        let ms = |it: Duration| it.as_millis().try_into().unwrap_or(u64::MAX);
        Schedule { every_ms: ms(every), keep_ms: ms(keep).into() }
    }

    pub(super) fn pruning_interval(&self) -> Duration {
        Duration::from_millis((self.keep_ms.get() / 4).clamp(500, 10 * MINUTE_MS))
    }

    /// The times are the cluster's.
    pub(super) fn wanted(&self, stored: &Tip, recipients: u64) -> Wanted {
        if stored.is_broken || stored.point.recipients != recipients {
            return Wanted::NewChain;
        }
        let is_old = stored.point.time_ms.abs_diff(stored.full.time_ms)
            >= self.keep_ms.get().min(24 * HOUR_MS);
        let is_long = stored.changed_bytes > 2 * stored.full.bytes.max(MIN_FULL_BYTES);
        let is_readable = stored.point.namespaces.iter().all(|it| it.unread.is_empty());
        if (is_old || is_long || stored.is_unchecked) && is_readable {
            Wanted::Full
        } else {
            Wanted::Changes
        }
    }

    /// The file for a point. An unchanged one gets none, unless it shows that the follower ran, or has another retention.
    pub(super) fn file_of(&self, point: &Point, taken: Option<&Tip>, source: u32) -> Option<Entry> {
        let is_late = |it: &Tip| point.time_ms > it.point.time_ms + 2 * self.every_ms + GAP_MS;
        let flags = Flags {
            is_aligned: point.is_aligned,
            has_drop: taken.is_some_and(|it| !drops::between(&it.point, point).is_empty()),
            follows_gap: taken.is_some_and(is_late),
            has_unread: point.namespaces.iter().any(|it| !it.unread.is_empty()),
        };
        let is_covered = taken.is_some_and(|it| {
            point.time_ms.abs_diff(it.file.time_ms) < MINUTE_MS.min(self.keep_ms.get() / 4)
                && it.file.flags.is_aligned >= flags.is_aligned
                && it.point.keep_ms == point.keep_ms
        });
        let (time_ms, id, parent) = (point.time_ms, point.id, point.parent);
        (!point.is_unchanged || flags.follows_gap || !is_covered).then_some(Entry {
            time_ms,
            source,
            id,
            parent,
            flags,
            bytes: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule() -> Schedule {
        Schedule::new(Duration::from_secs(1), Duration::from_secs(7 * 86_400))
    }

    /// Stores a point of this size; one of no size is unchanged.
    fn next(tip: Option<&Tip>, time_ms: u64, bytes: u64) -> Tip {
        let parent = tip.map_or(0, |it| it.point.id);
        let point =
            Point { id: time_ms, parent, time_ms, is_unchanged: bytes == 0, ..Point::default() };
        let file = schedule().file_of(&point, tip, 1).map(|it| Entry { bytes, ..it });
        Tip::after(tip.cloned(), point, file).unwrap()
    }

    #[test]
    fn an_idle_cluster_gets_a_file_each_minute_and_after_a_gap() {
        let (mut tip, mut files) = (next(None, 1000, 10), Vec::new());
        for second in (2..130).chain([140]) {
            tip = next(Some(&tip), second * 1000, 0);
            assert_eq!(tip.point.id, tip.file.id);
            files.push((tip.file.time_ms / 1000, tip.file.flags.follows_gap));
        }
        files.dedup();
        assert_eq!(files, [(1, false), (61, false), (121, false), (140, true)]);
    }

    #[test]
    fn another_retention_is_stored_at_once() {
        let tip = next(None, 1000, 10);
        let point =
            |keep_ms| Point { time_ms: 2000, is_unchanged: true, keep_ms, ..Point::default() };
        let is_stored = |keep_ms| schedule().file_of(&point(keep_ms), Some(&tip), 1).is_some();
        assert_eq!([is_stored(0), is_stored(HOUR_MS)], [false, true]);
    }

    #[test]
    fn a_full_point_is_due_daily_after_twice_its_size_and_when_the_chain_must_end() {
        let full = next(None, 1000, 10 << 20);
        let wanted = |tip: &Tip| schedule().wanted(tip, 0);
        let mut short = next(Some(&full), 2000, 20 << 20);
        let long = next(Some(&short), 3000, 1);
        assert_eq!((wanted(&short), wanted(&long)), (Wanted::Changes, Wanted::Full));
        assert_eq!(wanted(&next(Some(&full), 1000 + 24 * HOUR_MS, 0)), Wanted::Full);
        assert_eq!(schedule().wanted(&short, 5), Wanted::NewChain);
        short.is_unchecked = true;
        assert_eq!(wanted(&short), Wanted::Full);
        short.break_chain(&full.file);
        assert_eq!(wanted(&short), Wanted::NewChain);
    }
}
