//! Routes writes to their regions, on this store or on another.
//!
//! Invariant: the writes of one request to one region are applied in order.

use super::{Router, absent, give_up, is_divided};
use crate::namespace::Lookup;
use crate::region::{Earlier, Receipts, Region, WriteResults, Written};
use prost::Message;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::forward::{self, Request};
use rdb_proto::raft::{NamespaceRow, WriteOp};
use rdb_request::locate::is_moved;
use rdb_request::retry::is_unrecorded;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{GlobalKey, NamespaceId};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

/// A forwarded message holds this many bytes of writes, or a single write.
const MESSAGE_BYTES: usize = 4 << 20;

impl Router {
    /// Writes to one namespace, in one batch per region. Results are in request order.
    ///
    /// `ops` carry no namespace id, and carry an epoch only if they must be written in that epoch. The region fills
    /// in both.
    pub async fn write(
        &self,
        namespace: &str,
        ops: Vec<(WriteOp, u64)>,
        deadline: Instant,
    ) -> Vec<Result<Written, Error>> {
        self.write_with(namespace, ops, Receipts::Build, deadline).await
    }

    /// Like [`Router::write`], for a caller that may need no receipts.
    pub(crate) async fn write_with(
        &self,
        namespace: &str,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        deadline: Instant,
    ) -> Vec<Result<Written, Error>> {
        let count = ops.len();
        let fail_all = |error: Error| (0..count).map(|_| Err(error.clone())).collect();
        let stores = |rules| ops.iter().any(|(op, _)| absent::stores(op, rules));
        let row = match self.namespaces.find_or_create(namespace, stores, deadline).await {
            Ok(Lookup::Found(row)) => row,
            Ok(Lookup::Absent(rules)) => {
                let answer =
                    |(op, _): &(WriteOp, u64)| absent::answer(self.me, namespace, rules, op);
                return ops.iter().map(answer).collect();
            }
            // The namespace lookup failed, so nothing was written.
            Err(error) => return fail_all(error.outcome(Outcome::NotApplied)),
        };
        let results = match is_divided(namespace, &row) {
            true => {
                let ops = ops.into_iter().map(|op| (op.0.key.clone(), op)).collect();
                let write = |shard, ops| async move {
                    self.write_shard(&shard, ops, receipts, deadline).await
                };
                Box::pin(self.divide(&row, ops, (usize::MAX, deadline), write)).await
            }
            false => self.write_shard(&row, ops, receipts, deadline).await,
        };
        let mut results = self.map_recreated_errors(&row, results, |error| error, deadline).await;
        // This store does not know yet that the namespace is sharded.
        for error in
            results.iter_mut().filter_map(|it| it.as_mut().err()).filter(|_| row.shard.is_none())
        {
            *error = give_up(error.clone());
        }
        results
    }

    async fn write_shard(
        &self,
        row: &NamespaceRow,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        deadline: Instant,
    ) -> Vec<Result<Written, Error>> {
        let is_local = self.is_local(row);
        let WriteResults { mut results, moved } = match self.sole_region(row, &ops) {
            _ if !is_local || self.has_doubts(row, &ops) => self.all_moved(row, ops),
            Some(region) => region.write(row, ops, receipts, deadline).await,
            None => self.write_split(row, ops, receipts, deadline).await,
        };
        if !moved.is_empty() {
            let (omits_receipts, is_within_quota) =
                (receipts == Receipts::Omit, is_local || row.shard.is_some());
            let form = forward::Writes { ops: Vec::new(), omits_receipts, is_within_quota };
            Box::pin(self.forward_writes(row, form, moved, &mut results, deadline)).await;
        }
        results
    }

    /// The results of writes for which this store has no replica.
    fn all_moved(&self, row: &NamespaceRow, ops: Vec<(WriteOp, u64)>) -> WriteResults {
        let results = vec![Err(self.regions.missing(row)); ops.len()];
        let ops = ops.into_iter().map(|(op, seen_epoch)| WriteOp { seen_epoch, ..op });
        WriteResults { results, moved: ops.enumerate().collect() }
    }

