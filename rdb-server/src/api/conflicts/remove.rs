//! Removes rows from the conflict logs of all stores.
//!
//! A store that is unreachable keeps its rows, and lists them again when it returns.

use super::selection::Selection;
use super::step::Step;
use super::{ConflictLogs, PAGE_ROWS};
use rdb_proto::raft::{
    self, ConflictPosition, DismissConflictsResponse, peer_request, peer_response,
};
use rdb_request::retry::Policy;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// The stores that may still hold removed rows, each with the reason.
pub(super) type NotRemoved = BTreeMap<StoreId, String>;

/// Marks the stores that were missing from a listing.
pub(super) fn unreachable(missing: BTreeSet<StoreId>) -> NotRemoved {
    let reason = |store| (store, "it is unreachable".to_owned());
    missing.into_iter().map(reason).collect()
}

impl ConflictLogs {
    /// Removes the selected conflicts. Also returns the next step's cursor.
    ///
    /// # Errors
    /// The id is not listed, or no store removed the rows.
    pub(super) async fn dismiss(
        &self,
        selection: &Selection,
        step: &Step,
        deadline: Instant,
    ) -> Result<(DismissConflictsResponse, Option<String>), Error> {
        // The replicas of a new shard may still be opening.
        let list = || self.list(selection.prefix(), step.after.as_ref());
        let (mut listing, missing) = Policy::persistent(deadline).retry(list).await?;
        let mut not_removed = unreachable(missing);
        let mut rows = Vec::new();
        let (mut dismissed, mut next) = (0, None);
        while let Some(row) = listing.next().await? {
            if !selection.contains(&row) {
                continue;
            }
            dismissed += 1;
            rows.push(ConflictPosition { timestamp: row.row.timestamp, key: row.row.key.clone() });
            if rows.len() >= PAGE_ROWS as usize {
                self.remove(std::mem::take(&mut rows), &mut not_removed).await;
                next = step.end_with(&row, dismissed);
            }
            if selection.is_one() || next.is_some() {
                break;
            }
        }
        selection.check_found(dismissed)?;
        if !rows.is_empty() {
            self.remove(rows, &mut not_removed).await;
        }
        if not_removed.len() == self.members.len() {
            let reasons = not_removed.iter().map(|(store, why)| format!("store {store}: {why}"));
            let reasons = reasons.collect::<Vec<_>>().join("; ");
            let text = format!("no store removed all of the conflicts ({reasons}); try again");
            return Err(Error::new(Reason::NotReady, text).outcome(Outcome::Unknown));
        }
        let warnings = not_removed.into_iter().map(|(store, why)| {
            format!("store {store} may still list the dismissed conflicts ({why}); dismiss them again when it is available")
        });
        let response = DismissConflictsResponse { dismissed, warnings: warnings.collect() };
        Ok((response, next.map(|cursor| cursor.to_string())))
    }

    /// Removes rows from every store, and adds those that fail to `not_removed`.
    pub(super) async fn remove(&self, rows: Vec<ConflictPosition>, not_removed: &mut NotRemoved) {
        if self.remove_once(&rows, not_removed).await {
            self.remove_once(&rows, not_removed).await;
        }
    }

    /// Returns whether a replica is leaving, so that the leader may have copied its rows meanwhile.
    async fn remove_once(&self, rows: &[ConflictPosition], not_removed: &mut NotRemoved) -> bool {
        let mut is_leaving = false;
        let requests = self.members.iter().map(|store| {
            let remove = peer_request::Body::RemoveConflicts(raft::RemoveConflicts {
                namespace_id: self.namespace.id,
                rows: rows.to_vec(),
            });
            async move { (*store, self.ask(*store, remove).await) }
        });
        for (store, answer) in futures::future::join_all(requests).await {
            let why = match answer {
                Ok(Some(peer_response::Body::RemoveConflicts(reply))) if !reply.is_retired => {
                    continue;
                }
                Ok(Some(peer_response::Body::RemoveConflicts(_)) | None) => {
                    is_leaving = true;
                    continue;
                }
                Ok(_) => "unexpected response".to_owned(),
                Err(why) => why,
            };
            not_removed.entry(store).or_insert(why);
        }
        is_leaving
    }
}
