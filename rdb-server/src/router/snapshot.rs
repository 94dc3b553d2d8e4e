//! A namespace at one moment, for reading several keys without further waits.
//!
//! A snapshot is of this store's replica. Without one that serves, the error is `Kind::Moved`, and the caller forwards
//! its whole request.
//!
//! Invariant: in a strong namespace, a snapshot that is neither stale nor bounded holds every write that was acknowledged before it was requested.

use super::{Router, ScanSpec};
use crate::region::{Snapshot, Waits, local_atomics_hint, needs_strong_text};
use rdb_proto::kv;
use rdb_proto::raft::forward::Request;
use rdb_request::admitted::Admitted;
use rdb_request::read_budget::evaluate_within_budget;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_runtime::clock::SkewState;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{Atomics, NamespaceId, Reason};
use tokio::time::Instant;

impl Router {
    /// Takes a snapshot of a namespace, or of the keys that a shard has.
    pub(crate) async fn snapshot(
        &self,
        shard: &ShardRef,
        admitted: &Admitted,
    ) -> Result<Snapshot, Error> {
        self.snapshot_with(shard, kv::Consistency::default(), admitted).await
    }

    /// Like [`Router::snapshot`], at any consistency level.
    pub(crate) async fn snapshot_with(
        &self,
        shard: &ShardRef,
        consistency: kv::Consistency,
        admitted: &Admitted,
    ) -> Result<Snapshot, Error> {
        let Policy { recency, deadline, .. } = admitted.policy;
        let mut spec = ScanSpec { recency, ..ScanSpec::default() };
        spec.options.set_consistency(consistency);
        let snapshot = self.take_snapshot(shard, (&spec, true), deadline).await?;
        // Redis commands compute deadlines. An eventual namespace must not wait for other stores.
        let clock = &self.regions.context().clock;
        if matches!(clock.skew_state(), SkewState::Unconfirmed(_)) && snapshot.is_strong() {
            let _ = Box::pin(tokio::time::timeout_at(deadline, clock.compared())).await;
        }
        Ok(snapshot)
    }

    /// Takes a snapshot of the range of a scan, with its read options.
    pub(crate) async fn snapshot_of(
        &self,
        shard: &ShardRef,
        spec: &ScanSpec,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        self.take_snapshot(shard, (spec, false), deadline).await
    }

    async fn take_snapshot(
        &self,
        shard: &ShardRef,
        (spec, is_whole): (&ScanSpec, bool),
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let _permit = self.reads.take_reads(1, 0)?;
        let row = self.row_to_read(shard, &spec.options, deadline).await?;
        let mut waits = Waits::accepting(spec.recency, deadline);
        let mut part = self.part(&row, spec, &mut waits, deadline).await?;
        part.is_whole = is_whole;
        Snapshot::take(NamespaceId(row.id), part)
    }

    /// Evaluates a transaction that writes nothing. It does not enter the log. In an eventual namespace with local
    /// atomics, it reads a snapshot of this store.
    pub(crate) async fn read_txn(
        &self,
        request: &kv::TxnRequest,
        admitted: &Admitted,
    ) -> Result<kv::TxnResponse, Error> {
        let deadline = admitted.policy.deadline;
        let here = |at| async move { self.read_txn_here(&at, request, deadline).await };
        let remote = || Request::ReadTxn(request.clone());
        let response = async {
            self.learn_shards(&request.session, deadline).await?;
            let root = self.namespaces.find(&request.namespace, deadline).await?;
            let key = request.bounds().0;
            self.read_anywhere((&root, Some(&key)), here, remote, deadline).await?.only().await
        };
        let response = response.await;
        response.map_err(|error| error.outcome(Outcome::NotApplied))
    }

    /// Like [`Router::read_txn`], on this store's replica.
    pub(crate) async fn read_txn_here(
        &self,
        at: &ShardRef,
        request: &kv::TxnRequest,
        deadline: Instant,
    ) -> Result<kv::TxnResponse, Error> {
        let (start, end) = request.bounds();
        let row = self.find(at, deadline).await;
        let row = row.map_err(|error| error.outcome(Outcome::NotApplied))?;
        let mut spec = ScanSpec { start, end, ..ScanSpec::default() };
        if request.only_strong || row.atomics() == Atomics::Reject {
            spec.options.set_consistency(kv::Consistency::Linearizable);
        } else {
            spec.options.session = request.session.clone();
        }
        // The evaluation checks the bounds.
        let snapshot = self.take_snapshot(at, (&spec, true), deadline);
        let snapshot = snapshot.await.map_err(|mut error| {
            if error.kind == Some(Kind::NeedsStrong) {
                let mut hint = "use a strong namespace".to_owned();
                if !request.only_strong {
                    hint += &local_atomics_hint("update", &row.name);
                }
                error.message = needs_strong_text(&error, "a transaction", &hint);
                if error.reason == Reason::WrongMode {
                    error = error.with("hint", hint);
                }
            }
            error.outcome(Outcome::NotApplied)
        })?;
        let request = request.clone();
        evaluate_within_budget(snapshot, deadline, move |it| it.evaluate(&request)).await?.1
    }
}
