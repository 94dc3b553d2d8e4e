//! Imports an RDB file, each database into its own namespace.
//!
//! Invariant: the whole file is decoded, and its checksum checked, before the first write.

use super::collections::request_capacity;
use crate::args::Shared;
use crate::exit::Error;
use crate::location::{Input, Location};
use crate::migration::cluster::Cluster;
use crate::migration::consent::needs_yes;
use crate::migration::importer::{Importer, Permit};
use crate::migration::libraries::{check_kept, lacks_functions, without_clashes};
use crate::migration::limits::Limits;
use crate::migration::numbering::{Numbering, collision};
use crate::migration::progress::Status;
use crate::migration::side::{Pair, Side};
use crate::migration::spool::Spool;
use crate::migration::table::{Id, Table};
use crate::migration::{keys, report, supervise, wait};
use crate::records::now_ms;
use crate::records::{self, Record};
use crate::text;
use bytes::Bytes;
use rdb_redis::dump::{Contents, FileReader, Item};
use rdb_redis::elements::Element;
use rdb_redis_server::elements::to_message;
use rdb_types::deadlines::is_due;
use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::process::ExitCode;

/// A longer string is not read into memory. No store accepts one.
pub(crate) const MAX_STRING_BYTES: u64 = 64 << 20;
const BUFFER_BYTES: usize = 256 << 10;

type Reader<'a> = FileReader<BufReader<Box<dyn Read + 'a>>>;

pub(super) struct RdbImport {
    pub(super) file: Location,
    pub(super) input: Input,
    pub(super) database: Option<u32>,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
    pub(super) permit: Permit,
    pub(super) shared: Shared,
}

/// What the first pass finds.
#[derive(Default)]
struct Survey {
    /// The number of keys, by database.
    databases: BTreeMap<u32, u64>,
    /// The size of each database in the file, and the offset at which its last key ends.
    bytes: BTreeMap<u32, u64>,
    last_keys: BTreeMap<u32, u64>,
    libraries: Vec<Bytes>,
}

/// What the second pass does with a key.
enum Verdict {
    String(Bytes),
    Collection(rdb_types::collection::Kind, Spool),
    Expired,
    Omitted(String),
}

fn describe(error: &io::Error, offset: u64) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            format!("the RDB file is truncated: it ends at byte {offset}")
        }
        _ => format!("the RDB file is damaged or unsupported at byte {offset}: {error}"),
    }
}

