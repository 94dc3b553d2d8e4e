//! Enforces the size quota of a namespace, on the replica that serves a write.
//!
//! A put is checked against this replica's counts plus the puts that this store has pending. The counts may or may not
//! include those yet, so a put whose result depends on them waits for them. Replication never checks a quota, so puts
//! through different stores can overshoot it.
//!
//! A sharded namespace is checked on the store that receives a request, against sizes that are up to a few seconds old.
//!
//! The elements of a collection count as bytes, and the collection as one key. A write of collections is offset by what it removes.
//! Removed elements count until they are swept, so a put that does not fit waits for that, for up to half of its time.
//!
//! A [cache](super::caches) admits any put while it is within its quota, and is checked like this only if eviction fails.
//!
//! Invariant: a size quota rejects only a put that would make the namespace larger. The exception is a write of
//! collections through a store without a replica of its shard, which is not offset.

mod growth;

use super::KeyService;
use super::group::{OpResult, Writes, write_results};
use crate::api::rate::exceeded;
use crate::region::{Read, Receipts, Results, Written};
use crate::router::{ReadForm, is_unread};
use bytes::Bytes;
use growth::{
    PlannedPut, admit_in_order, first_doubtful, freed_by, minus, planned_puts, plus, row_bytes,
};
use parking_lot::Mutex;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::{NamespaceRow, WriteOp, write_op::Kind};
use rdb_region::eviction::{self, Size};
use rdb_request::admitted::Admitted;
use rdb_request::locate::{Locate, is_moved};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::{NamespaceId, Reason};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A put is checked exactly once fewer than this many like it would fit. That covers a follower's usual lag.
const EXACT_CHECK_MARGIN: u64 = 32;

/// The interval at which a put that waits for pending ones is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The same for a put that waits for removed elements to be swept.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// The age at which the size of a sharded namespace is asked for again, and how long a write waits for that.
const SIZE_INTERVAL: Duration = Duration::from_secs(1);

/// The least such age for a cache.
const CACHE_SIZE_INTERVAL: Duration = Duration::from_millis(50);

/// Quota usage by namespace id.
#[derive(Default)]
pub(in crate::api) struct Quotas(Mutex<BTreeMap<u32, Usage>>);

#[derive(Default)]
struct Usage {
    /// The growth of all puts that were ever admitted, and of those that have finished.
    admitted: Size,
    finished: Size,
    /// In a sharded namespace: the size that its regions last reported, `finished` before that, and when they were asked.
    reported: Option<(Size, Size, Instant)>,
    /// Whether the reported size may include removed elements.
    may_shrink: bool,
}

/// Counts admitted puts as in flight until it is dropped.
struct Reservation<'a> {
    quotas: &'a Quotas,
    namespace: u32,
    size: Size,
    /// The first rejected write that may fit once the admitted ones before it are applied.
    doubtful: Option<usize>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut usages = self.quotas.0.lock();
        let usage = usages.entry(self.namespace).or_default();
        usage.finished = plus(usage.finished, self.size);
    }
}

impl KeyService {
    /// Applies the writes that fit, and returns the results of all in order. Without a replica here, the one that serves them checks that.
    pub(super) async fn write_within_quota(
        &self,
        row: &NamespaceRow,
        writes: Writes,
        receipts: Receipts,
        admitted: &Admitted,
    ) -> Vec<OpResult> {
        if row.quota.is_none() || !(row.shard.is_some() || self.router.is_local(row)) {
            return writes.execute(&self.router, receipts, admitted).await;
        }
        let Writes { shard, ids, ops } = writes;
        let results = write_results(ids, &ops);
        let write = |ops| self.router.write_with(&shard, ops, receipts, admitted);
        results(Box::pin(self.write_within_size(row, ops, admitted, write)).await)
    }

