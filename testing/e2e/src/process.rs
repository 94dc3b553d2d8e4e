//! Locates this build's `rdb-server` and runs it to completion.

pub(crate) use rdb_testkit::node::Node;
use rdb_testkit::process::clean;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// The program under test. `TESTED_SERVER` can name an optimized build of the same source, to save time.
pub(crate) fn server() -> &'static Path {
    static OTHER: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("TESTED_SERVER"));
    Path::new(OTHER.as_deref().unwrap_or(env!("CARGO_BIN_EXE_rdb-server").as_ref()))
}

/// The result of a process that exited by itself.
#[derive(Clone, Debug)]
pub(crate) struct Exit {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Exit {
    /// Asserts exit code 1 without a panic, and returns the last line of stderr.
    #[track_caller]
    pub(crate) fn refused(&self) -> &str {
        assert_eq!(self.status.code(), Some(1), "{self:?}");
        assert!(!self.stderr.contains("panicked"), "{self:?}");
        self.stderr.lines().last().unwrap_or_default()
    }
}

/// Runs the program with these arguments until it exits.
pub(crate) async fn run_to_exit(args: &[String], limit: Duration) -> Exit {
    let mut process =
        clean(server()).args(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let started = Instant::now();
    while process.try_wait().unwrap().is_none() {
        if started.elapsed() > limit {
            process.kill().unwrap();
            let output = process.wait_with_output().unwrap();
            panic!(
                "this did not end within {limit:?}: {args:?}\n{}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let output = process.wait_with_output().unwrap();
    assert_eq!(output.status.signal(), None, "{output:?}");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Exit { status: output.status, stdout: text(&output.stdout), stderr: text(&output.stderr) }
}
