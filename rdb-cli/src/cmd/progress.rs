//! Follows a change that the cluster carries out by itself: prints what it waits for, and notices when it is blocked.

use crate::exit;
use rdb_client::Client;
use rdb_proto::placement::ListRegionsRequest;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Progress is printed at most this often.
const PRINT_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of one change.
pub(super) struct Progress {
    /// What the change waits for.
    pub(super) pending: String,
    changed_at: Instant,
    printed: Option<(String, Instant)>,
}

impl Progress {
    pub(super) fn new() -> Progress {
        Progress { pending: String::new(), changed_at: Instant::now(), printed: None }
    }

    /// Takes a sample. Returns false if nothing has changed for `timeout`, and no replica is being copied.
    ///
    /// A copy can take long, and a change may also be waiting for the copy of another region.
    pub(super) async fn advances(
        &mut self,
        client: &Client,
        pending: &[String],
        timeout: Duration,
    ) -> bool {
        let now = pending.join("; ");
        if now != self.pending {
            (self.pending, self.changed_at) = (now, Instant::now());
        }
        if self.changed_at.elapsed() >= timeout {
            let listed =
                client.list_regions(ListRegionsRequest::default()).await.unwrap_or_default();
            if !listed.regions.iter().any(|it| it.is_copying) {
                return false;
            }
            self.changed_at = Instant::now();
        }
        let is_due = |(text, at): &(String, Instant)| {
            *text != self.pending && at.elapsed() >= PRINT_INTERVAL
        };
        if !self.pending.is_empty() && self.printed.as_ref().is_none_or(is_due) {
            exit::note(&format!("flaredb: waiting: {}", self.pending));
            self.printed = Some((self.pending.clone(), Instant::now()));
        }
        true
    }
}
