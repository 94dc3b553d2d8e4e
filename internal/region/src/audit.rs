//! Checks that the rows of one namespace in one replica agree with each other. [`Rule`] lists what must hold.
//!
//! Checksums and digests show that a disk holds what was written. An audit finds what was written wrongly, which is usually
//! the same on every replica. A finding is therefore no corruption, and a rebuild would not repair it.
//!
//! [`audit`] reads a whole namespace at once. A [scrub](crate::scrub) passes the same rows to the same checks, a piece at a time.
//!
//! # Invariants
//!
//! - The result depends only on one storage snapshot, and the memory does not grow with the data.
//! - Unfinished work is no finding. Each check names the work that it allows for.

mod collection;

use crate::eventual::EventualState;
use crate::sharding::Bounds;
use crate::state::{NamespaceState, region_row};
use crate::{deferred, layout, sweep};
use bytes::Bytes;
use collection::Tally;
use prost::Message;
use rdb_proto::raft::{RegionDescriptor, RegionNamespaceRow};
use rdb_runtime::store_keys;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::collection::{Kind, parse_row_key};
use rdb_types::deadlines::is_due;
use rdb_types::{GlobalKey, Mode, NamespaceId, Record, RegionId, Timestamp};

/// The most findings that a report lists.
pub const MAX_FINDINGS: usize = 100;
/// A finding has only this much of a longer key.
const KEY_BYTES: usize = 1024;

/// Audits a replica's part of a namespace. The report is empty if it has none, or is installing a Raft snapshot.
///
/// # Errors
/// A row is unreadable or cannot be decoded.
pub fn audit(
    snapshot: &dyn View,
    descriptor: &RegionDescriptor,
    namespace: NamespaceId,
) -> Result<Report, StorageError> {
    let ids = (RegionId(descriptor.id), layout::home(descriptor));
    let Some(mut audit) = Audit::start(snapshot, ids, namespace)? else {
        return Ok(Report::default());
    };
    let records = layout::intersect(descriptor, &layout::global_range(namespace, &KeyRange::all()));
    for (family, range) in [(Family::Data, records), (Family::Expiry, audit.expiry_index())] {
        for row in snapshot.scan_uncached(family, &range, false) {
            audit.check(snapshot, family, row?)?;
        }
    }
    Ok(audit.finish())
}

/// What must hold in every snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A key lies within the bounds of its shard.
    Shard,
    /// A header describes its visible rows, and their index rows match them.
    Header,
    /// A row is visible, unless a sweep is in progress.
    LeakedRows,
    /// A record that expires is in the expiry index.
    MissingExpiry,
    /// A row of the expiry index has its record.
    StaleExpiry,
    /// The numbers of keys and bytes, which quotas use, are those of the records.
    Usage,
}

impl Rule {
    /// The name in the API, and what an operator can do about a finding.
    pub fn name_and_remedy(self) -> (&'static str, &'static str) {
        let copy = "Export the namespace, and import it into a new one";
        match self {
            Rule::Shard => ("shard", "Restore its conflict if it has one, or write the key again"),
            Rule::Header => ("header", "Delete the key, and write it again"),
            Rule::LeakedRows => ("leaked_rows", copy),
            Rule::MissingExpiry => ("missing_expiry", "Set its expiry again, or delete the key"),
            Rule::StaleExpiry => ("stale_expiry", "The store removes the entry at that time"),
            Rule::Usage => ("usage", copy),
        }
    }
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The rule.
    pub rule: Rule,
    /// The user's key, or empty if the finding is about the whole namespace.
    pub key: Bytes,
    /// What is wrong. It includes no key or value.
    pub problem: String,
}

/// The result of an audit.
#[derive(Debug, Default)]
pub struct Report {
    /// The first [`MAX_FINDINGS`] findings.
    pub findings: Vec<Finding>,
    /// The number of all findings.
    pub count: u64,
    /// Whether some rows went unchecked, because of a sweep, deferred rows or a restore.
    pub is_partial: bool,
}

impl Report {
    fn add(&mut self, rule: Rule, key: &[u8], problem: impl Into<String>) {
        self.count += 1;
        if self.findings.len() < MAX_FINDINGS {
            let key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES)]);
            self.findings.push(Finding { rule, key, problem: problem.into() });
        }
    }
}

