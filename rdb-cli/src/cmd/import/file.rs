//! Imports the records of a file.
//!
//! The whole file is checked before the first write. If a key appears twice, the later record wins.
//!
//! Invariant: every line that is not blank is imported, or named on stderr.

use super::collections::{self, Checker};
use super::skipped::{self, Lines};
use super::write::{ttl_of, write};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::location::{Input, Location};
use crate::migration::cluster::Cluster;
use crate::migration::evicted::Written;
use crate::migration::{keys, supervise};
use crate::output::{Item, Output};
use crate::records::{self, FileFormat, Parsed, Record};
use crate::text;
use bytes::Bytes;
use rdb_client::{Client, ClientError};
use rdb_proto::backup::InspectResponse;
use rdb_types::namespace::MAX_TTL_MS;
use serde_json::json;
use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_128;

/// A batch of concurrent puts has at most this many records, or about this many bytes.
const BATCH_RECORDS: usize = 512;
const BATCH_BYTES: usize = 4 << 20;
/// A record of a collection takes a call of its own, so it counts as this many.
const COLLECTION_WEIGHT: usize = 8;

pub(super) struct FileImport {
    pub(super) file: Location,
    pub(super) format: Option<FileFormat>,
    pub(super) dry_run: bool,
}

#[derive(Default)]
struct Counts {
    records: u64,
    expired: u64,
    expired_lines: Lines,
    /// The last line with an expired record, by the hash of its key.
    expired_on: HashMap<u128, u64>,
    /// Whether the last key was skipped.
    is_skipping: bool,
    /// Whether there is a list or a stream.
    needs_strong: bool,
    written: Written,
}

impl Counts {
    /// Counts a record. Returns `false` if it has expired, or a later record of its key has.
    fn add(&mut self, line: u64, record: &Record) -> bool {
        if record.is_continuation() {
            if self.is_skipping {
                self.expired_lines.add(line);
            }
            return !self.is_skipping;
        }
        let key = xxh3_128(&record.key);
        if ttl_of(record) == Some(Duration::ZERO) {
            let last = self.expired_on.entry(key).or_default();
            *last = line.max(*last);
        }
        let alive = self.expired_on.get(&key).is_none_or(|last| *last < line);
        self.records += u64::from(alive);
        self.is_skipping = !alive;
        self.needs_strong |= alive && record.part.as_ref().is_some_and(|it| !it.kind.merges());
        if !alive {
            self.expired += 1;
            self.expired_lines.add(line);
        }
        alive
    }
}

impl FileImport {
    pub(super) async fn run(self, file: &Input, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.bulk_client()?;
        // A dry run needs no cluster.
        let limits = client.inspect_restore(Vec::new()).await.ok();
        let mut counts = self.check(file, limits.as_ref())?;
        if counts.needs_strong && (limits.is_some() || !self.dry_run) {
            collections::check_strong(&client, &shared.namespace).await?;
        }
        let target = match limits {
            Some(_) => client.describe_namespace(&shared.namespace).await.unwrap_or_default(),
            None => Default::default(),
        };
        if self.dry_run && target.keys > 0 {
            exit::note(&format!(
                "flaredb: namespace {} already has {}; those that the file has are overwritten, and the others stay",
                target.name,
                keys(target.keys)
            ));
        }
        if target.policies.as_ref().is_some_and(|it| it.ttl_ms > 0) {
            let name = &target.name;
            exit::note(&format!(
                "flaredb: keys without an expiry get the default TTL of namespace {name}"
            ));
        }
        let mut code = ExitCode::SUCCESS;
        if !self.dry_run {
            // A cluster that was down from the start is reported at once.
            let client = if limits.is_some() { shared.waiting_client()? } else { client };
            // The session orders two writes of one key, even in an eventual namespace.
            let (client, namespace) = (client.session(), &shared.namespace);
            let max_bytes = limits.as_ref().map_or(u64::MAX, |it| it.max_request_bytes);
            let is_cache = target.quota.is_some_and(|it| it.evicts());
            let fresh = Counts {
                expired_on: counts.expired_on,
                written: Written::new(is_cache),
                ..Counts::default()
            };
            counts = self.write(file, fresh, &client, namespace, max_bytes).await?;
            if is_cache {
                code = list_evicted(std::mem::take(&mut counts.written), shared.clone()).await?;
            }
        } else if limits.is_none() {
            exit::note("flaredb: no store reported its size limits, so they were not checked");
        }
        self.report(counts.expired_lines.notes("skipped, because the key has expired"));
        if counts.records + counts.expired == 0 {
            self.report(["the file has no records".to_owned()]);
        }
        let header: &[&str] =
            if self.dry_run { &["WOULD IMPORT", "EXPIRED"] } else { &["IMPORTED", "EXPIRED"] };
        let (records, expired) = (counts.records.to_string(), counts.expired.to_string());
        let mut out = Output::one(shared.output, header);
        out.add(Item {
            json: json!({ "records": records, "expired": expired, "dry_run": self.dry_run }),
            raw: records.clone().into_bytes(),
            row: vec![records, expired],
        })?;
        out.end()?;
        Ok(code)
    }

