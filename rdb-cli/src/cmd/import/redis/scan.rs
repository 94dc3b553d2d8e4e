//! Walks the source's keys, and turns them into batches of records.
//!
//! Each page of `SCAN` takes one pipeline for the types, one for the lengths of the strings, and one for each
//! megabyte of values. Knowing the lengths first also bounds the replies that the source has to buffer.
//!
//! Invariant: every key that `SCAN` returns ends in one whole record, a last part, or [`Event::Omitted`].

use super::connection::Connection;
use super::list::Digest;
use super::pages::Pages;
use super::reply::{Failure, Reply, changed, unexpected};
use super::spool::Spool;
use super::target::Target;
use crate::cmd::import::collections::{self, footprint, request_capacity};
use crate::cmd::import::write::now_ms;
use crate::records::{Part, Record};
use bytes::Bytes;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::Kind as Contents;
use rdb_types::collection::Kind;
use rdb_types::namespace::MAX_TTL_MS;
use tokio::sync::mpsc::Sender;

/// The keys that are asked for at a time.
const SCAN_KEYS: usize = 1000;
/// The collections whose first pages share a pipeline.
const PIPELINED_COLLECTIONS: usize = 32;
/// A batch has at most this many records, or about this many bytes.
const BATCH_RECORDS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// A collection takes a call of its own, so it counts as this many records.
const COLLECTION_WEIGHT: usize = 8;
/// A list that shifts during this many reads is not copied.
const LIST_ATTEMPTS: usize = 3;

/// What the reader passes to the writer, in order.
pub(super) enum Event {
    /// Whole keys that take one request each, so they can be written in any order.
    Batch(Vec<Record>),
    /// A part of a larger collection that has been read whole. No other key is written until the last.
    Part(Record),
    /// A key that is not copied, with the reason. Without one, it has expired or was deleted.
    Omitted(Bytes, Option<String>),
    /// The last event of a complete scan.
    Done,
    Failed(String),
}

pub(super) struct Scan {
    connection: Connection,
    target: Target,
    has_field_expiry: bool,
    events: Sender<Event>,
    batch: Batch,
}

#[derive(Default)]
struct Batch {
    records: Vec<Record>,
    weight: usize,
    bytes: usize,
}

impl Scan {
    /// Reads the whole database, or until the receiver of `events` is dropped. Blocks while `events` is full.
    pub(super) fn run(
        mut connection: Connection,
        target: Target,
        has_field_expiry: bool,
        events: Sender<Event>,
    ) {
        // The names and ids in replies have to pass, however low the limits are.
        let limits = &target.limits;
        connection.max_string_bytes = limits.max_value_bytes.max(limits.max_key_bytes).max(1024);
        let batch = Batch::default();
        let mut scan = Scan { connection, target, has_field_expiry, events, batch };
        let _ = scan.events.clone().blocking_send(match scan.all_keys() {
            Ok(()) => Event::Done,
            Err(failure) => Event::Failed(failure.into_message()),
        });
    }

    fn all_keys(&mut self) -> Result<(), Failure> {
        let (mut cursor, count) = (Bytes::from("0"), SCAN_KEYS.to_string());
        loop {
            let page = self.connection.call(&[b"SCAN", &cursor, b"COUNT", count.as_bytes()])?;
            let [next, names] = page.tuple()?;
            let mut keys = Vec::new();
            for name in names.array()? {
                let (key, length) = match name {
                    Reply::Oversized(head, length) => (head, length),
                    name => name.bytes().map(|key| (key.clone(), key.len() as u64))?,
                };
                match self.target.check_key(&key, length) {
                    Ok(()) => keys.push(key),
                    Err(why) => self.omit(key, Failure::Key(why))?,
                }
            }
            keys.chunks(2 * SCAN_KEYS).try_for_each(|keys| self.keys(keys))?;
            cursor = next.bytes()?;
            if cursor == "0" {
                return self.flush();
            }
        }
    }

    fn keys(&mut self, keys: &[Bytes]) -> Result<(), Failure> {
        keys.iter().for_each(|key| self.connection.queue(&[b"TYPE", key]));
        let (mut strings, mut others) = (Vec::new(), Vec::new());
        for (key, name) in keys.iter().cloned().zip(self.connection.pipeline()?) {
            match name.bytes().and_then(|name| self.target.kind_of(&name)) {
                Ok(Kind::String) => strings.push(key),
                Ok(kind) => others.push(Pages::new(key, kind)),
                Err(failure) => self.omit(key, failure)?,
            }
        }
        self.strings(strings)?;
        while !others.is_empty() {
            self.collections(others.split_off(others.len().saturating_sub(PIPELINED_COLLECTIONS)))?;
        }
        Ok(())
    }

