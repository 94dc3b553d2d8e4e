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
        let client = shared.client()?;
        let acquire = |wait| {
            client.lock(
                &shared.namespace,
                self.name.clone(),
                LockOptions {
                    ttl: self.ttl,
                    wait,
                },
            )
        };
        let mut lock = acquire(Some(Duration::ZERO)).await;
        if matches!(lock, Ok(None)) && self.wait != Some(Duration::ZERO) {
            exit::note(&format!(
                "flaredb: waiting until the key {:?} is released or expires",
                self.name
            ));
            lock = acquire(self.wait).await;
        }
        let lock = lock.map_err(|mut error| {
            (error.operation, error.request_id) = ("lock", None);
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
        job.find_descendants().await;
        job.signal(Signal::TERM);
        // What is left once the command has ended, or its time is up, is killed.
        let _ = tokio::time::timeout(self.ttl / 4, job.child.wait()).await;
        job.signal(Signal::KILL);
        job.child.wait().await.map(|_| None)
    }
}

struct Job {
    child: Child,
    pid: Option<Pid>,
    /// Signals then reach its children too. A command that may read the terminal must stay in our group.
    has_own_group: bool,
    /// Without a group, the other processes to signal.
    descendants: Vec<Pid>,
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
            descendants: Vec::new(),
        })
    }

    /// Without `ps`, only the command itself is signalled.
    async fn find_descendants(&mut self) {
        if self.has_own_group {
            return;
        }
        let Ok(listing) = Command::new("ps")
            .args(["-A", "-o", "pid=", "-o", "ppid="])
            .output()
            .await
        else {
            return;
        };
        let listing = String::from_utf8_lossy(&listing.stdout);
        let numbers: Vec<i32> = listing.split_whitespace().flat_map(str::parse).collect();
        let mut parents = Vec::from_iter(self.pid);
        while let Some(parent) = parents.pop() {
            let children = numbers
                .as_chunks()
                .0
                .iter()
                .filter(|[_, of]| *of == parent.as_raw_nonzero().get());
            for child in children.filter_map(|[child, _]| Pid::from_raw(*child)) {
                parents.push(child);
                self.descendants.push(child);
            }
        }
    }

    /// Errors are ignored, because a process may have ended already.
    fn signal(&self, signal: Signal) {
        if let Some(group) = self.pid.filter(|_| self.has_own_group) {
            let _ = kill_process_group(group, signal);
            return;
        }
        let running = self.pid.filter(|_| self.child.id().is_some());
        for pid in running.iter().chain(&self.descendants) {
            let _ = kill_process(*pid, signal);
        }
    }
}