    /// Passes the writes that fit to `write`, in one or more parts. Returns the results of all in order.
    pub(in crate::api) async fn write_within_size<F: Future<Output = Results<Written>>>(
        &self,
        row: &NamespaceRow,
        mut ops: Vec<(WriteOp, u64)>,
        admitted: &Admitted,
        write: impl Fn(Vec<(WriteOp, u64)>) -> F,
    ) -> Results<Written> {
        let (mut results, rechecks_until) =
            (Vec::with_capacity(ops.len()), halfway_to(admitted.policy.deadline));
        while !ops.is_empty() {
            let mut errors = vec![None; ops.len()];
            let reservation = self.reserve(row, &ops, &mut errors, admitted).await;
            let doubtful = reservation.as_ref().and_then(|it| it.doubtful);
            errors.truncate(
                doubtful.filter(|_| Instant::now() < rechecks_until).unwrap_or(ops.len()),
            );
            let fitting = ops.drain(..errors.len()).zip(&errors).filter(|it| it.1.is_none());
            let fitting = Vec::from_iter(fitting.map(|it| it.0));
            let written = if fitting.is_empty() { Vec::new() } else { write(fitting).await };
            let mut written = written.into_iter();
            results
                .extend(errors.into_iter().filter_map(|it| it.map(Err).or_else(|| written.next())));
        }
        results
    }

    /// Whether each key holds a collection, and the size of its value. Only one response of values is in memory at a time.
    async fn stored_values(
        &self,
        row: &NamespaceRow,
        mut keys: BTreeSet<Bytes>,
        admitted: &Admitted,
    ) -> BTreeMap<Bytes, Result<Option<(bool, usize)>, Error>> {
        let (shard, mut stored) = (ShardRef::whole(&row.name), BTreeMap::new());
        while !keys.is_empty() {
            let reads = std::mem::take(&mut keys)
                .into_iter()
                .map(|key| Read { key, options: Default::default() });
            let reads = Vec::from_iter(reads);
            let form = ReadForm { receipts: Receipts::Omit, may_end_early: false };
            let found = self.router.read(&shard, &reads, form, admitted).await;
            let has_progress = found.iter().any(Result::is_ok);
            for (Read { key, .. }, found) in reads.into_iter().zip(found) {
                match found {
                    Err(it)
                        if has_progress && (is_unread(&it) || it.reason == Reason::Overloaded) =>
                    {
                        _ = keys.insert(key)
                    }
                    found => drop(stored.insert(
                        key,
                        found.map(|it| {
                            it.record.map(|it| (it.kind.is_collection(), it.value.len()))
                        }),
                    )),
                }
            }
        }
        stored
    }

    /// The size of a namespace in this store's replicas.
    pub(super) fn stored_size(&self, row: &NamespaceRow) -> Size {
        let usage = self.regions.of_namespace(row).and_then(|it| it.usage(NamespaceId(row.id)));
        usage.map(Size::from).unwrap_or_default()
    }

    pub(super) fn may_shrink(&self, row: &NamespaceRow) -> bool {
        if row.shard.is_some() {
            return self.quotas.0.lock().get(&row.id).is_some_and(|it| it.may_shrink);
        }
        self.regions.of_namespace(row).is_some_and(|region| region.may_shrink(NamespaceId(row.id)))
    }

    /// How long the size of a sharded namespace is used.
    pub(super) fn size_interval(&self, root: &NamespaceRow) -> Duration {
        match root.evicts() {
            true => crate::stores::poll_interval(
                CACHE_SIZE_INTERVAL,
                self.namespaces.tables().shards_of(root).count(),
            ),
            false => SIZE_INTERVAL,
        }
    }

    /// Asks the regions of a sharded namespace for their sizes, unless that was done lately.
    pub(super) async fn refresh_size(&self, root: &NamespaceRow) {
        let interval = self.size_interval(root);
        let (now, finished) = {
            let (now, mut usages) = (Instant::now(), self.quotas.0.lock());
            let usage = usages.entry(root.id).or_default();
            match &mut usage.reported {
                Some((.., asked_at)) if now - *asked_at < interval => return,
                Some((.., asked_at)) => *asked_at = now,
                None => {}
            }
            (now, usage.finished)
        };
        let described = tokio::time::timeout(SIZE_INTERVAL, self.catalog.sharded_size(root)).await;
        let mut usages = self.quotas.0.lock();
        let Usage { reported, may_shrink, .. } = usages.entry(root.id).or_default();
        match described {
            Ok((size, shrinks)) => {
                (*reported, *may_shrink) = (Some((size, finished, now)), shrinks)
            }
            Err(_) => drop(reported.get_or_insert(([0; 2], finished, Instant::now()))),
        }
    }

