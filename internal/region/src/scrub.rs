//! Reads all rows of a replica in bounded pieces, to find corruption that no request has met.
//!
//! The engine verifies block checksums as it reads. A scrub also decodes the records, recomputes each namespace's
//! digest and key count, and compares them with the stored ones. The caller schedules the pieces.
//! On request, a scrub also [audits](crate::audit) the records as it reads them.
//!
//! # Invariants
//!
//! - A namespace's records are compared only with the state in the same engine snapshot. Both change in one batch,
//!   so concurrent writes and mode switches cause no mismatch.
//! - Nothing is compared in a snapshot that holds the marker of a Raft snapshot install.
//! - A range ends at the last key that it had when it was started, so a scrub ends under any write load.

use crate::audit::{Audit, Report, stored_state};
use crate::layout::{self, eventual as eventual_layout};
use crate::state::NamespaceState;
use bytes::Bytes;
use rdb_proto::raft::RegionDescriptor;
use rdb_runtime::store_keys;
use rdb_storage::{Engine, Family, KeyRange, StorageError, View};
use rdb_types::key::PREFIX_BYTES;
use rdb_types::{Digest, GlobalKey, NamespaceId, Record, RegionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// One step reads this many bytes of keys and values, plus at most one row.
const PIECE_BYTES: u64 = 1 << 20;

/// The result of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// This many bytes were read.
    Read(u64),
    /// A Raft snapshot is being installed. Try again later.
    Installing,
    /// Everything was read.
    Done,
}

/// A scrub of one replica.
pub struct Scrub {
    region: RegionId,
    home: RegionId,
    /// Ranges that were not started. Those of the data family name their namespace.
    pending: Vec<(Family, KeyRange, Option<NamespaceId>)>,
    current: Option<Cursor>,
    is_audited: bool,
    report: Option<Report>,
}

/// The unread rest of a range.
struct Cursor {
    family: Family,
    range: KeyRange,
    recount: Option<Recount>,
}

/// The digest and key count of a namespace, as stored and as recomputed so far.
struct Recount {
    namespace: NamespaceId,
    snapshot: Arc<dyn View>,
    started: Instant,
    stored: NamespaceState,
    digest: Digest,
    keys: u64,
    audit: Option<Audit>,
}

impl Scrub {
    /// Prepares a scrub of the records of `namespaces`, and of the region's rows in all other families.
    pub fn new(descriptor: &RegionDescriptor, namespaces: &[NamespaceId]) -> Scrub {
        let (region, home) = (RegionId(descriptor.id), layout::home(descriptor));
        let (mut pending, owned) = (Vec::new(), layout::ranges::Runs::of(namespaces));
        let inherited =
            |prefix: &[u8]| if home == region { Vec::new() } else { owned.under(prefix) };
        for family in Family::ALL.into_iter().filter(|it| *it != Family::Data) {
            for id in [region, eventual_layout::with_top_bit(region)] {
                pending.push((family, KeyRange::prefix(&layout::region(id)), None));
            }
            for id in [home, eventual_layout::with_top_bit(home)] {
                let ranges = match family {
                    Family::Expiry | Family::Conflicts | Family::OriginLog => {
                        inherited(&layout::region(id))
                    }
                    // They are grouped by generation first.
                    Family::RequestIds if home != region => {
                        vec![KeyRange::prefix(&layout::region(id))]
                    }
                    _ => Vec::new(),
                };
                pending.extend(ranges.into_iter().map(|range| (family, range, None)));
            }
        }
        // The meta region's scrub covers the rows that belong to the store.
        let local = match region {
            RegionId::META => store_keys::row(""),
            _ => eventual_layout::states(home),
        };
        pending.push((Family::Region, KeyRange::prefix(&local), None));
        for namespace in namespaces {
            let whole = KeyRange {
                start: GlobalKey::namespace_start(*namespace),
                end: GlobalKey::namespace_end(*namespace),
            };
            let range = layout::intersect(descriptor, &whole);
            pending.push((Family::Data, range, Some(*namespace)));
        }
        Scrub { region, home, pending, current: None, is_audited: false, report: None }
    }

    /// Like [`Scrub::new`], with an audit of the namespace.
    pub fn with_audit(descriptor: &RegionDescriptor, namespace: NamespaceId) -> Scrub {
        Scrub { is_audited: true, ..Scrub::new(descriptor, &[namespace]) }
    }

    /// The result of the audit, once it has ended. A corrupt namespace has none.
    pub fn take_report(&mut self) -> Option<Report> {
        self.report.take()
    }

