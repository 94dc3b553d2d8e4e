//! Writes to the target without undoing another client's write.
//!
//! Each batch watches its keys, checks their values against the [`Ledger`], and writes on the condition that they have not changed.
//! A single copy without `--delete` keeps no ledger.

use super::changes::Changes;
use super::digest::{Digest, Digests, Fingerprint};
use super::ledger::{Doubt, Ledger, Origin};
use super::progress::Status;
use super::side::{Eviction, Host, Pair, Side};
use super::table::Id;
use super::update::Update;
use crate::exit::Error;
use crate::text;
use bytes::Bytes;
use std::time::Duration;

/// An unexpected value is read this often, because an eventual replica can lag, and a slow read shifts a TTL.
const LOOKS: u32 = 4;
const LOOK_INTERVAL: Duration = Duration::from_millis(300);
/// A key whose condition fails this often with its value as expected is written without one. Its fields keep expiring.
const MAX_RACES: u32 = 8;
const SLOW_WRITE_MS: u64 = 1500;

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Create,
    Replace,
    /// The target has the value already.
    Adopt,
    Leave,
    Stop,
}

/// Decides about a key for which the target holds `found`.
fn action(
    ledger: &Ledger,
    update: &Update,
    found: &Result<Digest, String>,
    may_be_evicted: bool,
    now_ms: u64,
) -> Action {
    let (id, fingerprint) = (Id::of(&update.key), Fingerprint::of(found));
    let is_same = found.as_ref().is_ok_and(|it| it.is_same(&update.digest));
    let write = match is_same {
        true => Action::Adopt,
        false if fingerprint.is_missing() => Action::Create,
        false => Action::Replace,
    };
    match (ledger.is_copied(id), fingerprint.is_missing()) {
        _ if ledger.explains(id, &fingerprint, now_ms) => write,
        (false, true) => write,
        (false, false) if is_same || (update.record.is_none() && !ledger.knows(id)) => {
            Action::Leave
        }
        // A client may have deleted it instead, so only a newer value is written.
        (true, true) if may_be_evicted => {
            match ledger.explains(id, &update.digest.fingerprint(), now_ms) {
                true => Action::Leave,
                false => write,
            }
        }
        _ => Action::Stop,
    }
}

pub(super) struct Target {
    pub(super) side: Box<dyn Side>,
    pub(super) host: Box<dyn Host>,
    pub(super) status: Status,
    pub(super) source_changes: Changes,
}

impl Target {
    /// Applies the updates of different keys. One of several parts must be alone.
    pub(super) fn apply(
        &mut self,
        pair: &Pair,
        ledger: &mut Ledger,
        updates: &mut [Update],
    ) -> Result<(), Error> {
        let copied = self.status.lock().copied
            + updates.iter().filter(|it| it.record.is_some()).count() as u64;
        let mut races = 0;
        while !updates.is_empty() {
            match self.attempt(pair, ledger, updates, races < MAX_RACES) {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => {
                    if races > 0 {
                        self.complete(pair, &mut updates[0]);
                    }
                    return Err(error);
                }
            }

            if updates.len() > 1 {
                let half = updates.len().div_ceil(2);
                updates.chunks_mut(half).try_for_each(|it| self.apply(pair, ledger, it))?;
                break;
            }
            races += 1;
        }
        self.status.lock().copied = copied;
        Ok(())
    }

    /// Finishes the collection in which another client has interrupted it. If that fails, the collection is named as incomplete.
    fn complete(&mut self, pair: &Pair, update: &mut Update) {
        let progress = self.status.lock();
        let (part, is_cut_short) = (
            progress.part,
            progress.has_foreign_write && progress.incomplete.as_ref() == Some(&update.key),
        );
        drop(progress);
        if is_cut_short && part > 1 {
            let _ = update.add_missing(&mut *self.side, pair, part);
            self.status.lock().note(&format!("the other client has seen only a part of {:.200}. If it is a list, check its order", text::cell(&update.key)));
        }
    }

