//! Middleware that runs handlers and their response streams inside the store's [`Tasks`] scope.
//!
//! Tasks that a handler spawns then end with the store, and use its RNG and blocking pool.

use futures::future::BoxFuture;
use rdb_runtime::tasks::Tasks;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::{Request, Response};
use tower::{Layer, Service};

/// Puts [`TaskScope`] around a service.
#[derive(Clone)]
pub(super) struct TaskScopeLayer {
    tasks: Tasks,
}

impl TaskScopeLayer {
    /// Creates a layer for a store's tasks.
    pub(super) fn new(tasks: Tasks) -> TaskScopeLayer {
        TaskScopeLayer { tasks }
    }
}

impl<S> Layer<S> for TaskScopeLayer {
    type Service = TaskScope<S>;

    fn layer(&self, inner: S) -> TaskScope<S> {
        TaskScope { inner, tasks: self.tasks.clone() }
    }
}

/// A service that runs inside the store's task scope.
#[derive(Clone)]
pub(super) struct TaskScope<S> {
    inner: S,
    tasks: Tasks,
}

impl<S, B, R> Service<Request<B>> for TaskScope<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
    R: BoxedBody,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<R>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let tasks = self.tasks.clone();
        let call = tasks.within(|| self.inner.call(request));
        Box::pin(async move {
            let response = tasks.enter(call).await?;
            Ok(response.map(|body| R::wrap(ScopedBody { body, tasks })))
        })
    }
}

/// A response body that is polled inside the scope.
pub(super) struct ScopedBody<R> {
    body: R,
    tasks: Tasks,
}

/// A type-erased response body. tonic and axum each have their own.
pub(super) trait BoxedBody: http_body::Body<Data = Bytes> + Unpin + Sized {
    /// Erases the type of a scoped body.
    fn wrap(body: ScopedBody<Self>) -> Self;
}

impl BoxedBody for Body {
    fn wrap(body: ScopedBody<Body>) -> Body {
        Body::new(body)
    }
}

impl BoxedBody for axum::body::Body {
    fn wrap(body: ScopedBody<axum::body::Body>) -> axum::body::Body {
        axum::body::Body::new(body)
    }
}

impl<R: http_body::Body<Data = Bytes> + Unpin> http_body::Body for ScopedBody<R> {
    type Data = Bytes;
    type Error = R::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, R::Error>>> {
        let this = self.get_mut();
        let body = Pin::new(&mut this.body);
        this.tasks.within(|| body.poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_runtime::tasks::{self, Blocking};
    use std::convert::Infallible;
    use std::future::{pending, poll_fn};

    /// A response body that spawns a task and ends.
    struct SpawningBody;

    impl http_body::Body for SpawningBody {
        type Data = Bytes;
        type Error = tonic::Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
            tasks::spawn(pending::<()>());
            Poll::Ready(None)
        }
    }

    #[tokio::test]
    async fn tasks_spawned_by_handler_and_body_end_with_the_store() {
        let store = Tasks::new(1, Blocking::Inline);
        let handler = tower::service_fn(|_: Request<()>| {
            tasks::spawn(pending::<()>());
            async {
                tasks::spawn(pending::<()>());
                Ok::<_, Infallible>(Response::new(Body::new(SpawningBody)))
            }
        });
        let mut service = TaskScopeLayer::new(store.clone()).layer(handler);
        let response = service.call(Request::new(())).await.unwrap();
        assert_eq!(store.count(), 2, "before the answers are read");
        let mut body = response.into_body();
        let end =
            poll_fn(|context| http_body::Body::poll_frame(Pin::new(&mut body), context)).await;
        assert!(end.is_none());
        assert_eq!(store.count(), 3);
        store.abort_all();
        assert_eq!(store.count(), 3, "they end when the runtime comes by them");
        while store.count() > 0 {
            tokio::task::yield_now().await;
        }
    }
}
