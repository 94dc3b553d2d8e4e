//! Runs the optional programs that `scripts/test-setup.sh` installs.

use rdb_testkit::process::{clean, find_on_path};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Only catches a program that hangs.
pub const TIMEOUT: Duration = Duration::from_secs(100);

/// Searches `PATH` for a program. Without it, the test fails in CI, and is listed as skipped elsewhere.
pub fn find_tool(name: &str) -> Option<PathBuf> {
    let found = find_on_path(name);
    if found.is_none() {
        rdb_skip::skip(rdb_skip::Missing::Tool(name));
    }
    found
}

/// An installed client program.
pub struct Tool(PathBuf);

impl Tool {
    /// Like [`find_tool`].
    pub fn find(name: &str) -> Option<Tool> {
        find_tool(name).map(Tool)
    }

    /// A command that runs in the repository root, with pipes for stdin and stdout.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::from(clean(&self.0));
        command
            .args(args)
            .current_dir(crate::repository())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Requires the program to succeed. Returns its stdout followed by its stderr.
    pub async fn run(&self, args: &[&str], input: &[u8]) -> String {
        let mut child = self.command(args).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let write = async move { stdin.write_all(input).await };
        let both = async { tokio::join!(write, child.wait_with_output()) };
        let (written, output) = tokio::time::timeout(TIMEOUT, both)
            .await
            .unwrap_or_else(|_| panic!("{args:?} did not finish"));
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{args:?}: {}\n{text}", output.status);
        written.unwrap();
        text
    }
}
