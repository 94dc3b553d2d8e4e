//! `flaredb backup`: creates, verifies and restores backups, and archives a cluster continuously.

mod archive;
mod contents;
mod create;
mod format;
mod restore;

use crate::args::{Format, Shared};
use crate::cmd::status::fetch;
use crate::exit::{self, Error};
use crate::location::{Identities, Input, Location};
use crate::output;
use archive::replay::At;
use clap::{Args, Subcommand};
use contents::Contents;
pub(crate) use format::MAGIC;
use rdb_client::Client;
use std::collections::BTreeSet;
use std::io::BufReader;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub(crate) enum Backup {
    /// Back up all namespaces, or the one given with -n, while the cluster runs
    ///
    /// FILE appears only once it is complete.
    Create(create::Create),
    /// Archive every change of all namespaces, or of the one given with -n, until it is stopped
    ///
    /// `backup restore ARCHIVE --at TIME` then restores any moment. It continues an existing archive
    /// of the same cluster, and retries while the cluster or the archive is unavailable.
    Follow(archive::follow::Follow),
    /// Show the times that an archive can restore, its gaps, and sudden drops in keys
    List(archive::list::List),
    /// Stop reporting the lag of an archive that is no longer followed; its files stay
    Forget {
        /// The archive, as `flaredb status` names it
        #[arg(value_parser = Location::of_folder)]
        archive: Location,
    },
    /// Check a backup, or a time of an archive, and list its contents, without a cluster
    Verify {
        /// A path, - for stdin, or s3://BUCKET/KEY
        #[arg(value_parser = Location::of_folder)]
        file: Location,
        #[command(flatten)]
        at: At,
        #[command(flatten)]
        missing: Missing,
        #[command(flatten)]
        identities: Identities,
    },
    /// Restore all namespaces, or the one given with -n, into a running cluster
    ///
    /// Each namespace is loaded beside its target, and takes its place only once it is complete.
    /// One that holds data needs --replace or --merge.
    Restore(restore::Restore),
}

impl Backup {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match self {
            Backup::Create(create) => create.run(shared).await?,
            Backup::Follow(follow) => follow.run(shared).await?,
            Backup::Forget { archive } => {
                let name = archive::reported_name(&archive);
                exit::note(
                    &match client_of_one_cluster(shared).await?.forget_archive(&name).await? {
                        true => format!("flaredb: the lag of {name} is no longer reported"),
                        false => format!(
                            "flaredb: the cluster knows no archive {name}; `flaredb status` lists them"
                        ),
                    },
                );
            }
            Backup::List(list) => list.run(shared).await?,
            Backup::Verify { file, at, missing, identities } => {
                if at.prefix().is_some() && !at.is_archive() {
                    return Err(Error::Usage(
                        "--prefix needs --at: a file is verified whole".to_owned(),
                    ));
                }
                let needs = (shared.given_namespace(), missing.accept_missing);
                let contents = verify(&file, &at.open(&file, &identities, needs).await?)?;
                output::line(&report(shared, &contents))?;
                missing.check(&contents, None, "is intact")?;
            }
            Backup::Restore(restore) => return restore.run(shared).await,
        }
        Ok(ExitCode::SUCCESS)
    }
}

#[derive(Args, Debug)]
pub(crate) struct Missing {
    /// Exit with code 0 even if data is missing, and use a partial point of an archive
    #[arg(long)]
    accept_missing: bool,
}

impl Missing {
    /// Fails for a partial backup, after the command has done its work with this `outcome`.
    fn check(&self, contents: &Contents, only: Option<&str>, outcome: &str) -> Result<(), Error> {
        if self.accept_missing || !contents.is_partial(only) {
            return Ok(());
        }
        Err(Error::Io(format!(
            "the backup {outcome}, but lacks the data named above. With --accept-missing, this is not an error"
        )))
    }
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

/// Reads the whole file.
fn verify(location: &Location, file: &Input) -> Result<Contents, Error> {
    let contents = file.reader().and_then(|it| Contents::read(BufReader::new(it)));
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
