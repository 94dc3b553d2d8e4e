//! A Redis or Valkey deployment, as one side of a migration.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`address`], [`topology`], [`server`] | the URL, the servers behind it, and one of them |
//! | [`connection`], [`reply`] | the protocol, within a memory budget |
//! | [`scan`], [`pages`], [`list`], [`stream`] | read keys |
//! | [`commands`] | writes them |
//! | [`tracking`] | reports their changes |

mod address;
mod commands;
mod connection;
mod list;
mod pages;
mod reply;
mod scan;
mod server;
mod stream;
mod topology;
mod tracking;

pub(crate) use address::Address;
pub(crate) use commands::check_encoding;

use super::changes::Changes;
use super::lease::ServerIds;
use super::progress::Status;
use super::settings::Settings;
use super::side::{Continuity, Emit, Event, Eviction, Pair, Side};
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use connection::INDIVISIBLE_BYTES;
use rdb_proto::migrations::Migration;
use reply::Failure;
use scan::{KEYS_PER_READ, Scan};
use server::{Info, Node};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use topology::Topology;
use tracking::Tracker;
use xxhash_rust::xxh3::xxh3_64;

/// A node's writes are sent once they have this size.
const PIPELINE_BYTES: usize = 256 << 10;

/// What the server is to the command. It is displayed as in the command's flags.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Role {
    Source,
    Target,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Role::Source { "source" } else { "target" })
    }
}

/// How to reach a server.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) address: Address,
    pub(crate) role: Role,
    pub(crate) ca: Option<PathBuf>,
    /// With its key.
    pub(crate) certificate: Option<(PathBuf, PathBuf)>,
    pub(crate) sentinel_primary: Option<String>,
    /// Whether to use only this node of a cluster.
    pub(crate) cluster_node: bool,
    /// Whether the source may lack writes.
    pub(crate) stale: bool,
    /// Limits each wait for the server.
    pub(crate) timeout: Duration,
}

impl Access {
    fn at(&self, address: Address) -> Access {
        Access { address, ..self.clone() }
    }

    fn error(&self, failure: Failure) -> Error {
        Error::Io(format!("{}: {}", self.address, failure.into_message()))
    }
}

pub(super) struct Redis {
    topology: Topology,
    /// Whether the connections must be replaced.
    is_broken: bool,
    /// One for each node, or none.
    trackers: Vec<Tracker>,
    status: Status,
    /// The keys whose last write is queued.
    queued_keys: u64,
    /// Whether a watched key has changed. Later writes are then dropped.
    has_raced: bool,
    /// Whether the server has allowed `WATCH`, and tracking, so far.
    can_watch: bool,
    can_track: bool,
    /// The identity of the topology, and its flushes, when it was last known to be current.
    last_seen: (String, u64),
    evicted_before: u64,
    /// Whether it has keys that no write may displace.
    is_shared_cache: bool,
    server_ids: ServerIds,
    stream: Vec<rdb_redis::elements::Element>,
}

impl Redis {
    pub(super) fn connect(
        access: Access,
        server_ids: ServerIds,
        status: Status,
    ) -> Result<Redis, Error> {
        let verb = if access.role == Role::Source { "imported" } else { "exported" };
        let topology = Topology::discover(&access)
            .map_err(|it| Error::Io(format!("{}. Nothing was {verb}", access.error(it))))?;
        if topology.nodes[0].info.get("master_link_status") == Some("down") {
            status.lock().note("this replica has lost its primary, so its data may be old");
        }
        let mut redis = Redis {
            topology,
            is_broken: false,
            trackers: Vec::new(),
            status,
            queued_keys: 0,
            has_raced: false,
            can_watch: true,
            can_track: true,
            last_seen: Default::default(),
            evicted_before: 0,
            is_shared_cache: false,
            server_ids,
            stream: Vec::new(),
        };
        redis.evicted_before = redis.total("evicted_keys");
        redis.take_note();
        Ok(redis)
    }

