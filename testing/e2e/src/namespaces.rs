//! Runs a test in a Linux namespace of its own, so that its mounts and addresses end with it.
//!
//! The test re-executes itself there. This needs root or unprivileged user namespaces. Otherwise the test reports that it
//! was skipped.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

/// An address of the machine in [`with_another_address`]. A store takes a caller that uses it for another host.
pub const OTHER_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// The environment variable that passes the directory to the inner run.
const DIRECTORY: &str = "RDB_TEST_NAMESPACE_DIRECTORY";

/// Runs `test` in a network that has only loopback and [`OTHER_ADDRESS`].
pub fn with_another_address(test: impl Future<Output = ()>) {
    let setup = format!("ip link set lo up && ip address add {OTHER_ADDRESS}/32 dev lo");
    in_namespace("a network of its own", "--net", &setup, |_| test);
}

/// `kind` is a flag of `unshare`. The shell command `setup` runs first, and has the test's directory as `$0`.
pub(crate) fn in_namespace<F: Future<Output = ()>>(
    what: &str,
    kind: &str,
    setup: &str,
    test: impl FnOnce(PathBuf) -> F,
) {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        return runtime.block_on(test(PathBuf::from(directory)));
    }
    // The test harness names the thread after the test.
    let thread = std::thread::current();
    let name = thread.name().unwrap();
    let parent = tempfile::tempdir().unwrap();
    let enter = |how: &[&str], script: &str| {
        let mut command = Command::new("unshare");
        command.args(how).args([kind, "sh", "-c", script]);
        command.arg(parent.path());
        command
    };
    let as_root: &[&str] = &[];
    let as_anybody: &[&str] = &["--user", "--map-root-user"];
    let mut reasons = Vec::new();
    let possible = [as_root, as_anybody].into_iter().find(|how| {
        let reason = match enter(how, setup).output() {
            Ok(tried) if tried.status.success() => return true,
            Ok(tried) => String::from_utf8_lossy(&tried.stderr).trim().to_owned(),
            Err(error) => format!("unshare: {error}"),
        };
        reasons.push(reason);
        false
    });
    let Some(how) = possible else {
        let what = format!("{what} ({})", reasons.join("; "));
        rdb_skip::skip(rdb_skip::Missing::Optional(&what));
        return;
    };
    let inner = enter(how, &format!("{setup} && exec \"$@\""))
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env(DIRECTORY, parent.path())
        .status()
        .unwrap();
    assert!(inner.success(), "with {what}: {inner}");
}
