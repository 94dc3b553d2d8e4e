//! Admits requests for keys. Every protocol passes here, because the router accepts only what this returns.
//!
//! The checks run in this order: grants, the store's readiness, protection, and the rate. A request that is denied thus learns
//! nothing about the namespace, and takes none of its rate. The size quota is not among them, because it depends on the stored
//! values: the write path checks it on its way to the router.
//!
//! Invariant: a request counts against the rate only on the store that has received it.

use super::Gate;
use crate::api::rate::Bucket;
use parking_lot::Mutex;
use rdb_diagnostics::timeline::Phase;
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::name_of;
use rdb_request::retry::{Backoff, Policy};
use rdb_runtime::error::Error;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The use of `max_rate`, by namespace id.
pub(super) type Rates = Mutex<BTreeMap<u32, Bucket>>;

impl Gate {
    /// Admits a request. One with several operations then checks each, and passes them to [`Gate::limit_rate`].
    pub(in crate::api) async fn admit_keys(
        &self,
        context: &RequestContext,
        demand: Demand<'_>,
    ) -> Result<Admitted, Error> {
        let (caller, deadline) = match self.check_grants(context, &demand) {
            Err(error) if demand.is_persistent => {
                Box::pin(self.await_readiness(context, &demand, error)).await?
            }
            checked => checked?,
        };
        if demand.deletes_all {
            // A Redis connection has checked its user's command rules.
            if context.caller != Caller::Resp {
                let (call, commands) = ((&caller, &demand.call), ["flushdb", "flushall"]);
                self.access.require_command(context, call, "delete every key", &commands)?;
            }
            Box::pin(self.namespaces.check_unprotected(demand.call.name(), deadline)).await?;
        }
        self.take_rate(context, &demand, caller, deadline)
    }

    /// Like [`Gate::admit_keys`], for a caller that cannot wait. Protection needs a quorum, so it cannot be checked here.
    pub(in crate::api) fn admit_keys_now(
        &self,
        context: &RequestContext,
        demand: &Demand<'_>,
    ) -> Result<Admitted, Error> {
        assert!(!demand.deletes_all, "a flush must wait for the metadata");
        let (caller, deadline) = self.check_grants(context, demand)?;
        self.take_rate(context, demand, caller, deadline)
    }

    fn check_grants(
        &self,
        context: &RequestContext,
        demand: &Demand<'_>,
    ) -> Result<(Principal, Instant), Error> {
        let (caller, deadline) = self.admit_as(context, &demand.call, demand.caller)?;
        demand.also.iter().try_for_each(|call| self.access.check(context, &caller, call))?;
        Ok((caller, deadline))
    }

    /// Repeats the checks while the store is starting. One that is leaving will not serve again.
    async fn await_readiness(
        &self,
        context: &RequestContext,
        demand: &Demand<'_>,
        mut error: Error,
    ) -> Result<(Principal, Instant), Error> {
        let deadline = context.deadline.unwrap_or_else(|| self.default_deadline());
        let mut backoff = Backoff::until(deadline);
        while backoff.may_retry(&error) && !self.namespaces.is_store_leaving() {
            backoff.wait_as(Phase::Admission).await;
            match self.check_grants(context, demand) {
                Err(next) => error = next,
                checked => return checked,
            }
        }
        Err(error)
    }

    fn take_rate(
        &self,
        context: &RequestContext,
        demand: &Demand<'_>,
        caller: Principal,
        deadline: Instant,
    ) -> Result<Admitted, Error> {
        let (is_persistent, recency) = (demand.is_persistent, context.recency);
        let policy = Policy { is_persistent, recency, ..Policy::until(deadline) };
        if demand.is_counted {
            self.limit_rate(context, demand.call.name(), 1)
                .map_or(Ok(()), |(_, error)| Err(error))?;
        }
        #[expect(clippy::disallowed_methods, reason = "this is the admission")]
        Ok(Admitted::unchecked(caller, policy))
    }

    /// Counts a request's operations against the rate. Unless it admits all, returns how many it does, and the error for the rest.
    pub(in crate::api) fn limit_rate(
        &self,
        context: &RequestContext,
        namespace: &str,
        operations: usize,
    ) -> Option<(usize, Error)> {
        (!context.is_forwarded).then(|| self.charge(namespace, operations))?
    }

    /// Like [`Gate::limit_rate`], for operations that this store has received.
    pub(in crate::api) fn charge(&self, namespace: &str, wanted: usize) -> Option<(usize, Error)> {
        let tables = self.namespaces.tables();
        let row = tables.namespace(name_of(namespace))?;
        let rate = Some(row.quota?.max_rate).filter(|rate| *rate > 0)?;
        let taken = self.rates.lock().entry(row.id).or_default().take(wanted, rate, Instant::now());
        (taken < wanted).then(|| {
            let text = format!(
                "namespace {} allows {rate} operations per second on each store (max_rate): slow down",
                row.name
            );
            let error = crate::api::rate::exceeded(row, "max_rate", rate, text);
            (taken, error.with("retry_after_ms", 1000_u64.div_ceil(rate)))
        })
    }

    /// Returns admitted operations that the client will ask for again.
    pub(in crate::api) fn refund(
        &self,
        context: &RequestContext,
        namespace: &str,
        operations: usize,
    ) {
        if !context.is_forwarded
            && let Some(row) = self.namespaces.tables().namespace(name_of(namespace))
            && let Some(bucket) = self.rates.lock().get_mut(&row.id)
        {
            bucket.refund(operations);
        }
    }
}
