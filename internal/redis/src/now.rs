//! The time of a transaction, on both clocks.

use rdb_types::{Deadline, Shift};

/// Deadlines are stored in cluster time. Commands give and show them in wall time, which streams use throughout.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Cluster time, in milliseconds.
    pub(crate) ms: i64,
    /// Turns wall time into cluster time.
    pub(crate) lead: Shift,
}

impl Now {
    /// For a caller that uses no wall time.
    pub fn without_lead(ms: i64) -> Now {
        Now { ms, lead: Shift(0) }
    }

    pub(crate) fn of(server: &dyn crate::storage::Server) -> Now {
        Now { ms: server.cluster_ms(), lead: server.clock_lead() }
    }

    /// Another cluster time, with the same lead.
    pub(crate) fn at(self, ms: u64) -> Now {
        Now { ms: ms.cast_signed(), ..self }
    }

    /// The deadline for a client's date. One before 1970 has passed like any other.
    pub(crate) fn date(self, wall_ms: i64) -> Deadline {
        Deadline::date(wall_ms.max(1).unsigned_abs(), self.lead)
    }

    pub(crate) fn wall_ms(self) -> i64 {
        self.lead.back().signed(self.ms)
    }
}