impl RdbImport {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        supervise(false, None, move |status| self.import(status)).await
    }

    fn open(&self) -> Result<Reader<'_>, String> {
        let (_, input, _) = records::decompress(self.input.reader()?)?;
        FileReader::new(BufReader::with_capacity(BUFFER_BYTES, input), MAX_STRING_BYTES)
            .map_err(|error| describe(&error, 0))
    }

    fn import(&self, status: &Status) -> Result<ExitCode, Error> {
        status.lock().begin("checked ", None);
        let survey = self.open().and_then(|mut reader| {
            survey(&mut reader, status).map_err(|error| describe(&error, reader.offset()))
        });
        let survey = survey
            .map_err(|why| Error::Io(format!("{}: {why}. Nothing was imported", self.file)))?;
        let (mut cluster, mut pairs) =
            (Cluster::new(&self.shared, status.clone(), self.dry_run, false)?, BTreeMap::new());
        let mut databases = self.select(survey.databases)?;
        let numbering = wait(Numbering::fetch(&self.shared, self.dry_run))?;
        let takes_all = self.database.is_none() && self.shared.given_namespace().is_none();
        if takes_all && self.permit.replace {
            let filled =
                wait(self.shared.client()?.list_namespaces())?.into_iter().filter(|it| it.keys > 0);
            for number in filled.filter_map(|it| numbering.database_of(&it.name)) {
                databases.entry(number).or_default();
            }
        }
        if numbering.clock_offset_ms != 0 {
            status.lock().note(&format!("warning: this machine's clock differs from the cluster's by {} s, and decides which keys have expired", numbering.clock_offset_ms.abs() / 1000));
        }
        for (&number, &count) in &databases {
            let given = self.shared.given_namespace().map(str::to_owned);
            let namespace = given.clone().map_or_else(|| numbering.namespace_of(number), Ok)?;
            if let Some(other) = pairs.values().find(|it: &&Pair| it.namespace == namespace) {
                return Err(collision([other.database, number], &namespace));
            }
            if let Some(why) =
                numbering.misplacement(number, &namespace).filter(|_| given.is_none())
            {
                status.lock().list(format!("the number of database {number}").as_bytes(), &why);
            }
            let (pair, mut notes) = cluster.pair(number, namespace, Some(count))?;
            let (name, earlier) = (
                &pair.namespace,
                cluster.count(number, &pair.namespace)?.filter(|it| *it > 0).map(keys),
            );
            let has_keys = earlier.is_some();
            notes.insert(0, format!("database {number} has {}, for namespace {name}", keys(count)));
            notes.extend(
                earlier.map(|it| {
                    format!("namespace {name} already has {it}; {}", self.permit.effect())
                }),
            );
            notes.iter().for_each(|it| status.lock().note(it));
            if self.permit.replace && pair.limits.is_protected && has_keys {
                return Err(Error::Io(format!(
                    "namespace {name} is protected, so nothing was imported. To replace it, run `flaredb ns update {name} --no-protect`"
                )));
            }
            if !self.dry_run && !self.yes && self.permit.overwrite {
                self.check_cutover(&mut cluster, &pair)?;
            }
            pairs.insert(number, pair);
        }
        status.lock().begin("", Some(databases.values().sum()));
        status.lock().is_writing = !self.dry_run;
        for pair in pairs.values() {
            let existing =
                self.permit.existing(survey.bytes.get(&pair.database).copied().unwrap_or(0));
            let mut importer = Importer::open(&mut cluster, pair, existing, self.dry_run, status)?;
            self.write(&mut importer, pair, survey.last_keys.get(&pair.database).copied(), status)?;
            importer.finish()?;
        }
        for pair in pairs.values() {
            let keeps_own =
                self.permit == Permit::default() && !self.dry_run && !survey.libraries.is_empty();
            let own = if keeps_own { cluster.libraries(pair) } else { Ok(Vec::new()) };
            let new = own.map(|own| without_clashes(&survey.libraries, &own, pair, status));
            if let Err(error) = new.and_then(|new| cluster.load_libraries(pair, &new, &[])) {
                status.lock().list(
                    format!("the functions, to {}", pair.namespace).as_bytes(),
                    &error.to_string(),
                );
            }
        }
        if takes_all && !self.dry_run && !survey.libraries.is_empty() {
            let (all, note) = wait(numbering.for_functions(&self.shared.client()?))?;
            note.iter().for_each(|it| status.lock().note(it));
            for pair in all.iter().filter(|it| !pairs.contains_key(&it.database)) {
                let kept =
                    cluster.libraries(pair).and_then(|own| check_kept(&own, &survey.libraries));
                if let Err(error) =
                    kept.and_then(|()| cluster.load_libraries(pair, &survey.libraries, &[]))
                {
                    status.lock().note(&lacks_functions(pair, &error));
                }
            }
        }
        report(status, true, self.dry_run, &self.shared)
    }

    /// Fails if the application has moved to the namespace, and the file would replace one of its keys.
    fn check_cutover(&self, cluster: &mut Cluster, pair: &Pair) -> Result<(), Error> {
        let Some(earlier) = cluster.cutover_to(pair) else { return Ok(()) };
        let (mut existing, mut reader) = (Table::default(), self.open().map_err(Error::Io)?);
        cluster.list(pair, &mut |key, _| _ = existing.set(Id::of(&key), Some(())))?;
        let unreadable = |error| Error::io("cannot read the file again", &error);
        while let Some(item) = reader.item().map_err(unreadable)? {
            let Item::Key { database, name, .. } = item else { continue };
            if database == pair.database && existing.get(Id::of(&name)).is_some() {
                return Err(needs_yes(&format!(
                    "since {}, the application may be using that namespace. The file would replace keys there, such as {:.200}",
                    earlier.describe(),
                    text::cell(&name)
                )));
            }
            reader.value(&mut |_| Ok(())).map_err(unreadable)?;
        }
        Ok(())
    }

    /// The databases that the flags select. There is at least one, for the functions.
    fn select(&self, mut all: BTreeMap<u32, u64>) -> Result<BTreeMap<u32, u64>, Error> {
        let found =
            format!("{} has keys in the databases {:?}", self.file, Vec::from_iter(all.keys()));
        all.retain(|number, _| self.database.is_none_or(|it| it == *number));
        match (all.len(), self.database) {
            (0, Some(number)) => Err(Error::Usage(format!("{found}, and none in {number}"))),
            (0, None) => Ok([(0, 0)].into()),
            (2.., _) if self.shared.given_namespace().is_some() => Err(Error::Usage(format!(
                "{found}: choose one with --database, or leave out -n to give each its own namespace"
            ))),
            _ => Ok(all),
        }
    }

    /// Imports the keys of one database, which end at the offset `end`.
    fn write(
        &self,
        importer: &mut Importer,
        pair: &Pair,
        end: Option<u64>,
        status: &Status,
    ) -> Result<(), Error> {
        let changed =
            |why: String| Error::Io(format!("{} changed during the import: {why}", self.file));
        let mut reader = self.open().map_err(changed)?;
        let changed = |error: io::Error| changed(error.to_string());
        while Some(reader.offset()) < end
            && let Some(item) = reader.item().map_err(changed)?
        {
            let Item::Key { database, name: key, expires_at_ms } = item else { continue };
            if database != pair.database {
                reader.value(&mut |_| Ok(())).map_err(changed)?;
                continue;
            }
            match read_key(&mut reader, &key, expires_at_ms, &pair.limits).map_err(changed)? {
                Verdict::String(value) => {
                    importer.add(Record { key, value, expires_at_ms, ..Record::default() })?
                }
                Verdict::Collection(kind, mut spool) => {
                    spool.records(key, kind, expires_at_ms).try_for_each(|it| importer.add(it?))?;
                }
                Verdict::Expired => status.lock().expired += 1,
                Verdict::Omitted(why) => {
                    status.lock().list(&key, &format!("{why} (database {database})"))
                }
            }
        }
        Ok(())
    }
}

