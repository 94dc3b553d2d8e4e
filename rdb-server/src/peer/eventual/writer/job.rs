//! Jobs of the eventual writer, their outcomes, and the stage at which each is acknowledged.
//!
//! Invariant: a relaxed write is acknowledged before its sync only if its sequence number is below the synced
//! reservation, so the number cannot be reused after a crash.

use super::super::{Shared, shutting_down};
use bytes::Bytes;
use prost::Message;
use rdb_diagnostics::timeline::Responder;
use rdb_proto::convert::vector_to_wire;
use rdb_proto::raft::{
    ConflictRow, NamespaceVector, OriginEntry, OriginRun, PushOriginsReply, StoredRecord, WriteOp,
    WriteResult, read_request_ids_reply,
};
use rdb_request::admission::AdmissionPermit;
use rdb_runtime::error::Error;
use rdb_types::{Epoch, GlobalKey, NamespaceId, StoreId, Timestamp, VersionVector};
use std::collections::BTreeSet;
use tokio::sync::oneshot;

type Reply<T> = oneshot::Sender<Result<T, Error>>;

/// A request to the writer.
pub(in crate::peer::eventual) enum Job {
    /// Client writes.
    Writes {
        ops: Vec<WriteOp>,
        /// The most origin log entries that they append.
        entries: u64,
        reply: Responder<Result<Vec<WriteResult>, Error>>,
        _permit: AdmissionPermit,
    },
    /// Makes the expiry of collections final, with writes of this store.
    Finalize {
        namespace: NamespaceId,
        keys: Vec<(u64, rdb_types::GlobalKey)>,
        through_ms: u64,
        /// Whether none of them needed it.
        reply: Reply<bool>,
    },
    /// Handles rows of the [index of dates](rdb_region::dates). Without a lead, it only removes those that are past.
    MoveDates {
        namespace: NamespaceId,
        rows: Vec<Bytes>,
        lead: Option<rdb_types::Shift>,
        /// Whether they are [due](rdb_region::dates::Due).
        is_due: bool,
        /// Whether none of them could be handled.
        reply: Reply<bool>,
    },
    /// Entries pushed by another store.
    Push {
        from: StoreId,
        runs: Vec<OriginRun>,
        reply: Reply<PushOriginsReply>,
        /// `None` in the parts of a split push, whose permit is held until all are answered.
        _permit: Option<AdmissionPermit>,
    },
    /// One piece of an anti-entropy sync.
    SyncedRange {
        namespace: NamespaceId,
        /// The epoch of the request. A piece that was in flight across a switch is not merged.
        epoch: Epoch,
        piece: SyncPiece,
        reply: Reply<()>,
    },
    /// Periodic maintenance: removes hidden rows, expires records, collects causally stable garbage and truncates the origin logs.
    Maintain {
        namespace: NamespaceId,
        expired_through_ms: u64,
        /// The time up to which other replicas have expired records. At most `expired_through_ms`.
        expired_elsewhere_ms: u64,
        causally_stable: Option<VersionVector>,
        log_bytes: u64,
        /// Whether the work is complete.
        reply: Reply<bool>,
    },
    /// Reserves sequence numbers for the next writes.
    Reserve {
        namespace: NamespaceId,
        /// The minimum number to reserve.
        count: u64,
        reply: Reply<bool>,
    },
    /// Work for a seal. It runs only while the namespace is being sealed.
    Seal {
        namespace: NamespaceId,
        epoch: Epoch,
        work: SealWork,
        /// Whether the work is complete.
        reply: Reply<bool>,
    },
    /// Removes conflicts from the conflict log.
    RemoveConflicts { namespace: NamespaceId, rows: Vec<(Bytes, Timestamp)>, reply: Reply<()> },
}

/// The pieces of an anti-entropy sync, in the order that they arrive.
pub(in crate::peer::eventual) enum SyncPiece {
    /// Records. `source_vector` is the source's version vector, and `beyond` bounds any later writes among them.
    /// `restores_read_only` is set if they may also repair lists and streams.
    Records {
        records: Vec<StoredRecord>,
        source_vector: VersionVector,
        beyond: VersionVector,
        restores_read_only: bool,
    },
    /// The source's conflicts. `vector_before` is the local vector before the sync, and `synced_bound` bounds the writes among the
    /// synced records.
    Conflicts { rows: Vec<ConflictRow>, vector_before: VersionVector, synced_bound: VersionVector },
    /// Marks all writes in the vector as present.
    Complete(VersionVector),
    /// Responses to the synced writes. The last page says which older request ids remain unknown.
    RequestIds { rows: Vec<read_request_ids_reply::Row>, unknown_through_ms: Option<u64> },
}

