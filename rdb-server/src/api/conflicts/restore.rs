//! Restores writes that lost a conflict.
//!
//! Invariants:
//! - A restored write is an ordinary new write. Its conflict row is removed only after that write
//!   is acknowledged.
//! - A restore with a [`Condition`] overwrites only the version that it checked.

mod element_ops;
mod elements;
mod parts;
mod sketches;

use super::ConflictLogs;
use super::condition::Condition;
use super::element;
use super::id::ConflictId;
use super::merge::MergedRow;
use super::remove::{NotRemoved, unreachable};
use super::selection::Selection;
use super::step::{PausedRestores, Step, partly_applied};
use crate::region::Receipts;
use crate::region::Written;
use crate::router::Router;
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::raft::{ConflictPosition, ConflictRow, RestoreConflictResponse, WriteOp, write_op};
use rdb_redis_server::Redis;
use rdb_region::eventual::applier::is_lost_increment;
use rdb_region::eventual::conflicts;
use rdb_region::request_ids::is_reused;
use rdb_request::access::Principal;
use rdb_request::admitted::Admitted;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::collection::row_key;
use rdb_types::element::{Element, user_key};
use rdb_types::sketch::is_sketch;
use rdb_types::{Mode, NamespaceId, Reason, Record, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum writes per restore batch.
const BATCH_WRITES: usize = 256;
/// A batch holds this many bytes, plus at most one write. It becomes one entry of a region's log.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum warnings per restore. Further ones would be repetitive.
const MAX_WARNINGS: usize = 20;
/// The most attempts to write a key that others are changing.
const ATTEMPTS: usize = 32;

const CONTENDED: &str = "other clients kept changing the key; try again";
const ELEMENT_REMOVED: &str = "the element was removed since, or may have been";
const STRAY: &str = "it was stored in the wrong shard, so later writes to the key are unknown";
const WRITTEN_MEANWHILE: &str = "the key was written meanwhile";

impl ConflictLogs {
    /// Writes the selected conflicts again as new writes. Also returns the next step's cursor.
    ///
    /// # Errors
    /// The id is not listed, a replica that accepts writes cannot be asked about later ones, or a write was rejected.
    pub(super) async fn restore(
        &self,
        (router, redis): (&Router, &Arc<Redis>),
        selection: &Selection,
        condition: Condition,
        (step, paused): (&Step, &PausedRestores),
        deadline: Instant,
    ) -> Result<(RestoreConflictResponse, Option<String>), Error> {
        let (mut listing, missing) = self.list(selection.prefix(), step.after.as_ref()).await?;
        if condition == Condition::Untouched {
            self.receive_later_writes(&missing, deadline).await?;
        }
        let is_conditional = condition != Condition::Always;
        #[expect(
            clippy::disallowed_methods,
            reason = "the restore was admitted, and ignores quotas"
        )]
        let admitted = Admitted::unchecked(Principal::Unrestricted, Policy::until(deadline));
        let mut restore = Restore {
            logs: self,
            router,
            redis,
            incomplete: BTreeSet::new(),
            condition,
            admitted,
            response: RestoreConflictResponse::default(),
            own_writes: paused.take(self.id(), step),
            restored: Vec::new(),
            not_removed: BTreeMap::new(),
        };
        let (mut batch, mut bytes) = (Vec::<MergedRow>::new(), 0);
        // For each user's key in the batch, whether its rows are elements.
        let mut keys: BTreeMap<Bytes, bool> = BTreeMap::new();
        let (mut handled, mut next) = (0, None);
        while let Some(row) = listing.next().await? {
            if !selection.contains(&row) {
                continue;
            }
            // A second write to a key needs the version of the first, so it starts a new batch.
            let is_repeated_key =
                is_conditional && batch.iter().any(|other| other.row.key == row.row.key);
            // A batch does not keep the order between a key's elements and its puts and deletes.
            let key = user_key(&row.row.key);
            let is_element = key != row.row.key;
            let is_mixed = keys.get(&key) == Some(&!is_element);
            if is_repeated_key || is_mixed || batch.len() == BATCH_WRITES || bytes >= BATCH_BYTES {
                handled += batch.len() as u64;
                next = batch.last().and_then(|last| step.end_with(last, handled));
                if next.is_some() {
                    break;
                }
                restore.restore_batch(std::mem::take(&mut batch)).await?;
                (bytes, keys) = (0, BTreeMap::new());
            }
            keys.insert(key, is_element);
            bytes += row.row.key.len() + row.row.value.len();
            batch.push(row);
            if selection.is_one() {
                break;
            }
        }
        restore.restore_batch(batch).await?;
        if let Some(cursor) = next.clone().filter(|_| is_conditional) {
            paused.keep(self.id(), cursor, restore.own_writes);
        }
        let mut response = restore.response;
        selection.check_found(response.restored + response.skipped)?;
        let mut not_removed = restore.not_removed;
        not_removed.extend(unreachable(missing));
        for (store, why) in not_removed {
            warn(
                &mut response.warnings,
                format!(
                    "store {store} may still list the restored conflicts ({why}); restoring them again would repeat the writes"
                ),
            );
        }
        Ok((response, next.map(|cursor| cursor.to_string())))
    }

    /// Waits for the writes that the other replicas have acknowledged. A restored write would win over one that it has not seen.
    async fn receive_later_writes(
        &self,
        missing: &BTreeSet<StoreId>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let not_ready = |text| Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied);
        let is_eventual = convert::mode(self.namespace.mode) == Some(Mode::Eventual);
        if let Some(store) = missing.first().filter(|_| is_eventual) {
            return Err(not_ready(format!(
                "store {store} does not respond, and may have written these keys since: restore once it is back or removed, or with overwrite"
            )));
        }
        let replica = self.replica()?;
        if let Some((Mode::Eventual, epoch)) = replica.mode_and_epoch(self.id()) {
            let received = replica.receive_writes_of_others(&self.namespace, epoch, deadline);
            received.await.and_then(Result::ok).ok_or_else(|| {
                    not_ready("this store has not received every write of the other replicas, which may have written these keys since: try again, or restore with overwrite".to_owned())
                })?;
        }
        Ok(())
    }
}

