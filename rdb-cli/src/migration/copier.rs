//! Copies keys from the source to the target.
//!
//! Invariant: without `--delete`, a value that the target had at the start is never deleted. The source's may replace it.

use super::changes::{Changes, Keys};
use super::cluster::Cluster;
use super::progress::Status;
use super::redis::{Redis, Role};
use super::side::{Event, Pair, Side, namespace_of};
use super::{Migration, keys};
use crate::exit::Error;
use bytes::Bytes;
use rdb_types::collection::Kind;
use std::collections::{BTreeSet, HashMap, HashSet};
use xxhash_rust::xxh3::xxh3_64;

pub(super) struct Copier {
    pub(super) migration: Migration,
    pub(super) redis: Redis,
    pub(super) cluster: Cluster,
    pub(super) databases: Vec<Database>,
    pub(super) status: Status,
    pub(super) changes: Changes,
}

pub(super) struct Database {
    pub(super) pair: Pair,
    /// The hashes of the keys whose value was in the target at the start.
    protected: HashSet<u64>,
    /// The keys to copy again at the end: those that failed, and streams, because Redis reports no change of their groups.
    unsure: BTreeSet<Bytes>,
}

/// The keys of a set that may be in a database.
pub(super) fn keys_in(all: &Keys, pair: &Pair) -> Vec<Bytes> {
    let keys = all.iter().filter(|(database, _)| database.is_none_or(|it| it == pair.database));
    BTreeSet::from_iter(keys.map(|(_, key)| key.clone())).into_iter().collect()
}

impl Copier {
    pub(super) fn connect(migration: Migration, status: Status) -> Result<Copier, Error> {
        let Migration { access, mode, takes_all, dry_run, shared } = &migration;
        let cluster = Cluster::new(
            shared,
            status.clone(),
            *dry_run,
            access.stale && access.role == Role::Target,
        )?;
        // A mistyped name must not read as an empty source.
        if access.role == Role::Target {
            cluster.require(&shared.namespace)?;
        }
        let redis = Redis::connect(access.clone(), status.clone())?;
        if !mode.follow && !mode.verify && access.role == Role::Source {
            status.lock().note("this is not a snapshot: writes to the source from now on may be missed, or copied in part");
        }
        let (takes_all, database, namespace) =
            (*takes_all, access.address.database.unwrap_or(0), shared.namespace.clone());
        let mut copier = Copier {
            migration,
            redis,
            cluster,
            databases: Vec::new(),
            status,
            changes: Changes::default(),
        };
        copier.add(database, namespace)?;
        if takes_all {
            copier.add_new_databases()?;
            copier.add_emptied_databases()?;
        } else if copier.is_import() {
            copier.note_other_databases(database);
        }
        copier.check_emptying()?;
        copier.status.lock().is_writing =
            !copier.migration.mode.verify && !copier.migration.dry_run;
        Ok(copier)
    }

    pub(super) fn is_import(&self) -> bool {
        self.migration.access.role == Role::Source
    }

    /// The source, the target, and the databases.
    pub(super) fn sides(&mut self) -> (&mut dyn Side, &mut dyn Side, &mut [Database]) {
        match self.is_import() {
            true => (&mut self.redis, &mut self.cluster, &mut self.databases),
            false => (&mut self.cluster, &mut self.redis, &mut self.databases),
        }
    }

    fn note_other_databases(&mut self, database: u32) {
        let others = self
            .redis
            .databases()
            .unwrap_or_default()
            .into_iter()
            .filter(|(it, _)| *it != database);
        let others =
            Vec::from_iter(others.map(|(number, count)| format!("{number} ({})", keys(count))))
                .join(", ");
        if !others.is_empty() {
            self.status.lock().note(&format!(
                "other databases need --all-databases, or an import of their own: {others}"
            ));
        }
        if database > 0 && self.migration.shared.given_namespace().is_none() {
            self.status.lock().note(&format!("Redis clients see namespace default as database 0; to keep the number, use -n db{database}"));
        }
    }

