//! The namespaces of a FlareDB cluster, as one side of a migration.

use super::changes::Changes;
use super::limits::Limits;
use super::loads::{self, Load};
use super::numbering::Numbering;
use super::progress::Status;
use super::side::{Continuity, Emit, Event, Eviction, Pair, Side};
use super::wait;
use super::writer::{Seen, Write, Writer};
use crate::args::Shared;
use crate::cmd::export::source::catch_up;
use crate::cmd::export::source::{is_behind, record_of};
use crate::cmd::import::write::{is_loaded, within_rate};
use crate::exit::Error;
use crate::records::now_ms;
use crate::records::{Part, Record};
use bytes::Bytes;
use futures::{StreamExt, stream};
use rdb_client::{
    Client, ClientError, NamespaceOptions, PageOptions, ReadOptions, ScanOptions, WatchOptions,
};
use rdb_proto::backup::Begin;
use rdb_proto::collections::element::Kind as Contents;
use rdb_proto::kv::watch_response::event::Type;
use rdb_proto::kv::{Mode, Receipt};
use rdb_proto::migrations::{Migration, RecordMigrationRequest, migration::State};
use rdb_redis::reply::Failure;
use rdb_redis_server::elements::UNFINISHED_AT_MS;
use rdb_types::collection::Kind;
use rdb_types::{Reason, Timestamp};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// A group of reads starts at this size, and grows while it finds only short strings.
const CONCURRENT_READS: usize = 64;
const MAX_CONCURRENT_READS: usize = 256;
const SHORT_BYTES: usize = 4 << 10;
/// A cache evicts in the background, down to this percentage of its quota.
const CACHE_PERCENT: u64 = 95;
const EVICTION_WAIT: Duration = Duration::from_secs(2);
const PAGE_ELEMENTS: u32 = 1000;
/// The usual time within which a watch reports a write. The comparison finds those that take longer.
const WATCH_DELAY: Duration = Duration::from_millis(50);

pub(crate) struct Cluster {
    client: Client,
    shared: Shared,
    writer: Writer,
    dry_run: bool,
    read: ReadOptions,
    numbering: Numbering,
    /// Whether it is the source of all databases.
    exports_all: bool,
    /// Whether each database was eventual at its last read.
    eventual: BTreeMap<u32, bool>,
    status: Status,
    /// The load in progress, and its target.
    load: Option<(Load, String)>,
    /// By database.
    watches: BTreeMap<u32, JoinHandle<()>>,
}

/// Treats a missing namespace as an empty one.
fn or_empty<T: Default>(result: Result<T, ClientError>) -> Result<T, ClientError> {
    result.or_else(|error| {
        (error.reason == Some(Reason::NamespaceNotFound)).then(T::default).ok_or(error)
    })
}

/// Moves the deadlines of a record to another clock.
fn shift(mut record: Record, by_ms: i64) -> Record {
    let elements = record.part.iter_mut().flat_map(|it| &mut it.elements);
    let fields = elements.filter_map(|it| match &mut it.kind {
        Some(Contents::Field(field)) => Some(&mut field.expires_at_ms),
        _ => None,
    });
    for at_ms in fields.chain([&mut record.expires_at_ms]).filter(|it| **it > 0) {
        *at_ms = at_ms.saturating_add_signed(by_ms).max(1);
    }
    Record { has_lifetimes: by_ms != 0, ..record }
}

/// Whether a namespace has functions, which the rules of the Redis user keep it from reading.
pub(crate) fn hides_functions(error: &ClientError) -> bool {
    error.denied_commands().next().is_some()
}

/// The code of a namespace's libraries.
pub(crate) async fn libraries(client: &Client, namespace: &str) -> Result<Vec<Bytes>, ClientError> {
    or_empty(client.libraries(namespace).await)
}

impl Cluster {
    pub(crate) fn new(
        shared: &Shared,
        status: Status,
        dry_run: bool,
        is_stale: bool,
    ) -> Result<Cluster, Error> {
        // A dry run needs no cluster, so it does not wait for one.
        let client = if dry_run { shared.bulk_client()? } else { shared.waiting_client()? };
        let writer = Writer::new((!dry_run).then(|| client.clone()), status.clone());
        let read = if is_stale { ReadOptions::stale() } else { ReadOptions::default() };
        Ok(Cluster {
            client,
            shared: shared.clone(),
            writer,
            dry_run,
            read,
            status,
            load: None,
            watches: BTreeMap::new(),
            numbering: Numbering::default(),
            exports_all: false,
            eventual: BTreeMap::new(),
        })
    }

