//! The commands that change the store table, which is the authority on membership.
//!
//! ```text
//! JOINING ──> UP ──> LEAVING ──> REMOVED
//!    └──────────────────^
//! ```
//!
//! Each region's leader moves its Raft group toward this table (`rdb_server::store::membership`).
//!
//! A store with placed replicas first *drains*: it stays `UP` while they move away. Until then its removal can be cancelled.
//!
//! # Invariants
//!
//! - A state never goes back, and a store id is never reused.
//! - At least one voter is `UP`.

use super::map;
use super::{MetaState, Rows, not_initialised};
use crate::members::stores_from_wire;
use rdb_proto::raft::change_member::{Add, Change, Leave};
use rdb_proto::raft::{self, MemberState, StoreRow};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};
use std::collections::BTreeSet;

const ALL_IDS_USED: &str = "all ids are used, so restore a backup into a new cluster";

/// Whether a store is being removed without its cooperation.
pub fn is_abandoned(id: StoreId, row: &StoreRow) -> bool {
    row.accept_missing.contains(&u32::from(id.get()))
}

fn has_begun_leaving(row: &StoreRow) -> bool {
    matches!(row.state(), MemberState::Leaving | MemberState::Removed)
}

/// The state that operators and clients see, to whom a draining store is leaving.
pub fn shown_state(row: &StoreRow) -> MemberState {
    if row.is_draining { MemberState::Leaving } else { row.state() }
}

/// An error for a membership change that must not be retried as it is.
pub fn refused(message: String) -> Error {
    Error::new(Reason::Refused, message).outcome(Outcome::NotApplied)
}

/// Validates a store id from a request.
pub fn store_id(id: u32) -> Result<StoreId, Error> {
    StoreId::new(u64::from(id)).ok_or_else(|| {
        let text = format!("{id} is not a store id; ids are 1 to {}", StoreId::MAX);
        Error::invalid("store_id", text).outcome(Outcome::NotApplied)
    })
}

impl MetaState {
    /// The row of a current or former member.
    pub fn member(&self, id: StoreId) -> Result<&StoreRow, Error> {
        let row = self.stores.get(&id).or_else(|| self.removed.get(&id));
        row.ok_or_else(|| {
            let text = format!("store {id} is not a member: see `flaredb member list`");
            Error::not_found("store_id", text).outcome(Outcome::NotApplied)
        })
    }

    /// The stores that vote and are neither joining nor leaving.
    pub fn voters(&self) -> BTreeSet<StoreId> {
        let rows = self.stores.iter();
        rows.filter(|(_, row)| {
            row.state() == MemberState::Up && !row.non_voting && !row.is_draining
        })
        .map(|(id, _)| *id)
        .collect()
    }

    /// Whether the certificate for a store id belongs to a member that is not leaving, as its own or by inheritance.
    pub fn holds_certificate(&self, member: u32, certificate_id: u32) -> bool {
        let row = store_id(member).ok().and_then(|id| self.stores.get(&id));
        row.is_some_and(|row| {
            !has_begun_leaving(row) && [member, row.certificate_id].contains(&certificate_id)
        })
    }

    /// Whether a store has a replica that must be copied elsewhere before it can leave.
    pub fn has_placed_replicas(&self, store: StoreId) -> bool {
        let mut placed = self.plans.values().filter(|plan| plan.replicas != map::ALL);
        placed.any(|plan| map::member(plan, store).is_some_and(|it| it.role() < map::Role::Removed))
    }

    /// The store table as it travels in handshakes. `revision` is the meta region's.
    pub fn roster(&self, revision: u64) -> raft::Roster {
        let members = self.stores.values().filter_map(|row| row.member.clone());
        let removed = self.removed.iter().map(|(id, row)| raft::RemovedStore {
            store_id: u32::from(id.get()),
            drained: row.never_served || !is_abandoned(*id, row),
            kept: row.kept.clone(),
        });
        let heirs = self.stores.iter().filter(|(_, row)| row.certificate_id != 0);
        let certificates = heirs.map(|(id, row)| (id.get().into(), row.certificate_id)).collect();
        raft::Roster {
            revision,
            members: members.collect(),
            removed: removed.collect(),
            certificates,
        }
    }