    fn check(&self, file: &Input, limits: Option<&InspectResponse>) -> Result<Counts, Error> {
        let invalid =
            |why: String| Error::Io(format!("{}: {why}. Nothing was imported", self.file));
        let mut counts = Counts::default();
        let (mut last_key, mut is_ascending) = (Bytes::new(), true);
        let (mut collections, mut last_line) = (Checker::default(), 0);
        let mut distant = None;
        for parsed in self.records(file, true).map_err(invalid)? {
            let (line, record) = parsed.map_err(invalid)?;
            let checked = check(&record, limits).and_then(|()| collections.add(&record, limits));
            checked.map_err(|why| invalid(format!("line {line}: {why}{}", naming(&record))))?;
            counts.add(line, &record);
            if ttl_of(&record) > Some(Duration::from_millis(MAX_TTL_MS.unsigned_abs())) {
                distant.get_or_insert(line);
            }
            is_ascending &= last_key < record.key || record.is_continuation();
            (last_key, last_line) = (record.key, line);
        }
        collections.finish().map_err(|why| invalid(format!("line {last_line}: {why}")))?;
        self.report(distant.map(|line| format!("line {line} is the first that expires in more than 100 years; expires_at_ms counts milliseconds")));
        // Exports are sorted, so one of any size imports without the memory for this search.
        if !is_ascending {
            let lines = self.records(file, false).and_then(skipped::overwritten);
            self.report(
                lines.map_err(invalid)?.notes("replaced by a later record of the same key"),
            );
        }
        Ok(counts)
    }

    fn report(&self, notes: impl IntoIterator<Item = String>) {
        for note in notes {
            exit::note(&format!("flaredb: {}: {note}", self.file));
        }
    }

    async fn write(
        &self,
        file: &Input,
        mut counts: Counts,
        client: &Client,
        namespace: &str,
        max_request_bytes: u64,
    ) -> Result<Counts, Error> {
        let changed =
            |why: String| Error::Io(format!("{} changed during the import: {why}", self.file));
        let mut records = self.records(file, false).map_err(changed)?.peekable();
        while records.peek().is_some() {
            let (mut batch, mut weight, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0, 0);
            while weight < BATCH_RECORDS
                && bytes < BATCH_BYTES
                && let Some((line, record)) = records.next().transpose().map_err(changed)?
            {
                if counts.add(line, &record) {
                    counts.written.add_record(&record);
                    let elements = record.part.iter().flat_map(|part| &part.elements);
                    bytes += elements.map(collections::footprint).sum::<usize>();
                    bytes += record.key.len() + record.value.len();
                    weight += if record.part.is_some() { COLLECTION_WEIGHT } else { 1 };
                    let of_key = batch.entry(record.key.clone()).or_default();
                    if !record.is_continuation() {
                        of_key.clear();
                    }
                    of_key.push((line, record));
                }
            }
            let puts = batch.into_values().map(async |records| {
                for (line, record) in records {
                    let written = write(client, namespace, record, max_request_bytes, None).await;
                    written.map_err(|error| (line, error))?;
                }
                Ok::<_, (u64, ClientError)>(())
            });
            if let Err((line, error)) = futures::future::try_join_all(puts).await {
                exit::note(&format!(
                    "flaredb: {}: line {line} failed; other records may have been imported. Run the command again once the cause is fixed",
                    self.file
                ));
                return Err(error.into());
            }
        }
        Ok(counts)
    }

    /// Reads the file from its start.
    fn records<'f>(
        &'f self,
        file: &'f Input,
        report_ignored: bool,
    ) -> Result<Box<dyn Iterator<Item = Parsed> + 'f>, String> {
        let note = move |note| self.report(report_ignored.then_some(note));
        records::read(file.reader()?, &self.file, self.format, note)
    }
}

async fn list_evicted(written: Written, shared: Shared) -> Result<ExitCode, Error> {
    supervise(false, None, move |status| {
        let mut cluster = Cluster::new(&shared, status.clone(), false, false)?;
        let (pair, _) = cluster.pair(0, shared.namespace, None)?;
        written.check(&mut cluster, &pair, status)?;
        Ok(status.lock().exit_code())
    })
    .await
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
