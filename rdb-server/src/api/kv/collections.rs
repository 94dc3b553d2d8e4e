//! Reads and exports collections, for tools that do not speak the Redis protocol.
//!
//! Grants are checked against the collection's key. `service::redis::load` is the other direction.

pub(in crate::api) mod elements;

use super::validate::check_key;
use super::{KeyService, charge_read_ahead, inherit_session};
use crate::api::backup::READER_TIMEOUT;
use crate::api::bounds::Readable;
use crate::api::walk::MergedWalk;
use crate::api::walk::{PAGE_BYTES, Page, Walk};
use crate::api::{ApiError, ApiResult, ApiStream};
use crate::config::LARGEST_KEY;
use crate::region::Snapshot;
use crate::router::{Pages, ScanSpec, Served, give_up};
use crate::telemetry::metrics::Timed;
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use prost::Message;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_diagnostics::usage;
use rdb_proto::collections::{ExportRequest, ExportResponse, Part, ReadRequest, ReadResponse};
use rdb_proto::kv;
use rdb_proto::raft::forward::Request;
use rdb_region::txn::Records;
use rdb_request::access::Authorize;
use rdb_request::admitted::Admitted;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Operation, name_of};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Kind};
use rdb_runtime::tasks;
use rdb_storage::KeyRange;
use rdb_types::{Reason, Record};
use tokio::time::Instant;

const DEFAULT_ELEMENTS: usize = 100;
const SAMPLED_ELEMENTS: usize = 16;
const MAX_ELEMENTS: u32 = 10_000;
/// The most elements in one part of an export.
const PART_ELEMENTS: usize = 1000;

impl KeyService {
    /// Reads a page of a collection. A missing key is not an error.
    pub(crate) async fn read_collection(
        &self,
        context: &RequestContext,
        mut request: ReadRequest,
    ) -> ApiResult<ReadResponse> {
        inherit_session(context, &mut request.read);
        let (name, key) = (&request.namespace, &request.key);
        let timed = Timed::start(&self.metrics, Operation::Get.name(), name);
        let read = async |admitted: Admitted| {
            let deadline = admitted.policy.deadline;
            check_key(key, LARGEST_KEY.as_bytes())?;
            if request.limit > MAX_ELEMENTS {
                return Err(Error::over_limit("limit", MAX_ELEMENTS.into(), request.limit.into()));
            }
            let spec = self.spec_of(key, request.read.clone())?;
            let request = &request;
            let root = self.router.namespace_to_read(name, &spec.options, &admitted).await?;
            let here = |at| async move { self.read_collection_here(&at, request, deadline).await };
            let remote = || Request::ReadCollection(request.clone());
            let page = self
                .router
                .read_anywhere((&root, Some(key)), here, remote, deadline)
                .await?
                .only()
                .await?;
            context.account.as_ref().map_or(Ok(()), |it| it.admit(page.encoded_len()))?;
            Ok(page)
        };
        let page = self.gate.run_timed(context, Operation::Get.on(name).prefix(key), read).await;
        let page = page.and_then(|(caller, mut page)| {
            Readable::of(&caller, name).redact(page.receipt.as_mut());
            self.access.recheck(context, Operation::Get, &caller).map_err(ApiError::idempotent)?;
            self.gate.count_usage(&caller, name, usage::of_read(request.read.as_ref()));
            Ok(page)
        });
        timed.done(page.as_ref().err().map(|failed| &failed.error));
        page
    }

    pub(in crate::api) async fn read_collection_here(
        &self,
        at: &ShardRef,
        request: &ReadRequest,
        deadline: Instant,
    ) -> Result<ReadResponse, Error> {
        // A collection's rows are in the region of its key.
        let spec = self.spec_of(&request.key, request.read.clone())?;
        let spec = ScanSpec { end: Some([&request.key[..], &[0]].concat().into()), ..spec };
        let snapshot = self.router.snapshot_of(at, &spec, deadline).await?;
        let request = request.clone();
        let page = tasks::blocking(move || read_page(&snapshot, &request));
        let page = page.during(Phase::Execution).await;
        page.map_err(|error| Error::new(Reason::NotReady, error.to_string()))?
    }

    /// Streams the strings and collections under a prefix from one snapshot.
    pub(crate) async fn export(
        &self,
        context: &RequestContext,
        mut request: ExportRequest,
    ) -> ApiResult<ApiStream<ExportResponse>> {
        inherit_session(context, &mut request.read);
        let (name, prefix) = (&request.namespace, &request.prefix);
        let timed = Timed::start(&self.metrics, Operation::Scan.name(), name);
        let open = async |admitted: Admitted| {
            let deadline = admitted.policy.deadline;
            let spec = self.spec_of(prefix, request.read.clone())?;
            if self.catalog.is_sharded(name) {
                return Box::pin(self.backup.export_shards(name_of(name), &request, deadline))
                    .await;
            }
            let whole = ShardRef::whole(name);
            let row = self.router.namespace_to_read(name, &spec.options, &admitted).await?;
            let here = |_| self.export_here(&whole, &request, deadline);
            let remote = || Request::Export(request.clone());
            match self
                .router
                .read_anywhere((&row, None), here, remote, deadline)
                .await
                .map_err(give_up)?
            {
                Served::Here(pages) => Ok(pages),
                Served::There(answer) => Ok(Pages::remote(answer, READER_TIMEOUT)),
            }
        };
        // A migration exports single keys, which would flood the audit log.
        let call = Operation::Scan.on(name).prefix(prefix).audited_if(prefix.is_empty());
        let opened = self.gate.run_timed(context, call.detail("export".to_owned()), open).await;
        timed.done(opened.as_ref().err().map(|failed| &failed.error));
        let (caller, pages) = opened?;
        self.gate.count_usage(&caller, name, usage::of_read(request.read.as_ref()));
        let charge = context.account.as_ref().map(|account| account.charge(0));
        let pages = stream::unfold((pages, charge), |(mut pages, mut charge)| async move {
            let page = pages.next().await?.and_then(|page| {
                let charged = charge.as_mut().map(|it| charge_read_ahead(it, page.encoded_len()));
                charged.transpose().map(|_| page)
            });
            Some((page.map_err(ApiError::idempotent), (pages, charge)))
        });
        let readable = Readable::of(&caller, name);
        let pages = pages.map_ok(move |mut page| {
            readable.redact(page.receipt.as_mut());
            page
        });
        Ok(self.access.guard(context, (Operation::Scan, caller), pages.boxed()).boxed())
    }

