//! Gives the Redis server the changes of whole namespaces, from whichever replicas serve this store.

use super::RedisStore;
use crate::region::WatchSpec;
use bytes::Bytes;
use futures::{StreamExt, TryFutureExt, stream};
use rdb_redis_server::store::{Following, Messages, Pending};
use rdb_region::history::ring::Keys;
use rdb_request::access::Principal;
use rdb_request::admitted::Admitted;
use rdb_request::context::RequestContext;
use rdb_request::retry::Policy;
use tokio::time::Instant;

impl Following for RedisStore {
    fn refresh_metadata(&self, deadline: Instant) -> Pending<'_, ()> {
        Box::pin(self.namespaces.refresh(deadline).map_ok(drop))
    }

    fn follow<'a>(&'a self, namespace: &'a str, session: Bytes) -> Pending<'a, Messages> {
        let spec = WatchSpec {
            keys: Keys::Prefix(Bytes::new()),
            from_revision: 0,
            session,
            has_notices: true,
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "each subscriber's grants are checked for each message"
        )]
        let admitted = Admitted::unchecked(
            Principal::Unrestricted,
            Policy::until(self.gate.default_deadline()),
        );
        Box::pin(async move {
            let watch = self.router.watch(namespace, spec, &admitted, None).await?;
            Ok(stream::unfold(watch, |mut watch| async move { Some((watch.next().await?, watch)) })
                .boxed())
        })
    }

    fn set_keyspace_events<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        classes: &'a str,
    ) -> Pending<'a, ()> {
        Box::pin(
            self.catalog
                .set_keyspace_events(context, namespace, classes)
                .map_ok(drop)
                .map_err(|failed| failed.error),
        )
    }
}
