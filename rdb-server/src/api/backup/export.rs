//! Exports a sharded namespace from the views of a backup, so that it shows one point in time.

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

type Sender = mpsc::Sender<Result<ExportResponse, Error>>;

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
        let (sender, pages) = mpsc::channel(1);
        tasks::spawn(async move {
            let sent = tokio::select! {
                biased;
                sent = send_all(&started, &sender) => sent,
                never = started.views.keep_alive() => match never {},
            };
            drop(started);
            if let Err(error) = sent {
                // This fails only if the reader is gone.
                let _ = sender.send(Err(error)).await;
            }
        });
        Ok(Pages::of(ReceiverStream::new(pages)))
    }
}

async fn send_all(started: &Started, sender: &Sender) -> Result<(), Error> {
    let mut pages_read = BTreeMap::<StoreId, u64>::new();
    for (_, source, _) in &started.namespaces {
        let (number, mut is_last) = (pages_read.entry(*source).or_default(), false);
        while !is_last {
            *number += 1;
            let page = started.views.read(*source, *number).await?;
            is_last = page.is_last;
            let sent =
                sender.send_timeout(Ok(page.export.unwrap_or_default()), READER_TIMEOUT.0).await;
            sent.map_err(|_| Error::new(Reason::Overloaded, "this export was read too slowly"))?;
        }
    }
    Ok(())
}
