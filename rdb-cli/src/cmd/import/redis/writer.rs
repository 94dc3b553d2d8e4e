//! Writes what the reader sends.
//!
//! `SCAN` can return a key twice. A key that takes one request is replaced atomically, so its order does not matter.
//!
//! Invariant: the parts of a large collection are written in order, with no other write in flight.

use super::progress::Progress;
use super::scan::Event;
use crate::cmd::import::write::{ttl_of, write};
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use futures::future::try_join_all;
use rdb_client::{Client, ClientError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;

/// Together they stay well below a store's default `max_inflight`.
const BATCHES_IN_FLIGHT: usize = 6;
const TICK: Duration = Duration::from_millis(200);

/// Where records go.
pub(super) struct Sink {
    /// `None` in a dry run.
    pub(super) client: Option<Client>,
    pub(super) namespace: String,
    pub(super) max_request_bytes: u64,
}

impl Sink {
    /// Returns `false` if the record has expired.
    async fn write(&self, record: Record) -> Result<bool, ClientError> {
        let expiry = Record { expires_at_ms: record.expires_at_ms, ..Record::default() };
        let is_alive = || ttl_of(&expiry) != Some(Duration::ZERO);
        let Some(client) = self.client.as_ref().filter(|_| is_alive()) else {
            return Ok(is_alive());
        };
        match write(client, &self.namespace, record, self.max_request_bytes).await {
            // A stream that expires between two parts has lost the groups that the second one needs.
            Err(error) if error.code == tonic::Code::InvalidArgument && !is_alive() => Ok(false),
            written => written.map(|()| true),
        }
    }
}

pub(super) struct Writer {
    sink: Arc<Sink>,
    batches: JoinSet<Result<Vec<bool>, ClientError>>,
    pub(super) progress: Progress,
    /// The collection of which only some parts are written.
    pub(super) incomplete: Option<Bytes>,
}

impl Writer {
    pub(super) fn new(sink: Sink, progress: Progress) -> Writer {
        Writer { sink: Arc::new(sink), batches: JoinSet::new(), progress, incomplete: None }
    }

    /// Returns once everything is written. `source` names the source in its errors.
    pub(super) async fn run(
        &mut self,
        mut events: Receiver<Event>,
        source: &str,
    ) -> Result<(), Error> {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let event = tokio::select! {
                biased;
                _ = ticks.tick() => {
                    self.progress.show();
                    continue;
                }
                Some(joined) = self.batches.join_next() => {
                    self.count(joined)?;
                    continue;
                }
                event = events.recv(), if self.batches.len() < BATCHES_IN_FLIGHT => event,
            };
            match event.unwrap_or_else(|| Event::Failed("the reader stopped".to_owned())) {
                Event::Batch(records) => {
                    let sink = self.sink.clone();
                    self.batches.spawn(async move {
                        try_join_all(records.into_iter().map(|record| sink.write(record))).await
                    });
                }
                Event::Part(record) => self.part(record).await?,
                Event::Omitted(_, None) => self.progress.expired += 1,
                Event::Omitted(key, Some(why)) => {
                    self.progress.list(&key, &why);
                }
                Event::Done => return self.drain().await,
                Event::Failed(why) => return Err(Error::Io(format!("{source}: {why}"))),
            }
        }
    }

    async fn part(&mut self, record: Record) -> Result<(), Error> {
        self.drain().await?;
        let (more, count) =
            record.part.as_ref().map_or((false, 0), |it| (it.more, it.elements.len()));
        self.incomplete = Some(record.key.clone());
        let is_alive = self.sink.write(record).await?;
        self.progress.elements += count as u64;
        if !more {
            (self.incomplete, self.progress.elements) = (None, 0);
            self.count(Ok(Ok(vec![is_alive])))?;
        }
        Ok(())
    }

    async fn drain(&mut self) -> Result<(), Error> {
        while let Some(joined) = self.batches.join_next().await {
            self.count(joined)?;
        }
        Ok(())
    }

    fn count(
        &mut self,
        joined: Result<Result<Vec<bool>, ClientError>, tokio::task::JoinError>,
    ) -> Result<(), Error> {
        for is_alive in joined.map_err(|error| Error::Io(error.to_string()))?? {
            self.progress.copied += u64::from(is_alive);
            self.progress.expired += u64::from(!is_alive);
        }
        Ok(())
    }
}
