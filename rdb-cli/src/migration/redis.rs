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

use super::changes::Changes;
use super::progress::Status;
use super::side::{Emit, Pair, Side};
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use connection::INDIVISIBLE_BYTES;
use reply::Failure;
use scan::{KEYS_PER_READ, Scan};
use server::Node;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use topology::Topology;
use tracking::Tracker;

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
    /// Whether the rest of the current collection is left out.
    is_skipping: bool,
    stream: Vec<rdb_redis::elements::Element>,
}

impl Redis {
    pub(super) fn connect(access: Access, status: Status) -> Result<Redis, Error> {
        let verb = if access.role == Role::Source { "imported" } else { "exported" };
        let topology = Topology::discover(&access)
            .map_err(|it| Error::Io(format!("{}. Nothing was {verb}", access.error(it))))?;
        if topology.nodes[0].info.get("master_link_status") == Some("down") {
            status.lock().note("this replica has lost its primary, so its data may be old");
        }
        Ok(Redis {
            topology,
            is_broken: false,
            trackers: Vec::new(),
            status,
            queued_keys: 0,
            is_skipping: false,
            stream: Vec::new(),
        })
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

    /// Like [`Side::count`]. Fails if the server has no such database.
    pub(super) fn count_in(&mut self, database: u32) -> Result<Option<u64>, Error> {
        Ok(self.on_all(|node| node.count(database))?.into_iter().sum())
    }

    pub(super) fn has_database(&mut self, database: u32) -> Result<bool, Error> {
        self.on(0, |Node { connection, .. }| match connection.select(database) {
            Ok(()) => Ok(true),
            // This tells a rejection from a broken connection.
            Err(_) => connection.call(&[b"PING"]).and_then(|it| {
                (it.bytes()? == "PONG").then_some(false).ok_or_else(reply::unexpected)
            }),
        })
    }

    /// Visits each page of `SCAN` with its node.
    fn pages(
        &mut self,
        pair: &Pair,
        mut visit: impl FnMut(&mut Redis, usize, Vec<Bytes>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for node in 0..self.topology.nodes.len() {
            let mut cursor = Some(Bytes::from("0"));
            while let Some(from) = cursor {
                let keys;
                (keys, cursor) =
                    self.on(node, |it| scan::page(&mut it.connection, pair.database, &from))?;
                visit(self, node, keys)?;
            }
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
        keys.chunks(KEYS_PER_READ)
            .try_for_each(|keys| self.on(node, |node| Scan::run(node, pair, keys, emit))?)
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
        if self.topology.nodes[at].connection.queued_bytes() >= PIPELINE_BYTES {
            self.flush(pair)
        } else {
            Ok(())
        }
    }
}

impl Side for Redis {
    fn refresh(&mut self) -> Result<bool, Error> {
        // The source has failed in the middle of a round, which is repeated.
        self.topology.nodes.iter_mut().for_each(|it| it.connection.discard());
        self.queued_keys = 0;
        if !self.is_broken
            && !self.trackers.iter().any(Tracker::has_failed)
            && self.topology.is_current() == Ok(true)
        {
            return Ok(false);
        }
        (self.is_broken, self.trackers) = (true, Vec::new());
        self.topology =
            self.topology.rediscover().map_err(|it| self.topology.nodes[0].access.error(it))?;
        self.is_broken = false;
        let addresses =
            Vec::from_iter(self.topology.nodes.iter().map(|it| it.access.address.to_string()));
        self.status.lock().note(&format!("connected again, to {}", addresses.join(", ")));
        Ok(true)
    }

    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error> {
        let mut all = BTreeMap::new();
        for Node { info, .. } in &self.topology.nodes {
            if info.is_empty() {
                return Err(Error::Usage("listing the databases needs INFO: allow it, or end the URL with one, such as /0".to_owned()));
            }
            info.databases().for_each(|(number, keys)| *all.entry(number).or_default() += keys);
        }
        Ok(all)
    }

    fn count(&mut self, pair: &Pair) -> Option<u64> {
        self.count_in(pair.database).ok()?
    }

    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes)) -> Result<(), Error> {
        self.pages(pair, |_, _, keys| {
            keys.into_iter().for_each(&mut *visit);
            Ok(())
        })
    }

    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error> {
        self.pages(pair, |redis, node, keys| redis.read_from(node, pair, &keys, emit))
    }

    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error> {
        let mut by_node = vec![Vec::new(); self.topology.nodes.len()];
        keys.iter().for_each(|key| by_node[self.topology.node_of(key)].push(key.clone()));
        by_node
            .iter()
            .enumerate()
            .try_for_each(|(node, keys)| self.read_from(node, pair, keys, emit))
    }

    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        self.is_skipping &= record.is_continuation();
        if !self.is_skipping
            && let Err(why) =
                commands::check(&self.topology.nodes[self.topology.node_of(&record.key)], &record)
        {
            self.status.lock().list(&record.key, why);
            self.is_skipping = true;
        }
        if self.is_skipping {
            return Ok(());
        }
        self.queued_keys += u64::from(!record.has_more());
        if record.has_more() {
            self.status.lock().begin_part(&record);
        }
        self.queue(pair, &record.key, |node, stream| commands::queue(node, &record, stream))?;
        if record.is_continuation() && !record.has_more() {
            self.flush(pair)?;
            self.status.lock().incomplete = None;
        }
        Ok(())
    }

    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error> {
        self.queue(pair, &key, |node, _| node.connection.queue(&[b"UNLINK", &key]))
    }

    fn flush(&mut self, _: &Pair) -> Result<(), Error> {
        self.on_all(|node| node.connection.commit())?;
        self.status.lock().copied += std::mem::take(&mut self.queued_keys);
        Ok(())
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

    fn load_libraries(&mut self, _: &Pair, sources: &[Bytes]) -> Result<(), Error> {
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
        if self.trackers.is_empty() {
            self.trackers = self.on_all(|node| Tracker::start(node, changes.clone()))?;
        }
        Ok(())
    }

    fn catch_up(&mut self) -> Result<(), Error> {
        Tracker::catch_up(&self.trackers);
        // A primary that is cut off does not know that it has been replaced.
        self.is_broken |=
            !self.topology.rediscover().is_ok_and(|it| it.identity() == self.topology.identity());
        Ok(())
    }
}
