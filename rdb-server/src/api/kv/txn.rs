//! Authorizes and validates transactions. [`rdb_region::txn`] defines what they do.
//!
//! Invariant: the caller needs a grant for every compare and for both lists, whichever runs.

use super::KeyService;
use super::group::{OpOutput, Writes};
use super::validate::{check_key, check_range, check_request_id, check_ttl};
use crate::api::bounds::Readable;
use crate::api::{ApiError, ApiResult};
use crate::config::LARGEST_KEY;
use crate::region::Written;
use crate::telemetry::metrics::Timed;
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use rdb_diagnostics::timeline::Timing;
use rdb_diagnostics::usage;
use rdb_diagnostics::usage::Kind as UsageKind;
use rdb_proto::Shifted;
use rdb_proto::kv::compare::{Relation, Target};
use rdb_proto::kv::txn_op::{self, Op};
use rdb_proto::kv::{Compare, TxnRequest, TxnResponse};
use rdb_proto::raft::{CollectionWrites, WriteOp, write_op::Kind};
use rdb_region::txn::{MAX_ITEMS, MAX_RESULT_BYTES};
use rdb_region::{rewrites, sharding};
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation, name_of};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Sharding;
use rdb_types::{Reason, request_id};

/// Two keys of a transaction that a sharding separates.
type Crossing = (Sharding, (Bytes, Bytes));

