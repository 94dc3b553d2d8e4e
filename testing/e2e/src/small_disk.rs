//! Runs a test on a small tmpfs that can be filled.
//!
//! The test re-executes itself in a private mount namespace, so nothing stays mounted. This needs
//! root or unprivileged user namespaces. Otherwise the test reports that it was skipped.

use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The environment variable that passes the mount point to the inner run.
const DISK: &str = "FLAREDB_TEST_SMALL_DISK";

/// Runs `test` on a file system of `size_mib`, by re-executing the calling test.
pub fn on_a_small_disk<F: Future<Output = ()>>(size_mib: u32, test: impl FnOnce(PathBuf) -> F) {
    if let Some(disk) = std::env::var_os(DISK) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        return runtime.block_on(test(PathBuf::from(disk)));
    }
    // The test harness names the thread after the test.
    let thread = std::thread::current();
    let name = thread.name().unwrap();
    let parent = tempfile::tempdir().unwrap();
    let mount = format!("mount -t tmpfs -o size={size_mib}m none \"$0\"");
    let enter = |how: &[&str], script: &str| {
        let mut command = Command::new("unshare");
        command.args(how).args(["sh", "-c", script]);
        command.arg(parent.path());
        command
    };
    let as_root: &[&str] = &["--mount"];
    let as_anybody: &[&str] = &["--user", "--map-root-user", "--mount"];
    let mut reasons = Vec::new();
    let possible = [as_root, as_anybody].into_iter().find(|how| {
        let reason = match enter(how, &mount).output() {
            Ok(tried) if tried.status.success() => return true,
            Ok(tried) => String::from_utf8_lossy(&tried.stderr).trim().to_owned(),
            Err(error) => format!("unshare: {error}"),
        };
        reasons.push(reason);
        false
    });
    let Some(how) = possible else {
        let what = format!("a small disk ({})", reasons.join("; "));
        rdb_skip::skip(rdb_skip::Missing::Optional(&what));
        return;
    };
    let inner = enter(how, &format!("{mount} && exec \"$@\""))
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env(DISK, parent.path())
        .status()
        .unwrap();
    assert!(inner.success(), "on the small disk: {inner}");
}

/// A file that occupies disk space, as another program's would.
pub struct Filler(PathBuf);

impl Filler {
    /// Allocates `bytes`. A second call extends the same file.
    pub fn take(disk: &Path, bytes: u64) -> Filler {
        let path = disk.join("filler");
        let file = File::options().create(true).append(true).open(&path).unwrap();
        fallocate(&file, FallocateFlags::empty(), file.metadata().unwrap().len(), bytes).unwrap();
        Filler(path)
    }

    /// Fills all remaining space. A second call extends the same file.
    pub fn take_all(disk: &Path) -> Filler {
        let path = disk.join("filler");
        let mut file = File::options().create(true).append(true).open(&path).unwrap();
        for size in [1 << 20, 4096] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
        Filler(path)
    }

    /// Removes the file.
    pub fn give_back(self) {
        fs::remove_file(self.0).unwrap();
    }
}
