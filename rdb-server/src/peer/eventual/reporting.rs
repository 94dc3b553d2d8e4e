//! Builds this replica's reports: for the store's status, and for the other replicas.

use super::{Eventual, Hold, Shared};
use rdb_proto::convert::{skipped, skipped_to_wire, vector, vector_to_wire};
use rdb_proto::raft;
use rdb_region::checkpoint::Checkpoint;
use rdb_region::eventual::{EventualState, Report};
use rdb_types::{Digest, Epoch, Mode, NamespaceId, StoreId};
use std::collections::BTreeMap;
use tokio::time::Instant;

impl Eventual {
    /// This replica's status report for each eventual namespace.
    pub fn reports(&self) -> Vec<raft::NamespaceReport> {
        let now = Instant::now();
        let now_ms = self.0.core.clock.cluster_ms();
        let held = self.held();
        self.0
            .served()
            .into_iter()
            .filter_map(|(namespace, served)| {
                let state = self.0.durable_in(served, namespace)?;
                let lags = self.0.lags(namespace, &state, now, now_ms);
                let written = self.0.state(namespace);
                Some(raft::NamespaceReport {
                    namespace_id: namespace.0,
                    mode: rdb_proto::convert::mode_to_wire(Mode::Eventual),
                    epoch: served.epoch.0,
                    digest: state.digest.to_bytes().to_vec().into(),
                    keys: state.keys,
                    bytes: state.bytes,
                    vector: vector_to_wire(&state.vector),
                    written: vector_to_wire(&written.skipped.trimmed(&written.vector)),
                    skipped: skipped_to_wire(&state.skipped),
                    conflicts: state.conflicts,
                    conflicts_dropped: state.conflicts_dropped,
                    lags,
                    expired_through_ms: state.expired_through_ms,
                    // The digest cannot be compared in either case.
                    partial: !state.partial.is_empty() || state.unswept_rows > 0,
                    unswept_rows: state.unswept_rows,
                    is_beyond_unreplicated: self.0.is_beyond_unreplicated(namespace),
                    lacks_space: self.0.lacks_space(namespace, &written.vector),
                    held: held_streams(&held, namespace, now),
                    sealing: !served.open,
                    checkpoint: state.checkpoint.as_ref().map(Checkpoint::to_wire),
                    ..Default::default()
                })
            })
            .collect()
    }
}

impl Shared {
    /// Builds this replica's report of a namespace from its durable state.
    pub(super) fn own_report(&self, epoch: Epoch, state: &EventualState) -> Report {
        Report {
            epoch,
            vector: state.vector.clone(),
            digest: state.digest,
            expired_through_ms: state.expired_through_ms,
            partial: !state.partial.is_empty(),
            is_sweeping: state.unswept_rows > 0,
            truncated: state.truncated.clone(),
            skipped: state.skipped.clone(),
            checkpoint: state.checkpoint.clone(),
        }
    }

    pub(super) fn own_reports(&self) -> raft::ReportsReply {
        let reports = self
            .served()
            .into_iter()
            .filter_map(|(namespace, served)| {
                let state = self.durable_in(served, namespace)?;
                let report = self.own_report(served.epoch, &state);
                Some(raft::EventualReport {
                    namespace_id: namespace.0,
                    epoch: report.epoch.0,
                    vector: vector_to_wire(&report.vector),
                    digest: report.digest.to_bytes().to_vec().into(),
                    expired_through_ms: report.expired_through_ms,
                    partial: report.partial,
                    is_sweeping: report.is_sweeping,
                    truncated: vector_to_wire(&report.truncated),
                    skipped: skipped_to_wire(&report.skipped),
                    checkpoint: report.checkpoint.as_ref().map(Checkpoint::to_wire),
                })
            })
            .collect();
        // Reads the index last. Everything reported then predates the entries beyond the index, so a store added by
        // such an entry starts with all of it.
        raft::ReportsReply { applied_index: self.core.cell.applied_index(), reports }
    }
}

fn held_streams(
    held: &BTreeMap<(NamespaceId, StoreId), Hold>,
    namespace: NamespaceId,
    now: Instant,
) -> Vec<raft::HeldStream> {
    let namespace_holds = held.iter().filter(|((id, _), _)| *id == namespace);
    namespace_holds
        .map(|((_, origin), hold)| raft::HeldStream {
            origin: u32::from(origin.get()),
            held_ms: now.saturating_duration_since(hold.since).as_millis() as u64,
            ahead_ms: hold.ahead_ms,
        })
        .collect()
}

/// Decodes another store's report. Returns `None` if it is malformed.
pub(super) fn report_from_wire(wire: &raft::EventualReport) -> Option<(NamespaceId, Report)> {
    let report = Report {
        epoch: Epoch(wire.epoch),
        vector: vector(&wire.vector)?,
        digest: Digest::from_bytes(&wire.digest)?,
        expired_through_ms: wire.expired_through_ms,
        partial: wire.partial,
        is_sweeping: wire.is_sweeping,
        truncated: vector(&wire.truncated)?,
        skipped: skipped(&wire.skipped)?,
        checkpoint: wire.checkpoint.as_ref().and_then(Checkpoint::from_wire),
    };
    Some((NamespaceId(wire.namespace_id), report))
}