    fn strings(&mut self, keys: Vec<Bytes>) -> Result<(), Failure> {
        keys.iter().for_each(|key| self.connection.queue(&[b"STRLEN", key]));
        let (mut group, mut bytes) = (Vec::new(), 0);
        for (key, length) in keys.into_iter().zip(self.connection.pipeline()?) {
            match length.integer().and_then(|it| self.target.check_value(it.unsigned_abs())) {
                Ok(length) => {
                    group.push(key);
                    bytes += length;
                }
                Err(failure) => self.omit(key, failure)?,
            }
            if bytes >= BATCH_BYTES as u64 {
                self.values(std::mem::take(&mut group))?;
                bytes = 0;
            }
        }
        self.values(group)
    }

    fn values(&mut self, keys: Vec<Bytes>) -> Result<(), Failure> {
        for key in &keys {
            self.connection.queue(&[b"GET", key]);
            self.connection.queue(&[b"PTTL", key]);
        }
        let (replies, now_ms) = (Reply::Array(self.connection.pipeline()?), now_ms());
        for (key, (mut value, ttl)) in keys.into_iter().zip(replies.pairs()?) {
            let read = || {
                if value == Reply::OverBudget {
                    value = self.connection.call(&[b"GET", &key])?;
                }
                let (value, expires_at_ms) = (value.bytes()?, expiry(ttl, now_ms)?);
                self.target.check_value(value.len() as u64)?;
                Ok(Record { key: key.clone(), value, expires_at_ms, part: None })
            };
            match read() {
                Ok(record) => self.add(record.value.len(), record)?,
                Err(failure) => self.omit(key, failure)?,
            }
        }
        Ok(())
    }

    fn collections(&mut self, group: Vec<Pages>) -> Result<(), Failure> {
        for pages in &group {
            pages.queue(&mut self.connection);
            self.connection.queue(&[b"PTTL", &pages.key]);
        }
        let (replies, now_ms) = (Reply::Array(self.connection.pipeline()?), now_ms());
        for (pages, (first, ttl)) in group.into_iter().zip(replies.pairs()?) {
            let key = pages.key.clone();
            let read = expiry(ttl, now_ms).and_then(|at| self.collection(pages, first, at));
            read.or_else(|failure| self.omit(key, failure))?;
        }
        Ok(())
    }

    /// Reads a collection, given the reply for its first page. Starts over if it is a list that shifts meanwhile.
    fn collection(
        &mut self,
        mut pages: Pages,
        mut first: Reply,
        expires_at_ms: u64,
    ) -> Result<(), Failure> {
        let mut attempts = 1;
        while let Some(shifted) = self.attempt(&mut pages, first, expires_at_ms)? {
            if attempts == LIST_ATTEMPTS {
                return Err(changed());
            }
            attempts += 1;
            first = pages.restart(&mut self.connection, shifted.single_page())?;
        }
        Ok(())
    }

