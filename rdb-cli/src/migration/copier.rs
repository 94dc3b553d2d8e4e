//! Chooses the databases of a migration, and copies all of them.
//!
//! Invariant: a copy of everything counts what it would delete in every database, before it writes to any.

use super::Mode;
use super::changes::{Changes, Keys};
use super::database::Database;
use super::digest::{Digests, Fingerprint};
use super::evicted::Written;
use super::importer::{Importer, Permit};
use super::ledger::Origin;
use super::progress::Status;
use super::side::{Continuity, Event, Eviction, Host, Pair, Side};
use super::table::Id;
use super::target::Target;
use crate::exit::Error;
use bytes::Bytes;
use rdb_proto::migrations::Migration;
use rdb_proto::migrations::migration::State;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// What the command line asks of the engine.
#[derive(Clone)]
pub(super) struct Options {
    pub(super) mode: Mode,
    pub(super) permit: Permit,
    pub(super) is_import: bool,
    /// `None` for all.
    pub(super) database: Option<u32>,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
    pub(super) timeout: Duration,
}

impl Options {
    /// Whether the target may lose the keys that it had at the start.
    pub(super) fn accepts_loss(&self) -> bool {
        self.mode.delete && self.yes
    }

    /// Whether it may replace the values that the target had at the start.
    pub(super) fn may_replace(&self) -> bool {
        !self.is_import
            || self.mode.delete
            || self.permit != Permit::default()
            || (self.yes && self.mode.follow)
    }

    /// Whether it keeps a ledger of the target.
    fn mirrors(&self) -> bool {
        self.mode.follow || self.mode.delete
    }
}

pub(super) struct Copier {
    pub(super) options: Options,
    pub(super) source: Box<dyn Side>,
    pub(super) target: Target,
    pub(super) databases: Vec<Database>,
    /// The code of the libraries that have been copied, by namespace.
    pub(super) libraries: HashMap<String, Vec<Bytes>>,
    pub(super) status: Status,
    /// Of the source.
    pub(super) changes: Changes,
    /// The worst that has happened to the source since the last survey.
    pub(super) gap: Continuity,
}

/// The keys of a set that may be in a database.
pub(super) fn keys_in(all: &Keys, pair: &Pair) -> Vec<Bytes> {
    let keys = all.iter().filter(|(database, _)| database.is_none_or(|it| it == pair.database));
    BTreeSet::from_iter(keys.map(|(_, key)| key.clone())).into_iter().collect()
}

impl Copier {
    pub(super) fn open(
        options: Options,
        [source, side]: [Box<dyn Side>; 2],
        host: Box<dyn Host>,
        status: Status,
    ) -> Result<Copier, Error> {
        let changes = Changes::default();
        let target = Target { side, host, status: status.clone(), source_changes: changes.clone() };
        let mut copier = Copier {
            options,
            source,
            target,
            databases: Vec::new(),
            libraries: HashMap::new(),
            status,
            changes,
            gap: Continuity::Unbroken,
        };
        // A replica may lack a whole database.
        let awaited = copier.await_source();
        for number in copier.first_databases()? {
            copier.add(number, true)?;
        }
        // Only a run that will delete or compare has to stop here.
        if let Err(error) = awaited.and_then(|()| copier.await_source()) {
            match &copier.options.mode {
                Mode { follow: true, .. } => {
                    copier.status.lock().predict_failure(&error.to_string())
                }
                mode if mode.is_beyond_copy() => return Err(error),
                _ => copier.status.lock().list(b"the latest writes", &error.to_string()),
            }
        }
        Ok(copier)
    }

    pub(super) fn await_source(&mut self) -> Result<(), Error> {
        self.source.await_writes(&Vec::from_iter(self.databases.iter().map(|it| it.pair.clone())))
    }

    fn first_databases(&mut self) -> Result<BTreeSet<u32>, Error> {
        let Options { mode, permit, database: None, dry_run, .. } = &self.options else {
            return Ok(self.options.database.into_iter().collect());
        };
        let mut all = BTreeSet::from_iter(self.source.databases()?.into_keys().chain([0]));
        // Keys that only the target has are differences too.
        let others = match dry_run {
            true => self.target.side.databases().unwrap_or_default(),
            false if mode.is_beyond_copy() || permit.replace => self.target.side.databases()?,
            false => return Ok(all),
        };
        for number in others.into_keys() {
            all.extend(self.source.has_database(number)?.then_some(number));
        }
        Ok(all)
    }