    /// Reads the next piece. Blocks on the disk.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt. The next step continues with the next range.
    pub fn step(&mut self, engine: &dyn Engine) -> Result<Step, StorageError> {
        let Some(mut cursor) = self.current.take() else {
            // A recount keeps its snapshot for minutes, which must not hold log rows in memory.
            let snapshot = match self.pending.last() {
                Some((Family::Data, ..)) => engine.snapshot_without_logs(),
                _ => engine.snapshot(),
            };
            return self.start_range(snapshot);
        };
        let view = match &cursor.recount {
            Some(recount) => recount.snapshot.clone(),
            None => engine.snapshot(),
        };
        let mut bytes = 0;
        for row in view.scan_uncached(cursor.family, &cursor.range, false) {
            let (key, value) = row?;
            if bytes >= PIECE_BYTES {
                cursor.range.start = key;
                self.current = Some(cursor);
                return Ok(Step::Read(bytes));
            }
            bytes += (key.len() + value.len()) as u64;
            if cursor.family == Family::Data {
                let record = Record::decode(value.clone()).map_err(|error| {
                    let location = format!("record in region {}", self.region);
                    StorageError::corruption(location, error.to_string())
                })?;
                if let Some(recount) = &mut cursor.recount {
                    recount.add(&key, &record);
                }
            }
            if let Some(Recount { audit: Some(audit), .. }) = &mut cursor.recount {
                audit.check(view.as_ref(), cursor.family, (key, value))?;
            }
        }
        if let Some(recount) = cursor.recount {
            recount.compare(self.region)?;
            match &recount.audit {
                Some(audit) if cursor.family == Family::Data => {
                    let (family, range) = (Family::Expiry, audit.expiry_index());
                    self.current = Some(Cursor { family, range, recount: Some(recount) });
                }
                _ => self.report = recount.audit.map(Audit::finish),
            }
        }
        Ok(Step::Read(bytes))
    }

    /// Releases the engine snapshot if it is `max_age` old, and returns its namespace. The rest of that namespace
    /// is still read and decoded, but its digest is not compared.
    pub fn release_snapshot(&mut self, max_age: Duration) -> Option<NamespaceId> {
        let recount = &mut self.current.as_mut()?.recount;
        let released = recount.take_if(|recount| recount.started.elapsed() >= max_age);
        released.map(|recount| recount.namespace)
    }

    fn start_range(&mut self, snapshot: Arc<dyn View>) -> Result<Step, StorageError> {
        let Some((family, mut range, namespace)) = self.pending.pop() else {
            return Ok(Step::Done);
        };
        let marker = store_keys::installing(self.region);
        if snapshot.get(Family::Region, &marker)?.is_some() {
            self.pending.push((family, range, namespace));
            return Ok(Step::Installing);
        }
        let last = snapshot.scan_uncached(family, &range, true).next();
        range.end = Some(match last.transpose()? {
            Some((key, _)) => eventual_layout::key_after(&key),
            None => range.start.clone(),
        });
        let recount = match namespace {
            Some(namespace) => self.start_recount(namespace, snapshot)?,
            None => None,
        };
        self.current = Some(Cursor { family, range, recount });
        Ok(Step::Read(0))
    }

    /// Returns `None` if the replica does not hold the namespace.
    fn start_recount(
        &self,
        namespace: NamespaceId,
        snapshot: Arc<dyn View>,
    ) -> Result<Option<Recount>, StorageError> {
        let (view, ids) = (snapshot.as_ref(), (self.region, self.home));
        let Some((stored, _)) = stored_state(view, ids, namespace)? else { return Ok(None) };
        let audit = if self.is_audited { Audit::start(view, ids, namespace)? } else { None };
        let (started, digest) = (Instant::now(), Digest::default());
        Ok(Some(Recount { namespace, snapshot, started, stored, digest, keys: 0, audit }))
    }
}

impl Recount {
    fn add(&mut self, global: &Bytes, record: &Record) {
        if self.stored.counts(record) {
            let key = global.get(PREFIX_BYTES..).unwrap_or_default();
            self.digest.add(key, record);
            self.keys += record.key_count();
        }
    }

    fn compare(&self, region: RegionId) -> Result<(), StorageError> {
        let NamespaceState { keys, digest, .. } = self.stored;
        if (keys, digest) == (self.keys, self.digest) {
            return Ok(());
        }
        let why = format!(
            "it holds {} keys with digest {}, but {keys} keys with digest {digest} were written",
            self.keys, self.digest
        );
        Err(StorageError::corruption(
            format!("namespace {} in region {region}", self.namespace),
            why,
        ))
    }
}

#[cfg(test)]
mod tests;
