//! Applies Raft log entries to a region: a function from (state, entry) to (rows, response).
//!
//! Dispatches each command, and keeps the digest and counts. The submodules have the rules of the commands.
//! Rows are collected in a [`WriteBatch`] that the caller writes atomically.
//!
//! # Invariants
//!
//! - Apply is deterministic: the same entries and state produce the same rows and responses on every replica.
//! - A rejected entry changes nothing but the region's time.
//! - An entry sees the effects of earlier entries in the same batch.

use crate::change::{At, Change, Kind as ChangeKind};
use crate::dropping;
use crate::eventual::EventualState;
use crate::eventual::conflicts::ConflictChanges;
use crate::layout;
use crate::meta;
use crate::owned;
use crate::request_ids::FreshIds;
use crate::rewrites::Rewritten;
use crate::sharding::stage::Totals;
use crate::state::{NamespaceState, RegionState};
use bytes::Bytes;
use foldhash::HashMap;
use rdb_proto::convert;
use rdb_proto::raft::command_outcome::Outcome as Answer;
use rdb_proto::raft::{self, CommandOutcome, command, command_outcome};
use rdb_raft::{LogId, Membership, StoredMembership};
use rdb_runtime::error::Error;
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::collection::Kind as RecordKind;
use rdb_types::{GlobalKey, NamespaceId, Reason, Record, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Applies entries in order to a state and a view, and collects their changes in a batch.
pub struct Applier<'a> {
    me: StoreId,
    state: &'a mut RegionState,
    view: &'a dyn View,
    batch: WriteBatch,
    /// Records that entries of this batch wrote (`None`: deleted), by global key. The view does not have them yet.
    fresh: HashMap<GlobalKey, Option<Record>>,
    /// Like `fresh`, for the keys under the prefix of the rows. They are sorted, because sweeps read ranges of them.
    fresh_rows: BTreeMap<Bytes, Option<Record>>,
    /// Like `fresh`, for the chunks of deferred rows.
    fresh_chunks: BTreeMap<Bytes, Option<Bytes>>,
    /// The global keys that this batch has deleted as ranges.
    cleared: Vec<KeyRange>,
    /// The work that the current entry may still spend on removing rows.
    sweep_budget: usize,
    /// While an entry's writes or a collection's rows are applied: a range of global keys in which the view has no record.
    vacant: Option<KeyRange>,
    fresh_ids: FreshIds,
    touched: BTreeSet<NamespaceId>,
    /// This replica's local state of the namespaces that the log owns in this batch: those that are strong, or were at
    /// its start.
    local_states: BTreeMap<NamespaceId, EventualState>,
    conflicts: ConflictChanges,
    entries: usize,
    /// The changes visible to readers, in order. `nth` counts those of the current entry.
    changes: Vec<(NamespaceId, Change)>,
    nth: u32,
    /// The size of the current entry's transaction results.
    result_bytes: usize,
    rewritten: Rewritten,
    /// The child's totals, if the first entry splits a shard. Its rows are in the view.
    pub(crate) staged: Option<Totals>,
}

