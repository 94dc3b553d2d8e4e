//! `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL` outside a transaction, where they work in pages and at any size.
//! On the Cluster port, they cover [the store's own shards](Session::own_shards).

use super::databases;
use super::failure::Outcome;
use super::session::Session;
use crate::keyspace::Keyspace;
use bytes::Bytes;
use rdb_redis::commands::keyspace::{Scan, check_flush_options, unknown_cursor};
use rdb_redis::glob::Glob;
use rdb_redis::reply::Reply;
use rdb_request::admitted::Demand;
use rdb_request::operation::{Call, Operation};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::ShardSet;
use std::collections::BTreeSet;

/// Audits a flush when it is dropped, so that one which a shutdown interrupts is recorded too.
struct FlushAudit<'a> {
    redis: &'a crate::Redis,
    context: rdb_request::context::RequestContext,
    call: Call<'a>,
    result: Option<Result<(), Error>>,
}

impl FlushAudit<'_> {
    fn finish(&mut self, result: Result<(), Error>) -> Outcome {
        self.result = Some(result.clone());
        Ok(result.map(|()| Reply::ok())?)
    }
}

impl Drop for FlushAudit<'_> {
    fn drop(&mut self) {
        let interrupted =
            || Err(Error::new(rdb_types::Reason::OutcomeUnknown, "it was interrupted"));
        let error = self.result.take().unwrap_or_else(interrupted).err();
        // A denial has been audited already.
        if !error.as_ref().is_some_and(Error::is_denial) {
            self.redis.store.audit(&self.context, &self.call, error.as_ref());
        }
    }
}

impl Session {
    pub(super) async fn run_on_all_keys(&mut self, name: &str, args: &[Bytes]) -> Outcome {
        if name != "scan" || args[1] == "0" {
            self.check_masters(name)?;
        }
        let shards = self.visible_shards().await?;
        match name {
            "scan" => self.scan(Scan::parse(args)?, shards).await,
            "keys" => {
                let pattern = Glob::new(&args[1])?;
                let keys = self.readable_keyspace(shards).matching(&pattern).await?;
                Ok(Reply::bulks(keys.into_iter().map(|(key, _)| key)))
            }
            "dbsize" => {
                let keys = self
                    .shared
                    .redis
                    .store
                    .count_keys(&self.read_context(), &self.namespace, shards)
                    .await?;
                Ok((keys as usize).into())
            }
            _ => {
                check_flush_options(args)?;
                let (redis, context) = (&self.shared.redis, self.context());
                let call = || Operation::Delete.on(&self.namespace).detail("FLUSHDB".to_owned());
                let shards = self.with_former_shards(shards);
                let mut audit =
                    FlushAudit { redis, context: self.context(), call: call(), result: None };
                let flush = async {
                    let demand = Demand { call: call(), ..Demand::flush(&self.namespace) };
                    redis.store.admit(&context, demand).await?;
                    self.keyspace(&self.namespace, shards).flush().await
                };
                let result = flush.await;
                audit.finish(result)
            }
        }
    }

    fn keyspace<'a>(&'a self, namespace: &'a str, shards: ShardSet) -> Keyspace<'a> {
        let (redis, reservation) = (&*self.shared.redis, &*self.reservation);
        Keyspace { redis, context: self.context(), namespace, shards, reservation }
    }

    fn readable_keyspace(&self, shards: ShardSet) -> Keyspace<'_> {
        Keyspace { context: self.read_context(), ..self.keyspace(&self.namespace, shards) }
    }

    /// Lists up to `limit` of the store's keys in a slot. Without a limit, it counts them.
    pub(super) async fn keys_in_slot(&self, slot: u16, limit: Option<usize>) -> Outcome {
        let namespace = self.shared.redis.store.namespace(&ShardRef::whole(&self.namespace));
        let number = namespace.and_then(|it| it.sharding).unwrap_or_default().shard_of_slot(slot);
        let shards =
            self.own_shards().await?.contains(number).then_some(number).into_iter().collect();
        let (mut count, mut keys, mut bytes, mut covered) = (0, Vec::new(), 0, Ok(()));
        let take = |key: &Bytes| {
            count += 1;
            if limit.is_some_and(|limit| count <= limit) {
                // A slice would keep its whole page in memory.
                keys.push(Bytes::copy_from_slice(key));
                bytes += key.len();
                covered = self.reservation.cover(bytes);
            }
            covered.is_ok() && limit.is_none_or(|limit| count < limit)
        };
        self.readable_keyspace(shards).visit_slot(slot, take).await?;
        covered?;
        Ok(if limit.is_some() { Reply::bulks(keys) } else { count.into() })
    }

    /// A cursor keeps the shards with which it began.
    async fn scan(&self, scan: Scan, shards: ShardSet) -> Outcome {
        let redis = &self.shared.redis;
        let (from, shards) = match scan.cursor {
            0 => (Bytes::new(), shards),
            cursor => {
                let cursor = redis
                    .resume_cursor(cursor, &self.namespace)
                    .await
                    .map_or_else(unknown_cursor, Ok)?;
                (cursor.key, ShardSet::decode(&cursor.shards))
            }
        };
        let (keys, next) =
            self.readable_keyspace(shards).page(&scan.pattern.prefix(), from, scan.count()).await?;
        let cursor = next.map_or(0, |key| {
            let id = rdb_redis::cursors::new_id(&mut tasks::random());
            redis.save_cursor((id, key), scan.cursor, (&self.namespace, shards));
            id
        });
        let is_costly = scan.pattern.is_costly(keys.iter().map(|(key, _)| key.len()).sum());
        let reply = move || {
            let keys = keys.into_iter().filter(|(_, kind)| scan.kind.is_none_or(|it| it == *kind));
            scan.reply(cursor, keys.map(|(key, _)| key))
        };
        match is_costly {
            true => Ok(tasks::costly(self.shared.redis.default_deadline(), reply).await?),
            false => Ok(reply()),
        }
    }

    /// Empties the namespaces that have a database number. A port that divides slots has only database 0.
    pub(super) async fn flush_all(&mut self, args: &[Bytes]) -> Outcome {
        check_flush_options(args)?;
        self.check_masters("flushall")?;
        let redis = &self.shared.redis;
        let shards = self.with_former_shards(self.visible_shards().await?);
        let mut existing: BTreeSet<String> =
            match self.shared.slot_namespace().is_none() && shards == ShardSet::ALL {
                true => databases::all(redis).await?.into_values().collect(),
                false => [self.namespace.clone()].into(),
            };
        let (redis, call) =
            (redis.clone(), Call::from(Operation::Delete).detail("FLUSHALL".to_owned()));
        let mut audit = FlushAudit { redis: &redis, context: self.context(), call, result: None };
        let flush = async {
            let (store, context) = (&redis.store, self.context());
            let admitted = store.admit_now(&context, &Demand::of(Operation::Connect))?;
            redis.control.refresh_metadata(admitted.policy.deadline).await?;
            existing.retain(|name| store.namespace(&ShardRef::whole(name)).is_some());
            // None is emptied unless all may be.
            for name in &existing {
                store.admit(&context, Demand::flush(name)).await?;
            }
            let names = Vec::from_iter(existing.iter().map(String::as_str)).join(" ");
            audit.call.detail = Some(format!("FLUSHALL {names}"));
            for namespace in existing {
                self.written.add_all(&namespace);
                self.keyspace(&namespace, shards).flush().await?;
            }
            Ok(())
        };
        let result = flush.await;
        audit.finish(result)
    }
}
