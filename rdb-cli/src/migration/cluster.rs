//! The namespaces of a FlareDB cluster, as one side of a migration.

use super::changes::Changes;
use super::limits::Limits;
use super::progress::Status;
use super::side::{Emit, Event, Pair, Side, database_of};
use super::wait;
use super::writer::{Write, Writer};
use crate::args::Shared;
use crate::cmd::export::source::record_of;
use crate::cmd::import::write::{now_ms, within_rate};
use crate::exit::Error;
use crate::records::{Part, Record};
use bytes::Bytes;
use futures::{StreamExt, stream};
use rdb_client::{Client, ClientError, PageOptions, ReadOptions, ScanOptions, WatchOptions};
use rdb_proto::kv::Mode;
use rdb_proto::kv::watch_response::event::Type;
use rdb_redis::reply::Failure;
use rdb_types::collection::Kind;
use rdb_types::{Reason, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinHandle;

const CONCURRENT_READS: usize = 64;
const PAGE_ELEMENTS: u32 = 1000;
/// The usual time within which a watch reports a write. The comparison finds those that take longer.
const WATCH_DELAY: Duration = Duration::from_millis(50);
/// An eventual replica that has not heard from all others for this long is no source for a comparison.
const MAX_STALENESS_MS: u64 = 5000;

pub(crate) struct Cluster {
    client: Client,
    shared: Shared,
    writer: Writer,
    dry_run: bool,
    read: ReadOptions,
    /// By database.
    watches: BTreeMap<u32, JoinHandle<()>>,
}

/// Treats a missing namespace as an empty one.
fn or_empty<T: Default>(result: Result<T, ClientError>) -> Result<T, ClientError> {
    result.or_else(|error| {
        (error.reason == Some(Reason::NamespaceNotFound)).then(T::default).ok_or(error)
    })
}

/// The numbers of the namespaces that Redis clients see as databases, with their numbers of keys.
pub(crate) async fn numbered(client: &Client) -> Result<BTreeMap<u32, u64>, ClientError> {
    let may_have_keys = client
        .list_namespaces()
        .await?
        .into_iter()
        .filter(|it| it.keys > 0 || it.regions == 0 || it.missing_regions > 0);
    Ok(may_have_keys.filter_map(|it| Some((database_of(&it.name)?, it.keys))).collect())
}

/// The code of a namespace's libraries. Release 0.3.0 has none.
pub(crate) async fn libraries(client: &Client, namespace: &str) -> Result<Vec<Bytes>, ClientError> {
    or_empty(client.libraries(namespace).await)
        .or_else(|error| (error.code == tonic::Code::Unimplemented).then(Vec::new).ok_or(error))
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
        let writer = Writer::new((!dry_run).then(|| client.clone()), status);
        let read = if is_stale { ReadOptions::stale() } else { ReadOptions::default() };
        Ok(Cluster {
            client,
            shared: shared.clone(),
            writer,
            dry_run,
            read,
            watches: BTreeMap::new(),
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

    /// Fails if the namespace is missing.
    pub(super) fn require(&self, namespace: &str) -> Result<(), Error> {
        Ok(wait(self.shared.client()?.describe_namespace(namespace)).map(drop)?)
    }

    /// Fails if the namespace is eventual, and a store that cannot be reached may have more writes.
    pub(super) fn check_current(&self, pair: &Pair) -> Result<(), Error> {
        if self.read.consistency == ReadOptions::stale().consistency {
            return Ok(());
        }
        let mut pages = self
            .client
            .scanner(&pair.namespace, ScanOptions { keys_only: true, ..ScanOptions::default() });
        while let Some(receipt) = or_empty(wait(pages.next()).transpose())?
            .and_then(|it| it.receipt)
            .filter(|it| it.mode() == Mode::Eventual)
        {
            if receipt.staleness_bound_ms > MAX_STALENESS_MS {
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
        let pages = wait(self.client.export(
            &pair.namespace,
            only.cloned().unwrap_or_default(),
            self.read.clone(),
        ));
        let (mut pages, mut parts) = (or_empty(pages.map(Some))?, 0);
        'pages: while let Some(pages) = &mut pages
            && let Some(page) = wait(pages.next())?
        {
            for part in page.parts {
                if only.is_some_and(|key| *key != part.key) {
                    break 'pages;
                }
                emit(Event::Record(record_of(part, &mut parts)?))?;
                if only.is_some() && parts == 0 {
                    return Ok(());
                }
            }
        }
        only.map_or(Ok(()), |key| emit(Event::Gone(key.clone())))
    }

    /// Returns `None` if the key takes more than one page, or keeps changing its type.
    async fn read_small(
        &self,
        Pair { namespace, limits, .. }: &Pair,
        key: Bytes,
    ) -> Result<Option<Event>, ClientError> {
        if limits.check_key(&key).is_err() {
            return Ok(Some(Event::Gone(key)));
        }
        let (found, expires_at_ms, value, part) =
            match or_empty(self.client.get(namespace, key.clone(), self.read.clone()).await) {
                Err(error) if error.is_wrong_type() => {
                    let options = PageOptions {
                        limit: PAGE_ELEMENTS,
                        read: self.read.clone(),
                        ..PageOptions::default()
                    };
                    let page =
                        match self.client.read_collection(namespace, key.clone(), options).await {
                            Err(error) if error.is_wrong_type() => return Ok(None),
                            page => page?,
                        };
                    let Some(kind) =
                        Kind::named(page.r#type.as_bytes()).filter(|_| page.next_cursor.is_empty())
                    else {
                        return Ok(None);
                    };
                    (
                        true,
                        page.expires_at_ms,
                        Bytes::new(),
                        Some(Part { kind, number: 1, more: false, elements: page.elements }),
                    )
                }
                got => got.map(|it| (it.found, it.expires_at_ms, it.value, None))?,
            };
        Ok(Some(if found {
            Event::Record(Record { key, value, expires_at_ms: expires_at_ms.unsigned_abs(), part })
        } else {
            Event::Gone(key)
        }))
    }
}

impl Side for Cluster {
    fn refresh(&mut self) -> Result<bool, Error> {
        self.writer.abandon();
        Ok(self.watches.extract_if(.., |_, task| task.is_finished()).count() > 0)
    }

    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error> {
        Ok(wait(numbered(&self.client))?)
    }

    fn count(&mut self, pair: &Pair) -> Option<u64> {
        Some(wait(self.client.describe_namespace(&pair.namespace)).ok()?.keys)
    }

    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes)) -> Result<(), Error> {
        let mut pages = self
            .client
            .scanner(&pair.namespace, ScanOptions { keys_only: true, ..ScanOptions::default() });
        while let Some(page) = or_empty(wait(pages.next()).transpose())? {
            page.entries.into_iter().for_each(|it| visit(it.key));
        }
        Ok(())
    }

    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error> {
        self.export(pair, None, emit)
    }

    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        for keys in keys.chunks(CONCURRENT_READS) {
            let reads =
                keys.iter().map(|key| within_rate(true, || self.read_small(pair, key.clone())));
            for (key, event) in keys.iter().zip(wait(futures::future::try_join_all(reads))?) {
                match event {
                    Some(event) => emit(event)?,
                    None => self.export(pair, Some(key), emit)?,
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        self.writer.add(pair, Write::Record(record))
    }

    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error> {
        // A key that the namespace cannot hold has not been copied.
        pair.limits.check_key(&key).map_or(Ok(()), |()| self.writer.add(pair, Write::Delete(key)))
    }

    fn flush(&mut self, pair: &Pair) -> Result<(), Error> {
        self.writer.flush(pair)
    }

    fn libraries(&mut self, pair: &Pair) -> Result<Vec<Bytes>, Error> {
        Ok(wait(libraries(&self.client, &pair.namespace))?)
    }

    fn load_libraries(&mut self, pair: &Pair, sources: &[Bytes]) -> Result<(), Error> {
        let (known, mut all) = (
            if self.dry_run || sources.is_empty() { Vec::new() } else { self.libraries(pair)? },
            BTreeMap::new(),
        );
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
            all.insert(library.name.clone(), library);
        }
        if self.dry_run || sources.iter().all(|it| known.contains(it)) {
            return Ok(());
        }
        if or_empty(wait(self.client.describe_namespace(&pair.namespace)).map(Some))?.is_none() {
            wait(self.client.create_namespace(&pair.namespace, None, None))?;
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
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) = watch.next().await {
                for event in message.events {
                    let (is_expiry, entry) =
                        (event.r#type() == Type::Expire, event.kv.unwrap_or_default());
                    changes.mark(
                        Some(database),
                        &entry.key,
                        if is_expiry { now_ms() } else { Timestamp(entry.version).unix_ms() },
                    );
                }
            }
        });
        self.watches.insert(database, task);
        Ok(())
    }

    fn catch_up(&mut self) -> Result<(), Error> {
        if !self.watches.is_empty() {
            std::thread::sleep(WATCH_DELAY);
        }
        Ok(())
    }
}