/// Work for a seal.
pub(in crate::peer::eventual) enum SealWork {
    /// A barrier: when it is answered, all earlier jobs of its namespace are done.
    Barrier,
    /// Merges an origin's entries up to the fence.
    MergeEntries { origin: StoreId, entries: Vec<Bytes>, fence: VersionVector },
    /// Removes hidden rows, and expires records up to this time.
    Expire { cutoff_ms: u64 },
}

impl Job {
    /// The namespace in whose queue it waits.
    pub(super) fn namespace(&self) -> NamespaceId {
        match self {
            Job::Writes { ops, .. } => NamespaceId(ops.first().map_or(0, |op| op.namespace_id)),
            Job::Push { runs, .. } => NamespaceId(runs.first().map_or(0, |run| run.namespace_id)),
            Job::Finalize { namespace, .. }
            | Job::MoveDates { namespace, .. }
            | Job::SyncedRange { namespace, .. }
            | Job::Maintain { namespace, .. }
            | Job::Reserve { namespace, .. }
            | Job::Seal { namespace, .. }
            | Job::RemoveConflicts { namespace, .. } => *namespace,
        }
    }

    /// The keys whose records it reads in bulk.
    pub(super) fn keys(&self) -> impl Iterator<Item = GlobalKey> {
        let (ops, runs, records, synced): (&[_], &[_], &[_], _) = match self {
            Job::Writes { ops, .. } => (ops, &[], &[], 0),
            Job::Push { runs, .. } => (&[], runs, &[], 0),
            Job::SyncedRange { namespace, piece: SyncPiece::Records { records, .. }, .. } => {
                (&[], &[], records, namespace.0)
            }
            _ => (&[], &[], &[], 0),
        };
        let key = |namespace, key: &[u8]| GlobalKey::new(NamespaceId(namespace), key);
        let pushed = runs.iter().flat_map(move |run| {
            let entries = run.entries.iter().cloned().flat_map(OriginEntry::decode);
            entries.map(move |entry| key(run.namespace_id, &entry.key))
        });
        // A rewrite may be postponed.
        let written = ops
            .iter()
            .filter(|op| op.rewrite_budget == 0)
            .map(move |op| key(op.namespace_id, &op.key));
        written.chain(pushed).chain(records.iter().map(move |record| key(synced, &record.key)))
    }

    /// The job's size in a batch.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Job::Writes { ops, .. } => ops.iter().map(|op| op.key.len() + op.value.len()).sum(),
            Job::Push { runs, .. } => {
                runs.iter().flat_map(|run| run.entries.iter().map(Bytes::len)).sum()
            }
            Job::SyncedRange { piece, .. } => match piece {
                SyncPiece::Records { records, .. } => {
                    records.iter().map(|it| it.record.len()).sum()
                }
                SyncPiece::Conflicts { rows, .. } => rows.iter().map(|row| row.value.len()).sum(),
                SyncPiece::Complete(_) => 0,
                SyncPiece::RequestIds { rows, .. } => rows.iter().map(|row| row.id.len()).sum(),
            },
            Job::Seal { work: SealWork::MergeEntries { entries, .. }, .. } => {
                entries.iter().map(Bytes::len).sum()
            }
            Job::Maintain { .. }
            | Job::Finalize { .. }
            | Job::MoveDates { .. }
            | Job::Reserve { .. }
            | Job::Seal { .. }
            | Job::RemoveConflicts { .. } => 0,
        }
    }

    /// The number of writes that it carries, from clients or other stores.
    pub(super) fn records(&self) -> usize {
        match self {
            Job::Writes { ops, .. } => ops.len(),
            Job::Push { runs, .. } => runs.iter().map(|run| run.entries.len()).sum(),
            Job::SyncedRange { piece: SyncPiece::Records { records, .. }, .. } => records.len(),
            _ => 0,
        }
    }

    /// The most entries that it appends to this store's origin log.
    pub(super) fn writes(&self) -> u64 {
        match self {
            Job::Writes { entries, .. } => *entries,
            Job::Finalize { keys, .. } => keys.len() as u64,
            Job::MoveDates { rows, .. } => rows.len() as u64,
            _ => 0,
        }
    }

    /// The number of timestamps that it uses.
    pub(super) fn timestamps(&self) -> u64 {
        match self {
            Job::Writes { ops, .. } => ops.iter().map(timestamps_of).sum(),
            _ => self.writes(),
        }
    }

    /// The namespace to whose origin log it appends.
    pub(super) fn written_to(&self) -> Option<NamespaceId> {
        match self {
            Job::Writes { ops, .. } => ops.first().map(|op| NamespaceId(op.namespace_id)),
            Job::Finalize { namespace, .. } | Job::MoveDates { namespace, .. } => Some(*namespace),
            _ => None,
        }
    }

    /// Whether it treats records as expired by this store's clock.
    pub(super) fn depends_on_time(&self) -> bool {
        matches!(self, Job::Maintain { .. } | Job::Seal { .. }) || self.written_to().is_some()
    }

    /// Whether it brings writes of other stores to an open namespace.
    pub(super) fn is_merge(&self) -> bool {
        matches!(self, Job::Push { .. } | Job::SyncedRange { .. })
    }

    /// The versions that these client writes must be ordered after.
    pub(super) fn after(&self) -> impl Iterator<Item = Timestamp> {
        let ops = match self {
            Job::Writes { ops, .. } => &ops[..],
            _ => &[],
        };
        let after = ops.iter().map(|op| Timestamp(op.after_version));
        after.filter(|after| *after > Timestamp::ZERO)
    }

    /// Fails the job with `error`.
    pub(super) fn refuse(self, error: &Error) {
        let error = error.clone();
        match self {
            Job::Writes { reply, .. } => drop(reply.send(Err(error))),
            Job::Push { reply, .. } => drop(reply.send(Err(error))),
            Job::SyncedRange { reply, .. } | Job::RemoveConflicts { reply, .. } => {
                drop(reply.send(Err(error)));
            }
            Job::Maintain { reply, .. }
            | Job::Finalize { reply, .. }
            | Job::MoveDates { reply, .. }
            | Job::Reserve { reply, .. }
            | Job::Seal { reply, .. } => {
                drop(reply.send(Err(error)));
            }
        }
    }
}

