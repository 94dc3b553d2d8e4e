//! Copies, follows and compares the databases of a Redis server and the namespaces of a cluster, in either direction.
//!
//! Following repeats no commands. It copies each key again after the source has reported a change of it.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`side`] | what both ends offer; [`redis`] and [`cluster`] implement it |
//! | [`copier`] | copies all keys, or some, and decides what may be deleted |
//! | [`follow`], [`changes`] | keeps up with the source, then drains; the keys that are waiting |
//! | [`compare`], [`digest`] | finds the keys that differ |
//! | [`limits`], [`writer`] | what a namespace accepts, and batches of writes to it |
//! | [`spool`], [`progress`] | large collections; counts and the status line |
//!
//! The work blocks, on a thread of its own.
//!
//! Invariants:
//! - The source gets only commands that read.
//! - The exit code is 0 only if every key was copied whole or has vanished, or after a comparison only if no key differs.
//! - A key that is not copied keeps its value in the target.

mod changes;
pub(crate) mod cluster;
mod compare;
mod copier;
mod digest;
mod follow;
pub(crate) mod limits;
pub(crate) mod progress;
pub(crate) mod redis;
pub(crate) mod side;
pub(crate) mod spool;
mod writer;

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::signals::Signals;
use crate::text;
use clap::Args;
use copier::Copier;
use progress::Status;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(200);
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
    /// Let --delete empty a database in which the source has no keys
    #[arg(long, requires = "delete")]
    yes: bool,
    /// The name of the primary, if the URL is that of a Sentinel with several
    #[arg(long, value_name = "NAME")]
    pub(crate) sentinel_primary: Option<String>,
}

/// One run of a command.
pub(crate) struct Migration {
    pub(crate) access: redis::Access,
    pub(crate) mode: Mode,
    /// Whether each database goes with the namespace of its number.
    pub(crate) takes_all: bool,
    pub(crate) dry_run: bool,
    pub(crate) shared: Shared,
}

impl Mode {
    /// Whether it is more than one copy, which is all that release 0.3.0 does.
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
            (None, Some(name)) => side::database_of(name) > Some(0),
            _ => false,
        };
        if self.mode.delete && is_ambiguous {
            return Err(Error::Usage("with --delete, name both the database in the URL and the namespace with -n, or neither".to_owned()));
        }
        supervise(self.mode.follow, move |status| {
            let mut copier = Copier::connect(self, status.clone())?;
            if copier.migration.mode.follow {
                return follow::run(copier);
            }
            if copier.migration.mode.verify {
                return copier.compare(None)?.report(&copier);
            }
            copier.copy_all()?;
            let Migration { access, dry_run, shared, .. } = &copier.migration;
            report(status, access.role == redis::Role::Source, *dry_run, shared)
        })
        .await
    }
}

/// Runs `work` on a thread, and shows its progress. A signal ends it, except that the first only asks it to if it `drains`.
pub(crate) async fn supervise(
    drains: bool,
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
    let stopped = loop {
        tokio::select! {
            () = tokio::time::sleep(TICK) => status.lock().show(),
            code = signals.next() => if !(drains && code != HANGUP && status.lock().ask_to_drain()) {
                break Ok(code);
            },
            ended = &mut ended => match ended.unwrap_or_else(|_| Err(Error::Io("the copy has crashed".to_owned()))) {
                Ok(code) => return Ok(code),
                Err(error) => break Err(error),
            },
        }
    };
    let mut progress = status.lock();
    progress.finish();
    if let Some(key) = &progress.incomplete {
        progress.note(&format!("the collection {} is incomplete", text::cell(key)));
    }
    if progress.is_writing {
        let (how, copied) =
            (if stopped.is_ok() { "interrupted" } else { "failed" }, keys(progress.copied));
        progress.note(&format!("{how} after {copied}. Run the command again: it starts over, and replaces what was copied"));
    }
    match stopped {
        #[allow(clippy::exit, reason = "the thread would panic if the runtime shut down under it")]
        Ok(code) => std::process::exit(code.into()),
        Err(mut error) => {
            // The outcome is that of one request, and would read as that of the command.
            if let Error::Client(error) = &mut error {
                error.metadata.remove("outcome");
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
    Ok(if progress.not_copied == 0 { ExitCode::SUCCESS } else { ExitCode::from(exit::ERROR) })
}

pub(crate) fn keys(count: u64) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}

/// Waits for a future, on the thread of [`supervise`].
fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(future)
}