    /// Makes writing stop at the first eviction, if the server has keys now.
    pub(super) fn protect_from_eviction(&mut self) {
        self.is_shared_cache = self
            .topology
            .nodes
            .iter()
            .any(|it| it.info.eviction().is_some() && it.info.databases().next().is_some());
    }

    fn has_evicted(&mut self) -> Result<bool, Error> {
        let evicted: u64 = self
            .on_all(|it| Info::of(&mut it.connection, "stats"))?
            .iter()
            .filter_map(|it| it.number("evicted_keys"))
            .sum();
        Ok(evicted > 0 && evicted != self.evicted_before)
    }

    /// See [`Migration::address_id`].
    pub(super) fn address_id(&self) -> u64 {
        let peer = self.topology.nodes[0].connection.socket.peer_addr();
        peer.map_or(0, |it| {
            xxh3_64(
                format!("{:?} {}", Some(it.ip()).filter(|it| !it.is_loopback()), it.port())
                    .as_bytes(),
            )
        })
    }

    fn access(&self) -> &Access {
        &self.topology.nodes[0].access
    }

    /// The sum of a number of `INFO` over the nodes.
    fn total(&self, name: &str) -> u64 {
        self.topology.nodes.iter().filter_map(|it| it.info.number(name)).sum()
    }

    /// Remembers the current servers, and returns whether they may have lost data since the last call.
    fn take_note(&mut self) -> bool {
        let names =
            self.topology.nodes.iter().flat_map(Node::names).take(Migration::MAX_SERVER_IDS);
        *self.server_ids.lock() = names.map(|it| xxh3_64(it.as_bytes())).collect();
        // A flush of the target is another client's write.
        let sources = self.topology.nodes.iter().filter(|it| it.access.role == Role::Source);
        let now = (self.topology.identity(), sources.map(|it| it.info.flushes()).sum());
        std::mem::replace(&mut self.last_seen, now) != self.last_seen
    }

    pub(super) fn settings(&mut self, reads_config: bool) -> Result<Settings, Error> {
        const EVENTS: &str = "notify-keyspace-events";
        let get = |node: &mut Node| node.connection.call(&[b"CONFIG", b"GET", EVENTS.as_bytes()]);
        let reply = reads_config.then(|| self.on(0, get)).transpose()?;
        // They become part of a command line.
        let letters = |text: &Bytes| {
            text.iter()
                .map(|it| char::from(*it))
                .filter(|it| it.is_ascii_alphabetic() || *it == '$')
                .collect()
        };
        let eviction = self.topology.nodes[0]
            .info
            .eviction()
            .map(|it| (it.to_owned(), self.total("maxmemory")));
        Ok(Settings { eviction, events: reply.and_then(|it| it.field(EVENTS).map(letters)) })
    }

    fn on<T>(
        &mut self,
        node: usize,
        work: impl FnOnce(&mut Node) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let node = &mut self.topology.nodes[node];
        // A late reply could be taken for that of another command.
        let result =
            if self.is_broken { server::fatal("the connection is broken") } else { work(node) };
        result.map_err(|failure| node.access.error(failure)).inspect_err(|_| self.is_broken = true)
    }

