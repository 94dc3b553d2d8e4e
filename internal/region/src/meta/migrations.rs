//! The record of migrations between Redis servers and namespaces.
//!
//! # Invariants
//!
//! - Two migrations that [interfere] never hold their leases at once.
//! - The record of a follower stays until a later follower of the same database and namespace has a checkpoint or has ended, or the table is full.

use super::{MetaState, Rows};
use bytes::Bytes;
use prost::Message;
use rdb_proto::migrations::migration::State;
use rdb_proto::migrations::{Migration, RecordMigrationRequest};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::sync::Arc;

pub(super) const ROW: &[u8] = b"migration/";
/// The most records of one namespace and direction, so that a reader cannot displace those of imports.
const MAX_ALIKE: usize = 64;
const MAX_RECORDS: usize = 4096;

fn row_key(id: u64) -> Bytes {
    [ROW, &id.to_be_bytes()].concat().into()
}

fn share_database(one: &Migration, other: &Migration) -> bool {
    one.database == other.database && one.server_ids.iter().any(|it| other.server_ids.contains(it))
}

/// Whether one could overwrite the other's source, repeat its writes, or delete them.
fn interfere(one: &Migration, other: &Migration) -> bool {
    let (database, namespace) = (share_database(one, other), one.namespace == other.namespace);
    let share_target = if one.is_export { database } else { namespace };
    match one.is_export == other.is_export {
        true => (database && namespace) || (share_target && (one.deletes || other.deletes)),
        false => database,
    }
}

/// Whether the same grant allows both.
fn are_alike(one: &Migration, other: &Migration) -> bool {
    one.namespace == other.namespace && one.is_export == other.is_export
}

impl MetaState {
    /// The migration that keeps this one from taking or renewing its lease.
    pub fn rival_of(&self, new: &Migration) -> Option<&Migration> {
        let mut others = self.migrations.values().filter(|it| it.id != new.id);
        others.find(|it| it.is_running(new.renewed_at_ms) && interfere(it, new))
    }

    /// The migrations of the same database and namespace that no longer run. A server that has restarted keeps only its address.
    fn migrations_before<'a>(&'a self, new: &'a Migration) -> impl Iterator<Item = &'a Migration> {
        self.migrations.values().filter(|it| {
            it.id != new.id
                && it.namespace == new.namespace
                && !it.is_running(new.renewed_at_ms)
                && (share_database(it, new)
                    || it.server == new.server
                    || (it.address_id != 0
                        && (it.address_id, it.database) == (new.address_id, new.database)))
        })
    }

    /// The followers among those. Without a server, all followers of the namespace.
    pub fn followers_before(&self, new: &Migration) -> Vec<Migration> {
        if new.server.is_empty() {
            return self
                .migrations
                .values()
                .filter(|it| it.follows && it.namespace == new.namespace)
                .cloned()
                .collect();
        }
        let mut all = Vec::from_iter(self.migrations_before(new).filter(|it| it.follows).cloned());
        for old in all
            .iter_mut()
            .filter(|it| if it.is_export { it.is_flushed } else { !share_database(it, new) })
        {
            if matches!(old.state(), State::Running | State::Unfinished) {
                old.set_state(State::SourceLost);
            }
        }
        all
    }

    pub(crate) fn record_migration(
        &mut self,
        request: &RecordMigrationRequest,
    ) -> Result<Rows, Error> {
        let (mut new, mut rows) = (request.migration.clone().unwrap_or_default(), Rows::new());
        let refused = |why| Err(Error::new(Reason::Refused, why).outcome(Outcome::NotApplied));
        (new.started_at_ms, new.is_flushed) = match self.migrations.get(&new.id) {
            Some(old) if are_alike(old, &new) && old.state() == State::Running => {
                (old.started_at_ms, old.is_flushed)
            }
            None if request.is_new && new.state() == State::Running => (new.renewed_at_ms, false),
            _ => return refused("the migration has ended, or was replaced"),
        };
        let obsolete = match new.state() {
            State::Running if self.rival_of(&new).is_some() => {
                return refused("another migration is running");
            }
            State::Running if request.is_new || !new.follows || new.checkpoint_age_ms.is_none() => {
                Vec::from_iter(self.displaced_by(&new)?)
            }
            State::Discarded => vec![new.id],
            _ => self.migrations_before(&new).map(|it| it.id).collect(),
        };
        self.remove_migrations(&mut rows, |it| obsolete.contains(&it.id));
        if new.state() != State::Discarded {
            self.put_migration(&mut rows, new);
        }
        Ok(rows)
    }

