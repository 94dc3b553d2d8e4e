//! Turns stray keys into conflicts, for `flaredb verify --deep`. Releases up to 0.4.0 could store a key in a shard that
//! starts after it, where no request finds it.
//!
//! Invariant: a key is deleted only after the shard that owns it has committed all of its conflicts. Both steps are idempotent.

use super::kv::collections::elements;
use super::walk::{PAGE_BYTES, Page, Walk};
use crate::region::{Region, Snapshot};
use crate::router::Router;
use crate::stores::Stores;
use bytes::Bytes;
use prost::Message;
use rdb_proto::collections::LoadRequest;
use rdb_proto::kv::Consistency;
use rdb_proto::raft::{ConflictRow, NamespaceRow, QuarantineWrites, StrayKeys, command};
use rdb_region::meta::shards;
use rdb_request::access::Principal;
use rdb_request::admitted::Admitted;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_storage::KeyRange;
use rdb_types::collection::row_key;
use rdb_types::element::{Element, user_key};
use rdb_types::{NamespaceId, Reason, Record, RegionId};
use std::collections::BTreeMap;
use tokio::time::Instant;

const REASON: &str = "an earlier release stored it in the wrong shard";
/// The most elements in a part of a list or a stream.
const PART_ELEMENTS: usize = 1000;
/// The most keys in a page, which one write deletes.
const PAGE_KEYS: usize = 256;

/// Counts the stray keys in this store's replicas of a namespace, by region, and converts those of the regions that it leads.
pub(super) async fn convert(
    router: Router,
    stores: Stores,
    namespace: NamespaceId,
) -> Result<BTreeMap<u64, StrayKeys>, Error> {
    let (tables, mut all) = (router.namespaces().tables(), BTreeMap::new());
    let Some(root) = tables.row(namespace) else { return Ok(all) };
    let converter = Converter { router: &router, stores: &stores, root };
    for shard in
        Vec::from_iter(tables.all_shards(root).skip(1).filter(|it| !shards::is_pending(it)))
    {
        if let Ok(region) = router.regions().serving(shard) {
            let keys = converter.walk(shard, region.is_leader().then_some(&region)).await?;
            all.extend((keys.found > 0).then_some((region.id().0, keys)));
        }
    }
    Ok(all)
}

struct Converter<'a> {
    router: &'a Router,
    stores: &'a Stores,
    root: &'a NamespaceRow,
}

