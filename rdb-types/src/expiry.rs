//! The expiry that a write asks for, and the deadline that is stored.

use crate::Shift;
use bytes::{BufMut, Bytes};

/// The expiry of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// By the namespace's default time to live, if it has one.
    Default,
    /// The value does not expire.
    Never,
    /// This many milliseconds after the write.
    After(i64),
    /// At this deadline.
    At(Deadline),
}

/// When a key or a field expires.
///
/// A client gives either a lifetime or a date. Both are stored in [cluster time](crate::shift), so that expiry needs only one
/// clock. A date also keeps the clock lead that converted it, and is [moved](Deadline::moved) when that changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Deadline {
    /// Cluster time in milliseconds, or 0 for never.
    pub at_ms: u64,
    /// `None` unless it is a date.
    pub date_lead: Option<Shift>,
}

impl Deadline {
    /// No deadline.
    pub const NEVER: Deadline = Deadline::at(0);

    /// The end of a lifetime.
    pub const fn at(at_ms: u64) -> Deadline {
        Deadline { at_ms, date_lead: None }
    }

    /// A date in wall time, or 0 for never.
    pub fn date(wall_ms: u64, lead: Shift) -> Deadline {
        Deadline::new(lead.unsigned(wall_ms), Some(lead.0))
    }

    /// A wall time from an import, which is a date unless it stands for a remaining lifetime.
    pub fn loaded(wall_ms: u64, lead: Shift, is_lifetime: bool) -> Deadline {
        Deadline::new(lead.unsigned(wall_ms), (!is_lifetime).then_some(lead.0))
    }

    /// From the two fields of a message.
    pub fn new(at_ms: u64, date_lead_ms: Option<i64>) -> Deadline {
        Deadline { at_ms, date_lead: date_lead_ms.filter(|_| at_ms != 0).map(Shift) }
    }

    /// The second field of a message.
    pub fn date_lead_ms(self) -> Option<i64> {
        self.date_lead.map(|lead| lead.0)
    }

    /// The time, for signed arithmetic.
    pub fn signed_ms(self) -> i64 {
        i64::try_from(self.at_ms).unwrap_or(i64::MAX)
    }

    /// Postpones a deadline that is not after `now_ms` until just after it.
    #[must_use]
    pub fn after(self, now_ms: u64) -> Deadline {
        match self.at_ms {
            0 => self,
            at_ms => Deadline { at_ms: at_ms.max(now_ms + 1), ..self },
        }
    }

    /// The same date with another clock lead. `None` if it has that lead, is a lifetime, or has passed: no key comes back.
    pub fn moved(self, lead: Shift, now_ms: u64) -> Option<Deadline> {
        let old = self.date_lead.filter(|old| *old != lead && self.at_ms > now_ms)?;
        Some(Deadline::date(old.back().unsigned(self.at_ms), lead).after(now_ms))
    }

    /// A deadline that has not passed as readers see it, if it is a date that has yet to be [moved](Deadline::moved) to a larger
    /// clock lead. A smaller one waits for the move, because it could hide the key.
    #[must_use]
    pub fn postponed(self, lead: Shift) -> Deadline {
        self.moved(lead, 0).filter(|moved| moved.at_ms > self.at_ms).unwrap_or(self)
    }

    /// The time, followed by the clock lead if it is a date.
    pub fn encode(self) -> Bytes {
        let mut out = self.at_ms.to_be_bytes().to_vec();
        self.date_lead.iter().for_each(|lead| out.put_i64(lead.0));
        out.into()
    }

    /// The inverse of [`Deadline::encode`]. Shorter input is no deadline.
    pub fn decode(bytes: &[u8]) -> Deadline {
        let numbers = bytes.as_chunks().0;
        let at_ms = numbers.first().copied().map_or(0, u64::from_be_bytes);
        Deadline::new(at_ms, numbers.get(1).copied().map(i64::from_be_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_date_that_has_not_passed_follows_the_clock_lead() {
        let date = |wall_ms, lead| Deadline::date(wall_ms, Shift(lead));
        for (deadline, lead, expected) in [
            (date(500, 0), 70, Some(date(500, 70))),
            (date(500, 70), 0, Some(date(500, 0))),
            (date(50, 70), 0, Some(date(101, 0))),
            (date(500, 70), 70, None),
            (date(100, 0), 70, None),
            (date(0, 0), 70, None),
            (Deadline::at(500), 70, None),
        ] {
            assert_eq!(deadline.moved(Shift(lead), 100), expected, "{deadline:?}");
            assert_eq!(Deadline::decode(&deadline.encode()), deadline);
        }
    }
}
