//! Paged scans over one snapshot of each shard.
//!
//! The regions check consistency and read the pages, and [`super::pages`] delivers them. A short scan is read
//! in the caller's task.
//!
//! Invariant: at most [`MAX_SCANS`] scans run at once.

mod merged;
mod shards;

use super::pages::{PageTimeout, Pages};
use super::{MAX_SCAN_PARTS, Router, ScanSpec, Served, scan_weight};
use crate::region::{Part, ScanCursor, ScanShape, Waits, is_stale};
use rdb_proto::kv;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::{self, Request};
use rdb_request::admitted::Admitted;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{NamespaceId, Reason};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// Maximum concurrent scans. Each pins a snapshot until its reader finishes.
pub(super) const MAX_SCANS: usize = 64;

impl Router {
    /// Scans a namespace in pages, from one snapshot of each shard.
    pub(crate) async fn scan(
        &self,
        namespace: &str,
        spec: ScanSpec,
        admitted: &Admitted,
    ) -> Result<Pages, Error> {
        let deadline = admitted.policy.deadline;
        Policy::until(deadline)
            .retry(|| Box::pin(self.open_scan(namespace, spec.clone(), deadline)))
            .await
    }

    async fn open_scan(
        &self,
        namespace: &str,
        spec: ScanSpec,
        deadline: Instant,
    ) -> Result<Pages, Error> {
        let row = self.row_to_read(&ShardRef::whole(namespace), &spec.options, deadline).await?;
        match row.shard {
            Some(_) if row.sharding().interleaves() => {
                Box::pin(self.scan_merged(row, spec, deadline)).await
            }
            Some(_) => Box::pin(self.scan_shards(row, spec, deadline)).await,
            None => self.scan_shard(&row, &spec, deadline).await.map_err(super::give_up),
        }
    }

    async fn scan_shard(
        &self,
        row: &NamespaceRow,
        spec: &ScanSpec,
        deadline: Instant,
    ) -> Result<Pages, Error> {
        let (here, request) =
            (|_| self.scan_here(row, spec, deadline), || Request::Scan(spec.to_wire()));
        Ok(match self.read_anywhere((row, None), here, request, deadline).await? {
            Served::Here(pages) => pages,
            // A part waits for as long as the others have earlier keys.
            Served::There(answer) if spec.parts > 1 => {
                Pages::remote(answer.kept_open(), PageTimeout(Duration::MAX))
            }
            Served::There(answer) => Pages::remote(answer, spec.reader_timeout),
        })
    }

    /// Opens a shard that is not the scan's first. Shards differ in their epochs, and the client,
    /// which may have seen only higher ones, cannot correct its request for each.
    async fn scan_further<T, F: Future<Output = Result<T, Error>>>(
        &self,
        mut spec: ScanSpec,
        open: impl Fn(ScanSpec) -> F,
    ) -> Result<T, Error> {
        if is_stale(&spec.options) {
            spec.options.seen_epoch = 0;
        }
        let opened = open(spec.clone()).await;
        let confirmed = opened.as_ref().err().filter(|it| it.metadata.contains_key("confirmed"));
        let Some(epoch) = confirmed.and_then(|it| it.metadata.get("epoch")?.parse().ok()) else {
            return opened;
        };
        spec.options.seen_epoch = epoch;
        open(spec).await
    }

    /// Scans this store's replicas.
    pub(crate) async fn scan_here(
        &self,
        row: &NamespaceRow,
        spec: &ScanSpec,
        deadline: Instant,
    ) -> Result<Pages, Error> {
        let mut waits = Waits::accepting(spec.recency, deadline);
        let part = self.part(row, spec, &mut waits, deadline).await?;
        let permit = self.scan_permit(spec.parts)?;
        let mut cursor = ScanCursor::open(part, spec.shape())?;
        Ok(match cursor.read_inline().transpose() {
            Some(result) => Pages::single(result),
            // All parts begin at once, and a blocking thread for each would retain much memory.
            None if spec.parts > 1 => {
                Pages::on_demand(cursor.take_full_page()?, move || cursor.next(), permit)
            }
            None => Pages::send(move || cursor.next(), permit, spec.reader_timeout),
        })
    }

