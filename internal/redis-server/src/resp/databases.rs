//! Maps database numbers to namespaces, and runs `SELECT` and `COPY` with `DB`.

use super::failure::{Failure, Outcome, err};
use super::session::Session;
use super::{Port, atomic};
use crate::Redis;
use crate::jobs::{Client, Job};
use crate::store::Pending;
use rdb_redis::command::Command;
use rdb_redis::commands::keys::across;
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::counter::parse_integer;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The commands that a store serves before it knows the namespace of database 0.
const WITHOUT_DATABASE: [&str; 13] = [
    "acl", "auth", "client", "cluster", "command", "echo", "hello", "info", "ping", "quit", "role",
    "select", "shutdown",
];
/// How often a store that is starting checks for the cluster's metadata.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The namespace of each database, as far as this store knows.
pub(crate) fn known(redis: &Redis) -> BTreeMap<u32, String> {
    redis.store.databases().unwrap_or_default()
}

/// Like [`known`], but waits for a store that is starting. Some clients ignore a failed `SELECT` and use database 0.
pub(super) async fn all(redis: &Redis) -> Result<BTreeMap<u32, String>, Error> {
    let deadline = redis.default_deadline();
    loop {
        match redis.store.databases() {
            Some(databases) => return Ok(databases),
            None if Instant::now() >= deadline => return Err(Error::joining()),
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

/// The namespace of a database number.
async fn namespace_of(redis: &Redis, number: i64) -> Outcome<String> {
    let mut databases = all(redis).await?;
    let found = u32::try_from(number).ok().and_then(|number| databases.remove(&number));
    let advice = "map it with `flaredb cluster databases`, or SELECT a namespace by name";
    found.map_or_else(|| err(format_args!("DB index is out of range: {advice}")), Ok)
}

/// How a connection has chosen its namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// It is in database 0, and the store does not know that namespace yet.
    Unknown,
    /// By number, which this revision of the mapping has confirmed.
    Number(Option<u64>),
    Name,
}

impl Redis {
    /// The namespace of each database that clients can select.
    pub fn databases(&self) -> Pending<'_, BTreeMap<u32, String>> {
        Box::pin(all(self))
    }

    /// Closes the connections that have selected a namespace, after their current commands. A Cluster client would reconnect with
    /// its old slot map, so an idle one stays until [`Session::confirm_database`] has told it to reload that.
    pub fn close_connections_to(&self, namespace: &str) {
        self.clients
            .shed(|it| it.namespace == namespace && (it.port != Port::Cluster || it.is_waiting));
    }

    /// The other databases' namespaces, if this one is a database.
    pub(crate) fn other_databases(&self, namespace: &str) -> BTreeSet<String> {
        let mut all = BTreeSet::from_iter(known(self).into_values());
        if all.remove(namespace) { all } else { BTreeSet::new() }
    }

    /// Whether this argument of `SELECT` names the namespace.
    pub(crate) fn is_database_of(&self, database: &[u8], namespace: &str) -> bool {
        match parse_integer(database).and_then(|number| u32::try_from(number).ok()) {
            Some(number) => known(self).get(&number).is_some_and(|it| it == namespace),
            None => database == namespace.as_bytes(),
        }
    }
}

impl Session {
    /// Whether the connection's namespace is certainly still that of its database.
    pub(super) fn has_current_database(&self) -> bool {
        self.selection == Selection::Name
            || self.selection == Selection::Number(self.shared.redis.store.databases_revision())
    }

    /// Checks the namespace before a command. If the database has another one now, the connection ends, because it may have
    /// watched, read or subscribed in the old one.
    pub(super) async fn confirm_database(&mut self, command: &str) -> Outcome<()> {
        let redis = self.shared.redis.clone();
        let revision = redis.store.databases_revision();
        if self.selection == Selection::Unknown {
            let is_needed = revision.is_some() || !WITHOUT_DATABASE.contains(&command);
            return if is_needed { self.select(b"0").await.map(drop) } else { Ok(()) };
        }
        if !redis.is_database_of(self.database.to_string().as_bytes(), &self.namespace) {
            let database = self.database;
            let code = if self.shared.kind == Port::Cluster { "CLUSTERDOWN" } else { "ERR" };
            return Err(Failure::Command(format!(
                "{code} database {database} is another namespace now: connect again"
            )));
        }
        self.selection = Selection::Number(revision);
        Ok(())
    }

    /// Runs a `COPY` that may name a database. Another database gets the value that the source had at one moment.
    pub(super) async fn copy(&mut self, command: &'static Command, mut args: Args) -> Outcome {
        let across::Options { replaces, database } = across::Options::parse(&args)?;
        let namespace = match database {
            Some(number) => namespace_of(&self.shared.redis, number).await?,
            None => self.namespace.clone(),
        };
        args.truncate(3);
        if namespace == self.namespace {
            args.extend(replaces.then(|| "replace".into()));
            return atomic::run_one(self, command, args).await;
        }
        let to = args[2].clone();
        // The source of a write must not be stale.
        self.require_latest();
        let source = atomic::run_one(self, &across::READ, args).await?;
        let Some(args) = across::write_args(&to, replaces, &source) else {
            return Ok(if source == Reply::Nil { false.into() } else { source });
        };
        drop(source);
        let client = Client { shard: ShardRef::whole(&namespace), ..atomic::client(self) };
        let done =
            self.shared.redis.run_job(&client, Job::of(vec![(&across::WRITE, args)])).await?;
        self.written
            .add(&namespace, &to, || self.shared.redis.store.map().span_of(&namespace, &to));
        Ok(done.replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil))
    }

    pub(super) async fn select(&mut self, database: &[u8]) -> Outcome {
        let redis = &self.shared.redis;
        let selection = match parse_integer(database) {
            Some(_) => {
                Selection::Number(all(redis).await.map(|_| redis.store.databases_revision())?)
            }
            None => Selection::Name,
        };
        let (number, namespace) = match parse_integer(database) {
            Some(number) => (number, namespace_of(redis, number).await?),
            None if database.is_empty() => return err("value is not an integer or out of range"),
            None => {
                let name = String::from_utf8_lossy(database).into_owned();
                redis.control.check_namespace(&self.context(), &name).await?;
                let mapped = known(redis).into_iter().find(|(_, it)| *it == name);
                (mapped.map_or(0, |(number, _)| number.into()), name)
            }
        };
        if self.shared.slot_namespace().is_some_and(|only| only != namespace) {
            return err(
                "SELECT is not allowed in cluster mode: database 0 is sharded by slot, so use the Redis port for the others",
            );
        }
        if namespace != self.namespace && self.is_watching() {
            return err("a transaction uses one database: UNWATCH before SELECT");
        }
        if namespace != self.namespace && self.subscriber.is_some() {
            return err("a subscribed connection keeps its database: unsubscribe before SELECT");
        }
        self.track_namespace(&namespace).await?;
        (self.database, self.namespace, self.selection) = (number, namespace, selection);
        Ok(Reply::ok())
    }
}