    /// The exports that have to learn of a flush of the namespace, which their watches show only as deletions.
    pub fn unaware_of_flush<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Migration> {
        self.migrations.values().filter(move |it| {
            it.namespace == namespace
                && it.is_export
                && it.follows
                && !it.is_flushed
                && matches!(it.state(), State::Running | State::Unfinished)
        })
    }

    pub(crate) fn note_flush(&mut self, namespace: &str) -> Rows {
        let mut rows = Rows::new();
        for old in Vec::from_iter(self.unaware_of_flush(namespace).cloned()) {
            self.put_migration(&mut rows, Migration { is_flushed: true, ..old });
        }
        rows
    }

    fn put_migration(&mut self, rows: &mut Rows, row: Migration) {
        rows.push((row_key(row.id), row.encode_to_vec().into()));
        Arc::make_mut(&mut self.migrations).insert(row.id, row);
    }

    /// The oldest ended record of its kind, if the table has no space for a new one.
    fn displaced_by(&self, new: &Migration) -> Result<Option<u64>, Error> {
        let alike = self.migrations.values().filter(|it| are_alike(it, new));
        if self.migrations.contains_key(&new.id)
            || (alike.clone().count() < MAX_ALIKE && self.migrations.len() < MAX_RECORDS)
        {
            return Ok(None);
        }
        let ended = alike.filter(|it| !it.is_running(new.renewed_at_ms));
        let full = || {
            Error::invalid("migration", "too many migrations are recorded")
                .outcome(Outcome::NotApplied)
        };
        ended.min_by_key(|it| (it.follows, it.renewed_at_ms)).map(|it| Some(it.id)).ok_or_else(full)
    }

    pub(super) fn remove_migrations(
        &mut self,
        rows: &mut Rows,
        is_obsolete: impl Fn(&Migration) -> bool,
    ) {
        let removed = Arc::make_mut(&mut self.migrations).extract_if(.., |_, it| is_obsolete(it));
        rows.extend(removed.map(|(id, _)| (row_key(id), Bytes::new())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn import(id: u64) -> Migration {
        Migration {
            id,
            namespace: "a".into(),
            server_ids: vec![7],
            server: "redis://cache:6379/0".into(),
            follows: true,
            ..Default::default()
        }
    }

    fn record(
        tables: &mut MetaState,
        migration: &Migration,
        is_new: bool,
        at_ms: u64,
        state: State,
    ) -> bool {
        let migration =
            Some(Migration { renewed_at_ms: at_ms, state: state.into(), ..migration.clone() });
        tables
            .record_migration(&RecordMigrationRequest { migration, is_new, is_query: false })
            .is_ok()
    }

    #[test]
    fn only_migrations_that_cannot_harm_each_other_run_together() {
        for (is_export, server, namespace, deletes, is_allowed) in [
            (false, 7, "a", false, false),
            (true, 7, "a", false, false),
            (true, 7, "b", false, false),
            (false, 8, "a", true, false),
            (false, 8, "a", false, true),
            (false, 7, "b", true, true),
            (true, 8, "a", true, true),
        ] {
            let other = Migration {
                is_export,
                server_ids: vec![server],
                namespace: namespace.into(),
                deletes,
                ..import(2)
            };
            for (first, second) in [(&import(1), &other), (&other, &import(1))] {
                let tables = &mut MetaState::default();
                assert!(record(tables, first, true, 0, State::Running));
                assert_eq!(
                    record(tables, second, true, 1, State::Running),
                    is_allowed,
                    "{other:?}"
                );
            }
        }
    }

    #[test]
    fn a_suspended_follower_continues_unless_another_has_replaced_it() {
        let (tables, [old, new]) = (&mut MetaState::default(), [1, 2].map(import));
        assert!(record(tables, &old, true, 0, State::Running));
        assert!(record(tables, &old, false, 20_000, State::Running));
        let restarted = Migration { server_ids: vec![8], ..import(3) };
        assert_eq!(tables.followers_before(&restarted)[0].state(), State::SourceLost);
        assert!(record(tables, &new, true, 40_000, State::Running));
        assert!(!record(tables, &old, false, 40_001, State::Running));
        assert!(record(tables, &new, false, 40_002, State::CutOver));
        for late in [old, new] {
            assert!(!record(tables, &late, false, 60_000, State::Running));
        }
        assert!(tables.migrations_before(&import(3)).map(Migration::state).eq([State::CutOver]));
    }

    #[test]
    fn abandoned_exports_displace_only_each_other() {
        let tables = &mut MetaState::default();
        for id in 1..200 {
            let migration = Migration { is_export: id > 1, ..import(id) };
            assert!(record(tables, &migration, true, id * Migration::LEASE_MS, State::Running));
        }
        assert!(tables.migrations.len() == 1 + MAX_ALIKE && tables.migrations.contains_key(&1));
    }
}
