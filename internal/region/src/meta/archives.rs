//! The record of how far each continuous backup is complete.
//!
//! # Invariants
//!
//! - A record stays until it is forgotten, even if its namespace is deleted. A follower that has died therefore shows as lag.
//! - The grant on one namespace cannot change or displace a record of all namespaces.

use super::{MetaState, Rows};
use bytes::Bytes;
use prost::Message;
use rdb_proto::archives::Archive;
use rdb_proto::raft::ForgetArchive;
use rdb_runtime::error::{Error, Outcome};
use std::sync::Arc;

pub(super) const ROW: &[u8] = b"archive/";
/// The most records of one namespace, and of all namespaces.
const MAX_ALIKE: usize = 16;
/// With this many records, only those of all namespaces can be added.
const MAX_RECORDS: usize = 256;

/// The name of a namespace has no slash.
fn row_key(row: &Archive) -> Bytes {
    [ROW, row.namespace.as_bytes(), b"/", row.archive.as_bytes()].concat().into()
}

impl MetaState {
    /// The records, with their lag at this Unix time.
    pub fn archives_at(&self, now_ms: u64) -> impl Iterator<Item = Archive> {
        self.archives.values().map(move |row| {
            let since_ms = if row.through_ms == 0 { row.first_report_ms } else { row.through_ms };
            // A time that a skewed store has recorded must not hide the lag.
            Archive { lag_ms: now_ms.abs_diff(since_ms), ..row.clone() }
        })
    }

    /// The record after a report, or `None` if it would not change. Fails if the table has no space for it.
    pub fn updated_archive(&self, report: &Archive) -> Result<Option<Archive>, Error> {
        if let Some(old) = self.archives.get(&(report.archive.clone(), report.namespace.clone())) {
            let through_ms =
                if report.through_ms == 0 { old.through_ms } else { report.through_ms };
            let reporter = report.reporter.clone();
            let new = Archive { through_ms, every_ms: report.every_ms, reporter, ..old.clone() };
            return Ok(Some(new).filter(|new| new != old));
        }
        let alike = self.archives.values().filter(|it| it.namespace == report.namespace);
        if alike.count() >= MAX_ALIKE
            || (self.archives.len() >= MAX_RECORDS && !report.namespace.is_empty())
        {
            let text = "too many archives are recorded: remove an unused one with `flaredb backup forget ARCHIVE`";
            return Err(Error::invalid("archive", text).outcome(Outcome::NotApplied));
        }
        Ok(Some(report.clone()))
    }

    pub(crate) fn record_archive(&mut self, report: &Archive) -> Result<Rows, Error> {
        let Some(row) = self.updated_archive(report)? else { return Ok(Rows::new()) };
        let rows = vec![(row_key(&row), row.encode_to_vec().into())];
        self.insert_archive(row);
        Ok(rows)
    }

    pub(crate) fn forget_archive(&mut self, forget: &ForgetArchive) -> Rows {
        let removed = Arc::make_mut(&mut self.archives).extract_if(.., |_, it| {
            it.archive == forget.archive && forget.namespaces.contains(&it.namespace)
        });
        removed.map(|(_, row)| (row_key(&row), Bytes::new())).collect()
    }

    pub(super) fn insert_archive(&mut self, row: Archive) {
        Arc::make_mut(&mut self.archives).insert((row.archive.clone(), row.namespace.clone()), row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_counts_from_the_last_point_or_else_from_the_first_report() {
        let mut tables = MetaState::default();
        for (first_report_ms, through_ms, lag_ms) in
            [(10, 0, 90), (20, 0, 90), (40, 30, 70), (50, 0, 70), (60, 900, 800)]
        {
            tables
                .record_archive(&Archive { first_report_ms, through_ms, ..Default::default() })
                .unwrap();
            assert_eq!(Vec::from_iter(tables.archives_at(100).map(|it| it.lag_ms)), [lag_ms]);
        }
    }

    #[test]
    fn a_full_table_keeps_space_for_the_archives_of_all_namespaces() {
        let mut tables = MetaState::default();
        let mut accepted = |namespace: &dyn Fn(usize) -> String| {
            let report = |at: usize| Archive {
                archive: at.to_string(),
                namespace: namespace(at),
                ..Default::default()
            };
            (0..1000).filter(|at| tables.record_archive(&report(*at)).is_ok()).count()
        };
        assert_eq!(accepted(&|_| "one".into()), MAX_ALIKE);
        assert_eq!(accepted(&|at| format!("n{at}")), MAX_RECORDS - MAX_ALIKE);
        assert_eq!(accepted(&|_| String::new()), MAX_ALIKE);
    }
}
