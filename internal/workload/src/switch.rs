//! Switches a namespace's mode.

use crate::Error;
use rdb_client::{Client, Mode};
use rdb_proto::convert;
use rdb_proto::raft::UpdateNamespaceModeRequest;
use std::time::Duration;
use tokio::time::timeout;

/// A store reports progress more often than this, unless it is frozen or down.
const SILENCE: Duration = Duration::from_secs(5);

/// Switches a namespace and waits for completion. Returns how long the stores paused writes.
pub async fn switch(client: &Client, namespace: &str, to: Mode) -> Result<Duration, Error> {
    let request = UpdateNamespaceModeRequest {
        namespace: namespace.to_owned(),
        mode: convert::mode_to_wire(to),
        wait: true,
        ..Default::default()
    };
    let mut changes = client.update_mode(request).await?;
    let (mut step, mut pause_us) = ("start".to_owned(), 0);
    while let Ok(change) = timeout(SILENCE, changes.next()).await {
        match change? {
            Some(change) => (step, pause_us) = (change.step, change.write_pause_us),
            None if step == "done" => return Ok(Duration::from_micros(pause_us)),
            None => break,
        }
    }
    Err(Error::because("the store stopped reporting after step", step))
}
