//! Locates this build's programs, and runs `rdb-server` to completion.

pub use rdb_testkit::node::Node;
use rdb_testkit::process::clean;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// A program in the target directory of the running test. Cargo does not rebuild it for a single test binary.
pub fn program(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    // Cargo keeps a test in PROFILE/build/PACKAGE/HASH/out.
    let program = test.ancestors().nth(4).unwrap().with_file_name(name);
    assert!(
        program.is_file(),
        "{} is missing: use scripts/test.sh, or run `cargo build --workspace` first",
        program.display()
    );
    program
}

/// The `rdb-server` under test. `TESTED_SERVER` selects another build.
pub fn server() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        std::env::var_os("TESTED_SERVER").map_or_else(|| program("rdb-server"), PathBuf::from)
    });
    &PATH
}

/// The `flaredb` under test.
pub fn cli() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| program("flaredb"));
    &PATH
}

/// The result of a process that exited by itself.
#[derive(Clone, Debug)]
pub struct Exit {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl Exit {
    /// Asserts exit code 1 without a panic, and returns the last line of stderr.
    #[track_caller]
    pub fn refused(&self) -> &str {
        assert_eq!(self.status.code(), Some(1), "{self:?}");
        assert!(!self.stderr.contains("panicked"), "{self:?}");
        self.stderr.lines().last().unwrap_or_default()
    }
}

/// Runs the program with these arguments until it exits.
pub async fn run_to_exit(args: &[String], limit: Duration) -> Exit {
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
