//! Makes a connection wait for its turn before it reads a large command or transaction. The rest stays in the socket.
//!
//! Invariants:
//! - A command waits once, and holds no turn while it does, so connections cannot deadlock.
//! - A client that sends slowly loses its turn, but not its command.

use futures::future::BoxFuture;
use rdb_request::client_buffers::Account;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

/// A smaller command needs no turn.
pub(super) const LARGE_COMMAND_BYTES: usize = 256 << 10;
/// How long a turn lasts if the command does not arrive.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of the command that is arriving.
pub(super) enum Intake {
    Small,
    Waiting(BoxFuture<'static, Option<OwnedSemaphorePermit>>),
    Admitted {
        _turn: Option<OwnedSemaphorePermit>,
        until: Instant,
    },
    /// Only the connection's account limits it.
    Slow,
}

impl Intake {
    /// Asks for a turn, unless the command has already.
    pub(super) fn request(&mut self, bytes: usize, account: &Arc<Account>) {
        if matches!(self, Intake::Small) {
            *self = Intake::Waiting(Box::pin(account.clone().wait_for_turn(bytes)));
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        matches!(self, Intake::Waiting(_))
    }

    /// Resolves when the turn begins or ends. Cancelling it loses nothing.
    pub(super) async fn changed(&mut self) {
        *self = match self {
            Intake::Small | Intake::Slow => std::future::pending().await,
            Intake::Waiting(turn) => {
                Intake::Admitted { _turn: turn.await, until: Instant::now() + SEND_TIMEOUT }
            }
            Intake::Admitted { until, .. } => {
                sleep_until(*until).await;
                Intake::Slow
            }
        };
    }
}