/// A namespace's state with the totals of its current mode, and whether its eventual writer has rows to sweep.
/// Returns `None` if the replica does not hold the namespace.
pub(crate) fn stored_state(
    view: &dyn View,
    (region, home): (RegionId, RegionId),
    namespace: NamespaceId,
) -> Result<Option<(NamespaceState, bool)>, StorageError> {
    let Some(row) = view.get(Family::Region, &layout::region_namespace(region, namespace))? else {
        return Ok(None);
    };
    let unreadable = || {
        let location = format!("namespace {namespace} in region {region}");
        StorageError::corruption(location, "its state cannot be decoded")
    };
    let row = RegionNamespaceRow::decode(row).map_err(|_| unreadable())?;
    if row.dropped || row.split.is_some() {
        return Ok(None);
    }
    let state = NamespaceState::from_row(&row).ok_or_else(unreadable)?;
    if state.mode == Mode::Strong {
        return Ok(Some((state, false)));
    }
    let EventualState { digest, keys, bytes, expired_through_ms, unswept_rows, .. } =
        EventualState::load(home, namespace, view)?;
    Ok(Some((
        NamespaceState { digest, keys, bytes, expired_through_ms, ..state },
        unswept_rows > 0,
    )))
}

/// An audit in progress. Every call must get the same snapshot.
pub(crate) struct Audit {
    home: RegionId,
    namespace: NamespaceId,
    state: NamespaceState,
    bounds: Bounds,
    /// The region's time.
    now_ms: u64,
    /// Markers are not ordered by key, so any sweep excuses all hidden rows of the namespace.
    is_sweeping: bool,
    keys: u64,
    bytes: u64,
    /// The key whose rows are being read, with their tally unless they are incomplete.
    owner: Option<(Bytes, Option<Tally>)>,
    report: Report,
}

impl Audit {
    pub(crate) fn start(
        view: &dyn View,
        (region, home): (RegionId, RegionId),
        namespace: NamespaceId,
    ) -> Result<Option<Audit>, StorageError> {
        if view.get(Family::Region, &store_keys::installing(region))?.is_some() {
            return Ok(None);
        }
        let Some((state, has_unswept_rows)) = stored_state(view, (region, home), namespace)? else {
            return Ok(None);
        };
        let is_sweeping = has_unswept_rows || has_records(view, &sweep::markers(namespace))?;
        let is_partial = is_sweeping
            || state.is_restoring()
            || state.deferred.iter().any(deferred::is_committed);
        Ok(Some(Audit {
            home,
            namespace,
            bounds: state.shard.as_ref().map(Bounds::of).unwrap_or_default(),
            state,
            now_ms: Timestamp(region_row(region, view)?.last_timestamp).unix_ms(),
            is_sweeping,
            keys: 0,
            bytes: 0,
            owner: None,
            report: Report { is_partial, ..Report::default() },
        }))
    }

    pub(crate) fn expiry_index(&self) -> KeyRange {
        layout::expiring_through(self.home, self.namespace, u64::MAX)
    }

    /// Takes each record of the namespace in order, and each row of [`Audit::expiry_index`].
    pub(crate) fn check(
        &mut self,
        view: &dyn View,
        family: Family,
        (key, value): (Bytes, Bytes),
    ) -> Result<(), StorageError> {
        if family == Family::Expiry {
            return self.check_index_row(view, &key);
        }
        let Some(global) = GlobalKey::from_bytes(key) else { return Ok(()) };
        let (key, record) = (global.user_key(), decode(value)?);
        if record.kind == Kind::Row {
            self.check_row(view, &key, &record)?;
        }
        if !self.state.counts(&record) {
            return Ok(());
        }
        self.keys += record.key_count();
        self.bytes += record.size_bytes(&key);
        if record.kind != Kind::Row && self.bounds.check_key(&key).is_err() {
            self.report.add(
                Rule::Shard,
                &key,
                "it is outside its shard, where no request finds it",
            );
        }
        // Any other header is checked when its rows are read.
        if record.kind.is_collection()
            && !has_records(view, &KeyRange::prefix(layout::row_of(&global, &[]).as_bytes()))?
        {
            self.compare(&key, self.tally(&key, &record));
        }
        self.check_is_indexed(view, &global, &record)
    }

    pub(crate) fn finish(mut self) -> Report {
        self.finish_owner();
        let NamespaceState { keys, bytes, .. } = self.state;
        if (keys, bytes) != (self.keys, self.bytes) {
            let problem = format!(
                "it holds {} keys and {} bytes, but quotas count {keys} and {bytes}",
                self.keys, self.bytes
            );
            self.report.add(Rule::Usage, &[], problem);
        }
        self.report
    }

