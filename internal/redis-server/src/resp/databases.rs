//! Maps database numbers to namespaces, and runs `SELECT` and `COPY` with `DB`.

use super::atomic;
use super::failure::{Outcome, err};
use super::session::Session;
use crate::Redis;
use crate::jobs::{Client, Job};
use crate::store::{Databases, Pending};
use rdb_redis::command::Command;
use rdb_redis::commands::keys::across;
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::NamespaceName;
use rdb_types::counter::parse_integer;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The databases that `resp.numbered_databases` adds.
const NUMBERED: RangeInclusive<u32> = 1..=15;
/// How often a store that is starting checks for the cluster's metadata.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Databases {
    /// The namespace of each database.
    pub fn namespaces(self) -> BTreeMap<u32, String> {
        let mut databases = BTreeMap::from([(0, NamespaceName::DEFAULT.to_owned())]);
        if self.has_numbered == Some(true) {
            databases.extend(NUMBERED.map(|number| (number, format!("db{number}"))));
        }
        databases.extend(self.mapped);
        databases
    }
}

/// The namespace of each database, as far as this store knows.
pub(crate) fn known(redis: &Redis) -> BTreeMap<u32, String> {
    redis.store.databases().namespaces()
}

/// Like [`known`], but waits for a store that is starting. Some clients ignore a failed `SELECT` and use database 0.
pub(super) async fn all(redis: &Redis) -> Result<BTreeMap<u32, String>, Error> {
    let deadline = redis.default_deadline();
    while redis.store.databases().has_numbered.is_none() {
        if Instant::now() >= deadline {
            return Err(Error::joining());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(known(redis))
}

/// The namespace of a database number.
async fn namespace_of(redis: &Redis, number: i64) -> Outcome<String> {
    let number = u32::try_from(number).ok();
    let mut found = number.and_then(|number| known(redis).remove(&number));
    if let Some(number) = number.filter(|number| found.is_none() && NUMBERED.contains(number)) {
        found = all(redis).await?.remove(&number);
        if found.is_none() {
            return err(format_args!(
                "DB index is out of range: start the stores with --numbered-databases true to use the namespaces db1 to db15, or map it with --resp-db {number}=NAMESPACE"
            ));
        }
    }
    let advice = "map it to a namespace with --resp-db, or SELECT a namespace by name";
    found.map_or_else(|| err(format_args!("DB index is out of range: {advice}")), Ok)
}

impl Redis {
    /// The namespace of each database that clients can select.
    pub fn databases(&self) -> Pending<'_, BTreeMap<u32, String>> {
        Box::pin(all(self))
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
        let (number, namespace) = match parse_integer(database) {
            Some(number) => (number, namespace_of(redis, number).await?),
            None if database.is_empty() => return err("value is not an integer or out of range"),
            None => {
                let name = String::from_utf8_lossy(database).into_owned();
                redis.store.check_namespace(&self.context(), &name).await?;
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
            return err("channels belong to a database: unsubscribe before SELECT");
        }
        self.track_namespace(&namespace).await?;
        (self.database, self.namespace) = (number, namespace);
        Ok(Reply::ok())
    }
}
