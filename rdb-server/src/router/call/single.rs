//! Calls with one request and one answer, such as a scan, a read-only transaction or a Redis job.

use super::{Item, Local, Operation};
use crate::region::Results;
use crate::router::Router;
use crate::router::forward::{Answer, effect_of};
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use prost::Message;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::Request;
use rdb_request::retry::{Effect, Policy};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use tokio::time::Instant;

/// The result of a read, by the replica that served it.
pub(crate) enum Served<T> {
    Here(T),
    There(Answer),
}

impl<T: Message + Default> Served<T> {
    /// The result, if it is one message.
    pub(crate) async fn only(self) -> Result<T, Error> {
        match self {
            Served::Here(message) => Ok(message),
            Served::There(answer) => {
                answer.only().during(Phase::Forward).await.map_err(Error::without_outcome)
            }
        }
    }
}

/// Runs on this store's replica. It stores its result itself, so that the call is compiled only once.
type Here<'a> = dyn Fn(ShardRef) -> BoxFuture<'a, Result<(), Error>> + Sync + 'a;

struct Single<'a> {
    key: Option<&'a Bytes>,
    effect: Effect,
    here: Option<&'a Here<'a>>,
    request: &'a (dyn Fn() -> Request + Sync),
}

impl Operation for Single<'_> {
    type Output = Option<Answer>;

    fn count(&self) -> usize {
        1
    }

    fn key(&self, _: usize) -> Option<&Bytes> {
        self.key
    }

    fn is_bound_to_row(&self) -> bool {
        self.key.is_none() && self.here.is_some()
    }

    fn effect(&self, _: usize) -> Effect {
        self.effect
    }

    fn here<'a>(
        &'a self,
        row: &'a NamespaceRow,
        _: &'a [Item],
    ) -> Option<Local<'a, Option<Answer>>> {
        Some(
            self.here?(ShardRef::of(row)).map(|result| (vec![result.map(|()| None)], None)).boxed(),
        )
    }

    fn encode(&self, _: &NamespaceRow, _: &[Item]) -> Result<(Request, usize), Error> {
        Ok(((self.request)(), 1))
    }

    fn decode(&self, answer: Answer) -> BoxFuture<'_, Result<Results<Option<Answer>>, Error>> {
        ready(Ok(vec![Ok(Some(answer))])).boxed()
    }
}

impl Router {
    /// Reads from this store's replica with `here`, or else from another with `request`. With a key, the read goes to that
    /// key's shard. Otherwise it goes to `row`, and gets `Kind::OutOfRange` after a split, or `Kind::Replaced` in a load.
    pub(crate) async fn read_anywhere<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        (row, key): (&NamespaceRow, Option<&Bytes>),
        here: impl Fn(ShardRef) -> F + Sync,
        request: impl Fn() -> Request + Sync,
        deadline: Instant,
    ) -> Result<Served<T>, Error> {
        let slot = &Mutex::new(None);
        let here = |shard| here(shard).map_ok(move |result| *slot.lock() = Some(result)).boxed();
        let single =
            Single { key, effect: Effect::default(), here: Some(&here), request: &request };
        let answer = self.call_single(row, single, deadline).await?;
        let served = answer.map(Served::There).or(slot.lock().take().map(Served::Here));
        Ok(served.unwrap_or_else(|| unreachable!("a local read has stored its result")))
    }

    /// Sends a request to a replica of the row, which may be this store's. An error has an outcome if the request may write.
    pub(crate) async fn forward(
        &self,
        row: &NamespaceRow,
        request: Request,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let single = Single {
            key: None,
            effect: effect_of(&request),
            here: None,
            request: &|| request.clone(),
        };
        let answer = self.call_single(row, single, deadline).await?;
        Ok(answer.unwrap_or_else(|| unreachable!("a forwarded request has an answer")))
    }

    /// Like [`Router::forward`], after a lookup.
    pub(crate) async fn find_and_forward(
        &self,
        shard: &ShardRef,
        request: Request,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        self.forward(&self.find(shard, deadline).await?, request, deadline).await
    }

    fn call_single<'a>(
        &'a self,
        row: &'a NamespaceRow,
        single: Single<'a>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<Answer>, Error>> {
        let shard = single.key.map_or_else(|| ShardRef::of(row), |_| ShardRef::whole(&row.name));
        Box::pin(
            async move { self.call(&shard, row, &single, Policy::until(deadline)).await.remove(0) },
        )
    }
}