impl KeyService {
    /// Runs a transaction, whose dates are in wall time. A compare that does not hold is not an error.
    pub fn txn<'a>(
        &'a self,
        context: &'a RequestContext,
        request: TxnRequest,
    ) -> BoxFuture<'a, ApiResult<TxnResponse>> {
        Box::pin(async move {
            let call = Operation::Txn.on(&request.namespace);
            let timed = Timed::start(&self.metrics, call.operation.name(), call.name());
            let is_idempotent = !request.request_id.is_empty() || !request.ops().any(Op::writes);
            let also = Vec::from_iter(calls_of(&request.namespace, &request));
            let validated = check_lengths(&request).and_then(|()| self.validate_txn(&request));
            let demand = match validated {
                Ok(()) => {
                    let deletes_all = request.deletes_all_keys();
                    Demand { also: &also, deletes_all, ..Demand::of(call).counted() }
                }
                Err(_) => Demand::of(call),
            };
            let validated = validated.map_err(|error| error.outcome(Outcome::NotApplied));
            let admitted = self.gate.admit_keys(context, demand).await;
            let result = match admitted.and_then(|admitted| validated.map(|()| admitted)) {
                Ok(admitted) => {
                    let (namespace, kind) = (request.namespace.clone(), usage::of_txn(&request));
                    let sharded = self.catalog.sharding(&namespace);
                    let crossing = sharding::crossing(sharded.unwrap_or_default(), &request);
                    let kinds =
                        kind.into_iter().chain(crossing.as_ref().map(|_| UsageKind::CrossGroup));
                    let first = calls_of(&namespace, &request).next();
                    let first = first.unwrap_or_else(|| Operation::Txn.on(&namespace));
                    let mut timer =
                        self.gate.timer(context, &Call { operation: Operation::Txn, ..first });
                    let result = self
                        .run_txn(context, &admitted, request, sharded.zip(crossing))
                        .recorded(&mut timer.timeline)
                        .await;
                    timer.finish(result.as_ref().err());
                    result.inspect(|_| self.gate.count_usage(&admitted.caller, &namespace, kinds))
                }
                Err(error) => Err(error),
            };
            timed.done(result.as_ref().err());
            result.map_err(|error| ApiError::new(error, is_idempotent))
        })
    }

    async fn run_txn(
        &self,
        context: &RequestContext,
        admitted: &Admitted,
        mut request: TxnRequest,
        crossing: Option<Crossing>,
    ) -> Result<TxnResponse, Error> {
        let (caller, deadline) = (&admitted.caller, admitted.policy.deadline);
        if let Some((sharded, (one, other))) = crossing {
            return Err(sharding::cross_group(sharded, "a transaction", &one, &other));
        }
        if request.is_lock
            && self
                .namespaces
                .tables()
                .namespace(name_of(&request.namespace))
                .is_some_and(|it| it.evicts())
        {
            let text = "this namespace is a cache, and could evict a lock while it is held: use one without --evict";
            return Err(Error::new(Reason::Refused, text).outcome(Outcome::NotApplied));
        }
        let gets = request
            .ops()
            .filter_map(|op| if let Op::Get(get) = op { Some(&get.key[..]) } else { None });
        self.note_reads(&request.namespace, gets);
        let admit = |bytes| match &context.account {
            Some(account) => account.admit(bytes).map_err(|it| it.outcome(Outcome::NotApplied)),
            None => Ok(()),
        };
        if !request.ops().any(Op::writes) {
            if request.session.is_empty() {
                request.session = context.session().clone();
            }
            let mut response = self.router.read_txn(&request, admitted).await?;
            Readable::of(caller, &request.namespace).redact(response.receipt.as_mut());
            self.access.recheck(context, Operation::Txn, caller)?;
            return admit(response.encoded_len()).map(|()| response);
        }
        // The results of a write cannot be rejected afterwards.
        if !request.ops().all(Op::writes) {
            admit(MAX_RESULT_BYTES)?;
        }
        if !context.session().is_empty() {
            let (namespace, key) = (&request.namespace, request.bounds().0);
            let ordered =
                self.router.order_after_session(namespace, &key, context.session(), deadline);
            ordered.await.map_err(|error| error.outcome(Outcome::NotApplied))?;
        }
        let (namespace, seen_epoch) = (request.namespace.clone(), request.seen_epoch);
        let lead = self.router.clock_lead();
        let op = WriteOp { date_lead_ms: Some(lead.0), ..self.txn_op(request.shifted(lead)) };
        let writes =
            Writes { shard: ShardRef::whole(namespace), ids: vec![0], ops: vec![(op, seen_epoch)] };
        match self.write_keys(context, admitted, writes).await.pop() {
            Some((_, Ok(OpOutput::Written(_, written)))) => response_of(written),
            Some((_, Err(failed))) => Err(failed.error),
            _ => unreachable!("a write has a write's result"),
        }
    }

    /// The log entry's form of a checked transaction.
    pub(super) fn txn_op(&self, request: TxnRequest) -> WriteOp {
        let key = request.bounds().0;
        let rewrite_budget = match self.is_eager() {
            true => request.ops().any(|op| matches!(op, Op::Increment(_) | Op::Append(_))).into(),
            false if rewrites::is_rewrite(&request) => rewrites::BUDGET_BYTES,
            false => 0,
        };
        let TxnRequest {
            compare, success, failure, request_id, only_strong, after_version, ..
        } = request;
        let logged = TxnRequest { compare, success, failure, ..TxnRequest::default() };
        WriteOp {
            kind: Kind::Txn.into(),
            key,
            value: logged.encode_to_vec().into(),
            request_id: request_id::of_client(request_id),
            max_value_bytes: self.max_value_bytes(),
            only_strong,
            rewrite_budget,
            after_version,
            ..WriteOp::default()
        }
    }

    /// Like [`KeyService::txn_op`], with the rows of the collections that the transaction writes.
    pub(super) fn collections_op(
        &self,
        request: TxnRequest,
        collections: &CollectionWrites,
    ) -> WriteOp {
        let op = self.txn_op(request);
        let value = [&op.value[..], &collections.encode_to_vec()].concat().into();
        WriteOp { kind: Kind::Collections.into(), value, ..op }
    }

    pub(super) fn check_txn(
        &self,
        context: &RequestContext,
        caller: &Principal,
        namespace: &str,
        request: &TxnRequest,
    ) -> Result<(), Error> {
        self.validate_txn(request).map_err(|error| error.outcome(Outcome::NotApplied))?;
        calls_of(namespace, request).try_for_each(|call| self.access.check(context, caller, &call))
    }

    fn validate_txn(&self, request: &TxnRequest) -> Result<(), Error> {
        check_request_id(&request.request_id)?;
        request.compare.iter().try_for_each(validate_compare)?;
        request
            .success
            .iter()
            .chain(&request.failure)
            .try_for_each(|op| self.validate_txn_op(op.op.as_ref()))
    }

    fn validate_txn_op(&self, op: Option<&Op>) -> Result<(), Error> {
        let any_key = |key| check_key(key, LARGEST_KEY.as_bytes());
        match op
            .ok_or_else(|| Error::invalid("op", "an operation is empty or unknown to this store"))?
        {
            Op::Get(txn_op::Get { key }) | Op::Delete(txn_op::Delete { key }) => any_key(key),
            Op::DeleteRange(range) if range.bounds() == Default::default() => Err(Error::invalid(
                "delete_range",
                "delete_range needs a prefix, a start or an end",
            )),
            Op::Range(range) | Op::DeleteRange(range) => {
                check_range(&range.prefix, &range.start, &range.end)
            }
            Op::Put(put) => self.check_new_record(&put.key, &put.value).and(check_ttl(put.ttl_ms)),
            Op::Increment(increment) => self.check_new_record(&increment.key, &[]),
            Op::Append(append) => self.check_new_record(&append.key, &append.value),
            Op::SetExpiry(set)
                if set.expires_at_ms < 0 || (set.expires_at_ms > 0 && set.ttl_ms != 0) =>
            {
                Err(Error::invalid(
                    "expires_at_ms",
                    "give ttl_ms or a positive expires_at_ms, not both",
                ))
            }
            Op::SetExpiry(set) => any_key(&set.key).and(check_ttl(set.ttl_ms)),
        }
    }
}

