//! Determines which eventual writes a store has accepted, from its database or from what is left of it. No I/O but reads.
//!
//! A running store saves an [`Inventory`] outside its database. After corruption, [`Remains`] brings that up to date from the
//! journal, and collects the entries of the store's own origin logs.
//!
//! Invariant: if [`Remains::is_known`] holds for a namespace, the store has acknowledged no write in it beyond the inventory.

use crate::eventual::state::EventualState;
use crate::layout::eventual as layout;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{BootstrapConfig, Inventory, Member, OriginEntry, OwnWrites, Roster};
use rdb_runtime::store_keys;
use rdb_storage::{Family, JournalMark, Op, Salvaged, StorageError, View};
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The size of the entries in one request, which one entry may exceed.
const PIECE_BYTES: usize = 256 << 10;

/// Takes the inventory of a database that reflects its journal at least through `mark`.
pub fn take(view: &dyn View, member: Member, mark: JournalMark) -> Result<Inventory, StorageError> {
    let mut inventory = Inventory {
        member: Some(member),
        journal_salt: mark.salt,
        journal_record: mark.record,
        ..Inventory::default()
    };
    for key in ["plan", "roster", "starts"].map(store_keys::row) {
        if let Some(value) = view.get(Family::Region, &key)? {
            note_row(&mut inventory, &key, &value)?;
        }
    }
    for row in view.scan(Family::Region, &layout::all_states(), false) {
        let (key, value) = row?;
        note_row(&mut inventory, &key, &value)?;
    }
    // Before the first seal, the writes that are being quarantined are still beyond the cluster's fence.
    for log in inventory.logs.iter_mut().filter(|log| log.last_seal > 0) {
        let unreported =
            layout::all_unreported(RegionId(log.home_id), NamespaceId(log.namespace_id));
        log.has_unreported =
            view.scan(Family::Conflicts, &unreported, false).next().transpose()?.is_some();
    }
    Ok(inventory)
}

/// The id of the store that an inventory describes.
pub fn store_of(inventory: &Inventory) -> u32 {
    inventory.member.as_ref().map_or(0, |member| member.store_id)
}

fn log_of(inventory: &mut Inventory, (home, namespace): (RegionId, NamespaceId)) -> &mut OwnWrites {
    let (origin, logs) = (store_of(inventory), &mut inventory.logs);
    let found =
        logs.binary_search_by_key(&(home.0, namespace.0), |it| (it.home_id, it.namespace_id));
    let at = found.unwrap_or_else(|at| {
        logs.insert(
            at,
            OwnWrites {
                home_id: home.0,
                namespace_id: namespace.0,
                origin,
                ..OwnWrites::default()
            },
        );
        at
    });
    &mut logs[at]
}

/// Updates an inventory with a row of [`Family::Region`].
fn note_row(inventory: &mut Inventory, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
    let corrupt =
        |error: prost::DecodeError| StorageError::corruption(key.escape_ascii(), error.to_string());
    if let Some(((home, namespace), me)) =
        layout::state_of(key).zip(StoreId::new(store_of(inventory).into()))
    {
        let state = EventualState::decode(home, namespace, Bytes::copy_from_slice(value))?;
        let (log, last) =
            (log_of(inventory, (home, namespace)), state.skipped.trimmed(&state.vector).get(me));
        log.last_seal = state.last_seal.0;
        log.sequence = if last > state.causally_stable.get(me) { last } else { 0 };
    } else if *key == store_keys::row("plan") {
        let bootstrap = BootstrapConfig::decode(value).map_err(corrupt)?;
        inventory.cluster_id = bootstrap.cluster_id;
        if inventory.members.is_empty() {
            inventory.members = bootstrap.members;
        }
    } else if *key == store_keys::row("roster") {
        inventory.members = Roster::decode(value).map_err(corrupt)?.members;
    } else if *key == store_keys::row("starts") {
        inventory.incarnations = Some(Message::decode(value).map_err(corrupt)?);
    }
    Ok(())
}

/// What can still be read of a corrupt store's own writes.
pub struct Remains {
    /// The inventory, with the journal's later records applied.
    pub inventory: Inventory,
    /// RocksDB's files, if they open.
    base: Option<std::sync::Arc<dyn View>>,
    /// The store's own origin log entries in the journal.
    entries: BTreeMap<Bytes, Bytes>,
    /// Set by a gap: the logs whose state was written after it.
    rewritten: Option<BTreeSet<(RegionId, NamespaceId)>>,
    /// The namespaces that were sealed after a gap, which may have held their quarantined writes.
    sealed: BTreeSet<NamespaceId>,
}

impl Remains {
    /// Starts from an inventory. Pass all of the journal to [`Remains::add`].
    pub fn new(inventory: Inventory, base: Option<std::sync::Arc<dyn View>>) -> Remains {
        Remains {
            inventory,
            base,
            entries: BTreeMap::new(),
            rewritten: None,
            sealed: BTreeSet::new(),
        }
    }

