//! Describes the machine, finds programs, and reads what processes consume from Linux's `/proc`.

use rdb_testkit::process::find_on_path;
use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// Searches `PATH`. If the program is missing, says how to install it.
pub(crate) fn find_or_report(program: &str) -> Option<PathBuf> {
    let found = find_on_path(program);
    if found.is_none() {
        let how = match program {
            "etcd" => "apt-get install etcd-server",
            "node-ioredis" => "Node.js with BullMQ, from scripts/test-setup.sh",
            "python-redis" => "Python with redis-py, which make bench-failover fetches",
            "kvrocks" => {
                "conda-forge's kvrocks, which make bench fetches if micromamba is installed"
            }
            _ => "conda-forge's valkey-server, which make bench fetches if micromamba is installed",
        };
        println!("skipped: {program} is not on the PATH ({how})");
    }
    found
}

/// The processor, memory, kernel and sync latency of the temporary directory, which holds all data.
pub(crate) fn describe() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let mut parts = vec![format!("{cores} cores shared by servers and clients")];
    parts.extend(field("/proc/cpuinfo", "model name"));
    let memory = kibibytes("/proc/meminfo", "MemTotal");
    parts.extend(memory.map(|bytes| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))));
    let kernel = read_to_string("/proc/sys/kernel/osrelease").ok();
    parts.extend(kernel.map(|release| format!("Linux {}", release.trim())));
    let sync = median_sync().ok();
    parts.extend(sync.map(|took| format!("fdatasync {:.2} ms", took.as_secs_f64() * 1e3)));
    parts.join(", ")
}

fn median_sync() -> std::io::Result<Duration> {
    let (mut file, mut times) = (tempfile::tempfile()?, [Duration::ZERO; 21]);
    for time in &mut times {
        file.write_all(&[1; 4096])?;
        let began = Instant::now();
        file.sync_data()?;
        *time = began.elapsed();
    }
    times.sort();
    Ok(times[times.len() / 2])
}

/// The user and system time of the processes and their finished children.
pub(crate) fn cpu_time(pids: &[u32]) -> Option<Duration> {
    let ticks = |pid| cpu_ticks(&read_to_string(format!("/proc/{pid}/stat")).ok()?);
    Some(TICK * pids.iter().map(ticks).sum::<Option<u32>>()?)
}

fn cpu_ticks(stat: &str) -> Option<u32> {
    // The name may contain spaces. Fields 14 to 17 are utime, stime, cutime and cstime.
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    times.map(|ticks| ticks.parse::<u32>().ok()).sum()
}

/// The bytes that the processes have written to storage, in whole pages.
pub(crate) fn disk_bytes(pids: &[u32]) -> Option<u64> {
    let written = |pid| field(&format!("/proc/{pid}/io"), "write_bytes")?.parse::<u64>().ok();
    pids.iter().map(written).sum()
}

/// The bytes that each process has sent on its open TCP connections. `None` without `ss`.
pub(crate) fn sent_bytes() -> Option<BTreeMap<u32, u64>> {
    let output = Command::new("ss")
        .args(["--tcp", "--info", "--numeric", "--processes", "--oneline"])
        .output()
        .ok()?;
    Some(sent_by_pid(&String::from_utf8_lossy(&output.stdout)))
}

fn sent_by_pid(sockets: &str) -> BTreeMap<u32, u64> {
    let mut sent = BTreeMap::new();
    for socket in sockets.lines() {
        let number =
            |name| socket.split_once(name)?.1.split([',', ' ']).next()?.parse::<u64>().ok();
        if let (Some(pid), Some(bytes)) = (number(",pid="), number(" bytes_sent:")) {
            *sent.entry(pid as u32).or_default() += bytes;
        }
    }
    sent
}

/// Counts the system calls of some processes, with `perf`.
pub(crate) struct SystemCalls(tokio::process::Child);

impl SystemCalls {
    /// `None` without `perf`, or without the permission to trace.
    pub(crate) async fn start(pids: &[u32]) -> Option<SystemCalls> {
        let pids = Vec::from_iter(pids.iter().map(u32::to_string)).join(",");
        let mut command = tokio::process::Command::new("perf");
        // It counts while `cat` runs, so an echo shows that it has begun.
        command.args(["stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", &pids, "--", "cat"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut perf = command.kill_on_drop(true).spawn().ok()?;
        perf.stdin.as_mut()?.write_u8(b'\n').await.ok()?;
        let echo = tokio::time::timeout(Duration::from_secs(10), perf.stdout.as_mut()?.read_u8());
        echo.await.ok()?.ok().map(|_| SystemCalls(perf))
    }

    pub(crate) async fn finish(mut self) -> Option<u64> {
        drop(self.0.stdin.take());
        let report = String::from_utf8(self.0.wait_with_output().await.ok()?.stderr).ok()?;
        report.lines().find_map(|line| line.split(',').next()?.parse().ok())
    }
}

/// The highest resident memory of a process so far (VmHWM).
pub(crate) fn peak_resident_bytes(pid: u32) -> Option<u64> {
    kibibytes(&format!("/proc/{pid}/status"), "VmHWM")
}

/// Waits up to `limit` until the processes use at most a fifth of a core.
pub(crate) async fn wait_idle(pids: &[u32], limit: Duration) {
    let began = Instant::now();
    while began.elapsed() < limit {
        let before = cpu_time(pids);
        tokio::time::sleep(10 * TICK).await;
        if cpu_time(pids) <= before.map(|time| time + 2 * TICK) {
            return;
        }
    }
}

fn kibibytes(path: &str, name: &str) -> Option<u64> {
    Some(field(path, name)?.strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// The value of the first `name: value` line of a file.
fn field(path: &str, name: &str) -> Option<String> {
    let text = read_to_string(path).ok()?;
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    Some(fields.find(|it| it.0.trim() == name)?.1.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sent_bytes_are_summed_over_the_sockets_of_a_process() {
        let socket = |pid, info| format!("ESTAB 0 0 a b users:((\"x\",pid={pid},fd=9)) {info}\n");
        let sockets = [
            socket(7, "cubic bytes_sent:100 bytes_acked:101"),
            socket(7, "cubic bytes_sent:20 bytes_received:5"),
            socket(8, "cubic bytes_received:5"),
        ];
        assert_eq!(sent_by_pid(&sockets.concat()), BTreeMap::from([(7, 120)]));
    }

    #[test]
    fn cpu_time_is_user_and_system_time_with_that_of_children() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 3 0 1000 200 30 4 20 0 9 0 55";
        assert_eq!(cpu_ticks(stat), Some(1234));
        assert_eq!(cpu_time(&[u32::MAX]), None);
    }
}
