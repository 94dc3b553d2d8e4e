//! Key-value operations.
//!
//! Each operation is admitted, validated ([`validate`]), passed to the router and counted in the
//! request metrics. A single-key operation runs as a [`group`] of one, so it shares its code with
//! the [`batch`] stream.

mod batch;
mod group;
mod validate;

use super::{Api, ApiError, ApiResult, ApiStream, Operation, RequestContext};
use crate::telemetry::metrics::{Streamed, Timed};
use futures::stream::{self, StreamExt};
use group::{namespace_of, operation_of};
use rdb_proto::kv::{self, batch_request::Op, batch_response::Result as Response};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::time::Duration;
use tokio::time::Instant;

impl Api {
    /// Reads a key. A missing key is not an error.
    pub async fn get(
        &self,
        context: &RequestContext,
        mut request: kv::GetRequest,
    ) -> ApiResult<kv::GetResponse> {
        inherit_session(context, &mut request.read);
        match self.execute_one(context, Op::Get(request)).await? {
            Response::Get(response) => Ok(response),
            _ => unreachable!("a response has the kind of its request"),
        }
    }

    /// Writes a key.
    pub async fn put(
        &self,
        context: &RequestContext,
        request: kv::PutRequest,
    ) -> ApiResult<kv::PutResponse> {
        self.wait_for_session(context, Operation::Put, &request.namespace, &request.key)
            .await?;
        match self.execute_one(context, Op::Put(request)).await? {
            Response::Put(response) => Ok(response),
            _ => unreachable!("a response has the kind of its request"),
        }
    }

    /// Deletes a key. A missing key is not an error.
    pub async fn delete(
        &self,
        context: &RequestContext,
        request: kv::DeleteRequest,
    ) -> ApiResult<kv::DeleteResponse> {
        self.wait_for_session(context, Operation::Delete, &request.namespace, &request.key)
            .await?;
        match self.execute_one(context, Op::Delete(request)).await? {
            Response::Delete(response) => Ok(response),
            _ => unreachable!("a response has the kind of its request"),
        }
    }

    /// Writes or deletes a key if it has the expected version. A mismatch is not an error.
    pub async fn compare_and_swap(
        &self,
        context: &RequestContext,
        request: kv::CompareAndSwapRequest,
    ) -> ApiResult<kv::CompareAndSwapResponse> {
        match self
            .execute_one(context, Op::CompareAndSwap(request))
            .await?
        {
            Response::CompareAndSwap(response) => Ok(response),
            _ => unreachable!("a response has the kind of its request"),
        }
    }

    /// Writes or deletes a key if `allow` accepts its current version (0 if it does not exist).
    /// Ignores `expected_version`. On success, `current_version` is the version that was replaced.
    ///
    /// The request may have a request id only if `allow` accepts no more than one version, because
    /// each expected version makes it a different write.
    pub(crate) async fn swap_if(
        &self,
        context: &RequestContext,
        mut request: kv::CompareAndSwapRequest,
        allow: impl Fn(u64) -> bool,
    ) -> ApiResult<kv::CompareAndSwapResponse> {
        let mut response = self
            .current_version(context, &request)
            .await
            .map_err(|failed| ApiError::idempotent(failed.error.outcome(Outcome::NotApplied)))?;
        // Each retry means that another write succeeded. The context's deadline ends the loop.
        while !response.success && allow(response.current_version) {
            request.expected_version = response.current_version;
            response = self.compare_and_swap(context, request.clone()).await?;
        }
        if response.success {
            response.current_version = request.expected_version;
        }
        Ok(response)
    }

    /// The response that `request` would get if it lost.
    async fn current_version(
        &self,
        context: &RequestContext,
        request: &kv::CompareAndSwapRequest,
    ) -> ApiResult<kv::CompareAndSwapResponse> {
        let get = kv::GetRequest {
            namespace: request.namespace.clone(),
            key: request.key.clone(),
            read: None,
        };
        let sessionless = RequestContext::new(context.caller.clone(), context.deadline);
        let is_strong = |receipt: &kv::Receipt| receipt.mode == kv::Mode::Strong as i32;
        match self.get(&sessionless, get).await {
            Ok(found) if found.receipt.as_ref().is_some_and(is_strong) => {
                Ok(kv::CompareAndSwapResponse {
                    current_version: found.version,
                    receipt: found.receipt,
                    ..Default::default()
                })
            }
            Err(failed) if failed.error.reason != Reason::NamespaceNotFound => Err(failed),
            // Reads and writes differ in an eventual or unknown namespace. A swap that expects an
            // impossible version gets the answer of a write, and changes nothing.
            _ => {
                let probe = kv::CompareAndSwapRequest {
                    expected_version: u64::MAX,
                    request_id: Default::default(),
                    ..request.clone()
                };
                self.compare_and_swap(context, probe).await
            }
        }
    }

