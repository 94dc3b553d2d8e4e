//! Reads a range of several strong regions at one point in time. Only a cluster that was split at bootstrap has such a range.
//!
//! One storage view is not enough, because this store's replicas lag by different amounts.

use super::{Router, ScanSpec};
use crate::region::{Cut, Part, Snapshot, Waits, WriteHold, is_stale};
use rdb_proto::raft::NamespaceRow;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::NamespaceId;
use tokio::time::{Instant, sleep};

impl Router {
    /// Like [`Router::snapshot_of`], at one point in time even if the range has several regions.
    pub(crate) async fn snapshot_at_one_time(
        &self,
        shard: &ShardRef,
        spec: &ScanSpec,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let _permit = self.reads.take_reads(1, 0)?;
        let row = self.namespace_to_read(shard, &spec.options, deadline).await?;
        let parts = self.parts(&row, spec, &mut Waits::until(deadline), deadline).await?;
        let take = |parts| Snapshot::take(NamespaceId(row.id), parts);
        self.at_one_time((&row, spec), parts, deadline, take).await
    }

    /// Calls `take_view` until a view is confirmed. Writes are paused only from the second attempt on.
    pub(super) async fn at_one_time<T>(
        &self,
        (row, spec): (&NamespaceRow, &ScanSpec),
        mut parts: Vec<Part>,
        deadline: Instant,
        take_view: impl Fn(Vec<Part>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut hold: Option<WriteHold> = None;
        loop {
            let cut = Cut::of_parts(&parts).filter(|_| parts.len() > 1 && !is_stale(&spec.options));
            let view = take_view(parts)?;
            let Some(cut) = cut else { return Ok(view) };
            if cut.confirm(deadline).await? {
                return Ok(view);
            }
            drop(view);
            let wait = hold.take().map(WriteHold::release).unwrap_or_default();
            if Instant::now() + wait >= deadline {
                return Err(Cut::unconfirmed());
            }
            sleep(wait).await;
            hold = Some(self.regions.hold_writes(cut.leaders()).await);
            parts = self.parts(row, spec, &mut Waits::until(deadline), deadline).await?;
        }
    }
}
