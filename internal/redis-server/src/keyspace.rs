//! Lists and empties a namespace of any size, outside a transaction. Each page has a timeout of its own.

use crate::{Redis, Reservation};
use bytes::Bytes;
use rdb_proto::kv::ScanRequest;
use rdb_redis::glob::Glob;
use rdb_request::context::RequestContext;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_types::collection::Kind;
use rdb_types::key::prefix_end;
use rdb_types::sharding::{ShardSet, slot_of};

const FLUSH_BATCH: u32 = 500;
const SLOT_PAGE: u32 = 1000;

type Keys = Vec<(Bytes, Kind)>;

/// The keys of a namespace, as one caller sees them.
pub(crate) struct Keyspace<'a> {
    pub(crate) redis: &'a Redis,
    pub(crate) context: RequestContext,
    pub(crate) namespace: &'a str,
    pub(crate) shards: ShardSet,
    pub(crate) reservation: &'a Reservation,
}

impl Keyspace<'_> {
    fn renewed_context(&self) -> RequestContext {
        let mut context = self.context.clone();
        context.deadline = Some(self.redis.default_deadline());
        context
    }

    async fn list(
        &self,
        (prefix, from): (&Bytes, Bytes),
        limit: u32,
        pattern: Option<&Glob>,
    ) -> Result<Keys, Error> {
        let (start, end) = (from.max(prefix.clone()), prefix_end(prefix).unwrap_or_default());
        let namespace = self.namespace.to_owned();
        let request = ScanRequest { namespace, start, end, limit, ..ScanRequest::default() };
        let (context, deadline) = (self.renewed_context(), self.redis.default_deadline());
        loop {
            match self
                .redis
                .store
                .list_keys(&context, (request.clone(), self.shards), pattern, self.reservation)
                .await
            {
                Ok(keys) => return Ok(keys),
                Err(error) => self.reservation.recover(error, deadline).await?,
            }
        }
    }

    pub(crate) async fn matching(&self, pattern: &Glob) -> Result<Keys, Error> {
        self.list((&pattern.prefix(), Bytes::new()), 0, Some(pattern)).await
    }

    /// Up to `count` keys, and the one after them.
    pub(crate) async fn page(
        &self,
        prefix: &Bytes,
        from: Bytes,
        count: u32,
    ) -> Result<(Keys, Option<Bytes>), Error> {
        let mut keys = self.list((prefix, from), count + 1, None).await?;
        let next = if keys.len() > count as usize { keys.pop() } else { None };
        Ok((keys, next.map(|(key, _)| key)))
    }

    /// Passes on the keys of a slot in order, until `take` returns false.
    pub(crate) async fn visit_slot(
        &self,
        slot: u16,
        mut take: impl FnMut(&Bytes) -> bool,
    ) -> Result<(), Error> {
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let keys;
            (keys, next) = self.page(&Bytes::new(), from, SLOT_PAGE).await?;
            if !keys.iter().filter(|(key, _)| slot_of(key) == slot).all(|(key, _)| take(key)) {
                break;
            }
        }
        Ok(())
    }

    /// Deletes all keys. The caller has admitted that.
    pub(crate) async fn flush(&self) -> Result<(), Error> {
        let store = &self.redis.store;
        // This store's readers get one message instead of one for each key.
        self.redis.invalidate_all(self.namespace);
        store.clear_large(&self.context, self.namespace, self.shards).await?;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let keys;
            (keys, next) = self.page(&Bytes::new(), from, FLUSH_BATCH).await?;
            let deletes = keys.into_iter().map(|(key, _)| Write::Delete(key)).collect();
            let results =
                store.write_all(self.namespace, vec![(self.renewed_context(), deletes)]).await;
            // A delete that may still be applied matters more to the client than one that was rejected.
            let errors = results.into_iter().filter_map(Result::err);
            errors.min_by_key(|error| !error.is_unknown()).map_or(Ok(()), Err)?;
        }
        Ok(())
    }
}