    pub(in crate::api) async fn export_here(
        &self,
        shard: &ShardRef,
        request: &ExportRequest,
        deadline: Instant,
    ) -> Result<Pages<ExportResponse>, Error> {
        let prefix = &request.prefix;
        let spec = self.spec_of(prefix, request.read.clone())?;
        let snapshot = self.router.snapshot_of(shard, &spec, deadline).await?;
        let mut walk = Some(MergedWalk::new(vec![Walk::new(
            snapshot,
            KeyRange { start: spec.start, end: spec.end },
        )]));
        let next = move || {
            let Some(mut current) = walk.take() else { return Ok(None) };
            let (page, has_more) = export_page(&mut current)?;
            walk = has_more.then_some(current);
            Ok(Some(page))
        };
        self.router.stream(next, READER_TIMEOUT)
    }

    /// Validates a read of the keys with a prefix.
    pub(super) fn spec_of(
        &self,
        prefix: &Bytes,
        read: Option<kv::ReadOptions>,
    ) -> Result<ScanSpec, Error> {
        let scan = kv::ScanRequest { prefix: prefix.clone(), read, ..Default::default() };
        self.validate_scan(scan, None)
    }
}

/// Reads the next page of an export, and whether more follow. Blocks on disk I/O.
pub(in crate::api) fn export_page(walk: &mut MergedWalk) -> Result<(ExportResponse, bool), Error> {
    let mut page = ExportPage::default();
    let has_more = walk.fill(&mut page)?;
    let receipt =
        walk.walks.iter().map(|it| it.snapshot.receipt()).max_by_key(|it| it.staleness_bound_ms);
    Ok((ExportResponse { parts: page.parts, receipt }, has_more))
}

fn read_page(snapshot: &Snapshot, request: &ReadRequest) -> Result<ReadResponse, Error> {
    let ReadRequest { key, cursor, limit, .. } = request;
    snapshot.bounds().check_key(key)?;
    let receipt = Some(snapshot.receipt());
    let Some(record) = snapshot.get(key)? else {
        return Ok(ReadResponse { receipt, ..ReadResponse::default() });
    };
    if !record.kind.is_collection() {
        let error =
            Error::invalid("key", "the key holds a string, not a collection: read it with get");
        return Err(error.kind(Kind::WrongType).with("type", record.kind.as_str()));
    }
    let limit = if *limit == 0 { DEFAULT_ELEMENTS } else { *limit as usize };
    let (elements, next_cursor) = elements::read(snapshot, key, &record, cursor, limit)?;
    Ok(ReadResponse {
        found: true,
        r#type: record.kind.as_str().to_owned(),
        count: elements::count(snapshot, key, &record)?,
        version: record.timestamp.0,
        change_tag: record.compared_tag(snapshot.is_strong()),
        first_index: rdb_redis::elements::first_index(&record, cursor),
        expires_at_ms: expires_at_ms(&record),
        elements,
        next_cursor,
        receipt,
    })
}

/// The size of a string, or an estimate of a collection's from its first elements.
pub(super) fn estimate_bytes(snapshot: &Snapshot, key: &Bytes) -> Result<u64, Error> {
    let record = snapshot.get(key)?.unwrap_or_default();
    let Some(header) = record.header() else { return Ok(record.value.len() as u64) };
    let (sample, _) = elements::read(snapshot, key, &record, &Bytes::new(), SAMPLED_ELEMENTS)?;
    let bytes = sample.iter().map(Message::encoded_len).sum::<usize>() as u64;
    Ok(bytes.saturating_mul(header.count) / header.count.min(sample.len() as u64).max(1))
}

fn expires_at_ms(record: &Record) -> i64 {
    i64::try_from(record.expires_at_ms).unwrap_or(i64::MAX)
}

#[derive(Default)]
struct ExportPage {
    parts: Vec<Part>,
    bytes: usize,
}

impl Page for ExportPage {
    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }

    fn add(
        &mut self,
        snapshot: &Snapshot,
        key: &Bytes,
        record: &Record,
        cursor: Option<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        let (value, (elements, next)) = match record.kind.is_collection() {
            true => {
                let cursor = cursor.unwrap_or_default();
                (Bytes::new(), elements::read(snapshot, key, record, &cursor, PART_ELEMENTS)?)
            }
            false => (record.value.clone(), Default::default()),
        };
        let part = Part {
            key: key.clone(),
            r#type: record.kind.as_str().to_owned(),
            expires_at_ms: expires_at_ms(record),
            value,
            elements,
            more: !next.is_empty(),
        };
        self.bytes += size_of_val(&part) + size_of_val(&part.elements[..]) + part.encoded_len();
        self.parts.push(part);
        Ok(Some(next).filter(|next| !next.is_empty()))
    }
}
