//! Hides the bounds of shards, which are keys, from a caller who may not read them.
//!
//! A listing marks such a bound as hidden. Receipts and routes need one that clients can sort, so they get a substitute.
//!
//! # Invariants
//!
//! - A substitute is made only of the caller's grants and a region id.
//! - Every key that the caller may read is on the same side of a bound and of its substitute.

use bytes::Bytes;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::kv::Receipt;
use rdb_proto::raft::Shard;
use rdb_region::sharding::range;
use rdb_request::access::{Authorize, Principal};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Operation, name_of};
use std::collections::BTreeMap;

/// The keys of one namespace that a caller may read.
pub(super) enum Readable {
    All,
    /// Those with one of these prefixes, none of which is empty.
    Prefixes(Vec<Vec<u8>>),
}

static NOTHING: Readable = Readable::Prefixes(Vec::new());

impl Readable {
    pub(super) fn of(caller: &Principal, namespace: &str) -> Readable {
        if caller.may(&Operation::Scan.on(namespace)) {
            return Readable::All;
        }
        let prefixes = caller.readable_prefixes(name_of(namespace));
        Readable::Prefixes(prefixes.map(<[u8]>::to_vec).collect())
    }

    pub(super) fn redact(&self, receipt: Option<&mut Receipt>) {
        let Some(Receipt { shard_start, shard_end, region_id, .. }) = receipt else { return };
        // With region 0, an end sorts before the start of the next shard.
        for (bound, region) in [(shard_start, *region_id), (shard_end, 0)] {
            if let Some(bound) = bound.as_mut().filter(|it| self.is_secret(it)) {
                *bound = self.substitute(bound, region);
            }
        }
    }

    fn hide(&self, shard: &mut Shard) {
        if self.is_secret(&shard.start) {
            (shard.start, shard.is_start_hidden) = (Bytes::new(), true);
        }
        if self.is_secret(&shard.end) {
            (shard.end, shard.is_end_hidden) = (Bytes::new(), true);
        }
    }

    /// The shard as a client routes by it, or `None` if it can hold no readable key.
    fn route(&self, mut shard: Shard, region: u64) -> Option<Shard> {
        let keys = range(&shard);
        self.hide(&mut shard);
        if shard.is_start_hidden {
            self.prefix_after(&keys.start).filter(|prefix| keys.contains(prefix))?;
            shard.start = self.substitute(&keys.start, region);
        }
        Some(shard)
    }

    fn is_secret(&self, bound: &[u8]) -> bool {
        let Readable::Prefixes(prefixes) = self else { return false };
        !bound.is_empty() && !prefixes.iter().any(|prefix| bound.starts_with(prefix))
    }

    fn prefix_after(&self, bound: &[u8]) -> Option<&[u8]> {
        let Readable::Prefixes(prefixes) = self else { return None };
        prefixes.iter().map(Vec::as_slice).filter(|prefix| *prefix > bound).min()
    }

    /// A key just before the next prefix. Prefixes are printable text, so no other lies in between.
    ///
    /// The region id sorts a shard after its ancestors. With the prefix itself, a late receipt of a parent would replace
    /// the child in a client's session.
    fn substitute(&self, bound: &[u8], region: u64) -> Bytes {
        let mut key = self.prefix_after(bound).unwrap_or_default().to_vec();
        if let Some(last) = key.last_mut() {
            *last = last.saturating_sub(1);
        }
        key.push(0xFF);
        key.extend(region.to_be_bytes());
        key.into()
    }
}

/// Hides the bounds in a status. With `for_routing`, also drops the shards that the caller cannot use.
pub(super) fn hide_bounds(
    access: &dyn Authorize,
    context: &RequestContext,
    status: &mut ClusterStatusResponse,
    for_routing: bool,
) {
    // Monitoring works with tokens that no quorum has confirmed. Reading keys does not.
    let reader = access.authenticate(context, Operation::Get).ok();
    let sharded = status.namespaces.iter().filter(|row| row.shard.is_some() && !row.deleted);
    let by_id: BTreeMap<u32, Readable> = sharded
        .filter_map(|row| Some((row.id, Readable::of(reader.as_ref()?, &row.name))))
        .collect();
    let readable = |shard: &Shard| by_id.get(&shard.root_id).unwrap_or(&NOTHING);

    let stores = status.stores.iter_mut().flat_map(|store| &mut store.status);
    let reports = stores.flat_map(|it| &mut it.regions).flat_map(|it| &mut it.namespaces);
    let first = status.namespaces.iter_mut().flat_map(|row| &mut row.shard);
    for shard in reports.flat_map(|report| &mut report.shard).chain(first) {
        readable(shard).hide(shard);
    }
    status.shards.retain_mut(|row| {
        match &mut row.shard {
            Some(it) if for_routing => row.shard = readable(it).route(it.clone(), row.region_id),
            Some(it) => readable(it).hide(it),
            None => {}
        }
        row.shard.is_some()
    });
}
