//! Locates programs, measures processes and runs a harness's main future.

use crate::Error;
use std::fs;
use std::path::{Path, PathBuf};
use tokio::signal::unix::{SignalKind, signal};

pub use rdb_workload::clean;

/// Locates `rdb-server`: the given path, or else next to the current executable.
pub fn find_server(given: Option<&Path>) -> Result<PathBuf, Error> {
    let program = match given {
        Some(given) => given.to_owned(),
        None => std::env::current_exe()
            .map_err(|error| Error::because("cannot locate this program", error))?
            .with_file_name("rdb-server"),
    };
    if program.is_file() {
        return Ok(program);
    }
    Err(Error::because(
        format!("there is no rdb-server at {}", program.display()),
        "build it with `cargo build -p rdb-server`, or pass --rdb-server",
    ))
}

/// Searches `PATH` for a program.
pub fn find_on_path(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|dir| dir.join(name))
        .find(|program| program.is_file())
}

/// The environment that preloads libfaketime with `settings`, or `None` if it is not installed.
/// The monotonic clock is not affected.
pub fn faketime_env(settings: &[(&str, &str)]) -> Option<Vec<(String, String)>> {
    let dirs = ["lib/x86_64-linux-gnu", "lib/aarch64-linux-gnu", "lib64", "lib"];
    let paths = dirs.map(|dir| format!("/usr/{dir}/faketime/libfaketimeMT.so.1"));
    let library = paths.iter().find(|path| Path::new(path).exists())?;
    let preload = [("LD_PRELOAD", library.as_str()), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    let env = preload.iter().chain(settings);
    Some(env.map(|&(k, v)| (k.into(), v.into())).collect())
}

/// Runs `main` on the calling thread. SIGINT and SIGTERM drop it, which releases the processes,
/// mounts and networks that it owns.
pub fn run_until_signal<T>(main: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let failed = |error| Error::because("cannot start", error);
    let runtime = tokio::runtime::Runtime::new().map_err(failed)?;
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        tokio::select! {
            result = main => result,
            _ = tokio::signal::ctrl_c() => Err(Error::Harness("interrupted".to_owned())),
            _ = terminate.recv() => Err(Error::Harness("terminated".to_owned())),
        }
    });
    // Do not wait for a checker that is still running.
    runtime.shutdown_background();
    result
}

/// The `VmRSS` of a process, or `None` if the system does not report it.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    parse_resident(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?)
}

fn parse_resident(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_vm_rss() {
        let status = "Name:\tx\nVmPeak:\t  99999 kB\nVmRSS:\t   59336 kB\nThreads:\t9\n";
        assert_eq!(parse_resident(status), Some(59_336 * 1024));
        assert_eq!(parse_resident("Name:\tx\n"), None);
        assert_eq!(parse_resident("VmRSS:\t many kB\n"), None);
    }
}
