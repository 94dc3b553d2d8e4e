//! Connects the engine to a real server and a real cluster, and tells the user what it will do.

use super::cluster::Cluster;
use super::copier::{Copier, Options};
use super::importer::Permit;
use super::lease::Lease;
use super::limits::Limits;
use super::numbering::Numbering;
use super::progress::Status;
use super::redis::{Redis, Role};
use super::settings::Settings;
use super::side::{Host, Pair, Side};
use super::{Migration, keys, wait};
use crate::exit::{self, Error};
use crate::records::now_ms;
use rdb_proto::migrations;
use std::time::Duration;

struct Setup {
    migration: Migration,
    numbering: Numbering,
    settings: Settings,
    lease: Lease,
    /// The id of database 0's record, so that a repeated claim is the same one.
    first_id: u64,
    address_id: u64,
    is_recorded: bool,
    status: Status,
}

pub(super) fn connect(migration: Migration, lease: Lease, status: Status) -> Result<Copier, Error> {
    let Migration { access, mode, takes_all, permit, accepts_missing, dry_run, yes, shared } =
        migration.clone();
    let (is_import, database) = (access.role == Role::Source, access.address.database.unwrap_or(0));
    let mut redis = Redis::connect(access.clone(), lease.server_ids.clone(), status.clone())?;
    if !(is_import || yes || (mode.delete && takes_all)) {
        redis.protect_from_eviction();
    }
    let numbering = wait(Numbering::fetch(&shared, dry_run))?;
    let (namespace, mut notes) = (numbering.first_namespace(&shared)?, Vec::new());
    let cluster = Cluster::new(&shared, status.clone(), dry_run, access.stale && !is_import)?
        .with(numbering.clone(), takes_all && !is_import);
    // A mistyped name must not read as an empty source.
    if !is_import && (!takes_all || namespace == shared.namespace) {
        wait(shared.client()?.describe_namespace(&namespace))?;
    }
    if is_import && !mode.follow && !mode.verify {
        notes.push("this is not a snapshot: writes to the source from now on may be missed, or copied in part".to_owned());
    }
    match (is_import, takes_all) {
        (true, true) => {}
        (true, false) => {
            let others =
                redis.databases().unwrap_or_default().into_iter().filter(|(it, _)| *it != database);
            let others =
                Vec::from_iter(others.map(|(number, count)| format!("{number} ({})", keys(count))))
                    .join(", ");
            notes.extend(
                (!others.is_empty())
                    .then(|| format!("other databases need an import of their own: {others}")),
            );
            if database > 0
                && shared.given_namespace().is_none()
                && let Ok(name) = numbering.namespace_of(database)
            {
                notes.push(format!("Redis clients see namespace {namespace} as database 0; to keep the number, use -n {name}"));
            }
        }
        (false, true) => {
            let (client, read) = (shared.client()?, rdb_client::ReadOptions::stale());
            for omission in wait(numbering.omissions(&client))? {
                match accepts_missing || mode.is_beyond_copy() {
                    true => notes.push(omission),
                    false => status.lock().list(
                        b"other namespaces",
                        &format!("{omission}. --accept-missing accepts that"),
                    ),
                }
            }
            wait(numbering.spare_libraries(&client, &read, |it| notes.push(it)))?;
        }
        (false, false) => {
            let other = numbering.database_of(&namespace).filter(|it| *it != database);
            notes.extend(other.map(|it| format!("Redis clients see namespace {namespace} as database {it}; to keep the number, end the URL with /{it}")));
        }
    }
    notes.iter().for_each(|it| status.lock().note(it));
    // The source's user may lack CONFIG, and a denial can raise an alarm there.
    let settings = redis.settings(dry_run || !is_import)?;
    let address_id = redis.address_id();
    let is_recorded = !dry_run && !mode.verify;
    let mut sides: [Box<dyn Side>; 2] = [Box::new(redis), Box::new(cluster)];
    sides.rotate_left(usize::from(!is_import));
    let options = Options {
        mode,
        permit,
        is_import,
        database: (!takes_all).then_some(database),
        dry_run,
        yes,
        timeout: shared.timeout,
    };
    let setup = Setup {
        migration,
        numbering,
        settings,
        lease,
        first_id: rand::random(),
        address_id,
        is_recorded,
        status: status.clone(),
    };
    Copier::open(options, sides, Box::new(setup), status)
}

impl Setup {
    fn is_import(&self) -> bool {
        self.migration.access.role == Role::Source
    }

    /// An export with `--stale` has to work without a quorum.
    fn can_do_without_record(&self, error: &Error) -> bool {
        matches!(error, Error::Client(_))
            && (exit::code(error) != exit::UNAVAILABLE
                || (self.migration.access.stale && !self.is_import()))
    }

