//! Enforces `max_unreplicated`, as [`rdb_region::eventual::unreplicated`] decides.
//!
//! Arrivals are recorded while the policy is off too, so that turning it on finds their true ages.

use super::Shared;
use rdb_region::eventual::EventualState;
use rdb_region::eventual::unreplicated::{Arrivals, witnesses};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{NamespaceId, Reason, VersionVector};
use std::time::Duration;
use tokio::time::Instant;

/// For this long after its start, a replica may only be waiting for the first reports of the others.
const FIRST_REPORTS: Duration = Duration::from_secs(2);
const REPORTED_FOR: Duration = Duration::from_secs(60);

impl Shared {
    /// Runs `visit` on a namespace's arrivals, and on the state before the current batch. Only the writer calls it.
    pub(super) fn with_arrivals<T>(
        &self,
        namespace: NamespaceId,
        visit: impl FnOnce(&mut Arrivals, &EventualState) -> T,
    ) -> T {
        let (state, mut all) = (self.state(namespace), self.arrivals.lock());
        visit(all.entry(namespace).or_insert_with(|| Arrivals::new(&state)).follow(&state), &state)
    }

    /// The error for a namespace's new writes, if this replica is beyond its bound.
    pub(super) fn unreplicated_error(&self, namespace: NamespaceId) -> Option<Error> {
        let error = self.check_unreplicated(namespace);
        let mut rejected_at = self.rejected_at.lock();
        match error.as_ref().filter(|it| it.kind == Some(Kind::Unreplicated)) {
            Some(error) if rejected_at.insert(namespace, Instant::now()).is_none() => {
                tracing::warn!("rejecting writes: {}", error.message);
            }
            None if rejected_at.remove(&namespace).is_some() => {
                tracing::info!("{} is within max_unreplicated again", self.name_of(namespace));
            }
            _ => {}
        }
        error
    }

    /// Whether the bound has rejected the last write, and replication has not caught up since.
    pub(super) fn is_beyond_unreplicated(&self, namespace: NamespaceId) -> bool {
        let state = self.state(namespace);
        self.rejected_at.lock().get(&namespace).is_some_and(|at| at.elapsed() < REPORTED_FOR)
            && self.core.policies.bounds_of(namespace).max_unreplicated.is_some()
            && state.skipped.writes(&state.causally_stable, &state.vector) > 0
    }

    fn check_unreplicated(&self, namespace: NamespaceId) -> Option<Error> {
        let (core, now) = (&self.core, Instant::now());
        let bound = core.policies.bounds_of(namespace).max_unreplicated?;
        let is_overdue = |replicated: &VersionVector| {
            self.with_arrivals(namespace, |it, state| it.is_overdue(state, replicated, bound, now))
        };
        if !is_overdue(&VersionVector::new()) {
            return None;
        }
        let (tables, me) = (core.tables.load(), core.me);
        let stores =
            witnesses(&tables, (self.region, me), self.other_replicas(), &core.quorum.voters());
        let state = self.state(namespace);
        let replicated = self.reports.lock().synced_by(namespace, &stores, &state.vector);
        if stores.is_empty() || !is_overdue(&replicated) {
            return None;
        }
        let (name, bound) = (self.name_of(namespace), humantime::format_duration(bound));
        let ids = Vec::from_iter(stores.iter().map(|store| u32::from(store.get())));
        let (others, outcome) = (rdb_status::text::stores(&ids), Outcome::NotApplied);
        let clause = outcome.clause("the write");
        let error = if now - self.started < FIRST_REPORTS {
            let text = format!(
                "store {me} has just opened its replica of {name}, and max_unreplicated needs a report from {others}; {clause}. Try again"
            );
            Error::new(Reason::NotReady, text)
        } else {
            let text = format!(
                "{name} has a max_unreplicated of {bound}, and store {me} holds an older write that has not reached {others}; {clause}. Use another store, restore replication (see `flaredb status`), or run `flaredb ns update {name} --max-unreplicated off`"
            );
            Error::new(Reason::NotReady, text).kind(Kind::Unreplicated)
        };
        let stores = Vec::from_iter(ids.iter().map(u32::to_string)).join(",");
        let error = error.with("namespace", namespace).with("region", self.home);
        Some(error.with("stores", stores).outcome(outcome))
    }
}