    /// The size that counts against the quota. For a sharded namespace, it is the reported size and this store's puts since.
    pub(super) fn counted_size(&self, root: &NamespaceRow) -> Size {
        if root.shard.is_none() {
            return self.stored_size(root);
        }
        let usages = self.quotas.0.lock();
        let size = usages
            .get(&root.id)
            .and_then(|it| it.reported.map(|(size, then, _)| plus(size, minus(it.finished, then))));
        size.unwrap_or_default()
    }

    /// Reduces the growth of a write of collections by what it removes.
    async fn offset_growth(
        &self,
        row: &NamespaceRow,
        write: &WriteOp,
        growth: Vec<&mut Size>,
        admitted: &Admitted,
    ) -> Result<(), Error> {
        let total = growth.iter().map(|size| **size).fold([0; 2], plus);
        if total == [0; 2] {
            return Ok(());
        }
        let shard = self.router.shard_for(&ShardRef::whole(&row.name), &write.key);
        let take = || self.router.snapshot(&shard, admitted);
        let stored = match admitted.policy.here_only().retry(take).await {
            // Without a replica of the shard on this store, the whole growth counts.
            Err(error) if is_moved(&error) => return Ok(()),
            stored => stored?,
        };
        let write = write.clone();
        let freed = tasks::blocking(move || freed_by(&write, &stored, total[1]))
            .during(Phase::Execution)
            .await;
        let mut freed = freed.unwrap_or(Ok([0; 2]))?;
        for size in growth {
            let offset = [0, 1].map(|at| size[at].min(freed[at]));
            (*size, freed) = (minus(*size, offset), minus(freed, offset));
        }
        Ok(())
    }

