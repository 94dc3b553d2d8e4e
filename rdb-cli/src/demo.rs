//! `flaredb demo`: runs three stores in this process, injects faults, and checks what clients
//! observed.
//!
//! | Module | Provides |
//! |---|---|
//! | [`scenario`] | the sequence of steps |
//! | [`cluster`], [`node`] | the embedded stores, with real TCP and disks |
//! | [`load`], [`partition`], [`cart`], [`hash`], [`switching`], [`replacement`], [`accident`], [`view`] | workloads and observations |
//! | [`checks`] | the results table |
//! | [`screen`], [`prompt`] | output, and the prompt of `--keep` |
//!
//! Invariants:
//! - Exit code 0 means that every guarantee was tested and held. A failed step, an undecided history
//!   or a violation exits with 1 and keeps the data and log. SIGINT exits with 130, SIGTERM with 143.
//! - No store runs after the demo ends. A temporary directory is kept only after a failure.

mod accident;
mod cart;
mod checks;
mod cluster;
mod hash;
mod load;
mod node;
mod partition;
mod prompt;
mod replacement;
mod scenario;
mod screen;
mod switching;
mod view;

use crate::exit::Error;
use crate::output;
use crate::signals::Signals;
use checks::Finding;
use clap::Args;
use cluster::Cluster;
use screen::{Screen, spent};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::sleep;
use tracing_subscriber::EnvFilter;

/// Starts three stores under load, kills the leader, partitions a store, switches a namespace between
/// modes, and replaces a store that lost its disk. Then checks linearizability, durability and
/// convergence. Takes under a minute.
#[derive(Args, Debug)]
pub(crate) struct Demo {
    /// Keep the cluster running afterwards, with a prompt for injecting faults
    #[arg(long)]
    keep: bool,
    /// Directory for the data, kept afterwards [default: a temporary directory]
    #[arg(long, value_name = "DIR", value_parser = crate::args::path())]
    data_dir: Option<PathBuf>,
    /// Seconds of load between one event and the next
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// The outcome of the demo.
enum Ended {
    /// The scenario completed and was checked.
    Checked { held: bool },
    /// Interrupted by a signal, with the exit code.
    Interrupted(u8),
    /// Standard output was closed before the checks ran.
    Unread,
}

/// The name of the stores' log file in the data directory.
const LOG: &str = "stores.log";

impl Demo {
    pub(crate) async fn run(&self) -> Result<ExitCode, Error> {
        let mut data_dir = DataDir::choose(self.data_dir.as_deref())?;
        start_log(&data_dir.path().join(LOG))?;
        let mut signals = Signals::listen()?;
        let mut cluster = Cluster::new(data_dir.path())?;
        let screen = Screen::new();
        let ended = tokio::select! {
            ended = self.play(&screen, &mut cluster, &data_dir) => match ended {
                Err(Error::BrokenPipe) => Ok(Ended::Unread),
                ended => ended,
            },
            code = signals.next() => Ok(Ended::Interrupted(code)),
        };
        screen.doing("stopping the stores");
        cluster.stop().await;
        screen.clear();
        if !matches!(
            ended,
            Ok(Ended::Checked { held: true } | Ended::Interrupted(_) | Ended::Unread)
        ) {
            data_dir.keep();
            crate::exit::note(&format!(
                "flaredb: the data and the stores' log ({LOG}) are left in {}",
                data_dir.path().display()
            ));
        }
        data_dir.clear().await;
        Ok(match ended? {
            Ended::Checked { held: true } => ExitCode::SUCCESS,
            Ended::Checked { held: false } => ExitCode::from(crate::exit::ERROR),
            Ended::Interrupted(code) => ExitCode::from(code),
            Ended::Unread => {
                crate::exit::note(
                    "flaredb: output was closed, so the demo ended before the checks completed",
                );
                ExitCode::from(crate::exit::ERROR)
            }
        })
    }

