//! Applies the plain writes of several Redis connections with one call to the router.
//!
//! Each request is admitted and validated by itself. The size quota, routing, retries and metrics are shared.

use super::KeyService;
use super::group::OpOutput;
use super::retrying::Slot;
use super::txn::response_of;
use rdb_diagnostics::usage::Kind as UsageKind;
use rdb_proto::kv::TxnResult;
use rdb_proto::raft::write_op::Kind;
use rdb_request::admitted::Admitted;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use std::iter::{repeat, repeat_n};
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

/// The labels of a write in the request metrics and the usage counts.
type Labels = (Operation, Option<UsageKind>);

/// The request of one connection.
struct Member {
    context: RequestContext,
    /// `None` if it was rejected as a whole.
    admitted: Option<Admitted>,
    /// The positions of its writes among all.
    writes: Range<usize>,
}

impl Member {
    fn token_name(&self) -> Option<&str> {
        Some(&self.admitted.as_ref()?.caller.token()?.row.name)
    }
}

impl KeyService {
    /// Applies writes in order, but not atomically, and returns the results of all requests in one list. A put or delete
    /// reports only `existed`, and a transaction the result of its first operation.
    pub(crate) async fn write_all(
        &self,
        namespace: &str,
        requests: Vec<(RequestContext, Vec<Write>)>,
    ) -> Vec<Result<TxnResult, Error>> {
        let (started, count) = (Instant::now(), requests.iter().map(|it| it.1.len()).sum());
        let (mut labels, mut checked) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut members = Vec::with_capacity(requests.len());
        for (context, writes) in requests {
            labels.extend(writes.iter().map(|it| (it.operation(), it.usage())));
            let (positions, writes) = (checked.len()..labels.len(), writes.into_iter());
            let admitted =
                self.admit_writes(&context, namespace, writes.zip(repeat(0)), &mut checked);
            let admitted = admitted.await;
            let reject = |error| checked.extend(repeat_n(Err(error), positions.len()));
            members.push(Member {
                context,
                admitted: admitted.map_err(reject).ok(),
                writes: positions,
            });
        }
        let admitted = members.iter().filter_map(|it| Some((&it.context, it.admitted.as_ref()?)));
        let results = match admitted.max_by_key(|(_, it)| it.policy.deadline) {
            Some((context, admitted)) => {
                // Each member records the positions of its own writes.
                let context = context.clone().with_positions(Arc::default());
                self.execute_checked(&context, admitted, &ShardRef::whole(namespace), checked).await
            }
            None => checked.into_iter().filter_map(Result::err).map(Err).collect(),
        };
        assert_eq!(results.len(), count, "each write has a result");
        for Member { context, writes, .. } in &members {
            context.record_positions(
                results[writes.clone()].iter().flatten().flat_map(OpOutput::position),
            );
        }
        self.meter(namespace, &members, &labels, &results, started);
        results.into_iter().map(|output| output.and_then(result_of)).collect()
    }

    fn meter(
        &self,
        namespace: &str,
        members: &[Member],
        labels: &[Labels],
        results: &[Slot<OpOutput>],
        started: Instant,
    ) {
        let took = started.elapsed();
        for operation in [Operation::Put, Operation::Delete, Operation::Txn] {
            let has_it =
                |it: &&Member| labels[it.writes.clone()].iter().any(|it| it.0 == operation);
            if let requests @ 1.. = members.iter().filter(has_it).count() {
                let of_kind = labels.iter().zip(results).filter(|(it, _)| it.0 == operation);
                let errors = of_kind.map(|(_, result)| result.as_ref().err());
                self.metrics.record_requests(
                    operation.name(),
                    namespace,
                    repeat_n(took, requests),
                    errors,
                );
            }
        }
        for of_token in members.chunk_by(|one, other| one.token_name() == other.token_name()) {
            let writes = of_token.iter().flat_map(|it| it.writes.clone());
            let kinds = writes.filter(|at| results[*at].is_ok()).filter_map(|at| labels[at].1);
            if let Some(admitted) = of_token.iter().find_map(|it| it.admitted.as_ref()) {
                self.gate.count_usage_at(&admitted.caller, namespace, kinds, started);
            }
        }
    }
}

fn result_of(output: OpOutput) -> Result<TxnResult, Error> {
    match output {
        OpOutput::Written(Kind::Txn | Kind::Collections, written) => {
            Ok(response_of(written)?.results.into_iter().next().unwrap_or_default())
        }
        OpOutput::Written(_, written) => {
            Ok(TxnResult { existed: written.applied.existed, ..TxnResult::default() })
        }
        OpOutput::Read(_) => unreachable!("a write has a write's result"),
    }
}
