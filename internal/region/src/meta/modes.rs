//! Mode targets, switch attempts and configuration votes in the namespace table.
//!
//! Defines how a namespace's row changes when a switch is requested, completed, aborted or cancelled, and when a
//! store declares a different mode. [`crate::modes`] tracks the regions and decides when a switch ends.
//!
//! ```text
//!                     SetTarget, or the last vote
//!   mode == target ────────────────────────────────► target = the other mode, attempt + 1
//!   settled == attempt                                 │                     │
//!        ▲   ▲          SettleTarget                   │                     │ SettleTarget{why}, or cancel
//!        │   └──────── mode = target, settled ◄────────┘                     ▼
//!        └────────────────────────────────── settled ◄──── target = mode, attempt + 1: being undone
//! ```
//!
//! # Invariants
//!
//! - `settled_attempt <= attempt`. A switch is in progress exactly when they differ.
//! - An attempt number identifies one target and one set of missing stores, and is never reused.
//! - `mode` changes only together with `settled_attempt`.
//! - Votes exist only for a mode that is not in effect, and never during a switch.

use super::{MetaState, Rows, not_found};
use rdb_proto::convert;
use rdb_proto::raft::{self, NamespaceRow, SwitchEnd};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, NamespaceId, Reason, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The reason recorded for a cancelled switch.
pub(crate) const CANCELLED: &str = "it was cancelled";

/// Whether a switch, or its rollback, is in progress.
pub fn is_switching(row: &NamespaceRow) -> bool {
    row.attempt > row.settled_attempt
}

/// Whether an aborted or cancelled switch is being rolled back.
pub fn is_rolling_back(row: &NamespaceRow) -> bool {
    is_switching(row) && row.target == row.mode
}

impl MetaState {
    /// Requests a mode. Nothing changes if the namespace is in that mode, or is already switching to it without at
    /// least these stores.
    pub fn set_target(&mut self, command: &raft::SetTarget) -> Result<(NamespaceRow, Rows), Error> {
        let row = self.namespace(&command.name).cloned();
        let row = row.ok_or_else(|| not_found(&command.name))?;
        if command.cancel {
            return Ok(self.cancel(row));
        }
        let Some(wanted) = convert::mode(command.mode) else {
            let text = format!("{} is not a mode: 1 is strong, 2 eventual", command.mode);
            return Err(Error::invalid("mode", text).outcome(Outcome::NotApplied));
        };
        let mut missing: BTreeSet<u32> = command.accept_missing.iter().copied().collect();
        self.check_missing_stores(wanted, &missing)?;
        let wanted = convert::mode_to_wire(wanted);
        if !is_switching(&row) {
            if wanted == row.mode {
                return Ok((row, Rows::new()));
            }
            return Ok(self.begin(row, wanted, missing));
        }
        if wanted != row.target {
            return Err(in_progress(&row));
        }
        let known: BTreeSet<u32> = row.accept_missing.iter().copied().collect();
        if missing.is_subset(&known) {
            return Ok((row, Rows::new()));
        }
        missing.extend(known);
        self.check_missing_stores(convert::mode(wanted).unwrap_or_default(), &missing)?;
        // Work done under the old attempt included those stores, so the new attempt continues from it.
        Ok(self.begin(row, wanted, missing))
    }

    /// Checks that a namespace may switch to `wanted` without these stores.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, with the reason in its message.
    pub fn check_missing_stores(&self, wanted: Mode, missing: &BTreeSet<u32>) -> Result<(), Error> {
        let refused = |text: String| {
            let error = Error::invalid("accept_missing", text);
            Err(error.outcome(Outcome::NotApplied))
        };
        if missing.is_empty() {
            return Ok(());
        }
        if wanted == Mode::Eventual {
            return refused(
                "a switch to eventual waits for no store: leave accept_missing out".to_owned(),
            );
        }
        let is_member =
            |id: u32| StoreId::new(u64::from(id)).is_some_and(|id| self.stores.contains_key(&id));
        if let Some(non_member) = missing.iter().find(|id| !is_member(**id)) {
            return refused(format!("store {non_member} is not a member of this cluster"));
        }
        let voters = self.voters();
        let stays = |id: &&StoreId| !missing.contains(&u32::from(id.get()));
        let (members, left) = (voters.len(), voters.iter().filter(stays).count());
        if left <= members / 2 {
            return refused(format!(
                "without these only {left} of {members} stores are left: a switch needs a majority of them"
            ));
        }
        Ok(())
    }

    pub(super) fn cancel(&mut self, row: NamespaceRow) -> (NamespaceRow, Rows) {
        if !is_switching(&row) || is_rolling_back(&row) {
            return (row, Rows::new());
        }
        self.roll_back(row, CANCELLED, Vec::new())
    }

    pub(super) fn begin(
        &mut self,
        row: NamespaceRow,
        target: i32,
        missing: BTreeSet<u32>,
    ) -> (NamespaceRow, Rows) {
        self.replace(NamespaceRow {
            target,
            attempt: row.attempt + 1,
            accept_missing: missing.into_iter().collect(),
            votes: Vec::new(),
            ..row
        })
    }

    fn roll_back(
        &mut self,
        row: NamespaceRow,
        why: &str,
        waiting_for: Vec<u32>,
    ) -> (NamespaceRow, Rows) {
        let end = SwitchEnd {
            attempt: row.attempt,
            from: row.mode,
            to: row.target,
            done: false,
            why: why.to_owned(),
            waiting_for,
        };
        let mode = row.mode;
        let row = NamespaceRow { last_switch: Some(end), ..row };
        self.begin(row, mode, BTreeSet::new())
    }