    async fn play(
        &self,
        screen: &Screen,
        cluster: &mut Cluster,
        data_dir: &DataDir,
    ) -> Result<Ended, Error> {
        screen.plain("FlareDB demo: three stores under load and faults\n")?;
        screen.say(format!("data in {}", data_dir.path().display()))?;
        let evidence =
            scenario::run(screen, cluster, data_dir.path(), Duration::from_secs(self.seconds))
                .await
                .map_err(as_failure)?;
        let checked = tokio::task::spawn_blocking(move || checks::check(&evidence)).await;
        let findings = checked.map_err(|error| failed(format!("the checker failed: {error}")))?;
        screen.clear();
        let held = report_verdict(screen, &findings)?;
        if self.keep
            && let Err(error) = prompt::run(cluster).await
            && !matches!(error, Error::BrokenPipe)
        {
            return Err(error);
        }
        Ok(Ended::Checked { held })
    }
}

/// Prints the results table, the violations and the verdict. Returns whether every guarantee held.
fn report_verdict(screen: &Screen, findings: &[Finding]) -> Result<bool, Error> {
    let broken: Vec<(&Finding, &String)> =
        findings.iter().filter_map(|finding| Some((finding, finding.broken.as_ref()?))).collect();
    let rows = findings.iter().map(|finding| {
        let word = if finding.broken.is_none() { "held" } else { "BROKEN" };
        vec![word.to_owned(), finding.promise.to_owned(), finding.seen.clone()]
    });
    screen.plain(&format!("\n{}\n", output::table(&["", "PROMISE", "SEEN"], rows.collect())))?;
    for (finding, why) in &broken {
        screen.plain(&format!("BROKEN: {}\n  {}\n", finding.promise, why.replace('\n', "\n  ")))?;
    }
    let verdict = match broken.len() {
        0 => format!("Every promise held. It took {}.", spent(screen.elapsed())),
        1 => "One promise is broken.".to_owned(),
        several => format!("{several} promises are broken."),
    };
    let colour = if broken.is_empty() { output::Colour::Green } else { output::Colour::Red };
    screen.coloured(colour, &verdict)?;
    Ok(broken.is_empty())
}

/// An error for a step of the demo that failed.
fn failed(what: impl ToString) -> Error {
    Error::Io(what.to_string())
}

/// Maps every failure to exit code 1. The demo owns its cluster, so a rejected request is never the user's fault.
fn as_failure(error: Error) -> Error {
    match error {
        Error::BrokenPipe => Error::BrokenPipe,
        error => failed(format!("the demo ended early: {error}")),
    }
}

/// The demo's data directory.
struct DataDir {
    path: PathBuf,
    /// Set if the directory is to be removed at the end.
    temporary: Option<TempDir>,
}

impl DataDir {
    fn choose(given: Option<&Path>) -> Result<DataDir, Error> {
        let Some(given) = given else {
            let made = tempfile::Builder::new().prefix("flaredb-demo-").tempdir();
            let temporary =
                made.map_err(|error| Error::io("cannot create a directory in TMPDIR", &error))?;
            return Ok(DataDir { path: temporary.path().to_owned(), temporary: Some(temporary) });
        };
        let refuse =
            |error: io::Error| Error::io(&format!("cannot use {}", given.display()), &error);
        fs::create_dir_all(given).map_err(refuse)?;
        if fs::read_dir(given).map_err(refuse)?.next().is_some() {
            let text =
                format!("{} is not empty; the demo needs an empty --data-dir", given.display());
            return Err(Error::Usage(text));
        }
        Ok(DataDir { path: given.to_owned(), temporary: None })
    }

    fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory after exit.
    fn keep(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            self.path = temporary.keep();
        }
    }

    /// Removes a temporary directory.
    async fn clear(self) {
        let Some(temporary) = self.temporary else {
            return;
        };
        let path = temporary.keep();
        // A store that was killed may still be closing its files.
        for _ in 0..50 {
            match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    sleep(Duration::from_millis(50)).await
                }
                _ => return,
            }
        }
        crate::exit::note(&format!("flaredb: {} could not be removed", path.display()));
    }
}

/// Sends the stores' log to a file, which keeps the screen free for the demo.
fn start_log(path: &Path) -> Result<(), Error> {
    let file = File::create(path)
        .map_err(|error| Error::io(&format!("cannot write {}", path.display()), &error))?;
    let filter = EnvFilter::try_from_env("FLAREDB_DEMO_LOG")
        .unwrap_or_else(|_| EnvFilter::new("info,openraft=error,h2=error,tonic=error"));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_thread_names(true)
        .with_writer(Arc::new(file));
    log.try_init().map_err(|error| failed(format!("cannot start the log: {error}")))
}

impl From<rdb_workload::Error> for Error {
    fn from(error: rdb_workload::Error) -> Error {
        failed(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_unkept_temporary_directory_is_removed() {
        let gone = DataDir::choose(None).unwrap();
        let path = gone.path().to_owned();
        fs::create_dir(path.join("store-1")).unwrap();
        gone.clear().await;
        assert!(!path.exists());

        let mut kept = DataDir::choose(None).unwrap();
        kept.keep();
        let path = kept.path().to_owned();
        kept.clear().await;
        assert!(path.exists());

        let given = DataDir::choose(Some(&path.join("new"))).unwrap();
        File::create(given.path().join("x")).unwrap();
        given.clear().await;
        assert!(path.join("new").exists());
        let full = DataDir::choose(Some(&path.join("new")));
        assert!(
            matches!(full, Err(Error::Usage(_))),
            "a directory with something in it is rejected"
        );
        fs::remove_dir_all(path).unwrap();
    }

    #[test]
    fn violation_fails_the_verdict() {
        let finding = |broken: Option<&str>| Finding {
            promise: "p",
            seen: "s".into(),
            broken: broken.map(str::to_owned),
        };
        let screen = Screen::new();
        assert!(report_verdict(&screen, &[finding(None), finding(None)]).unwrap());
        assert!(!report_verdict(&screen, &[finding(None), finding(Some("why"))]).unwrap());
    }
}