    /// Sets an error for each put that does not fit.
    async fn reserve(
        &self,
        row: &NamespaceRow,
        ops: &[(WriteOp, u64)],
        errors: &mut [Option<Error>],
        admitted: &Admitted,
    ) -> Option<Reservation<'_>> {
        let limit = row.quota?.size_limits();
        if limit == [u64::MAX; 2] {
            return None;
        }
        let puts = ops
            .iter()
            .enumerate()
            .flat_map(|(at, (op, _))| planned_puts(op).into_iter().map(move |put| (at, put)));
        let puts: Vec<_> = puts.collect();
        if puts.is_empty() {
            return None;
        }
        let collections = ops.iter().enumerate().filter(|(_, it)| it.0.kind() == Kind::Collections);
        let rows: Vec<_> = collections.map(|(at, (op, _))| (at, [0, row_bytes(op)])).collect();
        let stored = || self.counted_size(row);
        let sweeps_until = halfway_to(admitted.policy.deadline);
        if row.evicts() && Box::pin(self.await_eviction(row, sweeps_until)).await {
            // A write that is larger than the cache would evict every other key, and then its own.
            let mut bytes = vec![0; ops.len()];
            puts.iter()
                .for_each(|(at, put)| bytes[*at] += (put.key.len() + put.value_bytes) as u64);
            rows.iter().for_each(|(at, size)| bytes[*at] += size[1]);
            for at in (0..ops.len()).filter(|at| bytes[*at] > eviction::target(limit[1])) {
                errors[at] = Some(size_exceeded(row, "max_bytes", stored()[1], limit[1]));
            }
            return None;
        }
        loop {
            if row.shard.is_some() {
                Box::pin(self.refresh_size(row)).await;
            }
            let as_new = |(at, put): &(usize, PlannedPut)| {
                (*at, [1, (put.key.len() + put.value_bytes) as u64])
            };
            let mut growth: Vec<(usize, Size)> = puts.iter().map(as_new).collect();
            growth.extend_from_slice(&rows);
            let mut shrinking = BTreeSet::new();
            let (reserved, finished) = {
                let mut usages = self.quotas.0.lock();
                let usage = usages.entry(row.id).or_default();
                (usage.admitted, usage.finished)
            };
            let used_before = stored();
            let upper_bound = plus(used_before, minus(reserved, finished));
            let total = growth.iter().map(|it| it.1).fold([0; 2], plus);
            let may_shrink = upper_bound[1] + total[1] > limit[1]
                && Instant::now() + SWEEP_INTERVAL < sweeps_until
                && self.may_shrink(row);
            if (0..2).any(|at| upper_bound[at] + EXACT_CHECK_MARGIN * total[at] > limit[at]) {
                // In a strong namespace, these reads also bring the counts up to date with the finished puts.
                let keys = puts.iter().map(|(_, put)| put.key.clone()).collect();
                let found = Box::pin(self.stored_values(row, keys, admitted)).await;
                for ((at, put), (_, size)) in puts.iter().zip(&mut growth) {
                    match found[&put.key].clone() {
                        Ok(Some((true, _))) if put.is_header => *size = [0, 0],
                        Ok(Some((_, old_bytes))) => {
                            let freed = if put.appends { 0 } else { old_bytes };
                            shrinking.extend((freed > put.value_bytes).then_some(*at));
                            *size = [0, put.value_bytes.saturating_sub(freed) as u64];
                        }
                        Ok(None) => {}
                        Err(error) => errors[*at] = Some(error.outcome(Outcome::NotApplied)),
                    }
                }
                for &(at, _) in &rows {
                    let sizes = growth.iter_mut().filter(|it| it.0 == at).map(|it| &mut it.1);
                    let sizes: Vec<_> = sizes.collect();
                    if let Err(error) = self.offset_growth(row, &ops[at].0, sizes, admitted).await {
                        errors[at] = Some(error.outcome(Outcome::NotApplied));
                    }
                }
            }
            growth.retain(|(at, _)| errors[*at].is_none());
            {
                let (used, mut usages) = (stored(), self.quotas.0.lock());
                let usage = usages.entry(row.id).or_default();
                let pending = minus(usage.admitted, finished);
                let (size, rejected) = admit_in_order(&growth, plus(used, pending), limit);
                // What was stored after the reads may be these very keys, so it must not decide a rejection either.
                let lower_bound = [0, 1].map(|at| used[at].min(used_before[at]));
                let awaits_sweep = may_shrink && rejected.values().any(|limit| *limit == 1);
                if rejected.is_empty()
                    || (rejected == admit_in_order(&growth, lower_bound, limit).1 && !awaits_sweep)
                    || Instant::now() + RECHECK_INTERVAL >= admitted.policy.deadline
                {
                    for (at, limit_index) in rejected {
                        let quota = ["max_keys", "max_bytes"][limit_index];
                        errors[at] =
                            Some(size_exceeded(row, quota, used[limit_index], limit[limit_index]));
                    }
                    usage.admitted = plus(usage.admitted, size);
                    let doubtful = first_doubtful(ops, errors, &shrinking);
                    return Some(Reservation {
                        quotas: &self.quotas,
                        namespace: row.id,
                        size,
                        doubtful,
                    });
                }
            }
            tokio::time::sleep(if may_shrink { SWEEP_INTERVAL } else { RECHECK_INTERVAL }).await;
        }
    }
}

fn halfway_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}

fn size_exceeded(row: &NamespaceRow, quota: &str, used: u64, limit: u64) -> Error {
    let remedy = match row.evicts() {
        false => "delete keys",
        true if used > limit => {
            "eviction has freed nothing in time, and a volatile policy takes only keys with an expiry. Delete keys"
        }
        true => "one write may fill at most 95% of a cache. Make it smaller",
    };
    let text = format!(
        "this write would exceed {quota} of namespace {} ({used} of {limit} used): {remedy}, or raise the quota with `flaredb ns update`",
        row.name
    );
    exceeded(row, quota, limit, text)
}
