//! `flaredb backup create`: copies the blocks that a store streams into a file.

use super::contents::{Checker, Contents};
use super::{Missing, client_of_one_cluster, format, report, verify};
use crate::args::{self, Shared};
use crate::exit::{self, Error};
use crate::location::{Existing, Identities, Location, Recipients, Writer};
use crate::output;
use crate::signals::Signals;
use clap::Args;
use rdb_client::{BackupBlocks, Client};
use rdb_proto::backup::{CreateRequest, Header, block::Kind};
use std::io::{self, IsTerminal};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct Create {
    /// A path, - for stdout, or s3://BUCKET/KEY
    file: Location,
    /// Back up one store's local data, even without a quorum; it can lack acknowledged writes
    #[arg(long)]
    stale: bool,
    /// Keep trying for this long while the cluster is unavailable, as after a boot
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    wait: Option<Duration>,
    /// Replace FILE even if it is no backup, or holds data that this one lacks
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    missing: Missing,
    #[command(flatten)]
    recipients: Recipients,
}

impl Create {
    pub(super) async fn run(self, shared: &Shared) -> Result<(), Error> {
        let to_stdout = self.file == Location::Standard;
        if to_stdout && io::stdout().is_terminal() {
            return Err(Error::Usage(
                "a backup is binary: redirect the output, or name a file".to_owned(),
            ));
        }
        let written = self.file.write(&self.recipients, async |out| {
            let (client, blocks) = self.start_when_available(shared).await?;
            let (contents, bytes) = copy(blocks, out).await?;
            if !self.yes
                && let Some(old) = self.file.existing().await?
            {
                self.check_replacing(&old, &contents, bytes).map_err(|why| self.file.kept(why))?;
                // Only its size can show that an encrypted file has other namespaces.
                let may_have_others = old.is_encrypted() && shared.given_namespace().is_some();
                if old.is_far_larger(bytes)
                    || (may_have_others && old.is_larger(bytes))
                    || may_have_holes(&old, &contents)
                    || (old.is_encrypted() && has_lost_shards(&client, &contents).await)
                    || self.loses_records(&old, &contents, shared).await
                {
                    self.file.preserve("holds data that this backup lacks").await?;
                }
            }
            Ok((client, contents))
        });
        let (client, contents) = written.await.map_err(|error| match error {
            Error::BrokenPipe => {
                Error::Io("the backup is incomplete: its reader closed the pipe".to_owned())
            }
            error => error,
        })?;
        // A stale backup can be of any age, so it must not silence the alert. Nor may one that lacks a namespace.
        if shared.given_namespace().is_none()
            && !self.stale
            && contents.header.skipped_namespaces.is_empty()
            && let Err(error) = confirm(&client, &contents.header).await
        {
            exit::note(&format!(
                "flaredb: the backup is complete, but the last-backup metric was not updated: {error}"
            ));
        }
        let report = report(shared, &contents);
        if to_stdout {
            exit::note(&report);
        } else {
            output::line(&report)?;
        }
        self.missing.check(&contents, None, "was saved")
    }

