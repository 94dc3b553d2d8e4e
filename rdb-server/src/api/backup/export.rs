//! Exports a sharded namespace, or several namespaces, from the views of a backup, so that they show one point in time.

use super::start::Started;
use super::{BackupService, READER_TIMEOUT};
use crate::region::is_stale;
use crate::router::Pages;
use rdb_proto::backup::CreateRequest;
use rdb_proto::collections::{ExportRequest, ExportResponse};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;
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
    for (row, source, _) in &started.namespaces {
        let (number, mut is_last) = (pages_read.entry(*source).or_default(), false);
        while !is_last {
            *number += 1;
            let page = started.views.read(*source, *number).await?;
            is_last = page.is_last;
            let sent = sender
                .send_timeout(
                    Ok(item(&row.name, page.export.unwrap_or_default())),
                    READER_TIMEOUT.0,
                )
                .await;
            sent.map_err(|_| Error::new(Reason::Overloaded, "this export was read too slowly"))?;
        }
    }
    Ok(())
}
