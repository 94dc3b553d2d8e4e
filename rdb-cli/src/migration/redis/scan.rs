//! Reads keys from one server, and turns them into records.
//!
//! A group of keys takes one pipeline for the types, one for the lengths of the strings, and one for each
//! megabyte of values. Knowing the lengths first also bounds the replies that the server has to buffer.
//!
//! Invariant: every key ends in one whole record, a last part, [`Event::Gone`] or [`Event::Omitted`].

use super::connection::{Connection, INDIVISIBLE_BYTES};
use super::list::Digest;
use super::pages::Pages;
use super::reply::{Failure, Reply, changed, unexpected};
use super::server::Node;
use crate::cmd::import::collections::request_capacity;
use crate::exit::Error;
use crate::migration::limits::Limits;
use crate::migration::side::{Emit, Event, Pair};
use crate::migration::spool::Spool;
use crate::records::Record;
use crate::records::now_ms;
use bytes::Bytes;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::Kind as Contents;
use rdb_types::collection::Kind;

/// The most keys of one [`Scan::run`]. `SCAN` is asked for half as many.
pub(super) const KEYS_PER_READ: usize = 2000;
/// The collections whose first pages share a pipeline.
const PIPELINED_COLLECTIONS: usize = 32;
const BATCH_BYTES: usize = 1 << 20;
/// A list that shifts during this many reads is not copied.
const LIST_ATTEMPTS: usize = 3;

/// A page of keys, and the cursor of the next.
pub(super) fn page(
    connection: &mut Connection,
    database: u32,
    cursor: &[u8],
) -> Result<(Vec<Bytes>, Option<Bytes>), Failure> {
    connection.select(database)?;
    connection.max_string_bytes = INDIVISIBLE_BYTES;
    let [next, names] = connection
        .call(&[b"SCAN", cursor, b"COUNT", (KEYS_PER_READ / 2).to_string().as_bytes()])?
        .tuple()?;
    Ok((
        names.array()?.into_iter().map(Reply::bytes).collect::<Result<_, _>>()?,
        Some(next.bytes()?).filter(|it| it != "0"),
    ))
}

pub(super) struct Scan<'a> {
    connection: &'a mut Connection,
    limits: &'a Limits,
    has_field_expiry: bool,
    emit: Emit<'a>,
    stopped: Option<Error>,
}

impl Scan<'_> {
    /// The inner error is not the server's.
    pub(super) fn run(
        node: &mut Node,
        pair: &Pair,
        keys: &[Bytes],
        emit: Emit,
    ) -> Result<Result<(), Error>, Failure> {
        let (has_field_expiry, connection, limits) =
            (node.may_have_deadlines(pair.database)?, &mut node.connection, &pair.limits);
        connection.select(pair.database)?;
        // The names and ids in replies have to pass, however low the limits are.
        connection.max_string_bytes =
            limits.cluster.max_value_bytes.max(limits.cluster.max_key_bytes).max(1024);
        let mut scan = Scan { connection, limits, has_field_expiry, emit, stopped: None };
        let read = scan.keys(keys);
        scan.stopped.map_or(read.map(Ok), |error| Ok(Err(error)))
    }

    fn keys(&mut self, keys: &[Bytes]) -> Result<(), Failure> {
        keys.iter().for_each(|key| self.connection.queue(&[b"TYPE", key]));
        let (mut strings, mut others) = (Vec::new(), Vec::new());
        for (key, name) in keys.iter().cloned().zip(self.connection.pipeline()?) {
            let kind_of = |name: Bytes| match name == "none" {
                true => Err(Failure::Gone),
                false => self
                    .limits
                    .check_key(&key)
                    .and_then(|()| self.limits.kind_of(&name))
                    .map_err(Failure::Key),
            };
            match name.bytes().and_then(kind_of) {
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
            match length
                .integer()
                .and_then(|it| self.limits.check_value(it.unsigned_abs()).map_err(Failure::Key))
            {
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
                self.limits.check_value(value.len() as u64).map_err(Failure::Key)?;
                Ok(Record { key: key.clone(), value, expires_at_ms, ..Record::default() })
            };
            match read() {
                Ok(record) => self.send(Ok(Event::Record(record)))?,
                Err(failure) => self.omit(key, failure)?,
            }
        }
        Ok(())
    }

    fn collections(&mut self, group: Vec<Pages>) -> Result<(), Failure> {
        for pages in &group {
            pages.queue(self.connection);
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
            first = pages.restart(self.connection, shifted.single_page())?;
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
        let capacity = request_capacity(&key, self.limits.cluster.max_request_bytes);
        let mut spool = Spool::new();
        let mut first = Some(first);
        let (mut page_count, mut digest) = (0, Digest::default());
        while let Some(mut page) = pages.next(self.connection, first.take())? {
            page_count += 1;
            if kind == Kind::Hash && self.has_field_expiry && !page.is_empty() {
                page = self.with_deadlines(&key, page)?;
            }
            for element in page {
                self.limits.check_element(&key, &element).map_err(Failure::Key)?;
                digest.add(&element);
                spool.push(element, capacity);
            }
        }
        if spool.is_empty() {
            return Err(Failure::Gone);
        }
        if page_count > 1 {
            // The pages of a key that vanishes just end.
            match self.connection.call(&[b"TYPE", &key])?.text()?.as_str() {
                "none" => return Err(Failure::Gone),
                name if name != kind.as_str() => return Err(changed()),
                _ => {}
            }
            if kind == Kind::List && !digest.is_current(self.connection, &key)? {
                return Ok(Some(digest));
            }
        }
        // The server may close an idle connection. If it fails anyway, this collection is completed first.
        let mut source = Ok(());
        for record in spool.records(key.clone(), kind, expires_at_ms) {
            if source.is_ok() && record.as_ref().is_ok_and(Record::has_more) {
                source = self.connection.call(&[b"TYPE", &key]).map(drop);
            }
            self.send(record.map(Event::Record))?;
        }
        source.map(|()| None)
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

    /// Reports a key as omitted or gone, unless the failure is fatal.
    fn omit(&mut self, key: Bytes, failure: Failure) -> Result<(), Failure> {
        match failure {
            Failure::Key(why) => self.send(Ok(Event::Omitted(key, why))),
            Failure::Gone => self.send(Ok(Event::Gone(key))),
            Failure::Fatal(_) => Err(failure),
        }
    }

    fn send(&mut self, event: Result<Event, Error>) -> Result<(), Failure> {
        self.stopped = event.and_then(&mut *self.emit).err();
        self.stopped.as_ref().map_or(Ok(()), |error| Err(Failure::Fatal(error.to_string())))
    }
}

/// Converts the reply of `PTTL` to a time on this machine's clock, so the source's clock does not matter.
fn expiry(ttl: Reply, now_ms: u64) -> Result<u64, Failure> {
    match ttl.integer()? {
        -1 => Ok(0),
        -2 | 0 => Err(Failure::Gone),
        ms @ 1.. => Ok(ms.saturating_add_unsigned(now_ms).unsigned_abs()),
        _ => Err(unexpected()),
    }
}
