//! Converts deadlines between wall time and cluster time.
//!
//! Timestamps and stored deadlines are in *cluster time*, which never goes back. It equals wall time until the machines' clocks
//! are set back, and is then ahead of it by the *clock lead*. Clients see only wall time. A stored date follows it: see [`crate::Deadline`].

/// A number of milliseconds by which deadlines move. The clock lead turns wall time into cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Shift(pub i64);

impl Shift {
    /// The opposite conversion.
    #[must_use]
    pub fn back(self) -> Shift {
        Shift(self.0.saturating_neg())
    }

    /// Moves a deadline. One that is not positive stands for none or is invalid, so it stays, and no other becomes one.
    pub fn signed(self, at_ms: i64) -> i64 {
        if at_ms > 0 { at_ms.saturating_add(self.0).max(1) } else { at_ms }
    }

    /// Like [`Shift::signed`].
    pub fn unsigned(self, at_ms: u64) -> u64 {
        i64::try_from(at_ms).map_or(at_ms, |at_ms| self.signed(at_ms).unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_stays_a_deadline() {
        for (by, at, expected) in
            [(5, 0, 0), (5, -1, -1), (5, 10, 15), (-50, 10, 1), (5, i64::MAX - 1, i64::MAX)]
        {
            assert_eq!(Shift(by).signed(at), expected);
        }
        assert_eq!(Shift(5).back().unsigned(15), 10);
    }
}
