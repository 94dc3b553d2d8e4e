//! `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL` outside a transaction, where they work in pages and at any size.

use super::databases;
use super::failure::Outcome;
use super::session::Session;
use bytes::Bytes;
use rdb_proto::kv::ScanRequest;
use rdb_redis::commands::keyspace::{Scan, check_flush_options, unknown_cursor};
use rdb_redis::glob::Glob;
use rdb_redis::reply::Reply;
use rdb_request::write::Write;
use rdb_runtime::tasks;
use rdb_types::collection::Kind;
use rdb_types::key::prefix_end;

const FLUSH_BATCH: u32 = 500;

fn range(namespace: &str, prefix: &Bytes, from: Bytes, limit: u32) -> ScanRequest {
    let (start, end) = (from.max(prefix.clone()), prefix_end(prefix).unwrap_or_default());
    ScanRequest { namespace: namespace.to_owned(), start, end, limit, ..ScanRequest::default() }
}

impl Session {
    pub(super) async fn run_on_all_keys(&self, name: &str, args: &[Bytes]) -> Outcome {
        match name {
            "scan" => self.scan(Scan::parse(args)?).await,
            "keys" => {
                let pattern = Glob::new(&args[1])?;
                let request = range(&self.namespace, &pattern.prefix(), Bytes::new(), 0);
                let keys = self.list_keys(request, Some(&pattern));
                Ok(Reply::bulks(keys.await?.into_iter().map(|(key, _)| key)))
            }
            "dbsize" => {
                let keys =
                    self.shared.redis.store.count_keys(&self.context(), &self.namespace).await?;
                Ok((keys as usize).into())
            }
            _ => {
                check_flush_options(args)?;
                self.flush(&self.namespace).await.map(|()| Reply::ok())
            }
        }
    }

    async fn list_keys(
        &self,
        request: ScanRequest,
        pattern: Option<&Glob>,
    ) -> Outcome<Vec<(Bytes, Kind)>> {
        let (redis, context) = (&self.shared.redis, self.context());
        let deadline = redis.default_deadline();
        loop {
            match redis.store.list_keys(&context, request.clone(), pattern, &self.reservation).await
            {
                Ok(keys) => return Ok(keys),
                Err(error) => self.reservation.recover(error, deadline).await?,
            }
        }
    }

    /// Up to `count` keys, and the one after them.
    async fn page(
        &self,
        namespace: &str,
        prefix: &Bytes,
        from: Bytes,
        count: u32,
    ) -> Outcome<(Vec<(Bytes, Kind)>, Option<Bytes>)> {
        let request = range(namespace, prefix, from, count + 1);
        let mut keys = self.list_keys(request, None).await?;
        let next = if keys.len() > count as usize { keys.pop() } else { None };
        Ok((keys, next.map(|(key, _)| key)))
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
            self.page(&self.namespace, &scan.pattern.prefix(), from, scan.count).await?;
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
            self.flush(&namespace).await?;
        }
        Ok(Reply::ok())
    }

    async fn flush(&self, namespace: &str) -> Outcome<()> {
        self.shared.redis.store.clear_large(&self.context(), namespace).await?;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let keys;
            (keys, next) = self.page(namespace, &Bytes::new(), from, FLUSH_BATCH).await?;
            let deletes = keys.into_iter().map(|(key, _)| Write::Delete(key)).collect();
            for result in
                self.shared.redis.store.write_all(&self.context(), namespace, deletes).await
            {
                result?;
            }
        }
        Ok(())
    }
}
