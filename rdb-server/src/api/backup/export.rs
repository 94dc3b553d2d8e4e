//! Exports a sharded namespace, or several namespaces, from the views of a backup, so that they show one point in time.
//!
//! Invariant: a namespace's keys are in order. Where its shards interleave, each source merges its own, and this merges the sources.

use super::start::Started;
use super::{BackupService, READER_TIMEOUT};
use crate::api::walk::PAGE_BYTES;
use crate::region::is_stale;
use crate::router::Pages;
use prost::Message;
use rdb_proto::backup::CreateRequest;
use rdb_proto::collections::{ExportRequest, ExportResponse, Part};
use rdb_proto::kv::Receipt;
use rdb_proto::raft::NamespaceRow;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

type Sender<T> = mpsc::Sender<Result<T, Error>>;

/// A page, with the name of its namespace.
pub(in crate::api) type NamedPage = (String, ExportResponse);

impl BackupService {
    pub(in crate::api) async fn export_shards(
        &self,
        name: &str,
        export: &ExportRequest,
        deadline: Instant,
    ) -> Result<Pages<ExportResponse>, Error> {
        // The sources do not check a session, so only current data is sure to satisfy one.
        let stale = export.read.as_ref().is_some_and(|it| is_stale(it) && it.session.is_empty());
        let request =
            CreateRequest { namespaces: vec![name.to_owned()], stale, ..CreateRequest::default() };
        let started = self.start_backup(&request, Some(&export.prefix), deadline).await?;
        Ok(Pages::of(stream(started, |_, page| page)))
    }

    /// Exports several namespaces at one point in time.
    pub(in crate::api) async fn export_together(
        &self,
        namespaces: Vec<String>,
        deadline: Instant,
    ) -> Result<ReceiverStream<Result<NamedPage, Error>>, Error> {
        let request = CreateRequest { namespaces, ..CreateRequest::default() };
        let started = self.start_backup(&request, Some(&bytes::Bytes::new()), deadline).await?;
        let has_eventual =
            started.namespaces.iter().any(|(row, ..)| row.mode() != rdb_proto::kv::Mode::Strong);
        let why = match (started.skipped.first(), started.missed.first().filter(|_| has_eventual)) {
            (Some(name), _) => format!("namespace {name} is being restored"),
            (_, Some(store)) => format!(
                "store {store} does not respond, and may hold eventual writes that the others lack"
            ),
            _ => return Ok(stream(started, |name, page| (name.to_owned(), page))),
        };
        Err(Error::new(
            Reason::Refused,
            format!("the file would be incomplete: {why}; `flaredb backup create` can report that"),
        ))
    }
}

fn stream<T: Send + 'static>(
    started: Started,
    item: fn(&str, ExportResponse) -> T,
) -> ReceiverStream<Result<T, Error>> {
    let (sender, pages) = mpsc::channel(1);
    tasks::spawn(async move {
        let sent = tokio::select! {
            biased;
            sent = send_all(&started, &sender, item) => sent,
            never = started.views.keep_alive() => match never {},
        };
        drop(started);
        if let Err(error) = sent {
            // This fails only if the reader is gone.
            let _ = sender.send(Err(error)).await;
        }
    });
    ReceiverStream::new(pages)
}

async fn send_all<T>(
    started: &Started,
    sender: &Sender<T>,
    item: fn(&str, ExportResponse) -> T,
) -> Result<(), Error> {
    let mut pages_read = BTreeMap::<StoreId, u64>::new();
    for shards in started.namespaces.chunk_by(|one, next| interleave(&one.0, &next.0)) {
        let stores = BTreeSet::from_iter(shards.iter().map(|(_, source, _)| *source));
        let mut sources = Vec::from_iter(stores.into_iter().map(Source::of));
        while sources.iter().any(|it| !it.has_ended || !it.parts.is_empty()) {
            for source in sources.iter_mut().filter(|it| it.is_starved()) {
                let number = pages_read.entry(source.store).or_default();
                *number += 1;
                let page = started.views.read(source.store, *number).await?;
                let ExportResponse { parts, receipt } = page.export.unwrap_or_default();
                (source.parts, source.receipt, source.has_ended) =
                    (parts.into(), receipt, page.is_last);
            }
            let sent = sender
                .send_timeout(
                    Ok(item(&shards[0].0.name, take_page(&mut sources))),
                    READER_TIMEOUT.0,
                )
                .await;
            sent.map_err(|_| Error::new(Reason::Overloaded, "this export was read too slowly"))?;
        }
    }
    Ok(())
}

/// Whether two shards must be merged to put their keys in order.
pub(super) fn interleave(one: &NamespaceRow, other: &NamespaceRow) -> bool {
    one.name == other.name && one.sharding().interleaves()
}

/// A store's part of a namespace, and what is left of its last page.
struct Source {
    store: StoreId,
    parts: VecDeque<Part>,
    receipt: Option<Receipt>,
    has_ended: bool,
}

impl Source {
    fn of(store: StoreId) -> Source {
        Source { store, parts: VecDeque::new(), receipt: None, has_ended: false }
    }

    fn is_starved(&self) -> bool {
        self.parts.is_empty() && !self.has_ended
    }
}

/// Takes parts in key order until the page is full, or a source needs its next page.
fn take_page(sources: &mut [Source]) -> ExportResponse {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    while bytes < PAGE_BYTES && !sources.iter().any(Source::is_starved) {
        let heads =
            sources.iter().enumerate().filter_map(|(at, it)| Some((&it.parts.front()?.key, at)));
        let Some(part) = heads.min().map(|(_, at)| at).and_then(|at| sources[at].parts.pop_front())
        else {
            break;
        };
        bytes += part.encoded_len();
        parts.push(part);
    }
    let receipt =
        sources.iter().filter_map(|it| it.receipt.as_ref()).max_by_key(|it| it.staleness_bound_ms);
    ExportResponse { parts, receipt: receipt.cloned() }
}