impl Converter<'_> {
    /// Without `leader`, it only counts.
    async fn walk(
        &self,
        shard: &NamespaceRow,
        leader: Option<&Region>,
    ) -> Result<StrayKeys, Error> {
        let (at, deadline) = (ShardRef::of(shard), self.router.default_deadline());
        #[expect(clippy::disallowed_methods, reason = "the store converts its keys by itself")]
        let admitted =
            Admitted::unchecked(Principal::Unrestricted, Policy::persistent(deadline).here_only());
        let take = || self.router.snapshot_with(&at, Consistency::Stale, &admitted);
        let mut snapshot = admitted.policy.retry(take).await?;
        let range = snapshot.reveal_strays();
        let (mut walk, mut page, mut keys) =
            (Walk::new(snapshot, range), StrayPage::default(), StrayKeys::default());
        loop {
            let has_more;
            let filled = tasks::blocking(move || (walk.fill(&mut page), walk, page)).await;
            (has_more, walk, page) =
                filled.map_err(|it| Error::new(Reason::NotReady, it.to_string()))?;
            let (has_more, next) =
                (has_more?, StrayPage { parts: page.parts, ..StrayPage::default() });
            let StrayPage { conflicts, complete, .. } = std::mem::replace(&mut page, next);
            keys.found += complete.len() as u64;
            if let Some(region) = leader {
                self.list_as_conflicts(conflicts).await?;
                if !complete.is_empty() {
                    region.delete_strays(shard, complete, self.router.default_deadline()).await?;
                }
                keys.converted = keys.found;
            }
            if !has_more {
                return Ok(keys);
            }
        }
    }

    async fn list_as_conflicts(&self, rows: Vec<ConflictRow>) -> Result<(), Error> {
        let by_key = rows.into_iter().map(|row| (user_key(&row.key), row));
        for (owner, rows) in self.router.group_by_shard(self.root, by_key) {
            // The list's size limit must not drop the only copy.
            let writes = QuarantineWrites {
                namespace_id: owner.id,
                rows,
                bound_bytes: u64::MAX,
                is_restore: false,
            };
            let (tables, region) = (self.router.namespaces().tables(), RegionId(owner.region_id));
            let timeout = self.router.default_deadline() - Instant::now();
            if !self
                .stores
                .offer(&tables, region, command::Kind::QuarantineWrites(writes), timeout)
                .await
            {
                let text =
                    format!("region {region} did not accept stray keys as conflicts; run it again");
                return Err(Error::new(Reason::NotReady, text));
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct StrayPage {
    conflicts: Vec<ConflictRow>,
    bytes: usize,
    /// The keys whose last conflict is in this page.
    complete: Vec<Bytes>,
    /// The parts of the current key so far, including those of earlier pages.
    parts: u64,
}

impl StrayPage {
    fn push(&mut self, row: ConflictRow) {
        self.bytes += row.encoded_len();
        self.conflicts.push(row);
    }

    /// Adds the members from a subkey on, and returns the next one.
    fn add_members(
        &mut self,
        snapshot: &Snapshot,
        (whole, record): (&ConflictRow, &Record),
        subkeys: &KeyRange,
    ) -> Result<Option<Bytes>, Error> {
        let cleared_at = record.header().unwrap_or_default().cleared_at;
        for found in snapshot.rows(&whole.key, subkeys, false) {
            let (subkey, Record { timestamp, value, expires_at_ms, .. }) = found?;
            if self.is_full() {
                return Ok(Some(subkey));
            }
            if timestamp > cleared_at {
                let (key, is_field_expiry) = (row_key(&whole.key, &subkey), expires_at_ms != 0);
                let expires_at_ms =
                    if is_field_expiry { expires_at_ms } else { whole.expires_at_ms };
                self.push(ConflictRow {
                    key,
                    value,
                    expires_at_ms,
                    is_field_expiry,
                    ..whole.clone()
                });
            }
        }
        Ok(None)
    }
}

impl Page for StrayPage {
    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES || self.complete.len() >= PAGE_KEYS
    }

    fn add(
        &mut self,
        snapshot: &Snapshot,
        key: &Bytes,
        record: &Record,
        cursor: Option<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        let whole = ConflictRow {
            key: key.clone(),
            timestamp: record.timestamp.0,
            expires_at_ms: record.expires_at_ms,
            reason: REASON.to_owned(),
            is_stray: true,
            ..ConflictRow::default()
        };
        let next = if let Some(tag) = record.kind.member_tag() {
            let subkeys = KeyRange::new(cursor.unwrap_or_else(|| vec![tag].into()), vec![tag + 1]);
            self.add_members(snapshot, (&whole, record), &subkeys)?
        } else if let Some(part) = Element::part(key.clone(), record.kind, self.parts + 1) {
            let (elements, next) =
                elements::read(snapshot, key, record, &cursor.unwrap_or_default(), PART_ELEMENTS)?;
            let value = LoadRequest { elements, ..LoadRequest::default() }.encode_to_vec().into();
            // Conflicts are restored in the order of their timestamps.
            self.push(ConflictRow {
                key: part.key(),
                timestamp: whole.timestamp + self.parts,
                value,
                ..whole
            });
            self.parts += 1;
            Some(next).filter(|it| !it.is_empty())
        } else {
            self.push(ConflictRow { value: record.value.clone(), ..whole });
            None
        };
        if next.is_none() {
            self.complete.push(key.clone());
            self.parts = 0;
        }
        Ok(next)
    }
}