    fn claim(&mut self, pair: &Pair) -> Result<Vec<migrations::Migration>, Error> {
        let Migration { access, mode, .. } = &self.migration;
        let record = migrations::Migration {
            id: self.first_id ^ u64::from(pair.database),
            namespace: pair.namespace.clone(),
            database: pair.database,
            server: access.address.of_database(pair.database).to_string(),
            is_export: !self.is_import(),
            follows: mode.follow,
            deletes: mode.delete,
            address_id: self.address_id,
            ..Default::default()
        };
        match self.lease.claim(record, &self.status) {
            Err(error) if self.can_do_without_record(&error) => {
                self.status.lock().note(&format!("warning: the cluster cannot record this migration, so make sure that no other runs or has been completed: {error}"));
                self.is_recorded = matches!(error, Error::Client(it) if it.is_denied());
                Ok(Vec::new())
            }
            claimed => claimed,
        }
    }

    fn announcement(
        &self,
        pair: &Pair,
        [source_keys, target_keys]: [Option<u64>; 2],
    ) -> Vec<String> {
        let Migration { access, mode, dry_run, .. } = &self.migration;
        let mut names = [
            access.address.of_database(pair.database).to_string(),
            format!("namespace {}", pair.namespace),
        ];
        names.rotate_left(usize::from(!self.is_import()));
        let ([from, to], size) = (names, source_keys.map_or("the keys".to_owned(), keys));
        let mut notes = vec![match dry_run {
            _ if mode.verify => return vec![format!("comparing {size} of {from} with {to}")],
            true => format!("checking {size} of {from} for {to}"),
            false => format!("copying {size} of {from} to {to}"),
        }];
        if let Some(count @ 1..) = target_keys {
            let effect = match mode.delete {
                true => "those that the source has are overwritten, and the others are deleted",
                false if self.is_import() && !(mode.follow && self.migration.yes) => {
                    self.migration.permit.effect()
                }
                false => Permit { overwrite: true, replace: false }.effect(),
            };
            notes.push(format!("{to} already has {}; {effect}", keys(count)));
        }
        notes.extend(match self.is_import() {
            true => self.settings.for_import(
                pair,
                self.numbering.database_of(&pair.namespace),
                *dry_run,
            ),
            false => self.settings.for_export(pair),
        });
        notes
    }
}

impl Host for Setup {
    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn namespace_of(&self, database: u32) -> Result<String, Error> {
        match self.migration.takes_all && database > 0 {
            true => self.numbering.namespace_of(database),
            false => self.numbering.first_namespace(&self.migration.shared),
        }
    }

    fn open(
        &mut self,
        database: u32,
        counts: [Option<u64>; 2],
    ) -> Result<(Pair, Vec<migrations::Migration>), Error> {
        let (Migration { mode, dry_run, shared, .. }, name) =
            (&self.migration, self.namespace_of(database)?);
        let (limits, mut notes) =
            wait(Limits::inspect(&shared.bulk_client()?, &name, counts[0], *dry_run))?;
        notes.retain(|_| self.is_import() && !mode.verify);
        if self.is_import()
            && limits.is_protected
            && mode.delete
            && self.migration.yes
            && !mode.verify
        {
            return Err(Error::Usage(format!(
                "namespace {name} is protected, and --delete with --yes could empty it. Leave out one of them, or run `flaredb ns update {name} --no-protect`"
            )));
        }
        if self.is_import() && limits.default_ttl_ms > 0 {
            let why = format!(
                "namespace {name} has a default TTL, so the copy of a key without an expiry expires, and differs from the source. Remove it for the migration with `flaredb ns update {name} --ttl none`"
            );
            if mode.follow {
                return Err(Error::Usage(why));
            }
            notes.extend(mode.verify.then_some(why));
        }
        let pair = Pair { database, namespace: name, limits };
        let earlier = if self.is_recorded { self.claim(&pair)? } else { Vec::new() };
        self.announcement(&pair, counts)
            .iter()
            .chain(&notes)
            .for_each(|it| self.status.lock().note(it));
        Ok((pair, earlier))
    }

    fn for_functions(&mut self) -> Result<Vec<Pair>, Error> {
        let Migration { takes_all, dry_run, shared, .. } = &self.migration;
        if !self.is_import() || !takes_all || *dry_run {
            return Ok(Vec::new());
        }
        let (pairs, note) = wait(self.numbering.for_functions(&shared.client()?))?;
        note.iter().for_each(|it| self.status.lock().note(it));
        Ok(pairs)
    }

    fn check_lease(&self) -> Result<(), Error> {
        self.lease.check(|it| self.can_do_without_record(it))
    }

    fn is_flushed(&self, pair: &Pair) -> Result<bool, Error> {
        self.lease
            .is_flushed(pair.database)
            .or_else(|it| if self.can_do_without_record(&it) { Ok(false) } else { Err(it) })
    }

    fn misplacement(&self, Pair { database, namespace, .. }: &Pair) -> Option<String> {
        let is_numbered = self.is_import() && self.migration.takes_all && *database > 0;
        let why = self.numbering.misplacement(*database, namespace).filter(|_| is_numbered)?;
        // The stores may have reloaded their configuration since the warning.
        let current = wait(Numbering::fetch(&self.migration.shared, false));
        current.map_or(Some(why), |it| it.misplacement(*database, namespace))
    }
}
