//! Lists keys as a tree. The keys that share a separator after the prefix form a folder.
//!
//! Invariant: a page costs one seek for each folder, however many keys the folder holds.

use super::collections::estimate_bytes;
use super::validate::check_len;
use super::{KeyService, inherit_session};
use crate::api::walk::PAGE_BYTES;
use crate::api::{ApiError, ApiResult};
use crate::config::LARGEST_KEY;
use crate::router::ScanSpec;
use crate::telemetry::metrics::Timed;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_diagnostics::usage;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::{Folder, FolderPage, Request};
use rdb_proto::{convert, kv};
use rdb_region::meta::shards;
use rdb_region::sharding::overlap;
use rdb_region::txn::Records;
use rdb_request::access::Authorize;
use rdb_request::admitted::Admitted;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::Reason;
use rdb_types::key::prefix_end;
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Bound;
use tokio::time::Instant;

/// Each read counts as a scan.
const CONCURRENT_SHARDS: usize = 8;

/// A request for one page of a folder.
#[derive(Clone, Debug, Default)]
pub(crate) struct FolderRequest {
    pub(crate) namespace: String,
    pub(crate) prefix: Bytes,
    /// Each of these bytes ends the name of a folder.
    pub(crate) separators: Bytes,
    /// The last key or folder of the previous page.
    pub(crate) after: Option<Bytes>,
    /// The most keys and folders together. At least 1.
    pub(crate) limit: usize,
    pub(crate) with_sizes: bool,
    pub(crate) read: Option<kv::ReadOptions>,
}

impl KeyService {
    /// Reads a page of a folder from one snapshot. It counts as a scan of the prefix. The page has the folders with
    /// their separator and the keys without values, each in byte order, and the [`FolderRequest::after`] of the next.
    pub(crate) async fn list_folder(
        &self,
        context: &RequestContext,
        mut request: FolderRequest,
    ) -> ApiResult<FolderPage> {
        inherit_session(context, &mut request.read);
        let (name, prefix) = (&request.namespace, &request.prefix);
        let timed = Timed::start(&self.metrics, Operation::Scan.name(), name);
        let read = async |admitted| {
            let after = request.after.as_deref().unwrap_or_default();
            check_len("after", after, LARGEST_KEY.as_bytes())?;
            self.spec_of(prefix, request.read.clone())?;
            let page = self.read_folder_anywhere(&request, &admitted).await?;
            context.account.as_ref().map_or(Ok(()), |it| it.admit(page.encoded_len()))?;
            Ok(page)
        };
        let page =
            self.gate.run_timed(context, Operation::Scan.on(name).prefix(prefix), read).await;
        let page = page.and_then(|(caller, page)| {
            self.access.recheck(context, Operation::Scan, &caller).map_err(ApiError::idempotent)?;
            self.gate.count_usage(&caller, name, usage::of_read(request.read.as_ref()));
            Ok(page)
        });
        timed.done(page.as_ref().err().map(|failed| &failed.error));
        page
    }

    /// Fills a page from one shard after another, or from all at once if their keys interleave.
    async fn read_folder_anywhere(
        &self,
        request: &FolderRequest,
        admitted: &Admitted,
    ) -> Result<FolderPage, Error> {
        let deadline = admitted.policy.deadline;
        let FolderRequest { namespace, prefix, separators, after, limit, read, with_sizes } =
            request.clone();
        let options = read.clone().unwrap_or_default();
        let root = self.router.namespace_to_read(&namespace, &options, admitted).await?;
        let start = prefix.clone();
        let mut folder = Folder {
            prefix,
            separators,
            after,
            limit: limit as u64,
            read,
            start,
            end: None,
            with_sizes,
        };
        let mut page = FolderPage::default();
        if root.sharding().interleaves() {
            let rows = self.router.shards_in(&root, &KeyRange::prefix(&folder.prefix));
            let reads = Vec::from_iter(
                rows.into_iter().map(|shard| self.read_folder_in(shard, &folder, deadline)),
            );
            let parts = stream::iter(reads).buffered(CONCURRENT_SHARDS);
            return parts.try_fold(page, |page, part| ready(Ok(merge(page, part, limit)))).await;
        }
        let mut from = Bytes::new();
        loop {
            let keys = request
                .range_after(folder.after.as_ref())
                .map(|it| overlap(&it, &KeyRange::from(from.clone())));
            let Some(start) = keys
                .filter(|it| !it.is_empty())
                .map(|it| it.start)
                .or_else(|| page.receipt.is_none().then(|| folder.prefix.clone()))
            else {
                return Ok(page);
            };
            (folder.start, folder.limit) =
                (start.clone(), (limit - page.folders.len() - page.entries.len()) as u64);
            let read = |shard| self.read_folder_in(shard, &folder, deadline);
            let (part, shard) =
                self.router.at_shard((&root, Bound::Included(start)), deadline, read).await?;
            let last =
                part.folders.last().into_iter().chain(part.entries.last().map(|it| &it.key)).max();
            folder.after = last.cloned().or(folder.after);
            page.folders.extend(part.folders);
            page.entries.extend(part.entries);
            page.sizes.extend(part.sizes);
            (page.receipt, page.resume_after) = (part.receipt, part.resume_after);
            match shards::range(&shard).end.filter(|_| page.resume_after.is_none()) {
                Some(end) => from = end,
                None => return Ok(page),
            }
        }
    }

