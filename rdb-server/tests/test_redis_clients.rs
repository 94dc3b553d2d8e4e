//! Runs unmodified Redis clients against real stores. `scripts/test-setup.sh` installs them.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "a skipped check says so")]

#[path = "test_redis_clients/command_line.rs"]
mod command_line;
#[path = "test_redis_clients/failover.rs"]
mod failover;
#[path = "test_redis_clients/libraries.rs"]
mod libraries;
#[path = "../../examples/rust/shop.rs"]
#[allow(dead_code, reason = "the test calls `run`, not `main`")]
mod shop;
mod support;

use rdb_testkit::ports::Port;
use rdb_testkit::process::{clean, find_on_path};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use support::cluster::Cluster;
use support::resp;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A Python that can import redis-py and Django.
const PYTHON: &str = "python-redis";
/// A Node.js that can require ioredis.
const NODE: &str = "node-ioredis";
/// Only catches a client that hangs.
const TIMEOUT: Duration = Duration::from_secs(100);

/// Three stores that serve the Redis protocol. Database 1 is the eventual namespace `cart`.
struct Stores {
    cluster: Cluster,
    ports: Vec<Port>,
}

impl Stores {
    async fn start(args: &[&str]) -> Stores {
        let cart = ["--namespace-mode", "cart=eventual", "--resp-db", "1=cart"];
        let mut cluster = Cluster::prepare(3, &[&cart, args].concat());
        let ports = resp::add_ports(&mut cluster);
        cluster.add_mesh(Duration::ZERO).await;
        cluster.start_all().await.unwrap();
        Stores { cluster, ports }
    }

    fn url(&self, store: usize) -> String {
        format!("redis://{}", self.ports[store].addr())
    }
}

/// An installed client program.
struct Tool(PathBuf);

impl Tool {
    /// Reports the test as skipped if the program is missing.
    fn find(name: &str) -> Option<Tool> {
        let found = find_on_path(name);
        if found.is_none() {
            println!("\nSKIPPED: {name} is not installed (scripts/test-setup.sh)\n");
        }
        found.map(Tool)
    }

    /// A command that runs in the repository root, with pipes for stdin and stdout.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::from(clean(&self.0));
        command
            .args(args)
            .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Requires the program to succeed. Returns its stdout followed by its stderr.
    async fn run(&self, args: &[&str], input: &[u8]) -> String {
        let mut child = self.command(args).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let write = async move { stdin.write_all(input).await };
        let both = async { tokio::join!(write, child.wait_with_output()) };
        let (written, output) = tokio::time::timeout(TIMEOUT, both)
            .await
            .unwrap_or_else(|_| panic!("{args:?} did not finish"));
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(
            output.status.success(),
            "{args:?}: {}\n{text}",
            output.status
        );
        written.unwrap();
        text
    }
}