    /// Streams the pages that `read` takes from a snapshot. It counts as a scan.
    pub(crate) fn stream<Page: Send + 'static>(
        &self,
        read: impl FnMut() -> Result<Option<Page>, Error> + Send + 'static,
        reader_timeout: PageTimeout,
    ) -> Result<Pages<Page>, Error> {
        Ok(Pages::send(read, self.scan_permit(1)?, reader_timeout))
    }

    /// Finds a namespace. For a stale read, this contacts no other store.
    pub(crate) async fn namespace_to_read(
        &self,
        name: &str,
        options: &kv::ReadOptions,
        admitted: &Admitted,
    ) -> Result<NamespaceRow, Error> {
        self.row_to_read(&ShardRef::whole(name), options, admitted.policy.deadline).await
    }

    pub(super) async fn row_to_read(
        &self,
        shard: &ShardRef,
        options: &kv::ReadOptions,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        if !options.session.is_empty() {
            Box::pin(self.learn_shards(&options.session, deadline)).await?;
        }
        let row = match is_stale(options) {
            true => self.find_local(shard),
            false => self.find(shard, deadline).await,
        };
        row.map_err(Error::without_outcome)
    }

    /// Waits until the range may be read from this store's replica.
    pub(super) async fn part(
        &self,
        row: &NamespaceRow,
        spec: &ScanSpec,
        waits: &mut Waits,
        deadline: Instant,
    ) -> Result<Part, Error> {
        let keys = KeyRange { start: spec.start.clone(), end: spec.end.clone() };
        let mut range = rdb_region::layout::global_range(NamespaceId(row.id), &keys);
        if range.is_empty() {
            range.end = Some(range.start.clone());
        }
        let region = self.regions.serving(row).map_err(Error::without_outcome)?;
        match region.scan(&self.regions, row, range, &spec.options, waits).await {
            Err(error) => Err(Box::pin(self.map_recreated_error(row, error, deadline)).await),
            part => part,
        }
    }

    fn scan_permit(&self, parts: u32) -> Result<OwnedSemaphorePermit, Error> {
        self.scans.clone().try_acquire_many_owned(scan_weight(parts)).map_err(|_| {
            let text = format!("{MAX_SCANS} scans are already open on this store; try again, or finish reading the open ones");
            Error::new(Reason::Overloaded, text).with("limit", MAX_SCANS).of_this_store()
        })
    }
}

impl ScanSpec {
    fn to_wire(&self) -> forward::Scan {
        let request = kv::ScanRequest {
            start: self.start.clone(),
            end: self.end.clone().unwrap_or_default(),
            limit: u32::try_from(self.limit).unwrap_or(0),
            reverse: self.reverse,
            keys_only: self.keys_only,
            knows_types: self.knows_types,
            read: Some(self.options.clone()),
            ..kv::ScanRequest::default()
        };
        let reader_timeout_ms =
            u64::try_from(self.reader_timeout.0.as_millis()).unwrap_or(u64::MAX);
        forward::Scan { request: Some(request), reader_timeout_ms, parts: self.parts }
    }

    pub(crate) fn from_wire(scan: forward::Scan) -> ScanSpec {
        let request = scan.request.unwrap_or_default();
        ScanSpec {
            start: request.start,
            end: Some(request.end).filter(|end| !end.is_empty()),
            limit: request.limit as usize,
            reverse: request.reverse,
            keys_only: request.keys_only,
            knows_types: request.knows_types,
            options: request.read.unwrap_or_default(),
            reader_timeout: PageTimeout(Duration::from_millis(scan.reader_timeout_ms)),
            parts: scan.parts,
            ..ScanSpec::default()
        }
    }

    fn shape(&self) -> ScanShape {
        ScanShape {
            parts: self.parts.min(MAX_SCAN_PARTS) as usize,
            limit: self.limit,
            reverse: self.reverse,
            keys_only: self.keys_only,
            knows_types: self.knows_types,
        }
    }
}
