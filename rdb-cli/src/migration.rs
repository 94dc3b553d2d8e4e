//! Copies, follows and compares the databases of a Redis server and the namespaces of a cluster, in either direction.
//!
//! Following repeats no commands. It copies each key again after the source has reported a change of it.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`side`] | all that the engine sees; [`redis`], [`cluster`] and [`setup`] implement it |
//! | [`copier`], [`database`], [`libraries`] | copy all databases; the keys of one; the functions |
//! | [`follow`], [`changes`] | keeps up with the source, then drains; the keys that are waiting |
//! | [`target`], [`ledger`], [`lease`] | rule 1: conditional writes; what the target should hold; the cluster's record |
//! | [`consent`] | rule 2, before each copy of everything |
//! | [`compare`], [`digest`], [`evicted`], [`numbering`], [`settings`] | rule 4: what the application will not find |
//! | [`importer`], [`loads`] | one copy of any source into a namespace; hidden namespaces |
//! | [`limits`], [`writer`] | what a namespace accepts, and batches of writes to it |
//! | [`update`], [`spool`], [`table`], [`progress`] | large collections and many keys; counts and the status line |
//!
//! The work blocks, on a thread of its own.
//!
//! # Rules
//!
//! 1. It changes only what it wrote, or what the target held at the start. It deletes the latter only with `--delete`.
//! 2. It copies the deletions that the source reports. After a flush, or from a server that may be older, it changes nothing and stops.
//! 3. The source gets only commands that read, and buffers a bounded amount for it.
//! 4. The exit code is 0 only if the application will find every key. One that is not copied is named, and keeps its value.

mod changes;
pub(crate) mod cluster;
mod compare;
pub(crate) mod consent;
mod copier;
mod database;
mod digest;
pub(crate) mod evicted;
mod follow;
pub(crate) mod importer;
mod lease;
mod ledger;
pub(crate) mod libraries;
pub(crate) mod limits;
pub(crate) mod loads;
pub(crate) mod numbering;
pub(crate) mod progress;
pub(crate) mod redis;
mod settings;
mod setup;
pub(crate) mod side;
pub(crate) mod spool;
pub(crate) mod table;
mod target;
#[cfg(test)]
mod tests;
mod update;
mod writer;

use crate::args::Shared;
use crate::exit::Error;
use crate::output::{Item, Output};
use crate::signals::{Signals, is_ignored};
use crate::text;
use clap::Args;
use futures::future::OptionFuture;
use lease::Lease;
use progress::Status;
use rdb_proto::migrations::migration::State;
use serde_json::json;
use std::net::Shutdown;
use std::process::ExitCode;
use std::sync::Weak;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const TICK: Duration = Duration::from_millis(200);
/// How long a command that has failed waits for the deletion of a hidden namespace.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);
const HANGUP: u8 = 129;

/// The flags that `import` and `export` have for a Redis URL.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Redis server")]
pub(crate) struct Mode {
    /// Keep up with changes. After Ctrl-C or SIGTERM, copy the rest, and exit with 0 only if both sides are equal
    #[arg(long)]
    follow: bool,
    /// Only compare both sides, and list the keys that differ
    #[arg(long, conflicts_with_all = ["follow", "delete"])]
    verify: bool,
    /// Also delete the keys that were in the target before, and that the source lacks
    #[arg(long)]
    delete: bool,
    /// Do not count other applications' keys in the target as differences
    #[arg(long, conflicts_with = "delete")]
    merge: bool,
    /// The name of the primary, if the URL is that of a Sentinel with several. A Sentinel's own password is FLAREDB_SENTINEL_PASSWORD
    #[arg(long, value_name = "NAME")]
    pub(crate) sentinel_primary: Option<String>,
}

/// One run of a command.
#[derive(Clone)]
pub(crate) struct Migration {
    pub(crate) access: redis::Access,
    pub(crate) mode: Mode,
    /// Whether each database goes with the namespace of its number.
    pub(crate) takes_all: bool,
    pub(crate) permit: importer::Permit,
    /// Whether an export of all databases may leave out namespaces.
    pub(crate) accepts_missing: bool,
    pub(crate) dry_run: bool,
    pub(crate) yes: bool,
    pub(crate) shared: Shared,
}

impl Mode {
    /// Whether it is more than one copy.
    pub(crate) fn is_beyond_copy(&self) -> bool {
        self.follow || self.verify || self.delete
    }
}

impl Migration {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let redis::Access { address, ca, certificate, role, .. } = &self.access;
        if !address.is_tls && (ca.is_some() || certificate.is_some()) {
            return Err(Error::Usage(format!(
                "--{role}-ca and --{role}-cert need a rediss:// URL"
            )));
        }
        let (database, namespace) = (address.database, self.shared.given_namespace());
        let is_ambiguous = match (database, namespace) {
            (Some(number), None) => number > 0,
            (None, Some(name)) => numbering::usual_number(name) > Some(0),
            _ => false,
        };
        if self.mode.delete && is_ambiguous {
            return Err(Error::Usage("with --delete, name both the database in the URL and the namespace with -n, or neither".to_owned()));
        }
        if self.mode.delete {
            self.shared.require_namespace()?;
        }
        let lease = Lease::new(self.shared.waiting_client()?);
        supervise(self.mode.follow, Some(lease.clone()), move |status| {
            let mut copier = setup::connect(self.clone(), lease, status.clone())?;
            let comparison = match self.mode {
                Mode { follow: true, .. } => follow::run(copier)?,
                Mode { verify: true, .. } => copier.compare()?,
                _ => {
                    copier.copy_all()?;
                    return report(status, copier.options.is_import, self.dry_run, &self.shared);
                }
            };
            status.lock().finish();
            comparison.report(&self.shared)
        })
        .await
    }
}

