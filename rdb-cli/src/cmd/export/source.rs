//! Reads the records of an export, a page at a time.
//!
//! A strong namespace is read with the `Export` call, whose one snapshot covers the elements of collections. A scan
//! serves the other cases, because it resumes in an eventual namespace.

use crate::exit::Error;
use crate::records::{Part, Record};
use crate::text;
use bytes::Bytes;
use rdb_client::{
    Client, ExportPages, KeyValue, PageOptions, ReadOptions, Receipt, ScanOptions, Scanner,
};
use rdb_proto::collections::{self, ExportResponse};
use rdb_proto::kv::{Mode, ValueType};
use rdb_types::Reason;
use rdb_types::collection::Kind;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const PAGE_ELEMENTS: u32 = 1000;
const MAX_STALENESS_MS: u64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Source {
    reader: Reader,
    /// The number of parts of the current collection so far.
    parts: u64,
    is_csv: bool,
    /// `None` if the user accepts stale data.
    has_caught_up: Option<bool>,
}

enum Reader {
    /// With the first page, until that is returned.
    Export(Box<ExportPages>, Option<ExportResponse>),
    Scan(Box<Scan>),
}

struct Scan {
    client: Client,
    namespace: String,
    read: ReadOptions,
    is_csv: bool,
    pages: Scanner,
    entries: VecDeque<KeyValue>,
    /// The cursor and the version of the first entry, if it is a collection that has been read in part.
    position: Option<(Bytes, u64)>,
    /// The rest of the first entry instead, if it is read from a snapshot.
    snapshot: Option<ExportPages>,
    /// The receipt with the highest staleness bound, among the pages after the first.
    stalest: Option<Receipt>,
}

/// Fails for a collection, which CSV cannot hold.
pub(super) fn require_string(entry: &KeyValue) -> Result<(), Error> {
    text::type_of(entry).map_or(Ok(()), |name| Err(not_for_csv(&entry.key, name)))
}

fn not_for_csv(key: &[u8], type_name: &str) -> Error {
    Error::Io(format!(
        "{} is a {type_name}, and CSV holds only strings: use --format jsonl, or a --prefix that leaves collections out",
        text::cell(key)
    ))
}

fn stalest(one: Option<Receipt>, other: Option<Receipt>) -> Option<Receipt> {
    one.into_iter().chain(other).max_by_key(|it| it.staleness_bound_ms)
}

/// Whether an eventual replica has not heard from all others for so long that one of them is probably down.
pub(crate) fn is_behind(receipt: &Receipt) -> bool {
    receipt.mode() == Mode::Eventual && receipt.staleness_bound_ms > MAX_STALENESS_MS
}

