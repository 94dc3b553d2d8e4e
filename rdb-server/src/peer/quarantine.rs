//! Replicates locally quarantined writes through the region's Raft log.
//!
//! Until then, only this store lists them. The Raft log and its quarantine list exist in both modes.
//!
//! # Invariants
//!
//! - A write leaves the local list only after this replica has applied it from the log. It is always on one of the
//!   lists, so a listing of all replicas finds it. Reporting is idempotent.
//! - A write is reported only after the snapshot resync completes. Until then its eventual period continues
//!   locally, and the snapshot may turn out to contain it.

use super::Peer;
use super::eventual::PolicyTable;
use super::sleep::DORMANT_INTERVAL;
use prost::Message;
use rdb_proto::raft::{self, command, command_outcome};
use rdb_region::eventual::conflicts;
use rdb_region::layout::eventual as layout;
use rdb_runtime::error::Error;
use rdb_storage::{Committer, Durability, Engine, Family, StorageError, WriteBatch};
use rdb_types::{Epoch, NamespaceId};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The size limit of the rows in one log entry, which one row may exceed.
const ENTRY_BYTES: usize = 512 << 10;
/// The timeout for committing an entry.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Proposes locally quarantined writes to the Raft log.
pub(super) struct QuarantineReporter {
    pub(super) peer: Weak<Peer>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) committer: Committer,
    pub(super) policies: Arc<PolicyTable>,
    pub(super) stop: CancellationToken,
}

/// The next writes to report, and the batch that removes them from the local list.
#[derive(Default)]
struct Page {
    rows: Vec<raft::ConflictRow>,
    deletions: WriteBatch,
}

impl QuarantineReporter {
    /// Runs the reporter until the region stops.
    pub(super) async fn run(self) {
        let Some(mut pacer) = self.peer.upgrade().map(|peer| peer.raft.sleep().pacer()) else {
            return;
        };
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                () = pacer.wait(POLL_INTERVAL, DORMANT_INTERVAL) => {}
            }
            let Some(peer) = self.peer.upgrade() else {
                return;
            };
            // Only a seal quarantines writes.
            let sealed: Vec<(NamespaceId, Epoch)> = peer.cell().with(|summary| {
                let states = summary.namespaces.iter();
                states
                    .map(|(namespace, state)| (*namespace, state.last_seal()))
                    .filter(|(_, last_seal)| *last_seal > Epoch(0))
                    .collect()
            });
            for (namespace, last_seal) in sealed {
                let dropped = || {
                    peer.cell().with(|summary| {
                        let state = summary.namespaces.get(&namespace);
                        state.map_or(0, |state| state.quarantined.dropped)
                    })
                };
                let before = dropped();
                match self.report_writes(&peer, namespace, last_seal).await {
                    Ok(0) => {}
                    Ok(writes) => tracing::warn!(
                        region = peer.id().0,
                        namespace = self.policies.name_of(namespace),
                        namespace_id = namespace.0,
                        writes,
                        without_room = dropped().saturating_sub(before),
                        "writes that only this store held were quarantined: `flaredb conflicts` lists and restores them, except those that exceeded the conflict_log limit"
                    ),
                    Err(error) => tracing::debug!(
                        region = peer.id().0,
                        namespace = self.policies.name_of(namespace),
                        namespace_id = namespace.0,
                        %error,
                        "could not replicate the quarantined writes yet"
                    ),
                }
            }
        }
    }

    /// Reports all writes quarantined by seals up to `last_seal`, and returns their number.
    async fn report_writes(
        &self,
        peer: &Arc<Peer>,
        namespace: NamespaceId,
        last_seal: Epoch,
    ) -> Result<u64, Error> {
        let mut reported = 0;
        loop {
            let page = self.page(peer, namespace, last_seal)?;
            if page.deletions.is_empty() {
                return Ok(reported);
            }
            if !page.rows.is_empty() {
                reported += page.rows.len() as u64;
                let quarantine = raft::QuarantineWrites {
                    namespace_id: namespace.0,
                    rows: page.rows,
                    bound_bytes: rdb_region::eventual::conflicts::bound_bytes(
                        self.policies.of(namespace).conflict_log_bytes,
                        peer.disk_levels.available_bytes(),
                    ),
                    is_restore: false,
                };
                let command =
                    raft::Command { kind: Some(command::Kind::QuarantineWrites(quarantine)) };
                let outcome = peer.command(command, Instant::now() + TIMEOUT).await?;
                if let command_outcome::Outcome::Error(error) = outcome {
                    return Err(Error::from_wire(error));
                }
                peer.barrier(Instant::now() + TIMEOUT).await?;
            }
            self.committer.commit(page.deletions, Durability::Synced).await?;
        }
    }

    fn page(
        &self,
        peer: &Peer,
        namespace: NamespaceId,
        last_seal: Epoch,
    ) -> Result<Page, StorageError> {
        let (mut page, mut bytes) = (Page::default(), 0);
        let (engine, region) = (self.engine.as_ref(), peer.home());
        let unreported = layout::all_unreported(region, namespace);
        for item in engine.scan(Family::Conflicts, &unreported, false) {
            if bytes >= ENTRY_BYTES {
                break;
            }
            let (at, stored) = item?;
            let row = match (stored.is_empty(), layout::parse_unreported(&at)) {
                // An earlier build stored only a marker here, and kept the row in the replica's conflict log.
                (true, Some((timestamp, key))) => {
                    conflicts::read(engine, region, namespace, timestamp, &key)?
                }
                _ => Some(conflicts::decode(region, stored)?),
            };
            if row.as_ref().is_some_and(|row| row.epoch >= last_seal.0) {
                continue;
            }
            bytes += row.as_ref().map_or(0, Message::encoded_len);
            page.rows.extend(row);
            page.deletions.delete(Family::Conflicts, at);
        }
        Ok(page)
    }
}
