//! `flaredb backup create`: copies the blocks that a store streams into a file.

use super::contents::{Checker, Contents};
use super::{Missing, client_of_one_cluster, format, report};
use crate::args::{self, Shared};
use crate::exit::{self, Error};
use crate::location::{InTheWay, Location, Recipients, Writer};
use crate::output;
use crate::signals::Signals;
use clap::Args;
use rdb_client::{BackupBlocks, Client};
use rdb_proto::backup::{CreateRequest, Header};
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
    /// Replace FILE [default: move a local backup to FILE.previous, and refuse anything else]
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
        let in_the_way = if self.yes { InTheWay::Replaced } else { InTheWay::Moved(format::MAGIC) };
        let written = self.file.write((&self.recipients, in_the_way), async |out| {
            let (client, blocks) = self.start_when_available(shared).await?;
            Ok((client, copy(blocks, out).await?))
        });
        let (client, contents) = written.await.map_err(|error| match error {
            Error::BrokenPipe => {
                Error::Io("the backup is incomplete: its reader closed the pipe".to_owned())
            }
            error => error,
        })?;
        // A stale backup can be of any age, so it must not silence the alert. Nor may one that lacks data.
        if shared.given_namespace().is_none()
            && !self.stale
            && !contents.is_partial(None)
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

async fn copy(mut blocks: BackupBlocks, out: &mut Writer<'_>) -> Result<Contents, Error> {
    let invalid = |why| Error::Io(format!("the store did not send a valid backup: {why}"));
    let (mut encoder, mut checker) = (format::Encoder::default(), Checker::default());
    while let Some(block) = blocks.next().await? {
        let kind = block.kind.as_ref();
        let kind =
            kind.ok_or_else(|| invalid("it has an unknown block; use a newer flaredb".to_owned()))?;
        checker.add(kind).map_err(invalid)?;
        let frame = encoder.encode(&block).map_err(|error| Error::io("cannot compress", &error))?;
        out.write(&frame).await?;
    }
    checker.finish().map_err(invalid)
}

/// Records the backup in the cluster. Writing the file replaced the default signal handlers, so this listens too.
async fn confirm(client: &Client, header: &Header) -> Result<(), Error> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        confirmed = client.confirm_backup(header) => Ok(confirmed?),
        _ = signals.next() => Err(Error::Io("interrupted".to_owned())),
    }
}