fn warn(warnings: &mut Vec<String>, text: String) {
    if warnings.len() < MAX_WARNINGS {
        warnings.push(text);
    }
}

/// A restore in progress.
struct Restore<'r> {
    logs: &'r ConflictLogs,
    router: &'r Router,
    redis: &'r Arc<Redis>,
    /// The lists and streams of which a part was skipped.
    incomplete: BTreeSet<Bytes>,
    condition: Condition,
    admitted: Admitted,
    response: RestoreConflictResponse,
    /// This restore's last write to each key, kept only under a condition. Later writes to a key are checked against
    /// its state before the first. The prefix of a collection's rows stands for any of its elements.
    own_writes: OwnWrites,
    /// The rows of the current batch that are to be removed from the logs.
    restored: Vec<ConflictPosition>,
    /// Stores that did not remove their rows, and why.
    not_removed: NotRemoved,
}

/// The current state of a key.
#[derive(Default)]
struct KeyState {
    /// The record, ignoring this restore's own writes.
    before: Option<Record>,
    /// The version, including this restore's own writes; 0 if the key is absent.
    version: Timestamp,
    /// Whether this restore wrote the current version.
    is_own: bool,
}

pub(super) type OwnWrites = BTreeMap<Bytes, OwnWrite>;

/// A restore's last write to a key.
pub(super) struct OwnWrite {
    /// The record before the restore first wrote the key.
    before: Option<Record>,
    version: Timestamp,
    deletion: bool,
}

/// Adds the remedy to the reason why a condition does not hold. The CLI puts its flag in place of the field.
fn unless_overwritten(why: &str) -> String {
    format!("{why}; to restore it anyway, repeat with overwrite")
}

