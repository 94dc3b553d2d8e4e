//! The work under a lock: the command and its descendants, apart from daemons.
//!
//! A process in another session counts as a daemon only if the command finishes by itself. After an interruption it may be
//! a worker that `setsid -w` or `sudo` was waiting for, so it gets SIGTERM and keeps the lock until it has ended.
//!
//! On a terminal the command stays in the holder's process group, so prompts, pipelines, Ctrl-C and Ctrl-Z work as they
//! do without `flaredb lock`. Otherwise it gets its own.

use super::descendants::{Descendants, Process};
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, wait,
};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::process::Command;

pub(super) struct Work {
    command: Pid,
    /// The command's exit code, once it has ended.
    code: Option<u8>,
    has_own_group: bool,
    /// Whether SIGTERM was passed on, or a signal ended the command.
    interrupted: bool,
    pub(super) descendants: Descendants,
}

impl Work {
    pub(super) fn start(command: &[OsString]) -> io::Result<Work> {
        let descendants = Descendants::adopt();
        let mut process = Command::new(&command[0]);
        process.args(&command[1..]);
        let has_terminal = io::stdin().is_terminal() || File::open("/dev/tty").is_ok();
        if !has_terminal {
            process.process_group(0);
            // The command may run before this process does again, and a signal to the holder's group must not end only this one.
            let _ = rustix::process::setpgid(None, None);
        }
        #[cfg(target_os = "linux")]
        #[allow(unsafe_code, reason = "this is set between fork and exec")]
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe {
            // The last resort, when the holder and the supervisor are killed together.
            process.pre_exec(|| {
                let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
                Ok(())
            });
        }
        Ok(Work {
            has_own_group: !has_terminal,
            command: Pid::from_child(&process.spawn()?),
            code: None,
            interrupted: false,
            descendants,
        })
    }

    /// Collects the children that have ended, and returns the command's exit code if it is among them.
    pub(super) fn reap(&mut self) -> Option<u8> {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == self.command && self.code.is_none() {
                let by_signal = status.terminating_signal().map(|signal| 128 + signal);
                self.code = Some(status.exit_status().or(by_signal).unwrap_or(1) as u8);
                if by_signal.is_some() && !self.interrupted {
                    self.terminate_daemons();
                }
            }
        }
        self.code
    }

    fn terminate_daemons(&mut self) {
        let all = self.descendants.all().into_iter();
        for daemon in all.filter(|process| !self.is_work(process)) {
            let _ = kill_process(daemon.pid, Signal::TERM);
        }
        self.interrupted = true;
    }

    fn is_work(&self, process: &Process) -> bool {
        self.interrupted || process.pid == self.command || !self.descendants.is_daemon(process)
    }

    pub(super) fn has_processes(&self) -> bool {
        (self.has_own_group && test_kill_process_group(self.command).is_ok())
            || self.descendants.all().iter().any(|it| self.is_work(it))
    }

    /// Signals each process once, except those in the group `skip`. Errors are ignored, because a process may have ended.
    pub(super) fn signal(&mut self, signal: Signal, skip: Option<i32>) {
        self.interrupted |= signal == Signal::TERM;
        let own_group = self.has_own_group.then_some(self.command.as_raw_pid());
        if self.has_own_group {
            let _ = kill_process_group(self.command, signal);
        } else if self.descendants.root.is_none() && self.code.is_none() {
            let _ = kill_process(self.command, signal);
        }
        for process in self.descendants.all() {
            if self.is_work(&process) && ![skip, own_group].contains(&Some(process.group)) {
                let _ = kill_process(process.pid, signal);
            }
        }
    }
}