    /// Adds the databases of the source that have their first keys.
    pub(super) fn add_new_databases(&mut self) -> Result<(), Error> {
        let found =
            if self.migration.takes_all { self.sides().0.databases()? } else { Default::default() };
        for number in found.into_keys() {
            if self.databases.iter().all(|it| it.pair.database != number) {
                self.add(number, namespace_of(number))?;
            }
        }
        Ok(())
    }

    /// Adds the databases in which only the target has keys, because those keys are differences too.
    fn add_emptied_databases(&mut self) -> Result<(), Error> {
        if !self.migration.mode.is_beyond_copy() {
            return Ok(());
        }
        for number in self.sides().1.databases()?.into_keys() {
            if self.databases.iter().all(|it| it.pair.database != number)
                && self.redis.has_database(number)?
            {
                self.add(number, namespace_of(number))?;
            }
        }
        Ok(())
    }

    /// Fails if `--delete` would empty a database, which is what the wrong direction or address looks like.
    fn check_emptying(&mut self) -> Result<(), Error> {
        let (mode, (source, target, databases)) = (self.migration.mode.clone(), self.sides());
        for Database { pair, .. } in databases.iter().filter(|_| mode.delete && !mode.yes) {
            if let (None | Some(0), Some(count @ 1..)) = (source.count(pair), target.count(pair)) {
                let (Pair { database, namespace, .. }, keys) = (pair, keys(count));
                return Err(Error::Usage(format!(
                    "the source has no keys for database {database} (namespace {namespace}), so --delete would remove all that the target has there: {keys}. If you intend that, add --yes. Nothing was changed"
                )));
            }
        }
        Ok(())
    }

    fn add(&mut self, database: u32, namespace: String) -> Result<(), Error> {
        let (mode, is_import, count) =
            (self.migration.mode.clone(), self.is_import(), self.redis.count_in(database)?);
        let (pair, mut notes) = self.cluster.pair(database, namespace, count)?;
        notes.retain(|_| is_import && !mode.verify);
        if is_import && pair.limits.has_default_ttl {
            let name = &pair.namespace;
            let why = format!(
                "namespace {name} has a default TTL, so the copy of a key without an expiry expires, and differs from the source. Remove it for the migration with `flaredb ns update {name} --ttl none`"
            );
            if mode.follow {
                return Err(Error::Usage(why));
            }
            notes.extend(mode.verify.then_some(why));
        }
        let mut names = [
            self.migration.access.address.of_database(database).to_string(),
            format!("namespace {}", pair.namespace),
        ];
        names.rotate_left(usize::from(!is_import));
        let ([from, to], dry_run, mut protected) = (names, self.migration.dry_run, HashSet::new());
        let (source, target, _) = self.sides();
        if mode.follow && !mode.delete {
            target.list(&pair, &mut |key| _ = protected.insert(xxh3_64(&key)))?;
        }
        if let Some(count @ 1..) = target.count(&pair).filter(|_| !mode.verify) {
            let others = match mode.delete {
                true => "are deleted",
                false if mode.follow => {
                    "stay, and will fail the comparison unless you give --delete"
                }
                false => "stay",
            };
            notes.push(format!("{to} already has {}; those that the source has are overwritten, and the others {others}", keys(count)));
        }
        let size = source.count(&pair).map_or("the keys".to_owned(), keys);
        let progress = self.status.lock();
        progress.note(&match dry_run {
            _ if mode.verify => format!("comparing {size} of {from} with {to}"),
            true => format!("checking {size} of {from} for {to}"),
            false => format!("copying {size} of {from} to {to}"),
        });
        notes.iter().for_each(|it| progress.note(it));
        self.databases.push(Database { pair, protected, unsure: BTreeSet::new() });
        self.changes.lose();
        Ok(())
    }