    /// Returns a pair, and warnings about copying this many keys to its namespace.
    pub(crate) fn pair(
        &self,
        database: u32,
        namespace: String,
        keys: Option<u64>,
    ) -> Result<(Pair, Vec<String>), Error> {
        // A cluster that is down from the start is reported at once.
        let (limits, notes) =
            wait(Limits::inspect(&self.shared.bulk_client()?, &namespace, keys, self.dry_run))?;
        Ok((Pair { database, namespace, limits }, notes))
    }

    pub(super) fn with(self, numbering: Numbering, exports_all: bool) -> Cluster {
        Cluster { numbering, exports_all, ..self }
    }

    /// The follower after which the application may have moved to a namespace, if the cluster can tell.
    pub(crate) fn cutover_to(&self, Pair { namespace, .. }: &Pair) -> Option<Migration> {
        let migration = Some(Migration { namespace: namespace.clone(), ..Migration::default() });
        let earlier = wait(self.client.record_migration(RecordMigrationRequest {
            migration,
            is_new: false,
            is_query: true,
        }))
        .ok()?
        .earlier;
        earlier.into_iter().find(|it| match it.state() {
            State::CutOver | State::TakenOver => !it.is_export,
            _ => it.is_export,
        })
    }

    /// Fails if the namespace is eventual, and a store that cannot be reached may have more writes.
    fn check_current(&self, pair: &Pair) -> Result<(), Error> {
        if self.read.consistency == ReadOptions::stale().consistency {
            return Ok(());
        }
        let mut pages =
            self.client.scanner(&pair.namespace, ScanOptions::default().with_keys_only(true));
        while let Some(receipt) = or_empty(wait(pages.next()).transpose())?
            .and_then(|it| it.receipt)
            .filter(|it| it.mode() == Mode::Eventual)
        {
            if is_behind(&receipt) {
                let name = &pair.namespace;
                return Err(Error::Io(format!(
                    "namespace {name} may have writes on a store that cannot be reached; --stale accepts that"
                )));
            }
        }
        Ok(())
    }

    /// Reads all keys from one snapshot, or only one.
    fn export(&self, pair: &Pair, only: Option<&Bytes>, emit: Emit) -> Result<(), Error> {
        let prefix = only.cloned().unwrap_or_default();
        let open = || self.client.export(&pair.namespace, prefix.clone(), self.read.clone());
        let pages = wait(within_rate(true, open));
        let (mut pages, mut parts) = (or_empty(pages.map(Some))?, 0);
        'pages: while let Some(pages) = &mut pages
            && let Some(page) = wait(pages.next())?
        {
            for part in page.parts {
                if only.is_some_and(|key| *key != part.key) {
                    break 'pages;
                }
                emit(Event::Record(shift(
                    record_of(part, &mut parts)?,
                    -self.numbering.clock_offset_ms,
                )))?;
                if only.is_some() && parts == 0 {
                    return Ok(());
                }
            }
        }
        only.map_or(Ok(()), |key| emit(Event::Gone(key.clone())))
    }