/// Closes the connections on which a server would buffer for a stopped process, and stops it.
fn suspend(status: &Status) {
    let progress = status.lock();
    for socket in progress.feeds.iter().filter_map(Weak::upgrade) {
        let _ = socket.shutdown(Shutdown::Both);
    }
    let _ = signal_hook::low_level::raise(libc::SIGSTOP);
}

/// Runs `work` on a thread, and shows its progress. A signal ends it, except that the first only asks it to if it `drains`.
pub(crate) async fn supervise(
    drains: bool,
    lease: Option<Lease>,
    work: impl FnOnce(&Status) -> Result<ExitCode, Error> + Send + 'static,
) -> Result<ExitCode, Error> {
    let (status, mut signals, (sender, mut ended)) =
        (Status::default(), Signals::listen()?, tokio::sync::oneshot::channel());
    let (runtime, shared) = (tokio::runtime::Handle::current(), status.clone());
    // Unlike a blocking task, a thread that waits for a server does not delay the exit.
    std::thread::spawn(move || {
        let _context = runtime.enter();
        sender.send(work(&shared)).is_ok()
    });
    let mut ctrl_z = (drains && !is_ignored(libc::SIGTSTP))
        .then(|| signal(SignalKind::from_raw(libc::SIGTSTP)).ok())
        .flatten();
    let ended = loop {
        tokio::select! {
            () = tokio::time::sleep(TICK) => status.lock().show(),
            Some(_) = OptionFuture::from(ctrl_z.as_mut().map(|it| it.recv())) => suspend(&status),
            code = signals.next() => if !(drains && code != HANGUP && status.lock().ask_to_drain()) {
                break Err(code);
            },
            ended = &mut ended => break Ok(ended.unwrap_or_else(|_| Err(Error::Io("the copy has crashed".to_owned())))),
        }
    };
    let outcome = if drains { status.lock().outcome() } else { State::Discarded };
    if let Some(lease) = lease
        && let Err(error) = lease.end(outcome).await
    {
        status.lock().note(&format!("warning: the cluster has not recorded the end, so do not run this command again: {error}"));
    }
    let unpublished = std::mem::take(&mut status.lock().loads);
    for (client, target, id) in unpublished {
        let aborted = tokio::time::timeout(ABORT_TIMEOUT, loads::abort(&client, &target, id)).await;
        if !matches!(aborted, Ok(Ok(()))) {
            status.lock().note(&format!("the load of {target} has not ended. The stores finish it if it was complete; otherwise `flaredb backup restore --abort` frees its space"));
        }
    }
    let stopped = match ended {
        Ok(Ok(code)) => return Ok(code),
        Ok(Err(error)) => Err(error),
        Err(code) => Ok(code),
    };
    let mut progress = status.lock();
    progress.finish();
    if let Some(key) = &progress.incomplete {
        progress.note(&format!("the collection {} is incomplete", text::cell(key)));
    }
    if progress.is_writing && !matches!(stopped, Err(Error::Stopped(_))) {
        let (how, copied) =
            (if stopped.is_ok() { "interrupted" } else { "failed" }, keys(progress.copied));
        progress.note(&format!("{how} after {copied}. Run the command again: it starts over"));
    }
    match stopped {
        #[allow(clippy::exit, reason = "the thread would panic if the runtime shut down under it")]
        Ok(code) => std::process::exit(code.into()),
        Err(mut error) => {
            if let Error::Client(error) = &mut error {
                crate::exit::of_one_request(error);
            }
            Err(error)
        }
    }
}

/// Prints the result of a copy.
pub(crate) fn report(
    status: &Status,
    is_import: bool,
    dry_run: bool,
    shared: &Shared,
) -> Result<ExitCode, Error> {
    let header: &[&str] = match is_import {
        _ if dry_run => &["WOULD IMPORT", "EXPIRED", "NOT COPIED"],
        true => &["IMPORTED", "EXPIRED", "NOT COPIED"],
        false => &["EXPORTED", "EXPIRED", "NOT COPIED"],
    };
    let mut progress = status.lock();
    progress.finish();
    let [records, expired, not_copied] =
        [progress.copied, progress.expired, progress.not_copied].map(|count| count.to_string());
    let mut out = Output::one(shared.output, header);
    out.add(Item {
        json: json!({ "records": records, "expired": expired, "not_copied": not_copied, "dry_run": dry_run }),
        raw: records.clone().into_bytes(),
        row: vec![records, expired, not_copied],
    })?;
    out.end()?;
    Ok(progress.exit_code())
}

pub(crate) fn keys(count: u64) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}

/// Waits for a future, on the thread of [`supervise`].
pub(crate) fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(future)
}