    /// Copies everything, and deletes what it may of the keys that the source lacks.
    pub(super) fn copy_all(&mut self) -> Result<(), Error> {
        let (status, deletes) = (self.status.clone(), self.migration.mode.is_beyond_copy());
        let (source, target, databases) = self.sides();
        let total = databases.iter().map(|it| source.count(&it.pair)).sum();
        status.lock().begin("", total);
        for database in databases {
            let (pair, mut seen, mut surplus) = (database.pair.clone(), HashSet::new(), Vec::new());
            source.read_all(&pair, &mut |event| {
                match &event {
                    Event::Record(record) if deletes => drop(seen.insert(xxh3_64(&record.key))),
                    Event::Gone(_) => status.lock().expired += 1,
                    _ => {}
                }
                database.apply(target, &status, event, deletes)
            })?;
            target.flush(&pair)?;
            if deletes {
                let is_surplus = |key: &Bytes| {
                    [&seen, &database.protected].iter().all(|it| !it.contains(&xxh3_64(key)))
                };
                target.list(&pair, &mut |key| {
                    surplus.extend(is_surplus(&key).then(|| Bytes::copy_from_slice(&key)))
                })?;
                if !surplus.is_empty() {
                    status.lock().note(&format!(
                        "deleting {} that only the target has (database {})",
                        keys(surplus.len() as u64),
                        pair.database
                    ));
                }
                database.copy(source, target, &status, &surplus)?;
            }
        }
        self.copy_libraries()
    }

    /// Copies or deletes these keys.
    pub(super) fn copy(&mut self, keys: &Keys) -> Result<(), Error> {
        let (status, (source, target, databases)) = (self.status.clone(), self.sides());
        databases
            .iter_mut()
            .try_for_each(|it| it.copy(source, target, &status, &keys_in(keys, &it.pair)))
    }

    /// Marks the keys that may differ although no change of them is waiting.
    pub(super) fn mark_unsure(&self) {
        for Database { pair, unsure, .. } in self.databases.iter().filter(|_| self.is_import()) {
            unsure.iter().for_each(|key| self.changes.mark(Some(pair.database), key, 0));
        }
    }

    pub(super) fn copy_libraries(&mut self) -> Result<(), Error> {
        // Release 0.3.0 copies no functions, so its users may lack the permissions.
        let is_optional = self.is_import() && !self.migration.mode.is_beyond_copy();
        let (status, (source, target, databases)) = (self.status.clone(), self.sides());
        let mut first = HashMap::new();
        for Database { pair, .. } in &*databases {
            // A Redis server has one library of a name for all its databases.
            let mut is_consistent = |code: &Bytes| {
                let Ok(library) = rdb_redis_server::library_of(code) else { return true };
                let (kept, owner) =
                    first.entry(library.name.clone()).or_insert((code.clone(), &pair.namespace));
                if kept != code {
                    let what = format!("library {} of namespace {}", library.name, pair.namespace);
                    status.lock().list(what.as_bytes(), &format!("namespace {owner} has another version. Remove the outdated one with FUNCTION DELETE"));
                }
                kept == code
            };
            let sources = source
                .libraries(pair)
                .map(|all| Vec::from_iter(all.into_iter().filter(&mut is_consistent)));
            match sources.and_then(|sources| target.load_libraries(pair, &sources)) {
                Err(error) if is_optional => {
                    status.lock().note(&format!("the functions were not copied: {error}"))
                }
                copied => copied?,
            }
        }
        Ok(())
    }
}

impl Database {
    fn copy(
        &mut self,
        source: &mut dyn Side,
        target: &mut dyn Side,
        status: &Status,
        keys: &[Bytes],
    ) -> Result<(), Error> {
        source
            .read(&self.pair.clone(), keys, &mut |event| self.apply(target, status, event, true))?;
        target.flush(&self.pair)
    }

    fn apply(
        &mut self,
        target: &mut dyn Side,
        status: &Status,
        event: Event,
        deletes: bool,
    ) -> Result<(), Error> {
        match event {
            Event::Record(record) => {
                if deletes && record.kind() == Kind::Stream {
                    self.unsure.insert(Bytes::copy_from_slice(&record.key));
                }
                self.protected.remove(&xxh3_64(&record.key));
                target.write(&self.pair, record)?;
            }
            Event::Gone(key) if deletes && !self.protected.contains(&xxh3_64(&key)) => {
                self.unsure.remove(&key);
                target.delete(&self.pair, key)?;
            }
            Event::Omitted(key, why) if !deletes || self.unsure.insert(key.clone()) => {
                status.lock().list(&key, &why)
            }
            _ => {}
        }
        Ok(())
    }
}