fn survey(reader: &mut Reader, status: &Status) -> io::Result<Survey> {
    let mut survey = Survey::default();
    while let Some(item) = reader.item()? {
        match item {
            Item::Key { database, name, .. } => {
                let start = reader.offset();
                reader.value(&mut |_| Ok(()))?;
                *survey.bytes.entry(database).or_default() +=
                    reader.offset() - start + name.len() as u64;
                survey.last_keys.insert(database, reader.offset());
                *survey.databases.entry(database).or_default() += 1;
                status.lock().compared += 1;
            }
            Item::Library(source) => survey.libraries.push(source),
            Item::Property(name, value) if name == "aof-base" && value == "1" => {
                status.lock().note("this is the base of an append-only file (AOF), and lacks the writes since its last rewrite");
            }
            Item::Property(..) => {}
        }
    }
    Ok(survey)
}

fn read_key(
    reader: &mut Reader,
    key: &[u8],
    expires_at_ms: u64,
    limits: &Limits,
) -> io::Result<Verdict> {
    let (now_ms, capacity) = (now_ms(), request_capacity(key, limits.cluster.max_request_bytes));
    let (mut spool, mut fits) = (Spool::new(), limits.check_key(key));
    let contents = reader.value(&mut |element| {
        if fits.is_ok() && !matches!(element, Element::Field { expires_at_ms, .. } if is_due(expires_at_ms, now_ms)) {
            let element = to_message(element);
            fits = limits.check_element(key, &element);
            spool.push(element, capacity);
        }
        Ok(())
    })?;
    let verdict = match fits.map(|()| contents) {
        _ if is_due(expires_at_ms, now_ms) => Ok(Verdict::Expired),
        Err(why) | Ok(Contents::Skipped(why)) => Err(why),
        Ok(Contents::String(value)) => {
            limits.check_value(value.len() as u64).map(|_| Verdict::String(value))
        }
        Ok(Contents::Collection(_)) if spool.is_empty() => Ok(Verdict::Expired),
        Ok(Contents::Collection(kind)) => {
            limits.kind_of(kind.as_str().as_bytes()).map(|_| Verdict::Collection(kind, spool))
        }
    };
    Ok(verdict.unwrap_or_else(Verdict::Omitted))
}
