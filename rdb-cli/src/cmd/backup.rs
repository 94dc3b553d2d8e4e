//! `flaredb backup`: creates, verifies and restores backups.

mod contents;
mod format;
mod restore;

use crate::args::{Format, Shared};
use crate::cmd::status::fetch;
use crate::exit::{self, Error};
use crate::location::{Location, Writer};
use crate::output;
use clap::Subcommand;
use contents::{Checker, Contents};
pub(crate) use format::MAGIC;
use rdb_client::{BackupBlocks, Client};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, IsTerminal};
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub(crate) enum Backup {
    /// Back up all namespaces, or the one given with -n, while the cluster runs
    ///
    /// An existing FILE is replaced only once the new backup is complete.
    Create {
        /// A path, - for stdout, or s3://BUCKET/KEY
        file: Location,
    },
    /// Check a backup and list its contents, without a cluster
    Verify {
        /// A path, - for stdin, or s3://BUCKET/KEY
        file: Location,
    },
    /// Restore all namespaces, or the one given with -n, into a running cluster
    ///
    /// Changes nothing if the file is damaged or a namespace holds data. A namespace rejects reads
    /// and writes until its restore is complete. If the command is interrupted, run it again.
    Restore(restore::Restore),
}

impl Backup {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match self {
            Backup::Create { file } => create(shared, &file).await?,
            Backup::Verify { file } => {
                let contents = verify(&file, &file.open().await?)?;
                output::line(&report(shared, &contents))?;
            }
            Backup::Restore(restore) => restore.run(shared).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn create(shared: &Shared, location: &Location) -> Result<(), Error> {
    let to_stdout = *location == Location::Standard;
    if to_stdout && io::stdout().is_terminal() {
        return Err(Error::Usage(
            "a backup is binary: redirect the output, or name a file".to_owned(),
        ));
    }
    let client = client_of_one_cluster(shared).await?;
    let only = shared.given_namespace().map(str::to_owned);
    let is_full = only.is_none();
    let written = location
        .write(async |out| copy(client.create_backup(Vec::from_iter(only)).await?, out).await);
    let contents = written.await.map_err(|error| match error {
        Error::BrokenPipe => {
            Error::Io("the backup is incomplete: its reader closed the pipe".to_owned())
        }
        error => error,
    })?;
    if is_full && let Err(error) = client.confirm_backup(&contents.header).await {
        exit::note(&format!(
            "flaredb: the backup is complete, but the last-backup metric was not updated: {error}"
        ));
    }
    let report = report(shared, &contents);
    if to_stdout {
        exit::note(&report);
        return Ok(());
    }
    output::line(&report)
}

/// Connects, unless the endpoints leave it open which cluster is meant.
async fn client_of_one_cluster(shared: &Shared) -> Result<Client, Error> {
    let client = shared.client()?;
    if client.cluster_id().is_none() {
        let clusters: BTreeSet<String> = fetch::clusters(shared).await.into_values().collect();
        if clusters.len() > 1 {
            let text = "the endpoints belong to different clusters: check them with `flaredb status`, or choose one with --cluster-id";
            return Err(Error::Usage(text.to_owned()));
        }
    }
    Ok(client)
}

async fn copy(mut blocks: BackupBlocks, out: &mut Writer<'_>) -> Result<Contents, Error> {
    let invalid = |why| Error::Io(format!("the store did not send a valid backup: {why}"));
    let (mut encoder, mut checker) = (format::Encoder::default(), Checker::default());
    while let Some(block) = blocks.next().await? {
        let kind = block.kind.as_ref();
        let kind =
            kind.ok_or_else(|| invalid("it has an unknown block; use a newer flaredb".to_owned()))?;
        checker.add(kind).map_err(invalid)?;
        let frame = encoder
            .encode(&block)
            .map_err(|error| Error::io("cannot compress", &error))?;
        out.write(&frame).await?;
    }
    checker.finish().map_err(invalid)
}

/// Reads the whole file from its current position.
fn verify(location: &Location, file: &File) -> Result<Contents, Error> {
    let contents = Contents::read(BufReader::new(file));
    contents.map_err(|why| unusable(location, &why))
}

fn unusable(location: &Location, why: &str) -> Error {
    Error::Io(format!("{location} is not a usable backup: {why}"))
}

/// Formats the contents, and prints their warnings on stderr.
fn report(shared: &Shared, contents: &Contents) -> String {
    warn(contents);
    match shared.output {
        Some(Format::Json) => format!("{:#}", contents.json()),
        Some(Format::Jsonl) => contents.json().to_string(),
        Some(Format::Raw) => contents.header.backup_id.escape_debug().to_string(),
        Some(Format::Table) | None => contents.text(),
    }
}

fn warn(contents: &Contents) {
    for warning in contents.warnings() {
        exit::note(&format!("flaredb: {warning}"));
    }
}
