//! Copies one database of a running Redis or Valkey.
//!
//! A thread reads the source (`scan`), and a bounded queue takes its records to the cluster (`writer`).
//!
//! Invariants:
//! - The source gets only commands that read.
//! - The exit code is 0 only if every key was copied whole, or vanished from the source meanwhile.
//! - A key that is not copied keeps its value in the cluster.
//! - Memory does not grow with the number of keys, or with the size of a collection or a value.

mod address;
mod connection;
mod list;
mod pages;
mod progress;
mod reply;
mod scan;
mod server;
mod spool;
mod stream;
mod target;
mod writer;

pub(super) use address::Address;

use crate::args::{Shared, path};
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::signals::Signals;
use crate::text;
use clap::Args;
use connection::Connection;
use progress::Progress;
use reply::Failure;
use scan::Scan;
use serde_json::json;
use server::Survey;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use target::Target;
use writer::{Sink, Writer};

const PASSWORD_VARIABLE: &str = "FLAREDB_SOURCE_PASSWORD";
/// Enough for the writer to stay busy while the reader waits for a page of keys.
const QUEUED_EVENTS: usize = 8;

/// The flags for a Redis source.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Redis source")]
pub(super) struct Flags {
    /// Trust the CA certificates in this PEM file for rediss:// [default: the system's]
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_ca: Option<PathBuf>,
    /// A client certificate for rediss://
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Copy the keys of this one node of a Redis Cluster
    #[arg(long)]
    cluster_node: bool,
    /// Copy from a replica that has lost its primary; it can lack any number of writes
    #[arg(long)]
    stale: bool,
}

pub(super) async fn run(
    address: Address,
    flags: Flags,
    dry_run: bool,
    shared: &Shared,
) -> Result<ExitCode, Error> {
    if !address.is_tls && (flags.source_ca.is_some() || flags.source_cert.is_some()) {
        return Err(Error::Usage("--source-ca and --source-cert need a rediss:// URL".to_owned()));
    }
    let (client, namespace) = (shared.bulk_client()?, &shared.namespace);
    let (connection, survey) =
        tokio::task::block_in_place(|| connect(&address, &flags, shared.timeout))
            .map_err(|why| Error::Io(format!("{address}: {why}. Nothing was imported")))?;
    let (target, notes) = Target::inspect(&client, namespace, survey.keys, dry_run).await?;
    let mut signals = Signals::listen()?;

    let verb = if dry_run { "checking" } else { "copying" };
    let size = survey.keys.map_or("the keys".to_owned(), keys);
    note(&format!("{verb} {size} of {address} for namespace {namespace}"));
    note(
        "this is not a snapshot: writes to the source from now on may be missed, or copied in part",
    );
    if address.database > 0 && shared.given_namespace().is_none() {
        let number = address.database;
        note(&format!(
            "Redis clients see namespace default as database 0; to keep the number, use -n db{number}"
        ));
    }
    survey.notes.iter().chain(&notes).for_each(|text| note(text));

    let sink = Sink {
        client: (!dry_run).then(|| shared.waiting_client()).transpose()?,
        namespace: namespace.clone(),
        max_request_bytes: target.limits.max_request_bytes,
    };
    let mut writer = Writer::new(sink, Progress::new(survey.keys));
    let (sender, events) = tokio::sync::mpsc::channel(QUEUED_EVENTS);
    // Unlike a blocking task, a thread that waits for the source does not delay the exit.
    std::thread::spawn(move || Scan::run(connection, target, survey.has_field_expiry, sender));
    let source = address.to_string();
    let ended = tokio::select! {
        code = signals.next() => Err(Ok(ExitCode::from(code))),
        written = writer.run(events, &source) => written.map_err(Err),
    };
    writer.progress.finish();
    match ended {
        Ok(()) => report(&writer.progress, dry_run, shared),
        Err(stopped) if dry_run => stopped,
        Err(mut stopped) => {
            // The outcome is that of one request, and would read as that of the import.
            if let Err(Error::Client(error)) = &mut stopped {
                error.metadata.remove("outcome");
            }
            if let Some(key) = &writer.incomplete {
                note(&format!("the collection {} is incomplete", text::cell(key)));
            }
            let how = if stopped.is_ok() { "interrupted" } else { "failed" };
            let copied = keys(writer.progress.copied);
            note(&format!(
                "{how} after {copied}. Run the command again: it starts over, and replaces what was copied"
            ));
            stopped
        }
    }
}

fn connect(
    address: &Address,
    flags: &Flags,
    timeout: Duration,
) -> Result<(Connection, Survey), String> {
    let mut connection = Connection::open(address, flags, timeout)?;
    let survey = server::prepare(&mut connection, address, flags).map_err(Failure::into_message)?;
    Ok((connection, survey))
}

fn report(progress: &Progress, dry_run: bool, shared: &Shared) -> Result<ExitCode, Error> {
    let header: &[&str] = match dry_run {
        true => &["WOULD IMPORT", "EXPIRED", "NOT COPIED"],
        false => &["IMPORTED", "EXPIRED", "NOT COPIED"],
    };
    let [records, expired, not_copied] =
        [progress.copied, progress.expired, progress.not_copied].map(|count| count.to_string());
    let mut out = Output::one(shared.output, header);
    out.add(Item {
        json: json!({ "records": records, "expired": expired, "not_copied": not_copied, "dry_run": dry_run }),
        raw: records.clone().into_bytes(),
        row: vec![records, expired, not_copied],
    })?;
    out.end()?;
    Ok(if progress.not_copied == 0 { ExitCode::SUCCESS } else { ExitCode::from(exit::ERROR) })
}

fn note(text: &str) {
    exit::note(&format!("flaredb: {text}"));
}

fn keys(count: u64) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}
