//! `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL` outside a transaction, where they work in pages and at any size.

use super::databases;
use super::failure::Outcome;
use super::session::Session;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::kv::ScanRequest;
use rdb_redis::commands::keyspace::{Scan, check_flush_options, unknown_cursor};
use rdb_redis::glob::Glob;
use rdb_redis::reply::Reply;
use rdb_request::write::Write;
use rdb_runtime::tasks;
use rdb_types::collection::Kind;
use rdb_types::key::prefix_end;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const FLUSH_BATCH: u32 = 500;
const CURSOR_TTL: Duration = Duration::from_secs(15 * 60);
const MAX_CURSOR_BYTES: usize = 16 << 20;

/// Scan positions by cursor. Clients parse a cursor as a number, so it cannot hold the key itself.
pub(super) struct Cursors(Mutex<CursorTable>);

struct CursorTable {
    /// Cursors increase, so the first is the oldest.
    positions: BTreeMap<u64, Position>,
    bytes: usize,
    last: u64,
}

struct Position {
    namespace: String,
    key: Bytes,
    /// The cursor that led here. It stays valid until this one is used, so that a call can be repeated.
    previous: u64,
    created: Instant,
}

impl Position {
    fn size(&self) -> usize {
        2 * size_of::<Position>() + self.namespace.len() + self.key.len()
    }
}

impl Default for Cursors {
    /// Cursors start at a random number, so that those of another store or process are unknown here. They stay below
    /// 2^53 for JavaScript.
    fn default() -> Cursors {
        Cursors(Mutex::new(CursorTable {
            positions: BTreeMap::new(),
            bytes: 0,
            last: rand::random::<u64>() >> 12,
        }))
    }
}

impl CursorTable {
    fn remove(&mut self, cursor: u64) {
        self.bytes -= self.positions.remove(&cursor).map_or(0, |position| position.size());
    }

    fn evict(&mut self) {
        while let Some((oldest, position)) = self.positions.first_key_value()
            && (self.bytes > MAX_CURSOR_BYTES || position.created.elapsed() > CURSOR_TTL)
        {
            self.remove(*oldest);
        }
    }
}

impl Cursors {
    fn resume(&self, cursor: u64, namespace: &str) -> Option<Bytes> {
        let mut table = self.0.lock();
        table.evict();
        let position = table.positions.get(&cursor).filter(|it| it.namespace == namespace)?;
        let (key, previous) = (position.key.clone(), position.previous);
        table.remove(previous);
        Some(key)
    }

    fn save(&self, previous: u64, namespace: &str, key: &[u8]) -> u64 {
        let position = Position {
            namespace: namespace.to_owned(),
            key: Bytes::copy_from_slice(key),
            previous,
            created: Instant::now(),
        };
        let table = &mut *self.0.lock();
        table.last += 1;
        table.bytes += position.size();
        table.positions.insert(table.last, position);
        table.evict();
        table.last
    }
}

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
        let cursors = &self.shared.cursors;
        let from = match scan.cursor {
            0 => Bytes::new(),
            cursor => cursors.resume(cursor, &self.namespace).map_or_else(unknown_cursor, Ok)?,
        };
        let (keys, next) =
            self.page(&self.namespace, &scan.pattern.prefix(), from, scan.count).await?;
        let cursor = next.map_or(0, |key| cursors.save(scan.cursor, &self.namespace, &key));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cursors_are_bounded_expire_and_survive_a_long_scan() {
        let cursors = Cursors::default();
        let idle = cursors.save(0, "n", b"idle");
        let mut cursor = cursors.save(0, "n", b"k");
        for _ in 0..MAX_CURSOR_BYTES / 4096 {
            assert!(cursors.resume(cursor, "n").is_some());
            cursor = cursors.save(cursor, "n", &[0; 8192]);
        }
        assert_eq!(cursors.resume(idle, "n").unwrap(), "idle");
        assert_eq!(cursors.resume(idle, "other"), None);
        for _ in 0..MAX_CURSOR_BYTES / 4096 {
            cursor = cursors.save(0, "n", &[0; 8192]);
        }
        assert!(cursors.0.lock().bytes <= MAX_CURSOR_BYTES);
        assert_eq!(cursors.resume(idle, "n"), None);
        tokio::time::advance(2 * CURSOR_TTL).await;
        assert_eq!(cursors.resume(cursor, "n"), None);
    }
}