    /// Takes the next part of the journal.
    pub fn add(&mut self, part: Salvaged) {
        let Salvaged::Batch(number, batch) = part else {
            self.rewritten = Some(BTreeSet::new());
            return;
        };
        let (me, is_new) = (store_of(&self.inventory), number > self.inventory.journal_record);
        let is_own = |key: &[u8]| {
            layout::entry_of(key).is_some_and(|(.., dot)| u32::from(dot.origin.get()) == me)
        };
        for op in batch.ops() {
            match op {
                Op::Put { family: Family::OriginLog, key, value } if is_own(key) => {
                    self.entries.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                }
                Op::DeleteRange { family: Family::OriginLog, start, end } if start < end => {
                    let truncated = Bytes::copy_from_slice(start)..Bytes::copy_from_slice(end);
                    self.entries.extract_if(truncated, |_, _| true).for_each(drop);
                }
                Op::Put { family: Family::Region, key, value } if is_new => {
                    self.add_row(key, value)
                }
                Op::Put { family: Family::Conflicts, key, .. } if is_new => {
                    if let Some(owner) = layout::owner_of(key)
                        .filter(|it| layout::all_unreported(it.0, it.1).contains(key))
                    {
                        log_of(&mut self.inventory, owner).has_unreported = true;
                    }
                }
                _ => {}
            }
        }
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) {
        let before = layout::state_of(key)
            .map(|owner| (owner, log_of(&mut self.inventory, owner).last_seal));
        if note_row(&mut self.inventory, key, value).is_err() {
            return self.add(Salvaged::Gap);
        }
        if let (Some((owner, last_seal)), Some(rewritten)) = (before, &mut self.rewritten) {
            rewritten.insert(owner);
            self.sealed.extend(
                (log_of(&mut self.inventory, owner).last_seal != last_seal).then_some(owner.1),
            );
        }
    }

    /// Whether the inventory has all of the store's writes in a namespace.
    pub fn is_known(&self, namespace: NamespaceId) -> bool {
        let Some(rewritten) = &self.rewritten else { return true };
        let mut logs =
            self.inventory.logs.iter().filter(|it| it.namespace_id == namespace.0).peekable();
        logs.peek().is_some()
            && logs.all(|it| rewritten.contains(&(RegionId(it.home_id), namespace)))
            && !self.sealed.contains(&namespace)
    }

    /// Consecutive entries of a log, from the one that follows sequence number `after`. Empty if that one is unreadable.
    pub fn entries_after(&self, log: &OwnWrites, mut after: u64) -> Vec<Bytes> {
        let (mut piece, mut bytes) = (Vec::new(), 0);
        while let Some((first, sequence, entry)) = self.entry_after(log, after)
            && first <= after + 1
        {
            bytes += entry.len();
            if bytes > PIECE_BYTES && !piece.is_empty() {
                break;
            }
            piece.push(entry);
            after = sequence;
        }
        piece
    }

    /// An entry that skips the unreadable ones after sequence number `after`, if a readable one follows them.
    pub fn filler_after(&self, log: &OwnWrites, after: u64) -> Option<Bytes> {
        let (first, ..) = self.entry_after(log, after)?;
        let filler =
            OriginEntry { filler_from: after + 1, sequence: first - 1, ..OriginEntry::default() };
        Some(filler.encode_to_vec().into())
    }

    /// The next readable entry, with its first and last sequence numbers.
    fn entry_after(&self, log: &OwnWrites, after: u64) -> Option<(u64, u64, Bytes)> {
        let origin = StoreId::new(log.origin.into()).filter(|_| after < log.sequence)?;
        let range = layout::entries(
            RegionId(log.home_id),
            NamespaceId(log.namespace_id),
            origin,
            after + 1,
            log.sequence,
        );
        let read = |encoded: Bytes| {
            let entry = OriginEntry::decode(encoded.clone()).ok()?;
            match entry.filler_from {
                // An obsolete table may hold a write that a seal has quarantined.
                0 if entry.epoch < log.last_seal => None,
                0 => Some((entry.sequence, entry.sequence, encoded)),
                first => Some((first, entry.sequence, encoded)),
            }
        };
        let in_journal = self
            .entries
            .range(range.start.clone()..range.end.clone()?)
            .find_map(|(_, entry)| read(entry.clone()));
        let in_base = self.base.as_ref().and_then(|base| {
            base.scan(Family::OriginLog, &range, false)
                .map_while(Result::ok)
                .find_map(|(_, entry)| read(entry))
        });
        in_journal.into_iter().chain(in_base).min_by_key(|(first, ..)| *first)
    }
}

#[cfg(test)]
mod tests;