    async fn read_folder_in(
        &self,
        shard: NamespaceRow,
        folder: &Folder,
        deadline: Instant,
    ) -> Result<FolderPage, Error> {
        let folder = &Folder { end: shards::range(&shard).end, ..folder.clone() };
        let here = |at| async move { self.serve_folder(&at, folder.clone(), deadline).await };
        let remote = || Request::Folder(folder.clone());
        self.router.read_anywhere((&shard, None), here, remote, deadline).await?.only().await
    }

    /// Reads a page from this store's replica.
    pub(in crate::api) async fn serve_folder(
        &self,
        at: &ShardRef,
        folder: Folder,
        deadline: Instant,
    ) -> Result<FolderPage, Error> {
        let Folder { prefix, separators, after, limit, read, start, end, with_sizes } = folder;
        let spec = self.spec_of(&prefix, read.clone())?;
        let within = overlap(&KeyRange { start, end }, &KeyRange::prefix(&prefix));
        let spec = ScanSpec { start: within.start.clone(), end: within.end.clone(), ..spec };
        let snapshot = self.router.snapshot_of(at, &spec, deadline).await?;
        let request = FolderRequest {
            namespace: String::new(),
            prefix,
            separators,
            after,
            limit: limit as usize,
            with_sizes,
            read,
        };
        let (receipt, mut unread) = (Some(snapshot.receipt()), Some(request));
        let read = move || {
            let Some(request) = unread.take() else { return Ok(None) };
            let page = request.read_page(&snapshot, &within)?;
            let sizes = page
                .entries
                .iter()
                .take_while(|_| with_sizes)
                .map(|it| estimate_bytes(&snapshot, &it.key));
            Ok(Some(FolderPage { sizes: sizes.collect::<Result<_, _>>()?, ..page }))
        };
        let mut pages = self.router.stream(read, spec.reader_timeout)?;
        let page = pages.next().during(Phase::Execution).await;
        let page = page.ok_or_else(|| Error::new(Reason::NotReady, "no response"))??;
        Ok(FolderPage { receipt, ..page })
    }
}

/// Merges the same page of two shards. It ends no later than either does.
fn merge(one: FolderPage, other: FolderPage, limit: usize) -> FolderPage {
    let end = [&one, &other].into_iter().filter_map(|it| it.resume_after.clone()).min();
    let mut page = FolderPage {
        receipt: [&one, &other]
            .into_iter()
            .filter_map(|it| it.receipt.clone())
            .max_by_key(|it| it.staleness_bound_ms),
        resume_after: end.clone(),
        ..FolderPage::default()
    };
    let mut names = BTreeMap::new();
    for part in [one, other] {
        names.extend(part.folders.into_iter().map(|name| (name, None)));
        let mut sizes = part.sizes.into_iter();
        names.extend(part.entries.into_iter().map(|it| (it.key.clone(), Some((it, sizes.next())))));
    }
    let (mut bytes, mut last) = (0, None);
    for (name, entry) in
        names.into_iter().take_while(|(name, _)| end.as_ref().is_none_or(|end| name <= end))
    {
        if page.folders.len() + page.entries.len() >= limit || bytes >= PAGE_BYTES {
            return FolderPage { resume_after: last, ..page };
        }
        (bytes, last) = (bytes + name.len(), Some(name.clone()));
        match entry {
            None => page.folders.push(name),
            Some((entry, size)) => {
                page.entries.push(entry);
                page.sizes.extend(size);
            }
        }
    }
    page
}