    fn on_all<T>(
        &mut self,
        mut work: impl FnMut(&mut Node) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Error> {
        (0..self.topology.nodes.len()).map(|node| self.on(node, &mut work)).collect()
    }

    fn by_node(&self, keys: &[Bytes]) -> Vec<Vec<Bytes>> {
        let mut by_node = vec![Vec::new(); self.topology.nodes.len()];
        keys.iter().for_each(|key| by_node[self.topology.node_of(key)].push(key.clone()));
        by_node
    }

    /// Visits each page of `SCAN` with its node.
    fn pages(
        &mut self,
        pair: &Pair,
        mut visit: impl FnMut(&mut Redis, usize, Vec<Bytes>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for node in 0..self.topology.nodes.len() {
            let before = self.on(node, |it| it.census(pair.database))?;
            let mut cursor = Some(Bytes::from("0"));
            while let Some(from) = cursor {
                let keys;
                (keys, cursor) =
                    self.on(node, |it| scan::page(&mut it.connection, pair.database, &from))?;
                visit(self, node, keys)?;
            }
            self.on(node, |it| match it.census(pair.database)?.has_lost(&before) {
                true => server::fatal("the database was flushed or swapped while it was read"),
                false => Ok(()),
            })?;
        }
        // Keys may have moved to a node that had been scanned.
        if self.topology.nodes.len() > 1 && self.topology.is_current() != Ok(true) {
            self.on(0, |_| {
                server::fatal::<()>("the slots of the Redis Cluster have moved meanwhile")
            })?;
        }
        Ok(())
    }

    fn read_from(
        &mut self,
        node: usize,
        pair: &Pair,
        keys: &[Bytes],
        emit: Emit,
    ) -> Result<(), Error> {
        let is_followed = !self.trackers.is_empty() && self.access().role == Role::Source;
        for keys in keys.chunks(KEYS_PER_READ) {
            self.on(node, |node| {
                if is_followed {
                    node.note_offset()?;
                }
                let mut has_emitted = false;
                let read = Scan::run(node, pair, keys, &mut |event| {
                    has_emitted = true;
                    emit(event)
                });
                // What it has passed on may be copied, even if the server never responds again.
                node.read_through.take_if(|_| has_emitted);
                match read? {
                    Ok(()) if is_followed => node.note_offset().map(Ok),
                    result => Ok(result),
                }
            })??;
        }
        Ok(())
    }

    fn queue(
        &mut self,
        pair: &Pair,
        key: &[u8],
        add: impl FnOnce(&mut Node, &mut Vec<rdb_redis::elements::Element>),
    ) -> Result<(), Error> {
        let at = self.topology.node_of(key);
        self.on(at, |node| node.connection.select(pair.database))?;
        add(&mut self.topology.nodes[at], &mut self.stream);
        let connection = &self.topology.nodes[at].connection;
        if !connection.is_watching && connection.queued_bytes() >= PIPELINE_BYTES {
            self.commit(None)
        } else {
            Ok(())
        }
    }

    fn commit(&mut self, unfinished: Option<&[u8]>) -> Result<(), Error> {
        self.has_raced |= self.on_all(|node| node.connection.commit(unfinished))?.contains(&false);
        self.status.lock().copied += std::mem::take(&mut self.queued_keys);
        if self.is_shared_cache && self.has_evicted()? {
            return Err(Error::Stopped("stopped: the target is full, and has begun to evict keys, which may be its earlier ones. Raise its maxmemory, or accept that with --yes".to_owned()));
        }
        Ok(())
    }
}

impl Side for Redis {
    fn refresh(&mut self) -> Result<Continuity, Error> {
        // The source has failed in the middle of a round, which is repeated.
        self.topology.nodes.iter_mut().for_each(|it| it.connection.discard());
        (self.queued_keys, self.has_raced) = (0, false);
        if self.on_all(|it| it.connection.unwatch()).is_ok()
            && !self.trackers.iter().any(Tracker::has_failed)
            && self.topology.is_current() == Ok(true)
        {
            // `CONFIG RESETSTAT` lowers the count.
            let flushes = self.last_seen.1;
            self.take_note();
            return Ok(if self.last_seen.1 > flushes {
                Continuity::Flushed
            } else {
                Continuity::Unbroken
            });
        }
        (self.is_broken, self.trackers) = (true, Vec::new());
        let new = self.topology.rediscover().map_err(|it| self.access().error(it))?;
        let old = std::mem::replace(&mut self.topology, new);
        self.is_broken = false;
        let addresses =
            Vec::from_iter(self.topology.nodes.iter().map(|it| it.access.address.to_string()));
        self.status.lock().note(&format!("connected again, to {}", addresses.join(", ")));
        let is_continued =
            self.topology.nodes.iter().all(|new| old.nodes.iter().any(|old| new.continues(old)));
        let has_restarted = |new: &Node| {
            let is_other = |old: &Node| {
                old.access.address == new.access.address
                    && old.info.get("run_id") != new.info.get("run_id")
            };
            !new.is_replica && old.nodes.iter().any(is_other)
        };
        let (has_restarted, (identity, flushes)) =
            (self.topology.nodes.iter().any(has_restarted), self.last_seen.clone());
        Ok(match self.take_note() {
            _ if has_restarted => Continuity::Restarted,
            _ if self.last_seen.0 == identity && self.last_seen.1 > flushes => Continuity::Flushed,
            true if is_continued => Continuity::FailedOver,
            true => Continuity::Replaced,
            // A replica keeps its identity when it takes another primary's data.
            false if !is_continued && self.topology.nodes[0].is_replica => Continuity::Replaced,
            false => Continuity::Reconnected,
        })
    }

    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error> {
        let mut all = BTreeMap::new();
        for info in self.on_all(|it| Info::of(&mut it.connection, "keyspace"))? {
            if info.is_empty() {
                return Err(Error::Usage("listing the databases needs INFO: allow it, or end the URL with one, such as /0".to_owned()));
            }
            info.databases().for_each(|(number, keys)| *all.entry(number).or_default() += keys);
        }
        Ok(all)
    }

    fn has_database(&mut self, database: u32) -> Result<bool, Error> {
        self.on(0, |Node { connection, .. }| match connection.select(database) {
            Ok(()) => Ok(true),
            // This tells a rejection from a broken connection.
            Err(_) => connection.call(&[b"PING"]).and_then(|it| {
                (it.bytes()? == "PONG").then_some(false).ok_or_else(reply::unexpected)
            }),
        })
    }

    fn count(&mut self, database: u32, _: &str) -> Result<Option<u64>, Error> {
        Ok(self.on_all(|node| node.count(database))?.into_iter().sum())
    }

    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes, u64)) -> Result<(), Error> {
        self.pages(pair, |_, _, keys| {
            keys.into_iter().for_each(|key| visit(key, 0));
            Ok(())
        })
    }

    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error> {
        self.pages(pair, |redis, node, keys| redis.read_from(node, pair, &keys, emit))
    }

    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        let access = self.access().clone();
        // In a target, such a key would look as if another client had replaced it.
        let emit = &mut |event| match event {
            Event::Omitted(_, why) if why == reply::SLOT_MOVED && access.role == Role::Target => {
                Err(access.error(Failure::Fatal("a slot is moving".to_owned())))
            }
            event => emit(event),
        };
        self.by_node(keys)
            .iter()
            .enumerate()
            .try_for_each(|(node, keys)| self.read_from(node, pair, keys, emit))
    }

    fn watch(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        for (node, keys) in self.by_node(keys).iter().enumerate().filter(|(_, it)| !it.is_empty()) {
            let watch = |it: &mut Node| {
                it.connection.select(pair.database)?;
                it.connection.watch(keys, it.mode == "cluster" && keys.len() > 1)
            };
            if self.can_watch && !self.on(node, watch)? {
                self.can_watch = false;
                self.status.lock().note("warning: the target does not allow WATCH, or in a cluster EVAL, so another client's write can be overwritten just after its check");
            }
        }
        self.read(pair, keys, emit)
    }

    fn check(&self, record: &Record) -> Result<(), &'static str> {
        commands::check(&self.topology.nodes[self.topology.node_of(&record.key)], record)
    }

    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        if self.has_raced {
            return Ok(());
        }
        let (has_more, was_whole) = (record.has_more(), self.status.lock().incomplete.is_none());
        self.queued_keys += u64::from(!has_more);
        if has_more {
            self.status.lock().begin_part(&record);
        }
        self.queue(pair, &record.key, |node, stream| commands::queue(node, &record, stream))?;
        if has_more || record.is_continuation() {
            self.commit(has_more.then_some(&record.key))?;
            self.status
                .lock()
                .incomplete
                .take_if(|_| if self.has_raced { was_whole } else { !has_more });
        }
        Ok(())
    }

    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error> {
        self.queue(pair, &key, |node, _| node.connection.queue_write(&[b"UNLINK", &key]))
    }

    fn flush(&mut self, _: &Pair) -> Result<bool, Error> {
        self.commit(None)?;
        self.on_all(|node| node.connection.unwatch())?;
        Ok(!std::mem::take(&mut self.has_raced))
    }

    fn eviction(&mut self, _: &Pair) -> Result<Eviction, Error> {
        let has_evicted = self.has_evicted()?;
        Ok(match self.topology.nodes.iter().any(|it| it.info.eviction().is_some()) {
            _ if has_evicted => Eviction::Possible,
            true => Eviction::Unlikely,
            false => Eviction::Never,
        })
    }

    fn libraries(&mut self, _: &Pair) -> Result<Vec<Bytes>, Error> {
        self.on(0, |Node { connection, info, .. }| {
            connection.max_string_bytes = INDIVISIBLE_BYTES;
            match connection.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?.array() {
                // An older server, or a user who may not list what is not there.
                Err(_) if info.get("number_of_libraries").is_none_or(|it| it == "0") => {
                    Ok(Vec::new())
                }
                all => Ok(all?.iter().filter_map(|it| it.field("library_code")).cloned().collect()),
            }
        })
    }

    fn load_libraries(
        &mut self,
        _: &Pair,
        sources: &[Bytes],
        outdated: &[String],
    ) -> Result<(), Error> {
        for name in outdated {
            let replies = self
                .on_all(|node| node.connection.call(&[b"FUNCTION", b"DELETE", name.as_bytes()]))?;
            // Another node of a cluster may never have had it.
            if let Some(Err(failure)) = replies.into_iter().next().map(reply::Reply::check) {
                let why = format!("the library cannot be deleted: {}", failure.into_message());
                self.status.lock().list(name.as_bytes(), &why);
            }
        }
        for code in sources {
            let replies = self
                .on_all(|node| node.connection.call(&[b"FUNCTION", b"LOAD", b"REPLACE", code]))?;
            if let Err(failure) = replies.into_iter().try_for_each(reply::Reply::check) {
                let why = format!("the library does not load: {}", failure.into_message());
                self.status
                    .lock()
                    .list(code.split(|it| *it == b'\n').next().unwrap_or_default(), &why);
            }
        }
        Ok(())
    }

    fn follow(&mut self, _: &Pair, changes: &Changes) -> Result<(), Error> {
        if self.trackers.is_empty() && self.can_track {
            let start = |it: &Node| {
                Tracker::start(it, changes.clone(), &self.status)
                    .map_err(|why| it.access.error(why))
            };
            match self.topology.nodes.iter().map(start).collect::<Result<_, _>>() {
                Err(_) if self.access().role == Role::Target => self.can_track = false,
                started => self.trackers = started.inspect_err(|_| self.is_broken = true)?,
            }
        }
        Ok(())
    }

    fn catch_up(&mut self) {
        Tracker::catch_up(&self.trackers);
    }

    fn confirm_primary(&mut self) {
        self.is_broken |=
            !self.topology.rediscover().is_ok_and(|it| it.identity() == self.topology.identity());
    }

    fn await_writes(&mut self, _: &[Pair]) -> Result<(), Error> {
        let node = &self.topology.nodes[0];
        if !node.is_replica || node.access.stale {
            return Ok(());
        }
        node.await_primary().map_err(|why| Error::Io(format!("the replica {} may lack writes: {}. Give the address of the primary, or --stale to accept that", node.access.address, why.into_message())))
    }
}