    fn attempt(
        &mut self,
        pair: &Pair,
        ledger: &mut Ledger,
        updates: &mut [Update],
        watches: bool,
    ) -> Result<bool, Error> {
        // After a failed attempt, the ledger knows the keys.
        let are_new =
            updates.iter().all(|it| it.record.is_some() && !ledger.knows(Id::of(&it.key)));
        let actions = match are_new
            && self
                .side
                .watch_missing(pair, &Vec::from_iter(updates.iter().map(|it| it.key.clone())))
        {
            true => vec![Action::Create; updates.len()],
            false => self.decide(pair, ledger, updates, watches)?,
        };
        if actions.contains(&Action::Replace) {
            if self.host.is_flushed(pair)? {
                return Err(self.loss(pair, ledger));
            }
            if self.source_changes.is_wiped() {
                return Err(Error::Io("the source may have lost keys meanwhile".to_owned()));
            }
        }
        let began_ms = self.host.now_ms();
        let writes = |action| matches!(action, Action::Create | Action::Replace);
        let note_time = |ms| {
            if actions.iter().copied().any(writes) {
                self.status.lock().written_ms = Some(ms)
            }
        };
        note_time(began_ms + SLOW_WRITE_MS);
        self.host.check_lease()?;
        let mut changed = updates.iter_mut().zip(&actions).filter(|(_, it)| writes(**it));
        let written = changed
            .try_for_each(|(it, _)| it.write(&mut *self.side, pair))
            .and_then(|()| self.side.flush(pair));
        let is_slow = self.host.now_ms() > began_ms + SLOW_WRITE_MS;
        note_time(self.host.now_ms().min(began_ms + SLOW_WRITE_MS));
        ledger.may_be_reordered |= (is_slow || written.is_err()) && self.side.is_eventual(pair);
        for (update, action) in updates.iter().zip(actions).filter(|(_, it)| *it != Action::Leave) {
            let (id, whole) = (Id::of(&update.key), update.digest.fingerprint());
            ledger.note_parts(id, &update.prefixes);
            match writes(action) && !matches!(written, Ok(true)) {
                true => ledger.doubt(id, Doubt { whole, prefixes: update.prefixes.clone() }),
                false => ledger.record(
                    id,
                    whole,
                    if is_slow { Origin::CopiedSlowly } else { Origin::Copied },
                ),
            }
        }
        written
    }

    pub(super) fn loss(&self, Pair { database, namespace, .. }: &Pair, ledger: &Ledger) -> Error {
        self.status.lock().has_lost_source = true;
        Error::Stopped(format!(
            "stopped: the source has been flushed, restarted or replaced, and database {database} (namespace {namespace}) differs since. The target keeps its {}, which may be the only copy. To follow the source anyway, run the command again with --delete --yes",
            super::keys(ledger.owned())
        ))
    }

    /// Fails instead of returning [`Action::Stop`].
    fn decide(
        &mut self,
        pair: &Pair,
        ledger: &Ledger,
        updates: &[Update],
        watches: bool,
    ) -> Result<Vec<Action>, Error> {
        let (keys, pair) =
            (Vec::from_iter(updates.iter().map(|it| it.key.clone())), &pair.for_reading());
        let mut looks = 0;
        loop {
            let mut found = Digests::of(|emit| match watches {
                true => self.side.watch(pair, &keys, emit),
                false => self.side.read(pair, &keys, emit),
            })?;
            let (found, now_ms) =
                (Vec::from_iter(keys.iter().map(|it| found.take(it))), self.host.now_ms());
            let decide = |evicts| {
                Vec::from_iter(
                    updates
                        .iter()
                        .zip(&found)
                        .map(|(it, found)| action(ledger, it, found, evicts, now_ms)),
                )
            };
            let mut actions = decide(false);
            if actions.contains(&Action::Stop) && self.side.eviction(pair)? == Eviction::Possible {
                actions = decide(true);
            }
            let Some(at) = actions.iter().position(|it| *it == Action::Stop) else {
                for (key, found) in keys.iter().zip(&found).filter(|_| !watches) {
                    if ledger.is_outdated(Id::of(key), &Fingerprint::of(found)) {
                        self.source_changes.mark(Some(pair.database), key, 0);
                    }
                }
                return Ok(actions);
            };
            self.side.flush(pair)?;
            looks += 1;
            if looks == if ledger.may_be_reordered { 4 * LOOKS } else { LOOKS } {
                self.status.lock().has_foreign_write = true;
                return Err(Error::Stopped(format!(
                    "stopped: another client has changed {:.200} in the target (database {}, namespace {}), and its writes are kept. If the application has moved there, --verify lists what differs. To overwrite them, stop that client, and run the command again with --yes",
                    text::cell(&keys[at]),
                    pair.database,
                    pair.namespace
                )));
            }
            self.host.sleep(LOOK_INTERVAL);
        }
    }

    /// Fails if another client has changed one of the copied keys among these. Otherwise returns a key that one has created.
    pub(super) fn audit(
        &mut self,
        pair: &Pair,
        ledger: &Ledger,
        keys: &[Bytes],
    ) -> Result<Option<Bytes>, Error> {
        let updates = Vec::from_iter(keys.iter().cloned().map(Update::of));
        let actions = self.decide(pair, ledger, &updates, false)?;
        Ok(actions.iter().position(|it| *it == Action::Leave).map(|at| keys[at].clone()))
    }
}
