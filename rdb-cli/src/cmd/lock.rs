//! `flaredb lock NAME -- COMMAND`
//!
//! Invariant: while this process runs, the command does not outlive the lock's lease.

use crate::args::{Shared, duration};
use crate::exit::{self, Error};
use clap::Args;
use rdb_client::LockOptions;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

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
        let options = LockOptions {
            ttl: self.ttl,
            wait: self.wait,
        };
        let lock = shared
            .client()?
            .lock(&shared.namespace, self.name.clone(), options)
            .await;
        let lock = lock.map_err(|mut error| {
            error.request_id = None;
            error
        });
        let Some(lock) = lock? else {
            exit::note(&format!(
                "flaredb: the lock {:?} is held by someone else; the command was not run",
                self.name
            ));
            return Ok(ExitCode::from(exit::LOST));
        };
        let code = match self.supervise(&lock).await {
            Ok(Some(status)) => status
                .code()
                .or(status.signal().map(|signal| 128 + signal))
                .unwrap_or(1) as u8,
            Ok(None) => return Ok(ExitCode::from(exit::UNAVAILABLE)),
            Err(error) => {
                exit::note(&format!(
                    "flaredb: cannot run {}: {error}",
                    self.command[0].display()
                ));
                // As in a shell.
                if error.kind() == io::ErrorKind::NotFound {
                    127
                } else {
                    126
                }
            }
        };
        match lock.release().await {
            Ok(true) => {}
            Ok(false) => {
                exit::note("flaredb: the lock was lost before the command ended");
                return Ok(ExitCode::from(exit::UNAVAILABLE));
            }
            Err(error) => exit::note(&format!(
                "flaredb: the lock was not released and will expire: {error}"
            )),
        }
        Ok(ExitCode::from(code))
    }

    /// Runs the command and forwards signals to it. Returns `None` if the lock was lost.
    async fn supervise(&self, lock: &rdb_client::Lock) -> io::Result<Option<ExitStatus>> {
        let (mut interrupt, mut terminate) = (
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        );
        let (mut hang_up, mut quit) = (signal(SignalKind::hangup())?, signal(SignalKind::quit())?);
        let mut job = Job::start(&self.command, lock.fencing_token())?;
        loop {
            tokio::select! {
                status = job.child.wait() => return status.map(Some),
                () = lock.lost() => break,
                // A terminal sends these two to the command itself.
                _ = interrupt.recv(), if job.has_own_group => job.signal(Signal::INT),
                _ = quit.recv(), if job.has_own_group => job.signal(Signal::QUIT),
                _ = terminate.recv() => job.signal(Signal::TERM),
                _ = hang_up.recv() => job.signal(Signal::HUP),
            }
        }
        exit::note(&format!(
            "flaredb: the lock {:?} was lost or could not be renewed; terminating the command",
            self.name
        ));
        job.signal(Signal::TERM);
        let has_ended = tokio::time::timeout(self.ttl / 4, job.child.wait())
            .await
            .is_ok();
        if job.has_own_group || !has_ended {
            job.signal(Signal::KILL);
        }
        job.child.wait().await.map(|_| None)
    }
}

struct Job {
    child: Child,
    pid: Option<Pid>,
    /// Signals then reach its children too. A command that may read the terminal must stay in our group.
    has_own_group: bool,
}

impl Job {
    fn start(command: &[OsString], fencing_token: u64) -> io::Result<Job> {
        let mut process = Command::new(&command[0]);
        process
            .args(&command[1..])
            .env("FLAREDB_FENCING_TOKEN", fencing_token.to_string());
        let has_own_group = !io::stdin().is_terminal();
        if has_own_group {
            process.process_group(0);
        }
        let child = process.spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        Ok(Job {
            child,
            pid,
            has_own_group,
        })
    }

    fn signal(&self, signal: Signal) {
        let send = if self.has_own_group {
            kill_process_group
        } else {
            kill_process
        };
        // It may have ended already.
        let _ = self.pid.map(|pid| send(pid, signal));
    }
}
