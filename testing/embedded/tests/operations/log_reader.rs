//! A store does not block when the pipe on its standard error is not read.

use rdb_e2e::calls::LONG_TIMEOUT;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use rdb_e2e::process::server;
use rdb_e2e::wait::eventually;
use rdb_server::config::{LogConfig, LogFormat};
use rdb_server::logging;
use rdb_testkit::process::clean;
use std::io::{BufRead, BufReader, PipeReader};
use std::net::SocketAddr;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};

/// A store that logs at trace level into a pipe.
struct VerboseStore {
    process: Child,
    /// Owns the ports and the data directory.
    cluster: Cluster,
    pipe: Option<PipeReader>,
}

impl Drop for VerboseStore {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl VerboseStore {
    /// Starts a store with stdout and stderr on the same pipe, as under most supervisors.
    fn start() -> VerboseStore {
        let cluster = Cluster::prepare(1, &["--log-level", "trace,openraft=trace"]);
        let (pipe, end) = std::io::pipe().unwrap();
        let process = clean(server())
            .args(cluster.node(0).args())
            .stdout(end.try_clone().unwrap())
            .stderr(end)
            .spawn()
            .unwrap();
        VerboseStore { process, cluster, pipe: Some(pipe) }
    }

    fn http(&self) -> SocketAddr {
        self.cluster.http_addr(0)
    }

    async fn dropped(&self) -> Result<f64, String> {
        self.cluster.metric(0, "flaredb_log_dropped_lines_total").await
    }

    async fn put(&self) -> Result<(), String> {
        let answer =
            http::send(self.http(), "PUT", "/v1/kv/default/greeting", &[], b"hello").await?;
        rdb_testkit::wait::ensure(answer.status == 200, answer.body)
    }

    /// Sends requests until the log overflows both the pipe and the queue.
    async fn overflow_log(&self) {
        eventually(LONG_TIMEOUT, "it is ready", async || {
            match http::get(self.http(), "/readyz").await?.status {
                200 => Ok(()),
                status => Err(status.to_string()),
            }
        })
        .await;
        while self.dropped().await.unwrap() == 0.0 {
            for _ in 0..50 {
                self.put().await.unwrap();
            }
        }
        for _ in 0..50 {
            self.put().await.unwrap();
        }
    }

    /// Starts a thread that collects the pipe's lines as they arrive.
    fn read(&mut self) -> Arc<Mutex<Vec<String>>> {
        let (lines, pipe) = (Arc::<Mutex<Vec<String>>>::default(), self.pipe.take());
        let read = lines.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(pipe.unwrap()).lines() {
                read.lock().unwrap().push(line.unwrap());
            }
        });
        lines
    }

    fn signal(&self, signal: &str) {
        let id = self.process.id().to_string();
        let sent = Command::new("kill").args([signal, &id]).status().unwrap();
        assert!(sent.success());
    }

    async fn end(&mut self) -> ExitStatus {
        eventually(LONG_TIMEOUT, "the process ends", async || {
            let ended = self.process.try_wait().map_err(|error| error.to_string())?;
            ended.ok_or_else(|| "it runs".to_owned())
        })
        .await
    }
}

/// Waits for a line that contains `text`, at index `from` or later, and returns its index.
async fn wait_for(lines: &Mutex<Vec<String>>, from: usize, text: &str) -> usize {
    eventually(LONG_TIMEOUT, text, async || {
        let lines = lines.lock().unwrap();
        let mut indexes = (from..lines.len()).filter(|at| lines[*at].contains(text));
        indexes.next().ok_or_else(|| format!("not in {} lines", lines.len()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_log_is_not_read_serves_and_reports_dropped_lines() {
    let mut store = VerboseStore::start();
    store.overflow_log().await;

    let lines = store.read();
    let gap_at = wait_for(&lines, 0, "log lines were dropped").await;
    // Logging continues after the gap, up to the final line.
    store.signal("-HUP");
    let again = wait_for(&lines, gap_at, "rdb_server::reload").await;
    store.put().await.unwrap();
    store.signal("-TERM");
    let ended = store.end().await;
    assert_eq!(ended.code(), Some(0));
    wait_for(&lines, again, "stopped").await;
    let lines = lines.lock().unwrap();
    assert!(lines[gap_at].contains("since_start="), "{}", lines[gap_at]);
    let broken = lines.iter().filter(|line| line.contains("panicked"));
    assert_eq!(broken.count(), 0);
    println!("{} lines, the gap at {gap_at}: {}", lines.len(), lines[gap_at]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_log_is_not_read_shuts_down_cleanly() {
    let mut store = VerboseStore::start();
    store.overflow_log().await;
    store.signal("-TERM");
    assert_eq!(store.end().await.code(), Some(0));
}

/// The child process of the test below. Does nothing when run directly.
#[test]
fn a_process_that_panics() {
    let format = match std::env::var("LOG_READER_FORMAT").as_deref() {
        Ok("json") => LogFormat::Json,
        Ok("text") => LogFormat::Text,
        _ => return,
    };
    let log = LogConfig { format, ..LogConfig::default() };
    logging::start(&log).unwrap();
    tracing::warn!("a line before");
    let thread = std::thread::Builder::new().name("worker".to_owned());
    let panicked = thread.spawn(|| panic!("these are its words")).unwrap();
    assert!(panicked.join().is_err());
    for line in 0..1000 {
        tracing::warn!(line, "one of many");
    }
    logging::end(Some("the last word"));
}

#[test]
fn panic_messages_and_the_exit_message_reach_stderr() {
    for format in ["text", "json"] {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "operations::log_reader::a_process_that_panics"])
            .arg("--nocapture")
            .env("LOG_READER_FORMAT", format)
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let said = String::from_utf8(child.stderr).unwrap();
        assert!(child.status.success(), "{said}");
        let lines: Vec<&str> = said.lines().collect();
        let words = lines.iter().find(|line| line.contains("panicked at"));
        assert!(words.unwrap().contains("thread 'worker'"), "{said}");
        assert!(said.contains("these are its words"), "{said}");
        let many = lines.iter().filter(|line| line.contains("one of many"));
        assert_eq!(many.count(), 1000, "{said}");
        let last = lines.last().unwrap();
        if format == "json" {
            for line in &lines {
                let line: serde_json::Value = serde_json::from_str(line).unwrap();
                assert!(line["timestamp"].as_str().unwrap().ends_with('Z'), "{line}");
            }
            assert!(last.contains(r#""message":"the last word""#), "{last}");
        } else {
            assert_eq!(*last, "the last word");
        }
    }
}
