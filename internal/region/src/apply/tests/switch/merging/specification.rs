//! Derives what a key may hold from the writes to it, without [`rdb_types::merge`].
//!
//! Each write's number is a different power of two, so a value shows which writes it includes. The writes that it must
//! and may include are the same, except after a deadline, and for increments that continue a total across a reset.

use super::commands::{Action, Target};
use super::*;
use rdb_types::Dot;

#[derive(Debug, Default)]
pub(super) struct Write {
    pub(super) timestamp: Timestamp,
    /// `None` for the value with which the period began.
    pub(super) dot: Option<Dot>,
    /// The vector of its store.
    pub(super) seen: VersionVector,
    pub(super) effect: Option<(Action, Target)>,
    pub(super) number: u64,
    /// The Unix time of the expiry that it sets, if that passes during the test. Otherwise 0.
    pub(super) deadline_ms: u64,
}

impl Write {
    /// Whether it replaces what older writes did to `target`.
    fn resets(&self, target: Target) -> bool {
        self.effect.is_some_and(|(action, written)| {
            let is_whole = written == target || written.0 == RecordKind::String;
            let adds_other_kind = action != Action::Remove && written.0 != target.0;
            (action != Action::Increment && is_whole) || adds_other_kind
        })
    }
}

/// The `deadline_ms` of an expiry time.
pub(super) fn deadline_of(expires_at_ms: u64) -> u64 {
    if expires_at_ms < T0 + LONG_MS { expires_at_ms } else { 0 }
}

/// The writes to a key in one eventual period.
#[derive(Debug, Default)]
pub(super) struct History(pub(super) Vec<Write>);

impl History {
    pub(super) fn starting_with(value: Option<Value>) -> History {
        let Some(Value { kind, elements, expires_at_ms }) = value else {
            return History::default();
        };
        let write = |(element, number): (u16, u64)| Write {
            effect: Some((Action::Put, (kind, element))),
            number,
            deadline_ms: deadline_of(expires_at_ms),
            ..Write::default()
        };
        History(elements.into_iter().map(write).collect())
    }

    /// Checks the value of a replica that has all the writes. If `is_settled`, all deadlines have passed.
    pub(super) fn check(&mut self, value: Option<&Value>, is_settled: bool) {
        self.0.sort_by_key(|write| write.timestamp);
        if is_settled && self.0.last().is_some_and(|write| write.deadline_ms > 0) {
            assert_eq!(value, None, "the key has not expired");
            return;
        }
        let written = self.0.iter().filter_map(|write| Some(write.effect?.1));
        let present =
            value.iter().flat_map(|it| it.elements.keys().map(move |key| (it.kind, *key)));
        for target in written.chain(present) {
            let (must, may) = self.bounds(target);
            let found = value.filter(|it| it.kind == target.0);
            let Some(&found) = found.and_then(|it| it.elements.get(&target.1)) else {
                assert_eq!(must, 0, "{target:?} is lost from {value:?}");
                continue;
            };
            assert_ne!(may, 0, "{target:?} has returned in {value:?}");
            let is_within =
                (found & must == must && found | may == may) || target.0 == RecordKind::Set;
            assert!(is_within, "{target:?} is {found:b}, not between {must:b} and {may:b}");
        }
    }

    /// The numbers of the writes that an element must include, and of those that it may.
    fn bounds(&self, target: Target) -> (u64, u64) {
        let deadline_ms = self.0.iter().map(|write| write.deadline_ms).max().unwrap_or(0);
        // A string expires whole, and a collection only up to its deadline.
        let outlives = |write: &Write| match target.0 {
            RecordKind::String => deadline_ms == 0,
            _ => write.timestamp.unix_ms() >= deadline_ms,
        };
        let reset = self.0.iter().rfind(|write| write.resets(target));
        let (mut must, mut may) = (0, 0);
        let mut include = |write: &Write, is_required: bool| {
            // The members of a set have no number.
            may |= write.number.max(1);
            must |= if is_required { write.number.max(1) } else { 0 };
        };
        if let Some(put) = reset.filter(|it| it.effect == Some((Action::Put, target))) {
            include(put, outlives(put));
        }
        let increments =
            || self.0.iter().filter(|it| it.effect == Some((Action::Increment, target)));
        let is_after_reset = |write: &Write| reset.is_none_or(|it| write.timestamp > it.timestamp);
        for write in increments().filter(|write| is_after_reset(write)) {
            let store = write.timestamp.store();
            let first = increments().find(|it| it.timestamp.store() == store).unwrap();
            let knew_reset = reset.and_then(|it| it.dot).is_some_and(|dot| write.seen.has(dot));
            include(write, outlives(first) && (is_after_reset(first) || knew_reset));
        }
        (must, may)
    }
}
