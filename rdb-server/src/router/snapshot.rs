//! A namespace at one moment, for reading several keys without further waits.
//!
//! Invariant: in a strong namespace, a snapshot that is not stale holds every write that was acknowledged before it was requested.

use super::{Router, ScanSpec};
use crate::region::{Snapshot, Waits, needs_strong_text};
use rdb_proto::kv;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_storage::KeyRange;
use rdb_types::NamespaceId;
use tokio::time::Instant;

impl Router {
    /// Takes a snapshot of a range. With `needs_strong`, an eventual namespace is an error.
    pub(crate) async fn snapshot(
        &self,
        namespace: &str,
        keys: KeyRange,
        needs_strong: bool,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let consistency =
            if needs_strong { kv::Consistency::Linearizable } else { Default::default() };
        self.snapshot_with(namespace, keys, consistency, deadline).await
    }

    /// Like [`Router::snapshot`], at any consistency level.
    pub(crate) async fn snapshot_with(
        &self,
        namespace: &str,
        keys: KeyRange,
        consistency: kv::Consistency,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let _permit = self.reads.take_reads(1, 0)?;
        let row = match consistency {
            kv::Consistency::Stale => self.namespaces.find_local(namespace),
            _ => self.namespaces.find(namespace, deadline).await,
        };
        let row = row.map_err(Error::without_outcome)?;
        let mut spec = ScanSpec { start: keys.start, end: keys.end, ..ScanSpec::default() };
        spec.options.set_consistency(consistency);
        let parts = self.parts(&row, &spec, &mut Waits::until(deadline), deadline).await?;
        Snapshot::take(NamespaceId(row.id), parts)
    }

    /// Evaluates a transaction that writes nothing. It does not enter the log.
    pub(crate) async fn read_txn(
        &self,
        request: &kv::TxnRequest,
        deadline: Instant,
    ) -> Result<kv::TxnResponse, Error> {
        let (start, end) = request.bounds();
        let snapshot = self.snapshot(&request.namespace, KeyRange { start, end }, true, deadline);
        let snapshot = snapshot.await.map_err(|mut error| {
            if error.kind == Some(Kind::NeedsStrong) {
                error.message =
                    needs_strong_text(&error, "a transaction", "use a strong namespace");
            }
            error.outcome(Outcome::NotApplied)
        })?;
        snapshot.evaluate(request)
    }
}