    fn replace(&mut self, row: NamespaceRow) -> (NamespaceRow, Rows) {
        let mut rows = Rows::new();
        self.put_namespace(&mut rows, row.clone());
        (row, rows)
    }

    /// Ends an attempt that all regions have completed, or aborts it. Does nothing if it has already ended.
    pub fn settle_target(
        &mut self,
        command: &raft::SettleTarget,
    ) -> Result<(NamespaceRow, Rows), Error> {
        let id = NamespaceId(command.namespace_id);
        let row = self.namespaces.get(&id).filter(|row| !row.deleted).cloned();
        let row = row.ok_or_else(|| not_found(&format!("of id {}", command.namespace_id)))?;
        if command.attempt != row.attempt || !is_switching(&row) {
            return Ok((row, Rows::new()));
        }
        if !command.why.is_empty() {
            if is_rolling_back(&row) {
                // A rollback cannot be aborted.
                return Ok((row, Rows::new()));
            }
            return Ok(self.roll_back(row, &command.why, command.waiting_for.clone()));
        }
        let done = SwitchEnd {
            attempt: row.attempt,
            from: row.mode,
            to: row.target,
            done: true,
            ..SwitchEnd::default()
        };
        Ok(self.replace(NamespaceRow {
            last_switch: if row.mode == row.target { row.last_switch } else { Some(done) },
            mode: row.target,
            settled_attempt: row.attempt,
            accept_missing: Vec::new(),
            votes: Vec::new(),
            ..row
        }))
    }

    /// Adds or withdraws a store's votes where its declarations have changed. The last vote starts the switch.
    pub(super) fn count_votes(
        &mut self,
        rows: &mut Rows,
        store: StoreId,
        before: &[raft::DeclaredNamespace],
        now: &[raft::DeclaredNamespace],
    ) {
        let (before, now) = (by_name(before), by_name(now));
        let names: BTreeSet<&str> = before.keys().chain(now.keys()).copied().collect();
        for name in names {
            let (was, is) = (before.get(name), now.get(name));
            if was == is {
                continue;
            }
            let Some(row) = self.namespace(name).filter(|row| !is_switching(row)).cloned() else {
                continue;
            };
            let row = with_vote(&row, store, is.copied());
            match self.agreed(&row) {
                Some(target) => {
                    let (_, written) = self.begin(row, target, BTreeSet::new());
                    rows.extend(written);
                }
                None if self.namespace(name) != Some(&row) => {
                    let (_, written) = self.replace(row);
                    rows.extend(written);
                }
                None => {}
            }
        }
    }

    /// The mode that every member has voted for.
    fn agreed(&self, row: &NamespaceRow) -> Option<i32> {
        let target = row.votes.first()?.mode;
        let has_voted = |store: &StoreId| {
            let mut votes = row.votes.iter();
            votes.any(|vote| vote.store_id == u32::from(store.get()) && vote.mode == target)
        };
        self.stores.keys().all(has_voted).then_some(target)
    }
}

/// The row with the store's vote replaced. `None`, or a vote for the current mode, withdraws it.
fn with_vote(row: &NamespaceRow, store: StoreId, mode: Option<i32>) -> NamespaceRow {
    let mut row = row.clone();
    let store_id = u32::from(store.get());
    row.votes.retain(|vote| vote.store_id != store_id);
    if let Some(mode) = mode.filter(|mode| *mode != row.mode && convert::mode(*mode).is_some()) {
        row.votes.push(raft::ModeVote { store_id, mode });
        row.votes.sort_by_key(|vote| vote.store_id);
    }
    row
}

fn by_name(declared: &[raft::DeclaredNamespace]) -> BTreeMap<&str, i32> {
    let declared = declared.iter();
    declared.map(|namespace| (namespace.name.as_str(), namespace.mode)).collect()
}

fn mode_name(mode: i32) -> &'static str {
    convert::mode(mode).map_or("unknown", Mode::as_str)
}

/// The error for a request that conflicts with a switch in progress.
pub(super) fn in_progress(row: &NamespaceRow) -> Error {
    let (name, mode, target) = (&row.name, mode_name(row.mode), mode_name(row.target));
    let (to, text) = if is_rolling_back(row) {
        let end = row.last_switch.clone().unwrap_or_default();
        let to = mode_name(end.to);
        let mut text = format!(
            "the switch of {name} to {to} ended ({}) and is being undone: wait until `flaredb ns modes` shows it as {mode} again, then retry",
            end.why
        );
        if convert::mode(row.mode) == Some(Mode::Strong) {
            text += &format!(
                "; if it is waiting for a store that will not return: `flaredb ns set-mode {name} strong --accept-missing ID`"
            );
        }
        (
            to,
            text + "; if a region is lost for good, delete the namespace or see `rdb-server --recover`",
        )
    } else {
        let text = format!(
            "{name} is being switched from {mode} to {target}: wait until that is done, or cancel it with `flaredb ns set-mode {name} --cancel`"
        );
        (target, text)
    };
    Error::new(Reason::SwitchInProgress, text)
        .with("namespace", name)
        .with("from", mode)
        .with("to", to)
        .outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests;