/// Waits until the replica of an eventual namespace has every write that any store had acknowledged by now. Returns false if a store
/// stays silent.
pub(crate) async fn catch_up(client: &Client, namespace: &str, key: &[u8]) -> bool {
    let began = Instant::now();
    loop {
        let asked_ms = began.elapsed().as_millis() as u64;
        let got = client.get(namespace, key.to_vec(), ReadOptions::stale()).await;
        let receipt = got.ok().and_then(|it| it.receipt).filter(|it| it.mode() == Mode::Eventual);
        match receipt.map_or(0, |it| it.staleness_bound_ms) {
            ms if ms <= asked_ms => return true,
            // Just after a switch, it may have yet to hear from the others.
            _ if asked_ms > MAX_STALENESS_MS => return false,
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

impl Source {
    /// Waits for the first page, and returns its receipt.
    pub(super) async fn open(
        client: Client,
        namespace: &str,
        options: ScanOptions,
        is_csv: bool,
    ) -> Result<(Source, Option<Receipt>), Error> {
        // A scan of a sharded namespace is not one point in time, and its export needs a quorum in every region.
        let key = [&options.prefix[..], b"\0"].concat();
        let probe = client.get(namespace, key.clone(), ReadOptions::stale());
        let shard =
            probe.await.ok().and_then(|it| it.receipt).filter(|it| it.shard_start.is_some());
        let is_stale = options.read.consistency == ReadOptions::stale().consistency;
        let has_caught_up =
            if is_stale { None } else { Some(catch_up(&client, namespace, &key).await) };
        if shard.map_or(!is_csv, |it| it.mode() != Mode::Eventual && !is_stale) {
            let mut pages =
                client.export(namespace, options.prefix.clone(), options.read.clone()).await?;
            let first = pages.next().await?.unwrap_or_default();
            let receipt = first.receipt.clone();
            if receipt.as_ref().is_none_or(|it| it.mode() != Mode::Eventual) {
                let reader = Reader::Export(Box::new(pages), Some(first));
                return Ok((Source { reader, parts: 0, is_csv, has_caught_up }, receipt));
            }
        }
        let read = options.read.clone();
        let mut pages = client.scanner(namespace, options).single_snapshot().with_collections();
        let first = pages.next().await.transpose()?.unwrap_or_default();
        let (namespace, entries) = (namespace.to_owned(), first.entries.into());
        let scan = Scan {
            client,
            namespace,
            read,
            is_csv,
            pages,
            entries,
            position: None,
            snapshot: None,
            stalest: None,
        };
        Ok((
            Source { reader: Reader::Scan(Box::new(scan)), parts: 0, is_csv, has_caught_up },
            first.receipt,
        ))
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        let parts = match &mut self.reader {
            Reader::Export(pages, first) => match first.take() {
                Some(first) => Some(first.parts),
                None => pages.next().await?.map(|page| page.parts),
            },
            Reader::Scan(scan) => scan.next().await?,
        };
        parts.map(|parts| parts.into_iter().map(|part| self.record(part)).collect()).transpose()
    }

    /// Returns the receipt whose staleness bound covers all pages, given the `first`, and what the export lacks.
    pub(super) fn finish(
        self,
        namespace: &str,
        first: Option<Receipt>,
    ) -> (Option<Receipt>, Option<String>) {
        let stalest = match self.reader {
            Reader::Export(..) => first,
            // Each shard has its own bound.
            Reader::Scan(scan) => stalest(first, scan.stalest),
        };
        let lacks =
            self.has_caught_up.is_some_and(|has| !has || stalest.as_ref().is_some_and(is_behind));
        let text = format!(
            "namespace {namespace} may have writes on a store that cannot be reached, and the export lacks those"
        );
        (stalest, lacks.then_some(text))
    }

    fn record(&mut self, part: collections::Part) -> Result<Record, Error> {
        match record_of(part, &mut self.parts)? {
            record if self.is_csv && record.part.is_some() => {
                Err(not_for_csv(&record.key, record.kind().as_str()))
            }
            record => Ok(record),
        }
    }
}

/// Converts the next part of an export. `parts` counts those of the current collection so far.
pub(crate) fn record_of(part: collections::Part, parts: &mut u64) -> Result<Record, Error> {
    let collections::Part { key, r#type, expires_at_ms, value, elements, more } = part;
    let Some(kind) =
        Kind::named(r#type.as_bytes()).filter(|_| elements.iter().all(|it| it.kind.is_some()))
    else {
        let key = text::cell(&key);
        return Err(Error::Io(format!("{key} has an unknown type: use a newer flaredb")));
    };
    let number = *parts + 1;
    *parts = if more { number } else { 0 };
    let part = kind.is_collection().then_some(Part { kind, number, more, elements });
    Ok(Record {
        key,
        value,
        expires_at_ms: expires_at_ms.unsigned_abs(),
        part,
        has_lease: false,
        has_lifetimes: false,
    })
}

impl Scan {
    /// Returns the next strings, or one page of a collection.
    async fn next(&mut self) -> Result<Option<Vec<collections::Part>>, Error> {
        if let Some(mut pages) = self.snapshot.take() {
            let page = pages.next().await?;
            return Ok(Some(self.parts_of_first(pages, page)));
        }
        if self.entries.is_empty() {
            let Some(page) = self.pages.next().await else {
                return Ok(None);
            };
            let page = page?;
            self.stalest = stalest(self.stalest.take(), page.receipt);
            self.entries = page.entries.into();
        }
        let is_string = |entry: &&KeyValue| entry.r#type == ValueType::String as i32;
        let strings = self.entries.iter().take_while(is_string).count();
        if let Some(entry) = self.entries.front().filter(|_| strings == 0) {
            if self.is_csv {
                require_string(entry)?;
            }
            let (key, is_first) = (entry.key.clone(), self.position.is_none());
            let part = self.read_page(key.clone()).await;
            let is_string_now =
                matches!(&part, Err(Error::Client(it)) if it.reason == Some(Reason::WrongType));
            // Pages fail if the collection changes between them. They serve only where there is no snapshot, as without a quorum.
            if is_first
                && (self.position.is_some() || is_string_now)
                && let Ok(mut pages) =
                    self.client.export(&self.namespace, key, self.read.clone()).await
                && let Ok(page) = pages.next().await
            {
                self.position = None;
                return Ok(Some(self.parts_of_first(pages, page)));
            }
            return Ok(Some(Vec::from_iter(part?)));
        }
        let strings = self.entries.drain(..strings).map(|entry| collections::Part {
            key: entry.key,
            r#type: Kind::String.as_str().to_owned(),
            expires_at_ms: entry.expires_at_ms,
            value: entry.value,
            ..Default::default()
        });
        Ok(Some(strings.collect()))
    }

    /// Takes the parts of the first entry from a page of the keys that start with it.
    fn parts_of_first(
        &mut self,
        rest: ExportPages,
        page: Option<ExportResponse>,
    ) -> Vec<collections::Part> {
        let (has_ended, mut parts) = (page.is_none(), page.unwrap_or_default().parts);
        let others = parts.extract_if(.., |it| it.key != self.entries[0].key).count();
        match has_ended || others > 0 || parts.last().is_some_and(|it| !it.more) {
            true => drop(self.entries.pop_front()),
            false => self.snapshot = Some(rest),
        }
        parts
    }

    /// Returns `None` if the collection has been deleted since the scan listed it.
    async fn read_page(&mut self, key: Bytes) -> Result<Option<collections::Part>, Error> {
        let (cursor, version) = self.position.take().unzip();
        let cursor = cursor.unwrap_or_default();
        let options = PageOptions::default()
            .with_cursor(cursor)
            .with_limit(PAGE_ELEMENTS)
            .with_read(self.read.clone());
        let page = self.client.read_collection(&self.namespace, key.clone(), options).await?;
        if version.is_some_and(|version| version != page.version) {
            let key = text::cell(&key);
            return Err(Error::Io(format!("{key} changed while it was exported, so start again")));
        }
        let more = !page.next_cursor.is_empty();
        match more {
            true => self.position = Some((page.next_cursor, page.version)),
            false => drop(self.entries.pop_front()),
        }
        Ok(page.found.then(|| collections::Part {
            key,
            r#type: page.r#type,
            expires_at_ms: page.expires_at_ms,
            value: Bytes::new(),
            elements: page.elements,
            more,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_is_as_stale_as_its_stalest_shard() {
        let receipt =
            |staleness_bound_ms| Some(Receipt { staleness_bound_ms, ..Receipt::default() });
        assert_eq!(
            [receipt(900), None, receipt(5)].into_iter().fold(receipt(0), stalest),
            receipt(900)
        );
    }
}