impl FolderRequest {
    /// The folder directly under the prefix that holds `key`.
    fn folder_of(&self, key: &Bytes) -> Option<Bytes> {
        let rest = key.strip_prefix(&self.prefix[..])?;
        let at = rest.iter().position(|byte| self.separators.contains(byte))?;
        Some(key.slice(..=self.prefix.len() + at))
    }

    /// The keys with the prefix that follow `after` and its folder, if there can be any.
    fn range_after(&self, after: Option<&Bytes>) -> Option<KeyRange> {
        let mut range = KeyRange::prefix(&self.prefix);
        if let Some(after) = after {
            range.start = range.start.max(match self.folder_of(after) {
                Some(folder) => prefix_end(&folder)?,
                None => [&after[..], &[0]].concat().into(),
            });
        }
        (!range.is_empty()).then_some(range)
    }

    /// Blocks on disk I/O.
    fn read_page<R: Records>(
        &self,
        records: &R,
        within: &KeyRange,
    ) -> Result<FolderPage, R::Error> {
        let (mut page, mut bytes, mut last) = (FolderPage::default(), 0, self.after.clone());
        'seek: while let Some(range) = self.range_after(last.as_ref()) {
            let Some(range) = Some(overlap(&range, within)).filter(|it| !it.is_empty()) else {
                break;
            };
            for found in records.scan(&range) {
                let (key, record) = found?;
                if page.folders.len() + page.entries.len() >= self.limit || bytes >= PAGE_BYTES {
                    return Ok(FolderPage { resume_after: last, ..page });
                }
                let folder = self.folder_of(&key);
                // A slice could keep the buffer of the value in memory.
                let name = Bytes::copy_from_slice(folder.as_ref().unwrap_or(&key));
                // Measuring reads each value again.
                bytes += name.len() + if self.with_sizes { record.value.len() / 64 } else { 0 };
                last = Some(name.clone());
                if folder.is_some() {
                    page.folders.push(name);
                    continue 'seek;
                }
                let entry = convert::key_value(name, record);
                page.entries.push(kv::KeyValue { value: Bytes::new(), ..entry });
            }
            break;
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rdb_region::txn::Entries;
    use rdb_types::Record;
    use std::cell::Cell;
    use std::collections::BTreeSet;

    struct Keys {
        keys: BTreeSet<Bytes>,
        reads: Cell<usize>,
    }

    impl Records for Keys {
        type Error = Error;

        fn get(&self, _: &[u8]) -> Result<Option<Record>, Error> {
            unreachable!("a listing only scans")
        }

        fn scan(&self, range: &KeyRange) -> Entries<'_, Error> {
            let range = range.clone();
            Box::new(self.keys.iter().filter(move |key| range.contains(key)).map(|key| {
                self.reads.set(self.reads.get() + 1);
                Ok((key.clone(), Record::default()))
            }))
        }
    }

    fn text(max: usize) -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(&b"\0/0:a\xff"[..]), 0..=max)
            .prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn pages_list_each_key_or_its_folder_once_and_read_one_key_of_a_folder(
            keys in prop::collection::btree_set(text(4), 0..200), prefix in text(2), separators in text(2), limit in 1..5usize,
        ) {
            let name_of = |key: &Bytes| {
                let first = key.strip_prefix(&prefix[..])?.split_inclusive(|byte| separators.contains(byte)).next();
                Some(Bytes::from([&prefix[..], first.unwrap_or_default()].concat()))
            };
            let expected = Vec::from_iter(BTreeSet::from_iter(keys.iter().filter_map(name_of)));
            let records = Keys { keys, reads: Cell::new(0) };
            let mut request = FolderRequest { prefix, separators, limit, ..Default::default() };
            let mut listed = Vec::new();
            loop {
                let page = request.read_page(&records, &KeyRange::all()).unwrap();
                let mut names = page.folders;
                names.extend(page.entries.into_iter().map(|entry| entry.key));
                names.sort();
                prop_assert!(records.reads.take() <= limit + 1);
                prop_assert_eq!(names.len(), limit.min(expected.len() - listed.len()));
                listed.extend(names);
                request.after = page.resume_after;
                prop_assert_eq!(request.after.is_some(), listed.len() < expected.len());
                if request.after.is_none() {
                    break;
                }
            }
            prop_assert_eq!(listed, expected);
        }
    }
}