    /// Returns no event if the key takes more than one page, or keeps changing its type.
    async fn read_small(
        &self,
        Pair { namespace, limits, .. }: &Pair,
        key: Bytes,
    ) -> Result<(Option<Event>, Seen), ClientError> {
        let at = Instant::now();
        let seen = |version, receipt: &Option<Receipt>| {
            let is_eventual = receipt.as_ref().is_some_and(|it| it.mode() == Mode::Eventual);
            Seen { version, at, is_eventual, needs_load: is_eventual && version > 0 }
        };
        let event = |expires_at_ms: i64, value, part| {
            let record = Record {
                key: key.clone(),
                value,
                expires_at_ms: expires_at_ms.unsigned_abs(),
                part,
                has_lease: false,
                has_lifetimes: false,
            };
            Event::Record(shift(record, -self.numbering.clock_offset_ms))
        };
        if limits.check_key(&key).is_err() {
            return Ok((Some(Event::Gone(key)), seen(0, &None)));
        }
        // Each request waits for the rate by itself. Together they might never get it.
        let get = || self.client.get(namespace, key.clone(), self.read.clone());
        match or_empty(within_rate(true, get).await) {
            Err(error) if error.reason == Some(Reason::WrongType) => {}
            Err(error) => return Err(error),
            Ok(got) => {
                let found = got.found.then(|| event(got.expires_at_ms, got.value, None));
                return Ok((found.or(Some(Event::Gone(key))), seen(got.version, &got.receipt)));
            }
        }
        let options = PageOptions::default().with_limit(PAGE_ELEMENTS).with_read(self.read.clone());
        let read = || self.client.read_collection(namespace, key.clone(), options.clone());
        let page = match within_rate(true, read).await {
            Err(error) if error.reason == Some(Reason::WrongType) => Default::default(),
            page => page?,
        };
        let kind = Kind::named(page.r#type.as_bytes()).filter(|_| page.next_cursor.is_empty());
        let part = kind.map(|kind| Part { kind, number: 1, more: false, elements: page.elements });
        Ok((
            part.map(|it| event(page.expires_at_ms, Bytes::new(), Some(it))),
            seen(page.version, &page.receipt),
        ))
    }

    fn read_keys(
        &mut self,
        pair: &Pair,
        mut keys: &[Bytes],
        watches: bool,
        emit: Emit,
    ) -> Result<(), Error> {
        let mut count = CONCURRENT_READS;
        while let Some(group @ [_, ..]) = keys.split_off(..count.min(keys.len())) {
            let reads = group.iter().map(|key| self.read_small(pair, key.clone()));
            count = MAX_CONCURRENT_READS;
            for (key, (event, seen)) in
                group.iter().zip(wait(futures::future::try_join_all(reads))?)
            {
                self.eventual.insert(pair.database, seen.is_eventual);
                self.writer.watched.extend(watches.then(|| (key.clone(), seen)));
                match &event {
                    Some(Event::Gone(_)) => {}
                    Some(Event::Record(it))
                        if it.part.is_none() && it.value.len() <= SHORT_BYTES => {}
                    _ => count = CONCURRENT_READS,
                }
                match event {
                    Some(event) => emit(event)?,
                    None => self.export(pair, Some(key), emit)?,
                }
            }
        }
        Ok(())
    }
}

impl Side for Cluster {
    fn refresh(&mut self) -> Result<Continuity, Error> {
        self.writer.abandon();
        let ended = self.watches.extract_if(.., |_, task| task.is_finished()).count();
        Ok(if ended > 0 { Continuity::Reconnected } else { Continuity::Unbroken })
    }

    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error> {
        Ok(wait(self.numbering.in_use(&self.client, &self.read))?)
    }