    /// Applies a change of one member. Every change is idempotent. After an error the tables must be discarded.
    pub fn change_member(&mut self, command: &raft::ChangeMember) -> Result<Rows, Error> {
        if self.cluster.is_none() {
            return Err(not_initialised());
        }
        if let (0, Some(Change::Add(add))) = (command.store_id, &command.change) {
            return self.assign_id(add);
        }
        let (id, mut rows) = (store_id(command.store_id)?, Rows::new());
        let row = match &command.change {
            Some(Change::Add(add)) => self.added(id, add, &mut rows)?,
            Some(Change::Leave(leave)) => {
                let row = self.leaving(id, leave)?;
                // A dead store is no replica already.
                if !is_abandoned(id, &row) {
                    self.check_replicas_without(id)?;
                }
                self.drop_regions(&mut rows, &leave.drop_regions)?;
                match self.member(id)? {
                    before if leave.drains_first && before.state() == MemberState::Up => {
                        StoreRow { is_draining: true, ..before.clone() }
                    }
                    _ => row,
                }
            }
            Some(Change::EndDrain(true)) if self.member(id)?.is_draining => {
                self.leaving(id, &Leave::default())?
            }
            Some(Change::EndDrain(false)) if has_begun_leaving(self.member(id)?) => {
                return Err(refused(format!(
                    "store {id} has stopped serving, so its removal cannot be cancelled. Once that has finished, add the machine as a new store"
                )));
            }
            Some(Change::EndDrain(_)) => {
                StoreRow { is_draining: false, ..self.member(id)?.clone() }
            }
            Some(Change::SetRole(role)) if role.non_voting => {
                self.check_replicas_without(id)?;
                self.with_role(id, true)?
            }
            Some(Change::SetRole(_)) => self.with_role(id, false)?,
            Some(Change::Activate(_)) => {
                let mut row = self.member(id)?.clone();
                if row.state() == MemberState::Joining {
                    row.set_state(MemberState::Up);
                }
                row
            }
            Some(Change::Remove(remove)) => {
                let mut row = self.member(id)?.clone();
                if row.state() == MemberState::Leaving {
                    row.set_state(MemberState::Removed);
                    row.kept = remove.kept.clone().filter(|_| is_abandoned(id, &row));
                }
                row
            }
            None => return Err(Error::invalid("change", "it is empty")),
        };
        if self.member(id).ok() != Some(&row) {
            self.put_store(&mut rows, id, row);
        }
        if self.removed.contains_key(&id) {
            self.forget_store(&mut rows, id);
        }
        Ok(rows)
    }

    /// Whether this data directory has joined already.
    ///
    /// # Errors
    /// Its store id belongs to another directory, or was removed.
    pub fn has_joined(&self, member: &raft::Member) -> Result<bool, Error> {
        let id = store_id(member.store_id)?;
        let Ok(row) = self.member(id) else {
            return Ok(false);
        };
        let uuid = row.member.as_ref().map(|known| &known.store_uuid);
        let is_member = self.stores.contains_key(&id);
        if is_member && uuid == Some(&member.store_uuid) {
            return Ok(true);
        }
        let advice = match self.unused_id() {
            Some(free) if is_member => format!(
                "use an empty directory and --store-id {free}, with --replace {id} if store {id} has lost its disk"
            ),
            Some(free) => format!("use an empty directory and --store-id {free}"),
            None => ALL_IDS_USED.to_owned(),
        };
        Err(refused(format!(
            "store id {id} has been used in this cluster, and a new data directory needs a new id: {advice}"
        )))
    }

    fn added(&mut self, id: StoreId, add: &Add, rows: &mut Rows) -> Result<StoreRow, Error> {
        let member = joining_member(add);
        if self.has_joined(&member)? {
            return self.member(id).cloned();
        }
        self.check_old_join(add, false)?;
        self.remove_replaced(add, rows)?;
        if let Some((owner, _)) = self.stores_at(&member.address).next() {
            return Err(refused(format!(
                "{} is the address of store {owner}: choose another --addr, or add --replace {owner} if that store is dead",
                member.address
            )));
        }
        Ok(joining_row(id, add))
    }

    /// Adds a store under the lowest unused id. Members at its address, which the caller has found dead, lose their vote.
    /// The new store would otherwise raise the quorum without adding a machine.
    fn assign_id(&mut self, add: &Add) -> Result<Rows, Error> {
        let (member, mut rows) = (joining_member(add), Rows::new());
        if self.id_of(&member.store_uuid).is_some() {
            return Ok(rows);
        }
        self.check_old_join(add, true)?;
        if let Some(request) = add.request.as_ref().filter(|it| it.certificate_id != 0)
            && !self.holds_certificate(request.replace, request.certificate_id)
        {
            return Err(refused(format!(
                "store {} has left, or has another certificate: use one from `flaredb cert store auto`",
                request.replace
            )));
        }
        let id = self.unused_id().ok_or_else(|| refused(ALL_IDS_USED.to_owned()))?;
        self.remove_replaced(add, &mut rows)?;
        for (lost, state) in self.stores_at(&member.address).collect::<Vec<_>>() {
            let row = match state {
                MemberState::Up => self.with_role(lost, true)?,
                // It has accepted no writes.
                MemberState::Joining => self.leaving(lost, &Leave::default())?,
                MemberState::Leaving | MemberState::Removed => continue,
            };
            self.put_store(&mut rows, lost, row);
        }
        self.put_store(&mut rows, id, joining_row(id, add));
        Ok(rows)
    }