impl<'a> Applier<'a> {
    /// Starts an empty batch.
    pub fn new(me: StoreId, state: &'a mut RegionState, view: &'a dyn View) -> Applier<'a> {
        Applier {
            me,
            state,
            view,
            batch: WriteBatch::new(),
            fresh: HashMap::default(),
            fresh_rows: BTreeMap::new(),
            fresh_chunks: BTreeMap::new(),
            cleared: Vec::new(),
            sweep_budget: 0,
            vacant: None,
            fresh_ids: FreshIds::default(),
            touched: BTreeSet::new(),
            local_states: BTreeMap::new(),
            conflicts: ConflictChanges::default(),
            entries: 0,
            changes: Vec::new(),
            nth: 0,
            result_bytes: 0,
            rewritten: Rewritten::default(),
            staged: None,
        }
    }

    /// Records an entry as applied, with its membership if it changes one.
    pub fn applied(&mut self, log_id: LogId, membership: Option<Membership>) {
        assert!(
            self.state.applied.is_none_or(|last| last.index < log_id.index),
            "entries are applied once, and in order"
        );
        self.entries += 1;
        self.nth = 0;
        self.result_bytes = 0;
        self.rewritten = Rewritten::default();
        self.sweep_budget = collections::ENTRY_BUDGET;
        self.state.applied = Some(log_id);
        if let Some(membership) = membership {
            let before = self.state.members().all;
            self.state.membership = StoredMembership::new(Some(log_id), membership);
            // One that has never served leaves without a retirement. The others no longer keep tombstones for it either.
            let removed = &before - &self.state.members().all;
            self.state.retired.extend(removed);
            // A store that returns has a new replica.
            for added in &self.state.members().all - &before {
                self.state.retired.remove(&added);
                for (namespace, state) in &mut self.state.namespaces {
                    if state.fence_due.as_mut().is_some_and(|may_miss| may_miss.remove(&added)) {
                        self.touched.insert(*namespace);
                    }
                }
            }
        }
    }

    /// The number of entries applied in this batch.
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// The size of the batch so far.
    pub(crate) fn size_bytes(&self) -> usize {
        self.batch.size_bytes()
    }

    /// The meta region's tables after the entries so far. `None` in a data region.
    pub(crate) fn tables(&self) -> Option<&Arc<meta::MetaState>> {
        self.state.meta.as_ref()
    }

    /// Takes the reader-visible changes since the last call, in order.
    pub(crate) fn take_changes(&mut self) -> Vec<(NamespaceId, Change)> {
        std::mem::take(&mut self.changes)
    }

    /// Records a reader-visible change to a strong namespace.
    fn changed(&mut self, kind: ChangeKind, global: &GlobalKey, record: &Record) {
        let namespace = global.namespace();
        let index = self.state.applied.map_or(0, |id| id.index);
        let mut state = self.state.namespaces.get_mut(&namespace);
        if let Some(state) = &mut state {
            state.changed = Some((index, self.nth + 1));
            self.touched.insert(namespace);
        }
        let since = state.as_ref().map_or(rdb_types::Epoch(0), |state| state.last_seal());
        let epoch = state.map_or(record.epoch, |state| state.epoch);
        let at = At::Log { index, nth: self.nth };
        self.nth += 1;
        let change = Change {
            revision: self.state.revision,
            epoch,
            ..Change::new(kind, &global.user_key(), record, since, at)
        };
        self.changes.push((namespace, change));
    }

    /// Gives the latest change a notice.
    fn describe_change(&mut self, notice: Option<rdb_proto::kv::Notice>) {
        if let Some((notice, (_, change))) = notice.zip(self.changes.last_mut()) {
            change.notice = Some(notice.into());
        }
    }

    /// Whether a command must be first in its batch. These commands read rows from disk, and must see the same rows
    /// however earlier entries were batched.
    pub(crate) fn starts_batch(command: &raft::Command) -> bool {
        matches!(
            command.kind,
            Some(
                command::Kind::Tick(_)
                    | command::Kind::DropNamespace(_)
                    | command::Kind::SplitOff(_)
                    | command::Kind::PrepareSplit(_)
                    | command::Kind::CommitSplit(_)
                    | command::Kind::CancelSplit(_)
                    | command::Kind::SwitchStep(_)
                    | command::Kind::QuarantineWrites(_)
                    | command::Kind::RemoveQuarantined(_)
                    | command::Kind::BeginRestore(_)
                    | command::Kind::CloseNamespace(_)
            )
        )
    }

    /// Returns the write batch, including the region's own row, and the namespaces whose state changed.
    ///
    /// # Errors
    /// A read failed.
    pub fn finish(mut self) -> Result<(WriteBatch, BTreeSet<NamespaceId>), StorageError> {
        self.sweep()?;
        for (namespace, local_state) in &self.local_states {
            local_state.write_row(self.state.home(), *namespace, &mut self.batch);
        }
        for namespace in &self.touched {
            self.state.write_namespace_row(*namespace, &mut self.batch);
        }
        self.state.write_row(&mut self.batch);
        Ok((self.batch, self.touched))
    }

    /// Applies one command. `Err` means a disk failure or a bug, never a bad request.
    pub fn command(&mut self, command: &raft::Command) -> Result<CommandOutcome, StorageError> {
        let (before, revision) = (self.state.last_timestamp, self.state.revision);
        let tables = self.state.meta.clone();
        let answer = match &command.kind {
            Some(command::Kind::Writes(writes)) => Answer::Writes(self.writes(writes)?),
            Some(command::Kind::Tick(tick)) => self.tick(tick)?,
            Some(command::Kind::InstallNamespace(install)) => self.install_namespace(install),
            Some(command::Kind::InitCluster(init)) => {
                let bootstrap = init.bootstrap.clone().unwrap_or_default();
                self.meta(|meta| Ok((done(), meta.init_cluster(&bootstrap))))?
            }
            Some(command::Kind::CreateNamespace(create)) => self.meta(|meta| {
                meta.create_namespace(create).map(|(row, rows)| (Answer::Namespace(row), rows))
            })?,
            Some(command::Kind::UpdateNamespace(update)) => self.meta(|meta| {
                meta.update_namespace(update).map(|(row, rows)| (Answer::Namespace(row), rows))
            })?,
            Some(command::Kind::DeleteNamespace(delete)) => self.meta(|meta| {
                meta.delete_namespace(delete).map(|(row, rows)| (Answer::Namespace(row), rows))
            })?,
            Some(command::Kind::SettleDeletion(settle)) => self.meta(|meta| {
                meta.settle_deletion(settle).map(|(row, rows)| (Answer::Namespace(row), rows))
            })?,
            Some(command::Kind::DropNamespace(drop)) => {
                self.drop_namespace(NamespaceId(drop.namespace_id))?
            }
            Some(command::Kind::RegisterStore(register)) => {
                self.meta(|meta| meta.register_store(register).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::SetTarget(set)) => self.meta(|meta| {
                meta.set_target(set).map(|(row, rows)| (Answer::Namespace(row), rows))
            })?,
            Some(command::Kind::SettleTarget(settle)) => self.meta(|meta| {
                meta.settle_target(settle).map(|(row, rows)| (Answer::Namespace(row), rows))
            })?,
            Some(command::Kind::SwitchStep(step)) => self.switch(step)?,
            Some(command::Kind::QuarantineWrites(report)) => self.quarantine_writes(report)?,
            Some(command::Kind::RemoveQuarantined(remove)) => self.remove_quarantined(remove)?,
            Some(command::Kind::BeginRestore(begin)) => self.begin_restore(begin)?,
            Some(command::Kind::FinishRestore(finish)) => self.finish_restore(finish),
            Some(command::Kind::CloseNamespace(close)) => self.close_namespace(close),
            Some(command::Kind::ChangeLoad(change)) => {
                self.meta(|meta| meta.change_load(change).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::ReopenNamespace(reopen)) => {
                self.meta(|meta| Ok((done(), meta.reopen_namespace(reopen))))?
            }
            Some(command::Kind::SetRedisAddresses(set)) => {
                self.meta(|meta| Ok((done(), meta.set_redis_addresses(set))))?
            }
            Some(command::Kind::AnnounceOwners(owners)) => {
                self.meta(|meta| meta.announce_owners(owners).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::AnnouncePrimary(primary)) => {
                self.meta(|meta| meta.announce_primary(*primary).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::PreferZones(prefer)) => {
                self.meta(|meta| meta.prefer_zones(&prefer.zones).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::ConfirmBackup(backup)) => {
                self.meta(|meta| Ok((done(), meta.confirm_backup(backup.created_at_ms))))?
            }
            Some(command::Kind::ChangeMember(change)) => {
                self.meta(|meta| meta.change_member(change).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::ChangeAuth(change)) => {
                self.meta(|meta| meta.change_auth(change).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::DeclareDatabases(declared)) => {
                self.meta(|meta| meta.declare_databases(declared).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::SetDatabases(request)) => {
                self.meta(|meta| meta.set_databases(request).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::AcknowledgeDropped(dropped)) => {
                self.meta(|meta| Ok((done(), meta.acknowledge_dropped(dropped))))?
            }
            Some(command::Kind::SetKeyspaceEvents(set)) => {
                self.meta(|meta| meta.set_keyspace_events(set).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::ChangeLibraries(change)) => {
                self.meta(|meta| meta.change_libraries(change).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::RecordMigration(request)) => {
                self.meta(|meta| meta.record_migration(request).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::RecordArchive(report)) => {
                self.meta(|meta| meta.record_archive(report).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::ForgetArchive(forget)) => {
                self.meta(|meta| Ok((done(), meta.forget_archive(forget))))?
            }
            Some(command::Kind::ForgetLoss(lost)) => {
                self.meta(|meta| Ok((done(), meta.forget_loss(&lost.shard_ids))))?
            }
            Some(command::Kind::NoteFlush(name)) => {
                self.meta(|meta| Ok((done(), meta.note_flush(name))))?
            }
            Some(command::Kind::SetQuota(set)) => {
                self.meta(|meta| meta.set_quota(set).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::ChangePlacement(change)) => {
                self.meta(|meta| meta.change_placement(change).map(|rows| (done(), rows)))?
            }
            Some(command::Kind::SplitOff(split)) => self.split_off(split)?,
            Some(command::Kind::PrepareSplit(prepare)) => self.prepare_split(prepare),
            Some(command::Kind::CommitSplit(commit)) => self.commit_split(commit)?,
            Some(command::Kind::CancelSplit(cancel)) => self.cancel_split(cancel),
            Some(command::Kind::CloseShard(close)) => self.close_shard(close),
            Some(command::Kind::RetireStore(retire)) => self.retire(retire),
            Some(command::Kind::RecoverCluster(recover)) => {
                self.meta(|meta| meta.recover(recover).map(|rows| (done(), rows)))?
            }
            None => return Err(unknown_to_this_build("command")),
        };
        assert!(self.state.last_timestamp >= before, "a region's time never goes back");
        assert!(self.state.revision >= revision, "a region's revision never decreases");
        // A recovery rebuilds the tables from the surviving replicas.
        if let Some((old, new)) = tables.as_ref().zip(self.tables())
            && !matches!(command.kind, Some(command::Kind::RecoverCluster(_)))
        {
            debug_assert_eq!(meta::invariants::check(old, new), Ok(()), "{command:?}");
        }
        self.state.take_checkpoints(before);
        Ok(CommandOutcome { outcome: Some(answer) })
    }

    /// The error for a namespace that the region does not hold.
    fn missing_namespace_error(&self, namespace: NamespaceId) -> Error {
        match self.state.dropped.contains_key(&namespace) {
            true => was_deleted(namespace),
            false if self.state.splits.contains_key(&namespace) => Error::moved(self.state.home()),
            false => not_installed(self.state.home(), namespace),
        }
    }

    /// A key's record as every replica sees it. A dead record from an eventual period is absent, whether or not it has
    /// been swept here.
    fn record(&self, global: &GlobalKey) -> Result<Option<Record>, StorageError> {
        let state = self.state.namespaces.get(&global.namespace());
        let found = self.current_record(global)?;
        Ok(found.filter(|record| state.is_none_or(|state| state.counts(record))))
    }

    /// The record stored under a key on this replica, dead or alive.
    pub(crate) fn current_record(
        &self,
        global: &GlobalKey,
    ) -> Result<Option<Record>, StorageError> {
        let fresh = match layout::is_row(global.as_bytes()) {
            true => self.fresh_rows.get(global.as_bytes()),
            false => self.fresh.get(global),
        };
        if let Some(fresh) = fresh {
            return Ok(fresh.clone());
        }
        let vacant = self.vacant.as_ref();
        if vacant.is_some_and(|range| range.contains(global.as_bytes()))
            || self.is_cleared(global.as_bytes())
        {
            return Ok(None);
        }
        let stored = self.view.get(Family::Data, global.as_bytes())?;
        stored.map(|stored| self.decode(stored)).transpose()
    }

    fn decode(&self, stored: Bytes) -> Result<Record, StorageError> {
        Record::decode(stored).map_err(|error| {
            StorageError::corruption(
                format!("record in region {}", self.state.id()),
                error.to_string(),
            )
        })
    }

    /// Replaces `old` with `new`, and updates the expiry index, digest and counts.
    fn replace(&mut self, global: &GlobalKey, old: Option<Record>, new: Option<Record>) {
        let region = self.state.home();
        let namespace = global.namespace();
        let (key, is_row) = (global.user_key(), layout::is_row(global.as_bytes()));
        if let Some(state) = self.state.namespaces.get_mut(&namespace) {
            if let Some(old) = &old {
                state.digest.remove(&key, old);
                state.keys -= old.key_count();
                if old.kind.is_collection() {
                    state.collections = state.collections.map(|count| count.saturating_sub(1));
                }
                state.bytes -= old.size_bytes(&key);
            }
            if let Some(new) = &new {
                state.digest.add(&key, new);
                state.keys += new.key_count();
                if new.kind != RecordKind::String {
                    *state.collections.get_or_insert(0) += new.key_count();
                }
                state.bytes += new.size_bytes(&key);
            }
            self.touched.insert(namespace);
            // Record the removal even of an absent key, because a quarantined write may exist for it.
            let is_key = !is_row || state.collections.is_none();
            if is_key && new.is_none() && (old.is_some() || state.removals_noted.is_some()) {
                self.note_removal_now(global);
            }
        }
        if let Some(old) = &old {
            self.batch.note_replaced(Family::Data, old.size_bytes(&key));
            layout::index_rows(region, global, old)
                .for_each(|row| self.batch.delete(Family::Expiry, row));
        }
        match &new {
            Some(new) => {
                self.batch.put_with(Family::Data, global.as_bytes(), |out| new.encode_into(out));
                layout::index_rows(region, global, new)
                    .for_each(|row| self.batch.put(Family::Expiry, row, []));
            }
            // Also delete an unswept dead record from an eventual period, which would hide this removal's note.
            None if old.is_some() || self.state.unswept.contains(&namespace) => {
                self.batch.delete(Family::Data, global.as_bytes());
            }
            None => {}
        }
        match is_row {
            true => self.fresh_rows.insert(global.as_bytes().clone(), new),
            false => self.fresh.insert(global.clone(), new),
        };
    }

    fn install_namespace(&mut self, install: &raft::InstallNamespace) -> Answer {
        let namespace = NamespaceId(install.namespace_id);
        let Some(mode) = convert::mode(install.mode) else {
            return refuse(Error::invalid("mode", format!("{} is not a mode", install.mode)));
        };
        if self.state.dropped.contains_key(&namespace) || self.state.splits.contains_key(&namespace)
        {
            return refuse(self.missing_namespace_error(namespace));
        }
        if let std::collections::btree_map::Entry::Vacant(entry) =
            self.state.namespaces.entry(namespace)
        {
            let range = |it: raft::Shard| raft::Shard {
                root_id: it.root_id,
                start: it.start,
                end: it.end,
                slot_shards: it.slot_shards,
                number: it.number,
                ..raft::Shard::default()
            };
            let shard = install.shard.clone().map(range);
            entry.insert(NamespaceState {
                shard,
                ..NamespaceState::installed(mode, install.first_epoch)
            });
            self.touched.insert(namespace);
        }
        // A namespace that becomes sharded has all keys.
        let unsharded = self.state.namespaces.get_mut(&namespace).filter(|it| it.shard.is_none());
        if let Some((state, shard)) = unsharded.zip(install.shard.as_ref()) {
            state.shard = Some(raft::Shard { root_id: shard.root_id, ..raft::Shard::default() });
            self.touched.insert(namespace);
        }
        done()
    }

    /// Deletes all of this replica's rows of a namespace, including local ones, and records the drop. The namespace's
    /// eventual writer must not be running.
    fn drop_namespace(&mut self, namespace: NamespaceId) -> Result<Answer, StorageError> {
        if self.state.dropped.contains_key(&namespace) || namespace == NamespaceId::META {
            return Ok(done());
        }
        if self.state.splits.contains_key(&namespace) {
            return Ok(refuse(self.missing_namespace_error(namespace)));
        }
        layout::ranges::delete(&mut self.batch, owned::staged(self.state));
        let removed = self.state.namespaces.remove(&namespace);
        let last = removed.map_or(rdb_types::Epoch(0), |state| state.epoch);
        self.state.dropped.insert(namespace, last);
        self.state.unswept.remove(&namespace);
        self.local_states.remove(&namespace);
        self.touched.insert(namespace);
        layout::ranges::delete(
            &mut self.batch,
            dropping::ranges(self.view, self.state, namespace)?,
        );
        Ok(done())
    }

    /// Runs a command of the meta region and writes the rows that it changed.
    fn meta(
        &mut self,
        run: impl FnOnce(&mut meta::MetaState) -> Result<(Answer, meta::Rows), Error>,
    ) -> Result<Answer, StorageError> {
        let Some(meta) = &self.state.meta else {
            return Ok(refuse(Error::new(Reason::NotReady, "this region holds no cluster tables")));
        };
        let mut next = meta::MetaState::clone(meta);
        match run(&mut next) {
            Ok((answer, rows)) => {
                if !rows.is_empty() {
                    self.state.meta = Some(Arc::new(next));
                }
                for (key, value) in rows {
                    let global = GlobalKey::new(NamespaceId::META, &key);
                    let (old, is_deleted) = (self.record(&global)?, meta::deletes(&key, &value));
                    self.state.revision += 1;
                    let revision = self.state.revision;
                    let record = Record {
                        timestamp: Timestamp(revision),
                        revision,
                        create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
                        value,
                        ..Record::default()
                    };
                    self.replace(&global, old, (!is_deleted).then_some(record));
                }
                Ok(answer)
            }
            Err(error) => Ok(refuse(error)),
        }
    }
}

/// The error for a log entry that this build cannot read. Skipping the entry would make this replica diverge, so the
/// region stops.
fn unknown_to_this_build(what: &str) -> StorageError {
    StorageError::Internal {
        doing: "applying a log entry",
        detail: format!("it holds a {what} that this build does not know: upgrade this store")
            .into(),
    }
}

fn done() -> Answer {
    Answer::Done(command_outcome::Done {})
}

fn refuse(error: Error) -> Answer {
    Answer::Error(error.to_wire())
}

/// The namespace is not installed in this region yet. Write routing installs it first.
fn not_installed(region: rdb_types::RegionId, namespace: NamespaceId) -> Error {
    Error::new(
        Reason::NotReady,
        format!("region {region} does not serve namespace {namespace} yet; try again"),
    )
}

/// The error for a deleted namespace. Its id is never reused.
pub(crate) fn was_deleted(namespace: NamespaceId) -> Error {
    Error::new(
        Reason::NamespaceNotFound,
        "the namespace was deleted; create it again to use its name",
    )
    .with("namespace", namespace)
}

mod collections;
pub(crate) use collections::prefix_in_use;
pub use collections::reserved_key;

mod shards;

pub(crate) mod split;

mod switch;

mod quarantine;

pub mod restore;

mod clear;
mod dates;
mod deferred;
mod jobs;
mod pins;
mod tick;

mod txn;

mod writes;

#[cfg(test)]
mod tests;