    fn count(&mut self, _: u32, namespace: &str) -> Result<Option<u64>, Error> {
        Ok(wait(self.client.describe_namespace(namespace)).ok().map(|it| it.keys))
    }

    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes, u64)) -> Result<(), Error> {
        let mut pages =
            self.client.scanner(&pair.namespace, ScanOptions::default().with_keys_only(true));
        while let Some(page) = or_empty(wait(pages.next()).transpose())? {
            for entry in page.entries {
                let written_ms = Timestamp(entry.version).unix_ms();
                visit(entry.key, self.numbering.to_wall_time.unsigned(written_ms));
            }
        }
        Ok(())
    }

    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error> {
        self.export(pair, None, emit)
    }

    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        self.read_keys(pair, keys, false, emit)
    }

    fn watch(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        self.read_keys(pair, keys, true, emit)
    }

    fn is_eventual(&self, pair: &Pair) -> bool {
        self.eventual.get(&pair.database) == Some(&true)
    }

    fn watch_missing(&mut self, pair: &Pair, keys: &[Bytes]) -> bool {
        // Nobody else writes to a hidden namespace.
        if self.load.is_some() {
            return true;
        }
        let seen = Seen { version: 0, is_eventual: false, needs_load: false, at: Instant::now() };
        let can_check = self.eventual.get(&pair.database) == Some(&false);
        self.writer.watched.extend(keys.iter().filter(|_| can_check).map(|it| (it.clone(), seen)));
        can_check
    }

    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        if let Some((load, target)) = &mut self.load
            && self.writer.watched.is_empty()
        {
            if pair.limits.is_eventual && record.part.as_ref().is_some_and(|it| !it.kind.merges()) {
                return Err(Error::Io(format!(
                    "a list or a stream needs a strong namespace, and {target} is eventual"
                )));
            }
            self.status.lock().copied += u64::from(!record.has_more());
            let record = shift(
                record.with_default_ttl(pair.limits.default_ttl_ms),
                self.numbering.clock_offset_ms,
            );
            let mut parts = loads::parts_of(record, pair.limits.cluster.max_request_bytes);
            return Ok(parts.try_for_each(|part| wait(load.add(part)))?);
        }
        let needs_load = self.writer.watched.get(&record.key).is_some_and(|it| it.needs_load);
        let offset_ms =
            if needs_load || is_loaded(&record) { self.numbering.clock_offset_ms } else { 0 };
        self.writer.add(pair, Write::Record(shift(record, offset_ms)))
    }

    fn create(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        self.writer.add(pair, Write::New(shift(record, self.numbering.clock_offset_ms)))
    }

    fn is_unfinished(&mut self, pair: &Pair, key: &Bytes) -> Result<bool, Error> {
        let first = || PageOptions::default().with_limit(1);
        match wait(within_rate(true, || {
            self.client.read_collection(&pair.namespace, key.clone(), first())
        })) {
            Err(error) if error.reason == Some(Reason::WrongType) => Ok(false),
            page => Ok(page?.expires_at_ms == UNFINISHED_AT_MS),
        }
    }

    fn await_replicas(&mut self, pair: &Pair, key: Option<&[u8]>) -> Result<(), Error> {
        let name = &pair.namespace;
        if !pair.limits.is_eventual || self.read.consistency == ReadOptions::stale().consistency {
            return Ok(());
        }
        // A token for a prefix may not scan everything.
        if wait(catch_up(&self.client, name, key.unwrap_or(b"\0")))
            && (key.is_some() || !matches!(self.check_current(pair), Err(Error::Io(_))))
        {
            return Ok(());
        }
        Err(Error::Io(format!(
            "a store that cannot be reached may have later writes of the eventual namespace {name}, which this would replace. Start it, or give those up with `flaredb ns set-mode {name} strong --accept-missing STORE`"
        )))
    }

    fn begin_load(&mut self, pair: &Pair, replacing: Option<u64>) -> Result<Option<Pair>, Error> {
        let (name, max_bytes) = (&pair.namespace, pair.limits.cluster.max_request_bytes);
        // A write in place meets a quota key by key, and a cache makes room for it.
        if replacing.is_none() && pair.limits.quota.size_limits() != [u64::MAX; 2] {
            return Ok(None);
        }
        let begin = Begin {
            replace: replacing.is_some(),
            bytes: replacing.unwrap_or(0),
            has_lifetimes: self.numbering.clock_offset_ms != 0,
            ..Begin::default()
        };
        let load = match loads::begin(&self.client, name, begin, max_bytes, &self.status) {
            // It has data, the token is for less than all namespaces, or a replica is missing.
            Err(error)
                if replacing.is_none()
                    && (error.is_denied()
                        || matches!(
                            error.reason,
                            Some(Reason::AlreadyExists | Reason::Refused)
                        )) =>
            {
                return Ok(None);
            }
            load => load?,
        };
        // The namespace may be new, with the settings that the stores declare.
        let (limits, _) = wait(Limits::inspect(&self.client, name, None, false))?;
        let namespace = load.hidden_name().to_owned();
        self.load = Some((load, name.clone()));
        Ok(Some(Pair { database: pair.database, namespace, limits }))
    }

    fn end_load(&mut self, is_complete: bool) -> Result<(), Error> {
        self.eventual.clear();
        // The next load of the target deletes an incomplete one, and so does the end of the command.
        match self.load.take().filter(|_| is_complete) {
            Some((mut load, target)) => loads::publish(&mut load, &target, &self.status),
            None => Ok(()),
        }
    }

    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error> {
        // A key that the namespace cannot hold has not been copied.
        pair.limits.check_key(&key).map_or(Ok(()), |()| self.writer.add(pair, Write::Delete(key)))
    }

    fn flush(&mut self, pair: &Pair) -> Result<bool, Error> {
        if let Some((load, _)) = &mut self.load {
            wait(load.flush())?;
        }
        self.writer.flush(pair)
    }

    fn eviction(&mut self, pair: &Pair) -> Result<Eviction, Error> {
        let began = Instant::now();
        loop {
            let found = or_empty(wait(self.client.describe_namespace(&pair.namespace)))?;
            let Some(quota) = found.quota.filter(|it| it.evicts()) else {
                return Ok(Eviction::Never);
            };
            let [keys, bytes] =
                quota.size_limits().map(|it| it.saturating_mul(CACHE_PERCENT).div_ceil(100));
            if found.keys < keys / 2 && found.bytes < bytes / 2 {
                return Ok(Eviction::Unlikely);
            }
            if (found.keys <= keys && found.bytes <= bytes) || began.elapsed() > EVICTION_WAIT {
                return Ok(Eviction::Possible);
            }
            std::thread::sleep(WATCH_DELAY);
        }
    }

    fn libraries(&mut self, pair: &Pair) -> Result<Vec<Bytes>, Error> {
        let own = wait(libraries(&self.client, &pair.namespace))?;
        if !self.exports_all {
            return Ok(own);
        }
        let (empty, spare) = wait(self.numbering.spare_libraries(&self.client, &self.read, drop))?;
        Ok(own.into_iter().filter(|_| !empty.contains(&pair.namespace)).chain(spare).collect())
    }

    fn load_libraries(
        &mut self,
        pair: &Pair,
        sources: &[Bytes],
        outdated: &[String],
    ) -> Result<(), Error> {
        if sources.is_empty() && outdated.is_empty() {
            return Ok(());
        }
        let (known, mut all) =
            (if self.dry_run { Vec::new() } else { self.libraries(pair)? }, BTreeMap::new());
        for source in known.iter().chain(sources) {
            let library = rdb_redis_server::library_of(source).map_err(|failure| match failure {
                Failure::Command(text) => text,
                Failure::Abort(abort) => abort.to_string(),
            });
            let library = library.map_err(|why| {
                Error::Usage(format!(
                    "a library of functions does not load: {}",
                    why.escape_debug()
                ))
            })?;
            if sources.contains(source) || !outdated.contains(&library.name) {
                all.insert(library.name.clone(), library);
            }
        }
        if self.dry_run || (outdated.is_empty() && sources.iter().all(|it| known.contains(it))) {
            return Ok(());
        }
        if or_empty(wait(self.client.describe_namespace(&pair.namespace)).map(Some))?.is_none() {
            wait(self.client.create_namespace(&pair.namespace, NamespaceOptions::default()))?;
        }
        Ok(wait(self.client.restore_libraries(&pair.namespace, all.into_values().collect()))
            .map(drop)?)
    }

    fn follow(&mut self, pair: &Pair, changes: &Changes) -> Result<(), Error> {
        if self.watches.contains_key(&pair.database) {
            return Ok(());
        }
        // It has its own connection, which an export that waits for the target cannot block.
        let mut watch =
            self.shared.waiting_client()?.watch(&pair.namespace, WatchOptions::default());
        let Some(first) = or_empty(wait(watch.next()).transpose())? else { return Ok(()) };
        // The namespace may have been missing at the last attempt.
        changes.lose();
        let (mut watch, changes, database) =
            (stream::iter([Ok(first)]).chain(watch), changes.clone(), pair.database);
        let offset_ms = self.numbering.clock_offset_ms - self.numbering.to_wall_time.0;
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) = watch.next().await {
                for event in message.events {
                    let (is_expiry, entry) =
                        (event.r#type() == Type::Expire, event.kv.unwrap_or_default());
                    changes.mark(
                        Some(database),
                        &entry.key,
                        if is_expiry {
                            now_ms()
                        } else {
                            Timestamp(entry.version).unix_ms().saturating_sub_signed(offset_ms)
                        },
                    );
                }
            }
            // A large flush ends a watch, and so does deleting the namespace.
            changes.wipe();
        });
        self.watches.insert(database, task);
        Ok(())
    }

    fn catch_up(&mut self) {
        std::thread::sleep(WATCH_DELAY);
    }

    fn await_writes(&mut self, pairs: &[Pair]) -> Result<(), Error> {
        pairs.iter().try_for_each(|it| self.check_current(it))
    }
}
