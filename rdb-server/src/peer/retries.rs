//! Answers a strong write that repeats one from an eventual period of its namespace.

use super::Peer;
use super::strong::Proposer;
use rdb_proto::raft::{WriteOp, WriteResult};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, Reason};
use std::collections::btree_map::{BTreeMap, Entry};
use tokio::time::Instant;

impl Peer {
    /// Writes the operations that were not already answered during an eventual period of their namespace. If a follower
    /// cannot check an operation, the leader does.
    pub(super) async fn write_deduplicated(
        &self,
        ops: Vec<WriteOp>,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        let proposer = match forwarded {
            true => Proposer::Here,
            false => Proposer::Any,
        };
        let mut past_responses = BTreeMap::new();
        for op in &ops {
            let namespace = NamespaceId(op.namespace_id);
            if let Entry::Vacant(entry) = past_responses.entry(namespace) {
                let past_response = self.eventual.past_responses(namespace);
                entry.insert(past_response.map_err(|error| error.outcome(Outcome::Unknown))?);
            }
        }
        if past_responses.values().all(Option::is_none) {
            return self.queue.write(ops, proposer, deadline).await;
        }
        loop {
            let mut proposer = proposer;
            let mut results = Vec::with_capacity(ops.len());
            let mut new_ops = Vec::with_capacity(ops.len());
            for op in &ops {
                let past_responses = past_responses.get(&NamespaceId(op.namespace_id));
                let past_response =
                    match past_responses.and_then(Option::as_ref).map(|it| it.response_to(op)) {
                        None | Some(Ok(None)) => None,
                        Some(Ok(Some(response))) => Some(response),
                        Some(Err(error)) if error.reason == Reason::NotLeader => {
                            if forwarded {
                                return Err(error);
                            }
                            proposer = Proposer::Elsewhere;
                            None
                        }
                        // The record of whether it was applied in that period is unreadable.
                        Some(Err(error)) => Some(error.outcome(Outcome::Unknown).to_write_result()),
                    };
                if past_response.is_none() {
                    new_ops.push(op.clone());
                }
                results.push(past_response);
            }
            let count = new_ops.len();
            let mut written = match count {
                0 => Vec::new(),
                _ => match self.queue.write(new_ops, proposer, deadline).await {
                    // This replica has become the leader, so it checks the operations itself.
                    Err(error) if error.reason == Reason::NotLeader && !forwarded => {
                        if !error.is_unknown() {
                            continue;
                        }
                        let text = "this store became leader after the write was sent to another one, and does not know whether it was applied there; repeat it only with its request id, or read first";
                        let error = Error::new(Reason::OutcomeUnknown, text);
                        vec![error.outcome(Outcome::Unknown).to_write_result(); count]
                    }
                    // The other operations keep their earlier results.
                    Err(error) if !forwarded && count < results.len() => {
                        vec![error.to_write_result(); count]
                    }
                    written => written?,
                },
            }
            .into_iter();
            let results = results.into_iter();
            return Ok(results
                .map(|past_response| past_response.or_else(|| written.next()).unwrap_or_default())
                .collect());
        }
    }
}
