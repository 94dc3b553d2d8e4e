//! Finds and kills this process's descendants.
//!
//! A process group does not contain a command: `timeout` and shells with job control create their own. On Linux, orphans
//! are reparented to this process, so ancestry does. Elsewhere orphans are not found.

use crate::exit;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use std::fs;
use std::process::Command;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: Pid,
    parent: i32,
    pub(super) group: i32,
    session: i32,
}

/// The processes that descend from children started after [`Descendants::adopt`].
pub(super) struct Descendants {
    /// Inherited children, such as the `tee` of `> >(tee log)`.
    inherited: Vec<Pid>,
    /// This process, as it was then. `None` if processes cannot be listed.
    pub(super) root: Option<Process>,
}

impl Descendants {
    pub(super) fn adopt() -> Descendants {
        // Where a sandbox forbids this, the command's process group still covers most orphans.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        let (all, me) = (processes(), getpid());
        let children = all.iter().filter(|it| it.parent == me.as_raw_pid());
        Descendants {
            inherited: children.map(|it| it.pid).collect(),
            root: all.iter().find(|it| it.pid == me).copied(),
        }
    }

    pub(super) fn all(&self) -> Vec<Process> {
        let mut others = processes();
        others.retain(|it| !self.inherited.contains(&it.pid));
        let (mut parents, mut found) = (vec![getpid()], Vec::new());
        while let Some(parent) = parents.pop() {
            for child in others.extract_if(.., |it| it.parent == parent.as_raw_pid()) {
                parents.push(child.pid);
                found.push(child);
            }
        }
        found
    }

    /// Whether it is in another session, as `ssh-agent` is.
    pub(super) fn is_daemon(&self, process: &Process) -> bool {
        self.root.is_some_and(|root| root.session != process.session)
    }

    /// Kills all of them, and returns when they are gone.
    pub(super) async fn kill(&self) {
        loop {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            let (all, mut forbidden) = (self.all(), Vec::new());
            for process in &all {
                if kill_process(process.pid, Signal::KILL) == Err(Errno::PERM) {
                    forbidden.push(process.pid);
                }
            }
            if forbidden.len() == all.len() {
                for pid in forbidden {
                    exit::note(&format!(
                        "flaredb: process {pid} belongs to another user and keeps running"
                    ));
                }
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn processes() -> Vec<Process> {
    let listed = match cfg!(target_os = "linux") {
        true => from_proc(),
        false => from_ps(),
    };
    listed.unwrap_or_default()
}

fn from_proc() -> Option<Vec<Process>> {
    // The /proc of another PID namespace has other numbers.
    if fs::read_link("/proc/self").ok()?.to_str()? != getpid().to_string() {
        return None;
    }
    let processes = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        parse_stat(pid, &fs::read(entry.path().join("stat")).ok()?)
    });
    Some(processes.collect())
}

/// Parses `PID (NAME) STATE PARENT GROUP SESSION ...`, in which the name can hold any bytes.
fn parse_stat(pid: Pid, stat: &[u8]) -> Option<Process> {
    let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    let mut numbers = fields.split_whitespace().skip(1).flat_map(str::parse);
    Some(Process { pid, parent: numbers.next()?, group: numbers.next()?, session: numbers.next()? })
}

fn from_ps() -> Option<Vec<Process>> {
    let columns = ["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="];
    let listing = Command::new("ps").args(columns).output().ok()?.stdout;
    let listing = String::from_utf8_lossy(&listing);
    let numbers: Vec<i32> = listing.split_whitespace().flat_map(str::parse).collect();
    let rows = numbers.as_chunks().0.iter();
    let processes = rows.filter_map(|&[pid, parent, group]| {
        let pid = Pid::from_raw(pid)?;
        // This fails for `ps` itself, which has ended.
        let session = rustix::process::getsid(Some(pid)).ok()?.as_raw_pid();
        Some(Process { pid, parent, group, session })
    });
    Some(processes.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_can_hold_any_bytes() {
        let process = parse_stat(Pid::INIT, b"1 (a) R 9 9 \xff) S 2 3 4 0 -1\n").unwrap();
        assert_eq!((process.parent, process.group, process.session), (2, 3, 4));
    }
}