    /// Sends a collection in records that fit one request. For a list that has shifted, returns what was read instead.
    fn attempt(
        &mut self,
        pages: &mut Pages,
        first: Reply,
        expires_at_ms: u64,
    ) -> Result<Option<Digest>, Failure> {
        let (key, kind) = (pages.key.clone(), pages.kind);
        let record = |number, more, elements| Record {
            key: key.clone(),
            expires_at_ms,
            part: Some(Part { kind, number, more, elements }),
            value: Bytes::new(),
        };
        let capacity = request_capacity(&key, self.target.limits.max_request_bytes);
        let (mut elements, mut bytes, mut spool) = (Vec::new(), 0, Spool::new());
        let mut first = Some(first);
        let (mut page_count, mut digest) = (0, Digest::default());
        while let Some(mut page) = pages.next(&mut self.connection, first.take())? {
            page_count += 1;
            if kind == Kind::Hash && self.has_field_expiry && !page.is_empty() {
                page = self.with_deadlines(&key, page)?;
            }
            for element in page {
                self.check(&key, &element)?;
                digest.add(&element);
                let size = footprint(&element);
                if bytes > 0 && bytes + size > capacity {
                    spool.push(std::mem::take(&mut elements));
                    bytes = 0;
                }
                bytes += size;
                elements.push(element);
            }
        }
        if elements.is_empty() {
            return Err(Failure::Gone);
        }
        if page_count > 1 {
            // The pages of a key that vanishes just end.
            match self.connection.call(&[b"TYPE", &key])?.text()?.as_str() {
                "none" => return Err(Failure::Gone),
                name if name != kind.as_str() => return Err(changed()),
                _ => {}
            }
            if kind == Kind::List && !digest.is_current(&mut self.connection, &key)? {
                return Ok(Some(digest));
            }
        }
        let last = record(spool.parts() + 1, false, elements);
        if spool.parts() == 0 {
            self.add(bytes, last)?;
        } else {
            // The source may close an idle connection. If it fails anyway, this collection is completed first.
            let mut source = Ok(());
            spool.replay(|number, elements| {
                if source.is_ok() {
                    source = self.connection.call(&[b"TYPE", &key]).map(drop);
                }
                self.send(Event::Part(record(number, true, elements)))
            })?;
            self.send(Event::Part(last))?;
            source?;
        }
        Ok(None)
    }

    fn check(&self, key: &[u8], element: &Element) -> Result<(), Failure> {
        let limit = collections::MAX_ENTRY_FIELDS;
        let checked = match &element.kind {
            Some(Contents::Entry(it)) if it.fields.len() > limit => {
                Err(format!("it has more than {limit} fields"))
            }
            _ => collections::check_size(key, element, &self.target.limits),
        };
        checked.map_err(|why| Failure::Key(format!("an element is too large: {why}")))
    }

    /// Gives fields their deadlines, and drops those that are gone.
    fn with_deadlines(&mut self, key: &[u8], page: Vec<Element>) -> Result<Vec<Element>, Failure> {
        let count = page.len().to_string();
        let mut command: Vec<&[u8]> = vec![b"HPTTL", key, b"FIELDS", count.as_bytes()];
        command.extend(page.iter().filter_map(|element| match &element.kind {
            Some(Contents::Field(field)) => Some(&field.name[..]),
            _ => None,
        }));
        let (ttls, now_ms) = (self.connection.call(&command)?.array()?, now_ms());
        let mut kept = Vec::new();
        for (mut element, ttl) in page.into_iter().zip(ttls) {
            match (&mut element.kind, expiry(ttl, now_ms)) {
                (_, Err(Failure::Gone)) => continue,
                (Some(Contents::Field(field)), at_ms) => field.expires_at_ms = at_ms?,
                _ => {}
            }
            kept.push(element);
        }
        Ok(kept)
    }

    fn add(&mut self, bytes: usize, record: Record) -> Result<(), Failure> {
        self.batch.weight += if record.part.is_some() { COLLECTION_WEIGHT } else { 1 };
        self.batch.bytes += record.key.len() + bytes;
        self.batch.records.push(record);
        match self.batch.weight >= BATCH_RECORDS || self.batch.bytes >= BATCH_BYTES {
            true => self.flush(),
            false => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let batch = std::mem::take(&mut self.batch);
        self.send(Event::Batch(batch.records))
    }

    /// Reports a key as omitted, unless the failure is fatal.
    fn omit(&self, key: Bytes, failure: Failure) -> Result<(), Failure> {
        match failure {
            Failure::Key(why) => self.send(Event::Omitted(key, Some(why))),
            Failure::Gone => self.send(Event::Omitted(key, None)),
            Failure::Fatal(_) => Err(failure),
        }
    }

    fn send(&self, event: Event) -> Result<(), Failure> {
        self.events.blocking_send(event).map_err(|_| Failure::Fatal("stopped".to_owned()))
    }
}

/// Converts the reply of `PTTL` to a time on this machine's clock, so the source's clock does not matter.
fn expiry(ttl: Reply, now_ms: u64) -> Result<u64, Failure> {
    match ttl.integer()? {
        -1 => Ok(0),
        -2 | 0 => Err(Failure::Gone),
        ms @ 1..=MAX_TTL_MS => Ok(now_ms + ms.unsigned_abs()),
        1.. => Err(Failure::Key("it expires in more than 100 years".to_owned())),
        _ => Err(unexpected()),
    }
}