    /// Streams a range of keys in pages. `page_timeout` overrides how long the reader may take to
    /// consume a page before the scan is aborted.
    pub async fn scan(
        &self,
        context: &RequestContext,
        mut request: kv::ScanRequest,
        page_timeout: Option<Duration>,
    ) -> ApiResult<ApiStream<kv::ScanResponse>> {
        let (method, started) = (Operation::Scan.name(), Instant::now());
        inherit_session(context, &mut request.read);
        let namespace = std::mem::take(&mut request.namespace);
        let name = namespace.as_str();
        let open = |deadline| async move {
            let spec = self.validate_scan(request, page_timeout)?;
            self.router.scan(name, spec, deadline).await
        };
        let pages = self.run(context, Operation::Scan, Some(name), open).await;
        let pages = pages.inspect_err(|failed| {
            Timed::since(&self.metrics, method, name, started).done(Some(&failed.error));
        })?;
        let counted = Streamed::begin(self.metrics.clone(), method, namespace, started);
        let pages = stream::unfold((pages, counted), |(mut pages, mut counted)| async move {
            let page = pages.next().await;
            if !matches!(page, Some(Ok(_))) {
                counted.done(page.as_ref().and_then(|page| page.as_ref().err()));
            }
            Some((page?.map_err(ApiError::idempotent), (pages, counted)))
        });
        Ok(pages.boxed())
    }

    /// Streams changes to a key or prefix, until the context's deadline if it has one.
    pub async fn watch(
        &self,
        context: &RequestContext,
        mut request: kv::WatchRequest,
    ) -> ApiResult<ApiStream<kv::WatchResponse>> {
        let namespace = std::mem::take(&mut request.namespace);
        let name = namespace.as_str();
        let timed = Timed::start(&self.metrics, Operation::Watch.name(), name);
        let open = |deadline: Instant| async move {
            let open_by = deadline.min(self.default_deadline());
            let spec = self.validate_watch(request)?;
            self.router
                .watch(name, spec, open_by, context.deadline)
                .await
        };
        let watch = self.run(context, Operation::Watch, Some(name), open).await;
        timed.done(watch.as_ref().err().map(|failed| &failed.error));
        let events = stream::unfold(watch?, |mut watch| async move {
            Some((watch.next().await?.map_err(ApiError::idempotent), watch))
        });
        Ok(events.boxed())
    }

    /// Waits until this replica has seen the session's writes. The last writer wins in an eventual
    /// namespace, so a write needs a later timestamp than those the session made on other stores.
    async fn wait_for_session(
        &self,
        context: &RequestContext,
        operation: Operation,
        namespace: &str,
        key: &[u8],
    ) -> ApiResult<()> {
        if context.session.is_empty() {
            return Ok(());
        }
        let wait = |deadline| async move {
            let waited = self
                .router
                .behind_session(namespace, key, &context.session, deadline);
            waited
                .await
                .map_err(|error| error.outcome(Outcome::NotApplied))
        };
        self.run(context, operation, Some(namespace), wait).await
    }

    async fn execute_one(&self, context: &RequestContext, op: Op) -> ApiResult<Response> {
        let (operation, namespace) = (operation_of(&op), namespace_of(&op));
        let timed = Timed::start(&self.metrics, operation.name(), namespace);
        let admitted = self.admit(context, operation, Some(namespace));
        let result = match admitted.and_then(|deadline| Ok((self.validate(op)?, deadline))) {
            Ok((op, deadline)) => match op.into_group().execute(&self.router, deadline).await.pop()
            {
                Some((_, result)) => result,
                None => Err(ApiError::idempotent(Error::new(
                    Reason::NotReady,
                    "no response",
                ))),
            },
            Err(error) => Err(ApiError::new(error, false)),
        };
        timed.done(result.as_ref().err().map(|failed| &failed.error));
        result
    }
}

/// Gives a read the context's session token unless it has its own.
fn inherit_session(context: &RequestContext, options: &mut Option<kv::ReadOptions>) {
    let options = options.get_or_insert_default();
    if options.session.is_empty() {
        options.session = context.session.clone();
    }
}