    /// Sends the writes that got `Kind::Moved` to a replica that serves them, and replaces their results.
    async fn forward_writes(
        &self,
        row: &NamespaceRow,
        form: forward::Writes,
        moved: Vec<(usize, WriteOp)>,
        results: &mut [Result<Written, Error>],
        deadline: Instant,
    ) {
        // Otherwise this store is leaving, and its clients must use another.
        let is_placed = self.namespaces.tables().placement().is_some();
        let mut earlier = vec![Earlier::NotApplied; results.len()];
        let (mut pending, mut returned) = (VecDeque::new(), moved);
        loop {
            for (at, op) in returned.drain(..).rev() {
                let Err(error) = &mut results[at] else { continue };
                earlier[at] = earlier[at].max(Earlier::of(error));
                let is_unsafe =
                    error.is_unknown() && (op.request_id.is_empty() || is_unrecorded(error));
                match is_placed && is_moved(error) && !is_unsafe {
                    // With a row for its id, the write can be sent again if its answer is lost.
                    true => pending.push_front((at, WriteOp { skips_id_row: false, ..op })),
                    false => *error = earlier[at].conclude(error.clone()),
                }
            }
            if pending.is_empty() {
                return;
            }
            returned.extend(pending.drain(..message_len(&pending)));
            let ops = returned.iter().map(|(_, op)| op.clone()).collect();
            let request = Request::Writes(forward::Writes { ops, ..form.clone() });
            let mut replied = match self.forward(row, request, deadline).await {
                Ok(answer) => {
                    returned
                        .iter()
                        .for_each(|(at, _)| earlier[*at] = earlier[*at].max(answer.earlier));
                    let replied = answer.only::<forward::Results>().during(Phase::Forward).await;
                    replied.map(|replied| replied.results.into_iter())
                }
                Err(error) => Err(error),
            };
            for (at, _) in &returned {
                results[*at] = match replied.as_mut().map(Iterator::next) {
                    Ok(Some(forward::Result { error: Some(error), .. })) => {
                        Err(Error::from_wire(error))
                    }
                    Ok(Some(forward::Result { applied: Some(applied), receipt, .. })) => {
                        Ok(Written { applied, receipt: receipt.unwrap_or_default() })
                    }
                    Ok(_) => Err(rdb_request::retry::no_answer()),
                    Err(error) => Err(error.clone()),
                };
            }
        }
    }

    /// The region that holds all of the keys, if one does.
    fn sole_region(&self, row: &NamespaceRow, ops: &[(WriteOp, u64)]) -> Option<Region> {
        // A region is one range, so the lowest and the highest key decide.
        let keys = ops.iter().map(|(op, _)| &op.key[..]);
        let (lowest, highest) = (keys.clone().min()?, keys.max()?);
        let global = |key: &[u8]| GlobalKey::new(NamespaceId(row.id), key);
        let region = self.regions.of_key(global(lowest).as_bytes())?;
        (lowest == highest || region.covers(&global(highest))).then_some(region)
    }

    /// Groups the operations by region, and writes the groups concurrently.
    async fn write_split(
        &self,
        row: &NamespaceRow,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        deadline: Instant,
    ) -> WriteResults {
        let (mut answers, mut moved) = (Vec::with_capacity(ops.len()), Vec::new());
        let mut groups = BTreeMap::new();
        for (position, op) in ops.into_iter().enumerate() {
            match self.region_of(row, &op.0.key) {
                Ok(region) => {
                    let (_, positions, ops) =
                        groups.entry(region.id()).or_insert((region, Vec::new(), Vec::new()));
                    positions.push(position);
                    ops.push(op);
                }
                Err(error) => {
                    answers.push((position, Err(error)));
                    moved.push((position, WriteOp { seen_epoch: op.1, ..op.0 }));
                }
            }
        }
        let writes = groups.into_values().map(|(region, positions, ops)| async move {
            (positions, region.write(row, ops, receipts, deadline).await)
        });
        for (positions, written) in futures::future::join_all(writes).await {
            moved.extend(written.moved.into_iter().map(|(at, op)| (positions[at], op)));
            answers.extend(positions.into_iter().zip(written.results));
        }
        answers.sort_unstable_by_key(|(position, _)| *position);
        moved.sort_unstable_by_key(|(position, _)| *position);
        WriteResults { results: answers.into_iter().map(|(_, answer)| answer).collect(), moved }
    }
}

/// The number of leading writes that share a message. They all have request ids, or none has.
fn message_len(pending: &VecDeque<(usize, WriteOp)>) -> usize {
    let mut bytes = 0;
    let fits = |(_, op): &&(usize, WriteOp)| {
        bytes += op.encoded_len();
        bytes <= MESSAGE_BYTES && op.request_id.is_empty() == pending[0].1.request_id.is_empty()
    };
    pending.iter().take_while(fits).count().max(1)
}