    /// The id of the member with this data directory, unless it is leaving.
    pub fn id_of(&self, store_uuid: &str) -> Option<StoreId> {
        let mut rows = self.stores.iter().filter(|(_, row)| row.state() != MemberState::Leaving);
        rows.find(|(_, row)| row.member.as_ref().is_some_and(|it| it.store_uuid == store_uuid))
            .map(|(id, _)| *id)
    }

    /// The members that advertise an address, except abandoned ones.
    pub fn stores_at(&self, address: &str) -> impl Iterator<Item = (StoreId, MemberState)> {
        let rows = self.stores.iter().filter(|(id, row)| !is_abandoned(**id, row));
        rows.filter(move |(_, row)| row.member.as_ref().is_some_and(|it| it.address == address))
            .map(|(id, row)| (*id, row.state()))
    }

    fn unused_id(&self) -> Option<StoreId> {
        let mut ids = (1..=u64::from(StoreId::MAX)).filter_map(StoreId::new);
        ids.find(|id| self.member(*id).is_err())
    }

    /// Starts to remove the store that a new one replaces, if any.
    fn remove_replaced(&mut self, add: &Add, rows: &mut Rows) -> Result<(), Error> {
        if let (Some(leave), Some(request)) = (&add.replaced, &add.request) {
            let replaced = store_id(request.replace)?;
            let row = self.leaving(replaced, leave)?;
            self.drop_regions(rows, &leave.drop_regions)?;
            self.put_store(rows, replaced, row);
        }
        Ok(())
    }

    fn leaving(&self, id: StoreId, leave: &Leave) -> Result<StoreRow, Error> {
        let mut row = self.member(id)?.clone();
        if row.state() == MemberState::Removed {
            return Ok(row);
        }
        self.keeps_a_voter(id)?;
        if stores_from_wire(&leave.accept_missing).is_none() {
            return Err(Error::invalid("accept_missing", "invalid store id"));
        }
        row.accept_missing.extend(&leave.accept_missing);
        if row.state() == MemberState::Joining {
            row.never_served = true;
            row.accept_missing.push(u32::from(id.get()));
        }
        row.accept_missing.sort_unstable();
        row.accept_missing.dedup();
        row.silent_since_ms = row.silent_since_ms.max(leave.silent_since_ms);
        row.set_state(MemberState::Leaving);
        row.is_draining = false;
        Ok(row)
    }

    fn with_role(&self, id: StoreId, non_voting: bool) -> Result<StoreRow, Error> {
        let row = self.member(id)?.clone();
        if has_begun_leaving(&row) {
            return Err(refused(format!(
                "store {id} is leaving or has left the cluster, so its role cannot change"
            )));
        }
        if non_voting {
            self.keeps_a_voter(id)?;
        }
        Ok(StoreRow { non_voting, ..row })
    }

    fn keeps_a_voter(&self, without: StoreId) -> Result<(), Error> {
        if self.voters().iter().any(|voter| *voter != without) {
            return Ok(());
        }
        Err(refused(format!(
            "store {without} is the last voter: add or promote another store first"
        )))
    }
}

fn joining_member(add: &Add) -> raft::Member {
    let store = add.request.as_ref().and_then(|request| request.store.as_ref());
    store.and_then(|store| store.member.clone()).unwrap_or_default()
}

fn joining_row(id: StoreId, add: &Add) -> StoreRow {
    let request = add.request.clone().unwrap_or_default();
    let store = request.store.unwrap_or_default();
    StoreRow {
        member: Some(raft::Member { store_id: u32::from(id.get()), ..joining_member(add) }),
        declared: store.declared,
        wire_minor: store.wire_minor,
        version: store.version,
        http_address: store.http_address,
        zone: store.zone,
        registered: true,
        state: MemberState::Joining.into(),
        non_voting: request.non_voting,
        replaces: request.replace,
        certificate_id: request.certificate_id,
        ..StoreRow::default()
    }
}

#[cfg(test)]
mod tests;
