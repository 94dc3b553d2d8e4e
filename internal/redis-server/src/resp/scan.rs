//! `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL` outside a transaction, where they work in pages and at any size.

use super::databases;
use super::failure::Outcome;
use super::session::Session;
use crate::keyspace::Keyspace;
use bytes::Bytes;
use rdb_redis::commands::keyspace::{Scan, check_flush_options, unknown_cursor};
use rdb_redis::glob::Glob;
use rdb_redis::reply::Reply;
use rdb_runtime::tasks;

impl Session {
    pub(super) async fn run_on_all_keys(&self, name: &str, args: &[Bytes]) -> Outcome {
        match name {
            "scan" => self.scan(Scan::parse(args)?).await,
            "keys" => {
                let pattern = Glob::new(&args[1])?;
                let keys = self.readable_keyspace().matching(&pattern).await?;
                Ok(Reply::bulks(keys.into_iter().map(|(key, _)| key)))
            }
            "dbsize" => {
                let keys = self
                    .shared
                    .redis
                    .store
                    .count_keys(&self.read_context(), &self.namespace)
                    .await?;
                Ok((keys as usize).into())
            }
            _ => {
                check_flush_options(args)?;
                let store = &self.shared.redis.store;
                let (_, deadline) = store.admit_retrying(&self.context(), &self.namespace).await?;
                store.check_unprotected(&self.namespace, deadline).await?;
                Ok(self.keyspace(&self.namespace).flush().await.map(|()| Reply::ok())?)
            }
        }
    }

    fn keyspace<'a>(&'a self, namespace: &'a str) -> Keyspace<'a> {
        let (redis, reservation) = (&*self.shared.redis, &*self.reservation);
        Keyspace { redis, context: self.context(), namespace, reservation }
    }

    fn readable_keyspace(&self) -> Keyspace<'_> {
        Keyspace { context: self.read_context(), ..self.keyspace(&self.namespace) }
    }

    async fn scan(&self, scan: Scan) -> Outcome {
        let redis = &self.shared.redis;
        let from = match scan.cursor {
            0 => Bytes::new(),
            cursor => redis
                .resume_cursor(cursor, &self.namespace)
                .await
                .map_or_else(unknown_cursor, Ok)?,
        };
        let (keys, next) =
            self.readable_keyspace().page(&scan.pattern.prefix(), from, scan.count()).await?;
        let cursor = next.map_or(0, |key| {
            let id = rdb_redis::cursors::new_id(&mut tasks::random());
            redis.save_cursor((id, key), scan.cursor, &self.namespace);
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

    /// Empties the namespaces that have a database number.
    pub(super) async fn flush_all(&mut self, args: &[Bytes]) -> Outcome {
        check_flush_options(args)?;
        let redis = &self.shared.redis;
        let namespaces = databases::all(redis).await?.into_values().collect();
        let namespaces = redis.store.check_flush(&self.context(), namespaces).await?;
        for namespace in namespaces {
            self.written.add_all(&namespace);
            self.keyspace(&namespace).flush().await?;
        }
        Ok(Reply::ok())
    }
}
