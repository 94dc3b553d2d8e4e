//! Divides a restore or a dismissal into requests that each end well before their deadline.
//!
//! A caller that wants steps sends the cursor [`START`], and then each cursor that it receives. Any store accepts a
//! cursor. A request without one handles all of its conflicts.

use super::id::ConflictId;
use super::merge::MergedRow;
use super::restore::OwnWrites;
use parking_lot::Mutex;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::NamespaceId;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const START: &str = "start";
/// A step ends with the batch that reaches this many rows, this duration, or a quarter of the timeout.
const STEP_ROWS: u64 = 2048;
const STEP_TIME: Duration = Duration::from_secs(2);
/// The most restores whose writes are remembered between steps.
const MAX_PAUSED: usize = 8;

/// The bounds of one request.
#[derive(Default)]
pub(super) struct Step {
    /// The position at which the previous step ended.
    pub(super) after: Option<ConflictId>,
    /// `None` if the caller does not use steps.
    ends_at: Option<Instant>,
}

impl Step {
    pub(super) fn parse(cursor: Option<&str>, deadline: Instant) -> Result<Step, Error> {
        let Some(cursor) = cursor else {
            return Ok(Step::default());
        };
        let after = (cursor != START).then(|| ConflictId::parse(cursor)).transpose();
        let after = after.map_err(|_| {
            let text = "invalid cursor: send `start`, or the cursor of the previous response";
            Error::invalid("cursor", text).outcome(Outcome::NotApplied)
        })?;
        let now = Instant::now();
        let duration = STEP_TIME.min(deadline.saturating_duration_since(now) / 4);
        Ok(Step { after, ends_at: Some(now + duration) })
    }

    /// Whether the caller uses steps, and this one has had its time.
    pub(super) fn is_over(&self) -> bool {
        self.ends_at.is_some_and(|at| at <= Instant::now())
    }

    /// Returns the next step's cursor if this step, having handled `rows` rows, should end with `last`.
    pub(super) fn end_with(&self, last: &MergedRow, rows: u64) -> Option<ConflictId> {
        let is_due = self.ends_at? <= Instant::now() || rows >= STEP_ROWS;
        let cursor = ConflictId::cursor_at(last);
        // A cursor shortens a long key, so it may not have advanced.
        (is_due && self.after.as_ref().is_none_or(|after| *after < cursor)).then_some(cursor)
    }
}

/// Adds to an error that `count` conflicts were already handled. An automatic retry would count only the rest.
pub(super) fn partly_applied(error: Error, count: u64, verb: &str) -> Error {
    if count == 0 {
        return error;
    }
    let message =
        format!("{}; {count} were {verb} before the error; retry for the rest", error.message);
    Error { message, ..error }.outcome(Outcome::Unknown)
}

/// The writes of the conditional restores that are between steps. A step that does not find them takes them for
/// another client's, and skips further conflicts of those keys.
#[derive(Default)]
pub(in crate::api) struct PausedRestores(Mutex<VecDeque<(NamespaceId, ConflictId, OwnWrites)>>);

impl PausedRestores {
    pub(super) fn take(&self, namespace: NamespaceId, step: &Step) -> OwnWrites {
        let mut paused = self.0.lock();
        let at =
            paused.iter().position(|it| it.0 == namespace && Some(&it.1) == step.after.as_ref());
        at.and_then(|at| paused.remove(at)).map(|it| it.2).unwrap_or_default()
    }

    pub(super) fn keep(&self, namespace: NamespaceId, cursor: ConflictId, writes: OwnWrites) {
        let mut paused = self.0.lock();
        if paused.len() == MAX_PAUSED {
            paused.pop_front();
        }
        paused.push_back((namespace, cursor, writes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::ConflictRow;
    use rdb_types::RegionId;

    fn row(timestamp: u64) -> MergedRow {
        let row = ConflictRow { timestamp, key: vec![b'k'; 5000].into(), ..ConflictRow::default() };
        MergedRow { region: RegionId(2), row, stores: Vec::new() }
    }

    #[test]
    fn a_step_ends_only_on_request_and_after_progress() {
        let step = |cursor: Option<&str>| Step::parse(cursor, Instant::now());
        assert_eq!(step(None).unwrap().end_with(&row(1), STEP_ROWS), None);
        let cursor = step(Some(START)).unwrap().end_with(&row(1), 1).unwrap().to_string();
        assert!(cursor.len() < 2000, "it must fit in a header");
        let next = step(Some(&cursor)).unwrap();
        assert_eq!(next.end_with(&row(1), STEP_ROWS), None);
        assert!(next.end_with(&row(2), STEP_ROWS).is_some());
        assert!(step(Some("?")).is_err());
    }
}