    fn check_row(
        &mut self,
        view: &dyn View,
        key: &Bytes,
        row: &Record,
    ) -> Result<(), StorageError> {
        let Some((owner, subkey)) = parse_row_key(key) else { return Ok(()) };
        if self.owner.as_ref().is_none_or(|(current, _)| *current != owner) {
            self.finish_owner();
            let header = read(view, &GlobalKey::new(self.namespace, &owner))?;
            let tally = self.tally(&owner, &header.unwrap_or_default());
            self.owner = Some((owner, tally));
        }
        if let Some((_, Some(tally))) = self.owner.as_mut().filter(|_| !row.tombstone) {
            tally.add(&subkey, row);
        }
        Ok(())
    }

    /// Returns `None` if the key's rows may be incomplete. A restore omits those of a collection that has expired.
    fn tally(&self, key: &[u8], header: &Record) -> Option<Tally> {
        let is_incomplete = self.state.is_restoring()
            || (self.state.restore.is_some() && is_due(header.expires_at_ms, self.now_ms))
            || deferred::of_key(&self.state.deferred, key).is_some();
        (!is_incomplete).then(|| Tally::of(header))
    }

    fn finish_owner(&mut self) {
        if let Some((owner, tally)) = self.owner.take() {
            self.compare(&owner, tally);
        }
    }

    fn compare(&mut self, key: &[u8], tally: Option<Tally>) {
        let Some(tally) = tally else { return };
        if let Some(problem) = tally.mismatch() {
            self.report.add(Rule::Header, key, problem);
        } else if tally.hidden > 0 && !self.is_sweeping {
            let problem = format!("{} rows of removed elements still take space", tally.hidden);
            self.report.add(Rule::LeakedRows, key, problem);
        }
    }

    fn check_is_indexed(
        &mut self,
        view: &dyn View,
        global: &GlobalKey,
        record: &Record,
    ) -> Result<(), StorageError> {
        // A tick drops the row of due fields if the whole hash is due, and moves it to a later time during a restore.
        let deadlines = record.deadlines();
        let may_be_gone = deadlines.are_due(self.now_ms)
            && (self.state.restore.is_some() || is_due(record.expires_at_ms, self.now_ms));
        let optional =
            may_be_gone.then(|| layout::expiring_fields(self.home, deadlines.first_ms, global));
        for row in layout::expiry_rows(self.home, global, record) {
            if optional.as_ref() != Some(&row) && view.get(Family::Expiry, &row)?.is_none() {
                let problem = "the expiry index lacks it, so what expires is never removed";
                self.report.add(Rule::MissingExpiry, &owner_of(global), problem);
            }
        }
        Ok(())
    }

    fn check_index_row(&mut self, view: &dyn View, row: &Bytes) -> Result<(), StorageError> {
        let (at_ms, global) = layout::parse_expiring(row)
            .ok_or_else(|| StorageError::corruption("the expiry index", "a key is too short"))?;
        let (owner, hash) = (owner_of(&global), layout::parse_expiring_fields(&global));
        // A provisional expiry, a split and a restore each leave rows that stay until their time.
        if at_ms == layout::AT_ONCE_MS
            || self.bounds.check_key(&owner).is_err()
            || (hash.is_some() && self.state.restore.is_some())
        {
            return Ok(());
        }
        for key in hash.map(|(_, hash)| hash).into_iter().chain([global]) {
            let record = read(view, &key)?.unwrap_or_default();
            if layout::expiry_rows(self.home, &key, &record).any(|it| it == row) {
                return Ok(());
            }
        }
        let problem = format!(
            "the expiry index lists it at Unix time {at_ms} ms, when nothing of it expires"
        );
        self.report.add(Rule::StaleExpiry, &owner, problem);
        Ok(())
    }
}

/// The user's key that a key, a row or a sweep marker belongs to.
fn owner_of(global: &GlobalKey) -> Bytes {
    let key = global.user_key();
    let row = sweep::next_row_of_marker(&key).unwrap_or_else(|| key.clone());
    parse_row_key(&row).map_or(key, |(owner, _)| owner)
}

fn has_records(view: &dyn View, range: &KeyRange) -> Result<bool, StorageError> {
    Ok(view.scan_uncached(Family::Data, range, false).next().transpose()?.is_some())
}

/// Returns `None` for a tombstone too.
fn read(view: &dyn View, key: &GlobalKey) -> Result<Option<Record>, StorageError> {
    let record = view.get(Family::Data, key.as_bytes())?.map(decode).transpose()?;
    Ok(record.filter(|it| !it.tombstone))
}

fn decode(stored: Bytes) -> Result<Record, StorageError> {
    Record::decode(stored).map_err(|error| StorageError::corruption("a record", error.to_string()))
}

#[cfg(test)]
mod tests;
