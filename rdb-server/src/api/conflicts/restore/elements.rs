//! Restores writes to single elements, in either mode and under any policy.
//!
//! Invariant: a key that holds another type is left as it is. The check is atomic with the write.

use super::element_ops::{StrongWrite, eventual_op};
use super::{ATTEMPTS, CONTENDED, ELEMENT_REMOVED, Restore, unless_overwritten};
use crate::api::conflicts::condition::Condition;
use crate::api::conflicts::element::is_visible;
use crate::api::conflicts::merge::MergedRow;
use crate::region::Receipts;
use crate::region::Snapshot;
use bytes::Bytes;
use prost::Message;
use rdb_proto::kv::TxnResponse;
use rdb_proto::raft::{ConflictRow, WriteOp};
use rdb_region::eventual::applier::is_lost_increment;
use rdb_region::eventual::conflicts::{TOUCHED, restore_id};
use rdb_region::request_ids::is_reused;
use rdb_region::txn::Records;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::collection::{Kind, row_key};
use rdb_types::element::Element;
use rdb_types::merge::MergeState;
use rdb_types::{Epoch, Reason, Record, Timestamp};
use std::collections::BTreeMap;

type Rows = Vec<(MergedRow, Element)>;

impl Restore<'_> {
    pub(super) async fn restore_elements(&mut self, mut rows: Rows) -> Result<(), Error> {
        let (router, logs) = (self.router, self.logs);
        for _ in 0..ATTEMPTS {
            if rows.is_empty() {
                break;
            }
            let whole = ShardRef::whole(&logs.namespace.name);
            let snapshot = router.snapshot(&ShardRef::of(&logs.namespace), &self.admitted).await?;
            let writes = self.plan(&snapshot, std::mem::take(&mut rows))?;
            drop(snapshot);
            if writes.is_empty() {
                break;
            }
            let (ops, groups): (Vec<_>, Vec<_>) =
                writes.into_iter().map(|(op, group)| ((op, 0), group)).unzip();
            let mut failure = None;
            for (group, written) in groups
                .into_iter()
                .zip(router.write_with(&whole, ops, Receipts::Build, &self.admitted).await)
            {
                match written.map(|it| TxnResponse::decode(it.applied.txn).unwrap_or_default()) {
                    Ok(TxnResponse { succeeded: true, version, .. }) => {
                        group
                            .into_iter()
                            .for_each(|(row, _)| self.finish(row, Some((None, version))));
                    }
                    // The collection or the mode has changed, or another restore came first.
                    Ok(_) => rows.extend(group),
                    Err(error) if error.reason == Reason::ModeChanged || is_reused(&error) => {
                        rows.extend(group);
                    }
                    // The key's type or the element has changed. The next plan skips the element.
                    Err(error)
                        if ["type", TOUCHED].iter().any(|it| error.metadata.contains_key(*it)) =>
                    {
                        rows.extend(group)
                    }
                    Err(error) => failure = Some(error),
                }
            }
            failure.map_or(Ok(()), Err)?;
        }
        for (row, _) in rows {
            self.skip(&row, CONTENDED);
        }
        Ok(())
    }

    /// Skips the rows that cannot be restored, and returns the writes of the others.
    fn plan(&mut self, snapshot: &Snapshot, rows: Rows) -> Result<Vec<(WriteOp, Rows)>, Error> {
        let mut writes = Vec::new();
        let mut by_owner: BTreeMap<Bytes, (StrongWrite, Rows)> = BTreeMap::new();
        // The types of the collections that the earlier rows write.
        let mut kinds: BTreeMap<Bytes, Kind> = BTreeMap::new();
        for (merged, element) in rows {
            let (row, region) = (&merged.row, self.logs.replica()?);
            if region.applied_at(self.logs.id(), restore_id(row).as_bytes())?.is_some() {
                self.finish(merged, None);
                continue;
            }
            let (untouched_version, _) = self.eventual_condition(&merged)?;
            let owner = snapshot.get(&element.owner)?;
            let stored = snapshot.row(&element.owner, &element.subkey)?;
            let stored = stored
                .filter(|it| owner.as_ref().is_some_and(|owner| is_visible(it, &element, owner)));
            let kind = owner.as_ref().map(|it| it.kind).or(kinds.get(&element.owner).copied());
            let why = match kind {
                Some(kind) if kind != element.kind => Some(format!(
                    "it is an element of a {}, and the key now holds a {}: delete the key first",
                    element.kind.as_str(),
                    kind.as_str()
                )),
                _ if (owner.is_none() || row.is_field_expiry)
                    && (1..=self.router.cluster_ms()).contains(&row.expires_at_ms) =>
                {
                    Some("it has expired".to_owned())
                }
                _ => match self.condition {
                    Condition::Always => None,
                    Condition::Tagged(tag) => self.tag_mismatch(row, tag)?,
                    Condition::Untouched => self
                        .element_modification(&merged, &element, stored.as_ref())?
                        .map(unless_overwritten),
                },
            };
            if let Some(why) = why {
                self.skip(&merged, &why);
                continue;
            }
            kinds.insert(element.owner.clone(), element.kind);
            let deadline_ms = stored
                .as_ref()
                .map(|it| it.expires_at_ms)
                .filter(|it| *it > self.router.cluster_ms());
            let row = &match deadline_ms.filter(|_| is_lost_increment(row) && !row.is_field_expiry)
            {
                Some(expires_at_ms) => {
                    ConflictRow { expires_at_ms, is_field_expiry: true, ..row.clone() }
                }
                None => row.clone(),
            };
            // A write for one mode would do harm in the other.
            let epoch = snapshot.epoch();
            if snapshot.is_strong() {
                let (write, group) = by_owner
                    .entry(element.owner.clone())
                    .or_insert_with(|| (StrongWrite::new(&element, owner, epoch), Vec::new()));
                write.add(&element, row, stored);
                group.push((merged, element));
            } else {
                let op = WriteOp { untouched_version, ..eventual_op(&element, row, epoch) };
                writes.push((op, vec![(merged, element)]));
            }
        }
        writes.extend(by_owner.into_values().map(|(write, group)| (write.into_op(), group)));
        Ok(writes)
    }

    /// Like [`Restore::modification_reason`], for an element whose visible row is `visible`. Writes to the other
    /// elements of its key do not count.
    fn element_modification(
        &self,
        merged: &MergedRow,
        element: &Element,
        visible: Option<&Record>,
    ) -> Result<Option<&'static str>, Error> {
        let (namespace, row) = (self.logs.id(), &merged.row);
        let own = |key: &Bytes| self.own_writes.get(key);
        let is_own = match visible {
            Some(visible) => own(&row.key).is_some_and(|it| it.version == visible.timestamp),
            None => own(&row.key).is_some_and(|it| it.deletion) || own(&element.owner).is_some(),
        };
        if is_own {
            return Ok(None);
        }
        let region = self.logs.replica()?;
        let owner = region.current_record(namespace, &element.owner)?;
        let state = owner.as_ref().and_then(|owner| MergeState::of(owner, Epoch(0)));
        let cleared_at = state.map_or(Timestamp::ZERO, |state| state.hidden_through());
        let stored = region.current_record(namespace, &row.key)?;
        let stored = stored.filter(|stored| stored.timestamp > cleared_at);
        // If this restore has written the collection, the checks of the whole key have passed before.
        let checked_through =
            own(&row_key(&element.owner, &[])).map_or(Timestamp::ZERO, |it| it.version);
        let is_newer = |at: Timestamp| {
            at > checked_through
                && at.0 > if row.quarantined { row.timestamp } else { row.winner_timestamp }
        };
        let changed = owner.as_ref().filter(|it| stored.is_none() && is_newer(it.timestamp));
        if changed.is_some() && !region.traces_removals(namespace, row)? {
            return Ok(Some(ELEMENT_REMOVED));
        }
        if !row.quarantined {
            // The winner may be a delete of the whole key.
            let delete = owner.map(|_| Record {
                timestamp: cleared_at,
                tombstone: true,
                ..Record::default()
            });
            return self.modification_reason(namespace, row, stored.or(delete).as_ref());
        }
        let why = self.modification_reason(namespace, row, stored.as_ref())?;
        let of_owner = ConflictRow { key: element.owner.clone(), ..row.clone() };
        match owner.as_ref().filter(|it| it.kind == element.kind) {
            _ if why.is_some() => Ok(why),
            None => self.modification_reason(namespace, &of_owner, owner.as_ref()),
            Some(_) if stored.is_some() || cleared_at <= checked_through => Ok(None),
            // A strong write has created the collection, so a marker shows whether the key had an earlier one.
            Some(header) if header.create_revision > 0 => {
                self.modification_reason(namespace, &of_owner, None)
            }
            Some(_) => Ok(is_newer(cleared_at).then_some(ELEMENT_REMOVED)),
        }
    }
}
