//! Switches a namespace's mode, once or continuously.

use crate::Error;
use crate::security;
use crate::wait::eventually;
use rdb_client::{Client, ClientOptions};
use rdb_types::Mode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use rdb_workload::switch;

/// Pause between switches.
const PAUSE: Duration = Duration::from_millis(300);
/// Timeout for switches after healing. An interrupted switch has to finish first.
const MORE: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Counts {
    done: AtomicUsize,
    failed: AtomicUsize,
    last_error: parking_lot::Mutex<String>,
}

/// A task that alternates between the modes and retries failed switches. Dropping it aborts it.
pub struct Switching {
    counts: Arc<Counts>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Drop for Switching {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Switching {
    /// Starts switching a namespace that is currently eventual.
    pub fn start(endpoints: Vec<String>, namespace: &str) -> Result<Switching, Error> {
        let client = security::client(ClientOptions::new(endpoints))?;
        let (counts, stop) = (Arc::new(Counts::default()), CancellationToken::new());
        let task =
            tokio::spawn(alternate(client, namespace.to_owned(), counts.clone(), stop.clone()));
        Ok(Switching { counts, stop, task })
    }

    /// Waits for `count` more completed switches.
    pub async fn more(&self, count: usize) -> Result<(), Error> {
        let goal = self.counts.done.load(Ordering::Relaxed) + count;
        let what = format!("{count} more mode switches");
        eventually(MORE, &what, async || {
            match goal.saturating_sub(self.counts.done.load(Ordering::Relaxed)) {
                0 => Ok(()),
                missing => Err(format!(
                    "{missing} are missing; last error: {:?}",
                    *self.counts.last_error.lock()
                )),
            }
        })
        .await
    }

    /// Waits for the current switch, stops, and returns a summary.
    pub async fn stop(mut self) -> Result<String, Error> {
        self.stop.cancel();
        match timeout(MORE, &mut self.task).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(Error::because("switching modes failed", error)),
            Err(_) => {
                return Err(Error::Broken(format!(
                    "a switch is still running {MORE:?} after everything was healed"
                )));
            }
        }
        Ok(format!(
            "{} switches done, {} aborted or interrupted",
            self.counts.done.load(Ordering::Relaxed),
            self.counts.failed.load(Ordering::Relaxed)
        ))
    }
}

async fn alternate(
    client: Client,
    namespace: String,
    counts: Arc<Counts>,
    stop: CancellationToken,
) {
    let mut to = Mode::Strong;
    // Stop only between switches, so that later checks find the namespace in a stable mode.
    while !stop.is_cancelled() {
        match switch(&client, &namespace, to).await {
            Ok(_) => {
                counts.done.fetch_add(1, Ordering::Relaxed);
                to = match to {
                    Mode::Strong => Mode::Eventual,
                    Mode::Eventual => Mode::Strong,
                };
            }
            Err(why) => {
                counts.failed.fetch_add(1, Ordering::Relaxed);
                *counts.last_error.lock() = why.to_string();
            }
        }
        sleep(PAUSE).await;
    }
}