impl Restore<'_> {
    fn is_conditional(&self) -> bool {
        self.condition != Condition::Always
    }

    async fn restore_batch(&mut self, rows: Vec<MergedRow>) -> Result<(), Error> {
        let result = self.write_batch(rows).await;
        // Remove the restored rows from the logs even if other writes failed.
        if !self.restored.is_empty() {
            self.logs.remove(std::mem::take(&mut self.restored), &mut self.not_removed).await;
        }
        result.map_err(|error| partly_applied(error, self.response.restored, "restored"))
    }

    async fn write_batch(&mut self, rows: Vec<MergedRow>) -> Result<(), Error> {
        let (mut keys, mut elements) = (Vec::new(), Vec::new());
        for row in rows {
            match Element::of_key(&row.row.key) {
                Some(element) if element.kind.merges() => elements.push((row, element)),
                Some(part) => self.restore_part(row, part).await?,
                None if is_sketch(&row.row.value) => {
                    self.restore_keys(std::mem::take(&mut keys)).await?;
                    keys.extend(self.merge_sketch(row).await?);
                }
                None => keys.push(row),
            }
        }
        self.restore_keys(keys).await?;
        self.restore_elements(elements).await
    }

    fn skip(&mut self, row: &MergedRow, why: &str) {
        self.response.skipped += 1;
        let id = ConflictId::from_row(row);
        warn(&mut self.response.warnings, format!("{id} is skipped: {why}"));
    }

    /// Counts a row as restored. `own_write` is its key's previous record and new version, unless an earlier restore wrote it.
    fn finish(&mut self, row: MergedRow, own_write: Option<(Option<Record>, u64)>) {
        let row = row.row;
        self.response.restored += 1;
        if let Some((before, version)) = own_write.filter(|_| self.is_conditional()) {
            let write = OwnWrite { before, version: Timestamp(version), deletion: row.deletion };
            self.own_writes.insert(row.key.clone(), write);
            if let Some(element) = Element::of_key(&row.key) {
                let write = OwnWrite { before: None, version: Timestamp(version), deletion: false };
                self.own_writes.insert(row_key(&element.owner, &[]), write);
            }
        }
        let position = ConflictPosition { timestamp: row.timestamp, key: row.key };
        self.restored.push(position);
    }

    /// Restores puts and deletes of whole keys.
    async fn restore_keys(&mut self, rows: Vec<MergedRow>) -> Result<(), Error> {
        let mut batch = Vec::with_capacity(rows.len());
        for row in rows {
            let uses_cas = self.is_conditional() && self.is_strong()?;
            let (untouched_version, epoch) = self.eventual_condition(&row)?;
            let existing = self.key_state(&row, uses_cas)?;
            match self.op(&row, &existing, uses_cas)? {
                Ok(op) => {
                    if let Some(applied_version) = self.applied_since(&row)? {
                        let id = ConflictId::from_row(&row);
                        warn(
                            &mut self.response.warnings,
                            format!(
                                "{id}: its request was retried and applied as version {}, so with this restore it takes effect twice",
                                applied_version.0
                            ),
                        );
                    }
                    batch.push((row, WriteOp { untouched_version, epoch, ..op }, existing.before));
                }
                Err(why) => self.skip(&row, &why),
            }
        }
        if batch.is_empty() {
            return Ok(());
        }
        let ops: Vec<_> = batch.iter().map(|(_, op, _)| (op.clone(), 0)).collect();
        let lost_swap = |op: &WriteOp, written: &Written| {
            use write_op::Kind::{CasDelete, CasPut};
            matches!(op.kind(), CasPut | CasDelete) && !written.applied.swapped
        };
        let whole = ShardRef::whole(&self.logs.namespace.name);
        let written = self.router.write_with(&whole, ops, Receipts::Build, &self.admitted).await;
        let mut result = Ok(());
        for ((row, op, before), written) in batch.into_iter().zip(written) {
            match written {
                Ok(written) if lost_swap(&op, &written) => {
                    self.skip(&row, &unless_overwritten(WRITTEN_MEANWHILE));
                }
                Err(error) if error.metadata.contains_key(conflicts::TOUCHED) => {
                    self.skip(&row, &unless_overwritten(WRITTEN_MEANWHILE));
                }
                Ok(written) => self.finish(row, Some((before, written.applied.version))),
                // An earlier restore already applied this write, with a longer remaining TTL. This does not hold for a
                // compare-and-swap, which may have lost.
                Err(error)
                    if matches!(op.kind(), write_op::Kind::Put | write_op::Kind::Delete)
                        && is_reused(&error) =>
                {
                    self.finish(row, None);
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Returns the version at which a quarantined write's request was later applied, if this store knows of one.
    fn applied_since(&self, row: &MergedRow) -> Result<Option<Timestamp>, Error> {
        let id = &row.row.request_id;
        if id.is_empty() {
            return Ok(None);
        }
        let applied = self.logs.replica()?.applied_at(self.logs.id(), id)?;
        Ok(applied.filter(|timestamp| timestamp.0 != row.row.timestamp))
    }

    /// The `untouched_version` and `epoch` that make an eventual write conditional. Call it before checking the row.
    fn eventual_condition(&self, row: &MergedRow) -> Result<(Option<u64>, u64), Error> {
        let (region, id) = (self.logs.replica()?, self.logs.id());
        let Some((Mode::Eventual, epoch)) =
            region.mode_and_epoch(id).filter(|_| self.is_conditional())
        else {
            return Ok((None, 0));
        };
        Ok((
            Some(conflicts::last_touched(&row.row.key, |key| region.current_record(id, key))?),
            epoch.0,
        ))
    }

    fn is_strong(&self) -> Result<bool, Error> {
        Ok(self.logs.replica()?.mode(self.logs.id()) == Some(Mode::Strong))
    }

    /// Reads the current state of a row's key, if the condition needs it. With `uses_cas`, any other write to the key
    /// makes the next compare-and-swap fail.
    fn key_state(&self, row: &MergedRow, uses_cas: bool) -> Result<KeyState, Error> {
        if !self.is_conditional() {
            return Ok(KeyState::default());
        }
        let (key, namespace) = (&row.row.key, self.logs.id());
        let existing = self.logs.replica()?.current_record(namespace, key)?;
        let local = self.own_writes.get(key);
        // This replica may not have applied the restore's writes yet. A record that is no newer than them is not a
        // foreign write.
        let local = local.filter(|local| match &existing {
            _ if uses_cas => true,
            Some(record) => record.timestamp <= local.version,
            None => local.deletion,
        });
        // The value is not needed.
        let existing = existing.map(|record| Record { value: Bytes::new(), ..record });
        Ok(match local {
            Some(local) => KeyState {
                before: local.before.clone(),
                version: if local.deletion { Timestamp::ZERO } else { local.version },
                is_own: true,
            },
            None => KeyState {
                version: existing
                    .as_ref()
                    .filter(|record| !record.tombstone)
                    .map_or(Timestamp::ZERO, |record| record.timestamp),
                before: existing,
                is_own: false,
            },
        })
    }

    /// Builds the write that restores a row, or returns why the row is skipped. With `uses_cas`, the write is
    /// conditional on the current version.
    fn op(
        &self,
        row: &MergedRow,
        existing: &KeyState,
        uses_cas: bool,
    ) -> Result<Result<WriteOp, String>, Error> {
        let row = &row.row;
        let why = match self.condition {
            Condition::Always => None,
            Condition::Tagged(tag) => self.tag_mismatch(row, tag)?,
            // If this restore already overwrote the key, it was checked then.
            Condition::Untouched if existing.is_own && row.quarantined => None,
            Condition::Untouched => self
                .modification_reason(self.logs.id(), row, existing.before.as_ref())?
                .map(unless_overwritten),
        };
        if let Some(why) = why {
            return Ok(Err(why));
        }
        let now_ms = self.router.cluster_ms();
        let mut expires_at_ms = row.expires_at_ms;
        // An increment removes no expiry. Without one, a rate limiter would stick.
        if expires_at_ms == 0 && is_lost_increment(row) {
            let current = self.logs.replica()?.current_record(self.logs.id(), &row.key)?;
            expires_at_ms =
                current.map(|it| it.expires_at_ms).filter(|at| *at > now_ms).unwrap_or(0);
        }
        let ttl_ms = match expires_at_ms {
            0 => 0,
            at if at > now_ms => i64::try_from(at - now_ms).unwrap_or(i64::MAX),
            _ => return Ok(Err("it has expired".to_owned())),
        };
        // The id identifies the write permanently, so two restores through one store apply it once.
        let mut request_id = conflicts::restore_id(row);
        let mut expected_version = 0;
        let kind = match (row.deletion, uses_cas) {
            (true, true) => write_op::Kind::CasDelete,
            (true, false) => write_op::Kind::Delete,
            (false, true) => write_op::Kind::CasPut,
            (false, false) => write_op::Kind::Put,
        };
        if uses_cas {
            expected_version = existing.version.0;
            request_id += &format!("/{expected_version:016x}");
        }
        Ok(Ok(WriteOp {
            kind: kind as i32,
            key: row.key.clone(),
            value: row.value.clone(),
            ttl_ms,
            expected_version,
            request_id: request_id.into(),
            ..WriteOp::default()
        }))
    }

    /// Explains why this replica does not know the later writes to a row's key, if the key is not stored here.
    fn misplacement(&self, row: &ConflictRow) -> Result<Option<&'static str>, Error> {
        if row.is_stray {
            return Ok(Some(STRAY));
        }
        let end = self.logs.replica()?.end(self.logs.id());
        let is_moved = rdb_region::sharding::check_key(&end, &user_key(&row.key)).is_err();
        Ok(is_moved.then_some("a split has moved its key, so later writes are unknown here"))
    }

    /// Explains why a row's key or element does not have this change tag. Call it after reading the state that the write
    /// compares.
    fn tag_mismatch(&self, row: &ConflictRow, tag: u64) -> Result<Option<String>, Error> {
        if let Some(why) = self.misplacement(row)? {
            return Ok(Some(format!("{why}; restore it with `flaredb conflicts` and --overwrite")));
        }
        let (replica, id, now_ms) =
            (self.logs.replica()?, self.logs.id(), self.router.cluster_ms());
        let current = match Element::of_key(&row.key) {
            Some(it) => element::current(&replica, id, &it, now_ms)?.2,
            None => {
                let is_strong = self.is_strong()?;
                let record = replica.current_record(id, &row.key)?;
                let record = record.filter(|it| element::is_live(it, now_ms));
                record.map_or(0, |it| it.compared_tag(is_strong))
            }
        };
        Ok((current != tag).then(|| "the current value has changed since it was read".to_owned()))
    }

    /// Explains how the key was, or may have been, modified since this write lost or was
    /// quarantined. Returns `None` if this store knows of no modification.
    fn modification_reason(
        &self,
        namespace: NamespaceId,
        row: &ConflictRow,
        existing: Option<&Record>,
    ) -> Result<Option<&'static str>, Error> {
        if let Some(why) = self.misplacement(row)? {
            return Ok(Some(why));
        }
        if row.from_backup && !rdb_region::eventual::conflicts::is_copy(row) {
            return Ok(Some("it comes from a backup, so later writes to the key are unknown"));
        }
        // Its winner is a write after the first conflict, which the first restore could not see yet.
        if conflicts::is_lost_restore(row) {
            return Ok(Some("it was restored before, and lost to a later write"));
        }
        let region = self.logs.replica()?;
        let is_written = existing.is_some_and(|record| !record.tombstone);
        let why = match (Element::of_key(&row.key).is_some(), is_written) {
            (true, true) => "the element was written since",
            (true, false) => ELEMENT_REMOVED,
            (false, true) => "the key was written since",
            (false, false) => "the key was deleted since, or may have been",
        };
        // Other stores may learn of a quarantined write long after the seal, when a newer record has replaced it. Rows
        // from an earlier build have no epoch.
        if row.quarantined && row.epoch > 0 {
            return Ok(region.is_touched_since(namespace, row, existing)?.then_some(why));
        }
        let version = existing.map_or(Timestamp::ZERO, |record| record.timestamp);
        Ok((version != Timestamp(row.winner_timestamp)).then_some(why))
    }
}