    /// A complete backup of the same cluster replaces an earlier one, so that a job can reuse its names.
    fn check_replacing(
        &self,
        old: &Existing,
        new: &Contents,
        bytes: u64,
    ) -> Result<(), &'static str> {
        let (is_empty, is_far_smaller) =
            (new.namespaces.iter().all(|it| it.records == 0), old.is_far_larger(bytes));
        if old.is_encrypted() {
            return if self.recipients.is_empty() {
                Err("is encrypted, and this backup is not")
            } else if is_empty && old.is_larger(bytes) {
                Err("holds data, and this backup has none")
            } else {
                Ok(())
            };
        }
        let header = match header_of(old) {
            Some(header) => header,
            _ if old.head.starts_with(format::MAGIC) => return Ok(()),
            _ => return Err("is not a backup"),
        };
        if header.cluster_id != new.header.cluster_id
            && (is_far_smaller || is_empty)
            && !has_no_records(old)
        {
            return Err(
                "is the backup of another cluster with far more data. To load it, use `flaredb backup restore`",
            );
        }
        let was_complete = !Contents { header, namespaces: Vec::new() }.is_partial(None);
        match was_complete && new.is_partial(None) && !self.missing.accept_missing {
            true => Err("is a complete backup, and this one lacks regions that cannot be reached"),
            false => Ok(()),
        }
    }

    /// Whether most records would be lost, or with `-n` another namespace. Only `-n` is worth reading a large file.
    async fn loses_records(&self, old: &Existing, new: &Contents, shared: &Shared) -> bool {
        let only = shared.given_namespace();
        let old = match only {
            Some(_) if !old.is_encrypted() => {
                let file = self.file.open(&Identities::default()).await;
                file.and_then(|it| verify(&self.file, &it)).ok()
            }
            _ => Contents::read(&old.head[..]).ok(),
        };
        let records = |it: &Contents| it.namespaces.iter().map(|it| it.records).sum::<u64>();
        let is_other = |name: &str| only.is_some_and(|it| it != name);
        old.is_some_and(|old| {
            records(&old) > 2 * records(new)
                || old.namespaces.iter().any(|it| it.records > 0 && is_other(&it.namespace.name))
        })
    }

    async fn start_when_available(&self, shared: &Shared) -> Result<(Client, BackupBlocks), Error> {
        let (began, wait) = (Instant::now(), self.wait.unwrap_or_default());
        let mut is_first = true;
        loop {
            match self.start(shared).await {
                Err(error) if exit::code(&error) == exit::UNAVAILABLE && began.elapsed() < wait => {
                    if std::mem::take(&mut is_first) {
                        exit::note(&format!("flaredb: waiting for the cluster: {error}"));
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                started => return started,
            }
        }
    }

    async fn start(&self, shared: &Shared) -> Result<(Client, BackupBlocks), Error> {
        let client = client_of_one_cluster(shared).await?;
        let only = Vec::from_iter(shared.given_namespace().map(str::to_owned));
        let request = CreateRequest {
            namespaces: only,
            stale: self.stale,
            max_format: format::VERSION,
            accepts_absent: true,
        };
        let blocks = client.start_backup(request).await?;
        Ok((client, blocks))
    }
}

fn header_of(file: &Existing) -> Option<Header> {
    match format::Decoder::new(&file.head[..]).and_then(|mut it| it.next()) {
        Ok(Some(Kind::Header(header))) => Some(header),
        _ => None,
    }
}

fn has_no_records(file: &Existing) -> bool {
    Contents::read(&file.head[..]).is_ok_and(|it| it.namespaces.iter().all(|it| it.records == 0))
}

/// Whether the old file may be needed to finish a restore, or to fill the shards that a recovery has lost.
fn may_have_holes(old: &Existing, new: &Contents) -> bool {
    let is_other_cluster = header_of(old).is_some_and(|it| it.cluster_id != new.header.cluster_id);
    (is_other_cluster || !new.header.skipped_namespaces.is_empty()) && !has_no_records(old)
}

/// Whether a recovery has emptied shards that are not restored yet. Not every token may ask.
async fn has_lost_shards(client: &Client, new: &Contents) -> bool {
    let sharded = new.namespaces.iter().filter(|it| it.namespace.sharded);
    let names = Vec::from_iter(sharded.map(|it| it.namespace.name.clone()));
    !names.is_empty()
        && client
            .inspect_restore(names)
            .await
            .is_ok_and(|it| it.lost.values().any(|it| it.source == 0))
}

/// Also returns the size.
async fn copy(mut blocks: BackupBlocks, out: &mut Writer<'_>) -> Result<(Contents, u64), Error> {
    let mut bytes = 0;
    let invalid = |why| Error::Io(format!("the store did not send a valid backup: {why}"));
    let (mut encoder, mut checker) = (format::Encoder::default(), Checker::default());
    while let Some(block) = blocks.next().await? {
        let kind = block.kind.as_ref();
        let kind =
            kind.ok_or_else(|| invalid("it has an unknown block; use a newer flaredb".to_owned()))?;
        checker.add(kind).map_err(invalid)?;
        let frame = encoder.encode(&block).map_err(|error| Error::io("cannot compress", &error))?;
        out.write(&frame).await?;
        bytes += frame.len() as u64;
    }
    Ok((checker.finish().map_err(invalid)?, bytes))
}

/// Records the backup in the cluster. Writing the file replaced the default signal handlers, so this listens too.
async fn confirm(client: &Client, header: &Header) -> Result<(), Error> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        confirmed = client.confirm_backup(header) => Ok(confirmed?),
        _ = signals.next() => Err(Error::Io("interrupted".to_owned())),
    }
}