    /// Adds the databases of the source that have their first keys.
    pub(super) fn add_new_databases(&mut self) -> Result<(), Error> {
        if self.options.database.is_none() {
            for number in self.source.databases()?.into_keys() {
                if self.databases.iter().all(|it| it.pair.database != number) {
                    self.add(number, false)?;
                }
            }
        }
        Ok(())
    }

    /// Only what the target holds at the start may be replaced.
    fn add(&mut self, number: u32, is_start: bool) -> Result<(), Error> {
        let namespace = self.target.host.namespace_of(number)?;
        if let Some(other) = self.databases.iter().find(|it| it.pair.namespace == namespace) {
            return Err(super::numbering::collision([other.pair.database, number], &namespace));
        }
        let counts =
            [self.source.count(number, &namespace)?, self.target.side.count(number, &namespace)?];
        let (pair, earlier) = self.target.host.open(number, counts)?;
        if let Some(why) = self.target.host.misplacement(&pair).filter(|_| counts[0] != Some(0)) {
            match &self.options.mode {
                Mode { follow: true, .. } => self.status.lock().predict_failure(&why),
                Mode { verify: true, .. } => {}
                _ => self
                    .status
                    .lock()
                    .list(format!("the number of database {number}").as_bytes(), &why),
            }
        }
        let mut database = Database::new(pair.clone(), &self.options);
        let is_reverse =
            |it: &Migration| it.is_export == self.options.is_import && it.state() == State::CutOver;
        database.is_way_back = earlier.iter().any(is_reverse);
        let mut note =
            |key: &[u8], value| database.ledger.record(Id::of(key), value, Origin::Earlier);
        if is_start && !self.options.yes {
            earlier.iter().try_for_each(|it| self.check_rerun(&pair, it))?;
        }
        if is_start && self.options.mirrors() {
            if !self.options.may_replace() && !self.options.mode.verify {
                self.target.side.await_replicas(&pair, None)?;
            }
            let mut found = Digests::default();
            self.status.lock().begin("checked ", counts[1]);
            self.target.side.read_all(&pair.for_reading(), &mut |event| {
                if found.add(event) {
                    self.status.lock().compared += 1;
                    found.0.drain().for_each(|(key, value)| note(&key, Fingerprint::of(&value)));
                }
                Ok(())
            })?;
        } else if self.options.dry_run && counts[1] > Some(0) {
            // The token may not allow this.
            let _ = self.target.side.list(&pair, &mut |key, _| note(&key, Fingerprint::OPAQUE));
        }
        self.databases.push(database);
        self.changes.lose();
        Ok(())
    }

    /// Copies everything, and deletes what it may of the keys that the source lacks.
    pub(super) fn copy_all(&mut self) -> Result<(), Error> {
        if self.changes.take_wiped() {
            self.gap = self.gap.max(if self.options.is_import {
                Continuity::Flushed
            } else {
                Continuity::Replaced
            });
        }
        (0..self.databases.len()).try_for_each(|at| self.survey(at))?;
        if self.gap >= Continuity::Replaced {
            self.survey_libraries()?;
        }
        self.gap = Continuity::Unbroken;
        let Copier { options, source, target, databases, status, .. } = self;
        let counts = databases.iter().map(|it| source.count(it.pair.database, &it.pair.namespace));
        let total = counts.sum::<Result<_, _>>()?;
        status.lock().begin("", total);
        status.lock().is_writing = !options.dry_run;
        let mut all_written = Vec::new();
        for database in databases.iter_mut() {
            if options.is_import && !options.mirrors() {
                let (existing, pair) = (options.permit.existing(0), &database.pair);
                let importer =
                    Importer::open(&mut *target.side, pair, existing, options.dry_run, status);
                let mut importer = importer?.with_repeats();
                source.read_all(pair, &mut |event| {
                    target.host.check_lease()?;
                    match event {
                        Event::Record(record) => importer.add(record)?,
                        Event::Gone(_) => status.lock().expired += 1,
                        Event::Omitted(key, why) => status.lock().list(&key, &why),
                    }
                    Ok(())
                })?;
                importer.finish()?;
                continue;
            }
            // A follower ends with a comparison instead.
            let checks = !options.mode.follow && !options.dry_run;
            let mut written =
                Written::new(checks && target.side.eviction(&database.pair)? != Eviction::Never);
            match options.mirrors() {
                true if options.is_import && database.ledger.is_empty() => {
                    database.load(&mut **source, target, &mut written)?;
                }
                true => database.mirror(&mut **source, target, &mut written)?,
                false => database.overwrite(&mut **source, target, &mut written)?,
            }
            all_written.push((written, database.pair.clone()));
        }
        for (written, pair) in all_written {
            written.check(&mut *target.side, &pair, status)?;
        }
        self.copy_libraries()
    }
}
