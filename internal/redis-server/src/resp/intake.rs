//! Makes a connection wait for its turn before it takes in a large command or a long pipeline of writes. The rest stays in the socket,
//! where it costs the store nothing, and no request timeout runs.
//!
//! Large commands and transactions share a part of the client budget. Pipelines share the capacity of their namespace's queue,
//! so that a namespace without a quorum holds up no other.
//!
//! Invariants:
//! - A command waits once, and holds no turn of that kind while it does. A pipeline's turn ends with its first batch. So
//!   connections cannot deadlock.
//! - A client that sends slowly loses its turn, but not its command.

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_redis::command::{Command, Handler};
use rdb_request::client_buffers::Account;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// A smaller command needs no turn.
pub(super) const LARGE_COMMAND_BYTES: usize = 256 << 10;
/// How long a turn lasts if the command does not arrive.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// This many writes of a pipeline need no turn, so that an ordinary client does not wait behind bulk loads.
const FREE_WRITES: usize = 16;

/// Counts the commands of a pipeline as they are parsed.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) commands: usize,
    /// Those of a transaction are left out, because they are only queued.
    pub(super) writes: usize,
    /// Whether a command shares no batch, like `SELECT` or `EXEC`. A turn cannot cover what follows it.
    pub(super) is_divided: bool,
    /// A script may be slow, and its turn would hold up others while the queue has space.
    pub(super) has_script: bool,
    is_in_transaction: bool,
}

impl Pipeline {
    pub(super) fn new(is_in_transaction: bool) -> Pipeline {
        Pipeline { is_in_transaction, ..Pipeline::default() }
    }

    /// Takes `None` for an unknown command.
    pub(super) fn add(&mut self, command: Option<&Command>) {
        self.commands += 1;
        match command.filter(|it| matches!(it.handler, Handler::Data(_))) {
            Some(_) if self.is_in_transaction => {}
            Some(command) => {
                self.writes += usize::from(command.writes);
                self.has_script |= command.is_script() || command.is_fcall();
            }
            None => self.is_divided = true,
        }
        match command.map(|it| it.name) {
            Some("multi") => self.is_in_transaction = true,
            Some("exec" | "discard" | "reset") => self.is_in_transaction = false,
            _ => {}
        }
    }

    /// Whether any further command must wait for a turn.
    pub(super) fn needs_turn(&self) -> bool {
        self.writes >= FREE_WRITES && !self.has_script
    }
}

/// The turns of long pipelines, by namespace. A permit is a write.
#[derive(Default)]
pub(crate) struct Pipelines(Mutex<BTreeMap<String, Weak<Semaphore>>>);

impl Pipelines {
    /// The semaphore of a namespace. It lives while a connection holds or awaits a turn.
    pub(super) fn of(&self, namespace: &str, capacity: usize) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let turns = Arc::new(Semaphore::new(capacity));
            all.retain(|_, it| it.strong_count() > 0);
            all.insert(namespace.to_owned(), Arc::downgrade(&turns));
            turns
        })
    }
}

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
