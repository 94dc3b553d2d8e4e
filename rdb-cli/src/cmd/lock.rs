//! `flaredb lock NAME -- COMMAND`
//!
//! ```text
//! holder (this process) ──> supervisor ──> command ──> its descendants
//! ```
//!
//! The holder renews the lease. It can be killed or stopped at any time, so a second process, the [`supervisor`], runs the
//! command and ends it when the holder disappears or the lease runs out. If the supervisor dies, the holder does that.
//!
//! # Invariants
//!
//! - While either process runs, the work does not outlive the lease.
//! - The lock is released only after all of the work has ended.

mod descendants;
pub(crate) mod supervisor;
mod work;

use crate::args::{Shared, duration};
use crate::exit::{self, Error};
use clap::Args;
use descendants::Descendants;
use rdb_client::{ClientError, LockOptions};
use std::ffi::OsString;
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use supervisor::Supervisor;

/// Arguments of `lock`.
#[derive(Args, Debug)]
pub(crate) struct Lock {
    /// The lock's key
    name: String,
    /// How long the lock outlives this process if it dies; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration)]
    ttl: Duration,
    /// Give up if the lock is still held after this long; 0 does not wait [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = rdb_server::config::try_parse_duration)]
    wait: Option<Duration>,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Lock {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let Some(lock) = self.acquire(shared).await? else {
            exit::note(&format!(
                "flaredb: the lock {:?} is held by someone else; the command was not run",
                self.name
            ));
            return Ok(ExitCode::from(exit::LOST));
        };
        let code = match self.hold(&lock).await {
            Ok(Some(code)) => code,
            Ok(None) => return Ok(ExitCode::from(exit::UNAVAILABLE)),
            Err(error) => {
                exit::note(&format!("flaredb: cannot start the command's supervisor: {error}"));
                supervisor::CANNOT_RUN
            }
        };
        match lock.release().await {
            Ok(true) => {}
            Ok(false) => {
                exit::note("flaredb: the lock was lost before the command ended");
                return Ok(ExitCode::from(exit::UNAVAILABLE));
            }
            Err(error) => {
                exit::note(&format!("flaredb: the lock was not released and will expire: {error}"))
            }
        }
        Ok(ExitCode::from(code))
    }

    async fn acquire(&self, shared: &Shared) -> Result<Option<rdb_client::Lock>, Error> {
        let (name, was_failing) = (self.name.clone(), std::sync::Mutex::new(None));
        let report = move |error: Option<&ClientError>| {
            let mut was_failing =
                was_failing.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            if was_failing.replace(error.is_some()) == Some(error.is_some()) {
                return;
            }
            exit::note(&match error {
                Some(error) => format!("flaredb: retrying the lock: {}", error.message),
                None => format!("flaredb: waiting until the key {name:?} is released or expires"),
            });
        };
        let options =
            LockOptions::default().with_ttl(self.ttl).with_wait(self.wait).with_progress(report);
        let client = shared.client()?;
        let lock = client.lock(&shared.namespace, self.name.clone(), options);
        lock.await.map_err(|mut error| {
            (error.operation, error.request_id) = ("lock", None);
            error.into()
        })
    }

    /// Returns the command's exit code, or `None` if it had to be ended. An error means that it was not started.
    async fn hold(&self, lock: &rdb_client::Lock) -> io::Result<Option<u8>> {
        // A third of the TTL is left when the holder gives up.
        let grace = self.ttl / 4;
        let descendants = Descendants::adopt();
        let mut supervisor = Supervisor::start(&self.command, lock.fencing_token(), grace)?;
        let mut held_until = lock.held_until();
        loop {
            supervisor.allow_until(held_until);
            tokio::select! {
                biased;
                code = supervisor.finished() => match code {
                    Some(code) => return Ok(Some(code)),
                    None => break,
                },
                renewed = lock.renewed_beyond(held_until) => match renewed {
                    Some(until) => held_until = until,
                    None => break,
                },
            }
        }
        supervisor.end_work();
        let _ = tokio::time::timeout(grace, supervisor.finished()).await;
        descendants.kill().await;
        // Only now, because writing to stderr can block or stop this process.
        exit::note(&format!(
            "flaredb: the lock {:?} was lost, could not be renewed or lost its supervisor; the command was terminated",
            self.name
        ));
        Ok(None)
    }
}
