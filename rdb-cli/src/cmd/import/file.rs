//! Imports the records of a file.
//!
//! The whole file is checked before the first write. If a key appears twice, the later record wins.
//!
//! Invariant: every line that is not blank is imported, or named on stderr.

use super::collections::{self, Checker};
use super::skipped::{self, Lines};
use super::write::ttl_of;
use crate::args::Shared;
use crate::exit::Error;
use crate::location::{Input, Location};
use crate::migration::cluster::Cluster;
use crate::migration::importer::{Importer, Permit};
use crate::migration::progress::Status;
use crate::migration::side::Side;
use crate::migration::{keys, report, supervise, wait};
use crate::records::{self, FileFormat, Parsed, Record};
use crate::text;
use bytes::Bytes;
use rdb_proto::backup::InspectResponse;
use rdb_types::namespace::MAX_TTL_MS;
use std::process::ExitCode;
use std::time::Duration;

pub(super) struct FileImport {
    pub(super) file: Location,
    pub(super) input: Input,
    pub(super) format: Option<FileFormat>,
    pub(super) dry_run: bool,
    pub(super) permit: Permit,
    pub(super) without_leases: bool,
    pub(super) shared: Shared,
}

/// What the first pass finds.
#[derive(Default)]
struct Survey {
    keys: u64,
    bytes: u64,
    /// Whether there is a list or a stream.
    needs_strong: bool,
    /// The positions of the keys that appear again later, in descending order.
    replaced: Vec<u64>,
}

impl FileImport {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        supervise(false, None, move |status| self.import(status)).await
    }

    fn import(&self, status: &Status) -> Result<ExitCode, Error> {
        let (client, namespace) = (self.shared.bulk_client()?, &self.shared.namespace);
        // A dry run needs no cluster.
        let limits = wait(client.inspect_restore(Vec::new())).ok();
        status.lock().begin("checked ", None);
        let mut survey = self.check(limits.as_ref(), status)?;
        if survey.needs_strong && (limits.is_some() || !self.dry_run) {
            wait(collections::check_strong(&client, namespace))?;
        }
        let mut cluster = Cluster::new(&self.shared, status.clone(), self.dry_run, false)?;
        let (pair, mut notes) = cluster.pair(0, namespace.clone(), Some(survey.keys))?;
        let earlier = cluster.count(0, namespace)?.filter(|it| *it > 0 && self.dry_run);
        notes.extend(earlier.map(|it| {
            format!("namespace {namespace} already has {}; {}", keys(it), self.permit.effect())
        }));
        notes.iter().for_each(|it| status.lock().note(it));
        if survey.keys == 0 {
            self.report(status, ["the file has no records".to_owned()]);
        }
        status.lock().begin("", Some(survey.keys - survey.replaced.len() as u64));
        let existing = self.permit.existing(survey.bytes);
        let mut importer = Importer::open(&mut cluster, &pair, existing, self.dry_run, status)?;
        status.lock().is_writing = !self.dry_run;
        let changed =
            |why: String| Error::Io(format!("{} changed during the import: {why}", self.file));
        let (mut expired, mut position, mut is_skipped) = (Lines::default(), 0, false);
        for parsed in self.records(None).map_err(changed)? {
            let (line, record) = parsed.map_err(changed)?;
            if !record.is_continuation() {
                let is_replaced = survey.replaced.pop_if(|it| *it == position).is_some();
                let has_expired = !is_replaced && ttl_of(&record) == Some(Duration::ZERO);
                let lacks_lifetime = !is_replaced && record.has_lease && !self.without_leases;
                (position, is_skipped) =
                    (position + 1, is_replaced || has_expired || lacks_lifetime);
                if has_expired {
                    status.lock().expired += 1;
                    expired.add(line);
                } else if lacks_lifetime {
                    status.lock().list(&record.key, "it has a lease, whose lifetime the file lacks; --without-leases imports it as a permanent key");
                }
            }
            if !is_skipped {
                importer.add(record)?;
            }
        }
        importer.finish()?;
        self.report(status, expired.notes("skipped, because the key has expired"));
        report(status, true, self.dry_run, &self.shared)
    }

    fn check(&self, limits: Option<&InspectResponse>, status: &Status) -> Result<Survey, Error> {
        let invalid =
            |why: String| Error::Io(format!("{}: {why}. Nothing was imported", self.file));
        let (mut survey, mut last_key, mut is_ascending) = (Survey::default(), Bytes::new(), true);
        let (mut collections, mut last_line, mut distant) = (Checker::default(), 0, None);
        for parsed in self.records(Some(status)).map_err(invalid)? {
            let (line, record) = parsed.map_err(invalid)?;
            let checked = check(&record, limits).and_then(|()| collections.add(&record, limits));
            checked.map_err(|why| invalid(format!("line {line}: {why}{}", naming(&record))))?;
            let ttl = ttl_of(&record);
            if ttl > Some(Duration::from_millis(MAX_TTL_MS.unsigned_abs())) {
                distant.get_or_insert(line);
            }
            survey.keys += u64::from(!record.is_continuation());
            survey.bytes += record.size_bytes();
            survey.needs_strong |= ttl != Some(Duration::ZERO)
                && record.part.as_ref().is_some_and(|it| !it.kind.merges());
            status.lock().compared = survey.keys;
            is_ascending &= last_key < record.key || record.is_continuation();
            (last_key, last_line) = (record.key, line);
        }
        collections.finish().map_err(|why| invalid(format!("line {last_line}: {why}")))?;
        self.report(status, distant.map(|line| format!("line {line} is the first that expires in more than 100 years; expires_at_ms counts milliseconds")));
        // An export is sorted, so it repeats no key.
        if !is_ascending {
            let lines;
            (survey.replaced, lines) =
                self.records(None).and_then(skipped::replaced).map_err(invalid)?;
            self.report(status, lines.notes("replaced by a later record of the same key"));
        }
        Ok(survey)
    }

    fn report(&self, status: &Status, notes: impl IntoIterator<Item = String>) {
        for note in notes {
            status.lock().note(&format!("{}: {note}", self.file));
        }
    }

    /// Reads the file from its start. With a `status`, it reports what it ignores.
    fn records<'f>(
        &'f self,
        status: Option<&'f Status>,
    ) -> Result<Box<dyn Iterator<Item = Parsed> + 'f>, String> {
        let note = move |note| {
            status.into_iter().zip([note]).for_each(|(status, note)| self.report(status, [note]))
        };
        records::read(self.input.reader()?, &self.file, self.format, note)
    }
}

/// Identifies a record in a message, because a line can hold many.
fn naming(record: &Record) -> String {
    match record.key.is_empty() {
        true => String::new(),
        false => format!(" (key {:.100})", text::cell(&record.key)),
    }
}

fn check(record: &Record, limits: Option<&InspectResponse>) -> Result<(), String> {
    if record.key.is_empty() {
        return Err("the key is empty".to_owned());
    }
    let sizes = limits.iter().flat_map(|limits| {
        [
            ("key", record.key.len(), limits.max_key_bytes),
            ("value", record.value.len(), limits.max_value_bytes),
        ]
    });
    for (what, bytes, limit) in sizes {
        if bytes as u64 > limit {
            return Err(format!("the {what} has {bytes} bytes, and limits.max_{what} is {limit}"));
        }
    }
    Ok(())
}