/// The commits of Redis jobs have limits of their own.
fn check_lengths(request: &TxnRequest) -> Result<(), Error> {
    for (field, count) in [
        ("compare", request.compare.len()),
        ("success", request.success.len()),
        ("failure", request.failure.len()),
    ] {
        if count > MAX_ITEMS {
            let text = format!("{field} has {count} items; the limit is {MAX_ITEMS}");
            return Err(Error::invalid(field, text)
                .with("limit", MAX_ITEMS)
                .outcome(Outcome::NotApplied));
        }
    }
    Ok(())
}

fn validate_compare(compare: &Compare) -> Result<(), Error> {
    if Relation::try_from(compare.relation).is_err() {
        return Err(Error::invalid("relation", format!("unknown relation {}", compare.relation)));
    }
    match compare.target {
        None => {
            Err(Error::invalid("compare", "a compare needs a version, a value, exists or a count"))
        }
        Some(Target::Count(_)) => check_range(&compare.key, &[], &[]),
        Some(_) => check_key(&compare.key, LARGEST_KEY.as_bytes()),
    }
}

/// The calls that need the same grants as a transaction's compares and operations.
fn calls_of<'a>(namespace: &'a str, request: &'a TxnRequest) -> impl Iterator<Item = Call<'a>> {
    let compares = request.compare.iter().map(|it| Operation::Get.on(namespace).prefix(&it.key));
    compares.chain(request.ops().map(|op| call_of(namespace, op)))
}

/// The call that needs the same grant as `op`.
fn call_of<'a>(namespace: &'a str, op: &'a Op) -> Call<'a> {
    let (operation, key) = match op {
        Op::Range(it) => {
            return Operation::Scan.on(namespace).range(&it.prefix, &it.start, &it.end);
        }
        Op::DeleteRange(it) => {
            return Operation::Delete.on(namespace).range(&it.prefix, &it.start, &it.end);
        }
        Op::Get(get) => (Operation::Get, &get.key),
        Op::Delete(delete) => (Operation::Delete, &delete.key),
        Op::Put(txn_op::Put { key, .. })
        | Op::Increment(txn_op::Increment { key, .. })
        | Op::Append(txn_op::Append { key, .. })
        | Op::SetExpiry(txn_op::SetExpiry { key, .. }) => (Operation::Put, key),
    };
    operation.on(namespace).prefix(key)
}

pub(super) fn response_of(written: Written) -> Result<TxnResponse, Error> {
    let response = TxnResponse::decode(written.applied.txn).map_err(|error| {
        Error::new(Reason::Corruption, format!("the transaction's result is unreadable: {error}"))
            .outcome(Outcome::Unknown)
    })?;
    Ok(TxnResponse { receipt: Some(written.receipt), ..response })
}