pub(super) fn timestamps_of(op: &WriteOp) -> u64 {
    1 + u64::from(op.is_txn())
}

/// The outcome of a job.
pub(super) enum JobOutcome {
    Writes {
        results: Vec<WriteResult>,
        /// The sequence number of the last write, if the namespace acknowledges before the sync.
        early: Option<(NamespaceId, u64)>,
    },
    Push(BTreeSet<NamespaceId>),
    Done,
    /// Whether the work is complete. If not, the requester sends the job again.
    Complete(bool),
}

/// A job whose outcome waits for its stage.
pub(super) struct PendingResponse {
    pub(super) job: Job,
    pub(super) outcome: JobOutcome,
}

impl PendingResponse {
    /// Sends the outcome to the requester.
    pub(super) fn send(self, shared: &Shared) {
        // The requester may have gone.
        match (self.job, self.outcome) {
            (Job::Writes { reply, .. }, JobOutcome::Writes { results, .. }) => {
                drop(reply.send(Ok(results)));
            }
            (Job::Push { reply, .. }, JobOutcome::Push(namespaces)) => {
                let vectors = namespaces
                    .into_iter()
                    .map(|namespace| {
                        // The rows of a namespace that is not served may come from a snapshot and be unsynced.
                        let epoch_and_vector = shared.serving_state(namespace).map(|served| {
                            let vector = vector_to_wire(&shared.durable_state(namespace).vector);
                            (served.epoch.0, vector)
                        });
                        let (epoch, vector) = epoch_and_vector.unwrap_or_default();
                        NamespaceVector { namespace_id: namespace.0, epoch, vector }
                    })
                    .collect();
                drop(reply.send(Ok(PushOriginsReply { vectors })));
            }
            (Job::SyncedRange { reply, .. } | Job::RemoveConflicts { reply, .. }, _) => {
                drop(reply.send(Ok(())));
            }
            (
                Job::Maintain { reply, .. }
                | Job::Finalize { reply, .. }
                | Job::MoveDates { reply, .. }
                | Job::Reserve { reply, .. }
                | Job::Seal { reply, .. },
                outcome,
            ) => {
                drop(reply.send(Ok(matches!(outcome, JobOutcome::Complete(true)))));
            }
            (job, _) => job.refuse(&shutting_down()),
        }
    }

    /// Whether a push that changed nothing must still wait for a sync. Another store has just delivered the same
    /// entries, and the synced vector would tell the sender that they were lost.
    pub(super) fn needs_earlier_sync(&self, shared: &Shared) -> bool {
        let is_unsynced = |namespace: &NamespaceId| {
            shared.state(*namespace).vector != shared.durable_state(*namespace).vector
        };
        matches!(&self.outcome, JobOutcome::Push(namespaces) if namespaces.iter().any(is_unsynced))
    }

    /// Whether the response may be sent before the sync.
    pub(super) fn is_early(&self, shared: &Shared) -> bool {
        match &self.outcome {
            JobOutcome::Writes { early: Some((namespace, last)), .. } => {
                *last < shared.durable_state(*namespace).sequence_bound
            }
            _ => false,
        }
    }
}
