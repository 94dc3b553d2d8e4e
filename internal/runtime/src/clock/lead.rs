//! Decides the clock lead: by how much cluster time is ahead of wall time.
//!
//! Timestamps cannot go back, and deadlines are compared with them. If the machines' clocks step back, cluster time would stand
//! still, and so would every lifetime. It therefore runs on, and the clock lead takes up the step.
//!
//! A forward step uses up the clock lead, and cluster time follows the rest. That is usually time that has passed unseen, while a machine
//! was suspended, paused or without power.
//!
//! # Invariants
//!
//! - The clock lead is 0 unless it exceeds what skew and restarts can explain, so deadlines are ordinarily stored as given.
//! - Stores that agree on the time converge on the largest of their leads, so none has to go back.
//! - A start never assumes more of a lead than it had, or than the last known time proves. That could expire every key.

/// What a store knows about the clock lead after it has compared its clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    /// The clock lead with which cluster time continues without a step. For a store that starts, it is a lower bound.
    pub(super) continued_ms: i64,
    /// The clock lead to keep if `continued_ms` is within the tolerance of it.
    pub(super) usual_ms: i64,
    /// The largest lead of the confirmed stores that have this store's wall time.
    pub(super) others_ms: Option<i64>,
    /// Whether a majority agreed with this store's clock both before and after the comparison.
    pub(super) is_trusted: bool,
    /// The clock lead that would reach the latest timestamp, if that counts.
    pub(super) observed_ms: Option<i64>,
}

impl Evidence {
    pub(super) fn lead_ms(self, tolerance_ms: u64) -> i64 {
        let is_near = |lead_ms: &i64| self.continued_ms.abs_diff(*lead_ms) <= tolerance_ms;
        let own_ms =
            [self.usual_ms, 0].into_iter().find(is_near).unwrap_or(self.continued_ms).max(0);
        let lead_ms = match self.others_ms {
            Some(others_ms) if self.is_trusted => own_ms.max(others_ms),
            others_ms => others_ms.unwrap_or(own_ms),
        };
        let is_ahead = |ms: &i64| *ms > lead_ms.saturating_add_unsigned(tolerance_ms);
        self.observed_ms.filter(is_ahead).unwrap_or(lead_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lead_takes_up_only_large_steps_and_follows_the_others() {
        let own =
            |continued_ms, usual_ms| Evidence { continued_ms, usual_ms, ..Evidence::default() };
        let trusted = |it| Evidence { is_trusted: true, ..it };
        let beside = |others_ms, it| Evidence { others_ms: Some(others_ms), ..it };
        let seen = |observed_ms, it| Evidence { observed_ms: Some(observed_ms), ..it };
        for (evidence, expected) in [
            (own(9, 0), 0),
            (own(-500, 0), 0),
            (own(200, 500), 200),
            (own(505, 500), 500),
            (own(3, 500), 0),
            (beside(0, own(500, 0)), 0),
            (beside(0, trusted(own(500, 0))), 500),
            (beside(502, trusted(own(500, 500))), 502),
            (seen(9, own(0, 0)), 0),
            (seen(700, beside(500, own(0, 0))), 700),
        ] {
            assert_eq!(evidence.lead_ms(10), expected, "{evidence:?}");
        }
    }
}
