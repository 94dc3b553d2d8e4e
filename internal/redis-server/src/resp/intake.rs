//! Makes a connection wait for its turn before it takes in a large command or a long pipeline of writes. The rest stays in the socket,
//! where it costs the store nothing, and no request timeout runs.
//!
//! All turns come from one budget of bytes, through [`Share`]s that may each hold half of it.
//!
//! Invariants:
//! - A connection holds no turn while it waits for one, and a pipeline's turn ends with its first batch. So connections cannot deadlock.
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

/// The memory of a small write on its way through the store.
const WRITE_BYTES: usize = 1 << 10;

/// Counts the commands of a pipeline as they are parsed.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) commands: usize,
    /// Those of a transaction are left out, because they are only queued.
    pub(super) writes: usize,
    /// Whether a command shares no batch, like `SELECT` or `EXEC`. A turn cannot cover what follows it.
    pub(super) is_divided: bool,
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
        self.writes >= FREE_WRITES
    }
}

/// The bytes of large commands and long pipelines that a store has taken in, and not yet answered.
pub(crate) struct IntakeBudget {
    all: Arc<Semaphore>,
    share_bytes: usize,
    /// A share's semaphore lives while a connection holds or awaits a turn in it.
    shares: Mutex<BTreeMap<Share, Weak<Semaphore>>>,
}

/// Those who wait for each other. One that is stuck therefore holds up no other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Share {
    /// Large commands and transactions, whose clients may send slowly.
    Commands,
    /// The pipelines of a namespace, which may have no quorum.
    Writes(String),
    /// Those with scripts, which may be slow.
    Scripts(String),
    /// The pipelines that have a turn in their namespaces, and whose writes enter one queue.
    Queue(WriteQueue),
}

/// A region, and whether the writes are eventual. Those need no quorum.
pub(super) type WriteQueue = (u64, bool);

/// The part of the budget that a connection asks for.
pub(super) struct Claim {
    /// In the order of their variants.
    shares: Vec<Share>,
    bytes: usize,
    /// It counts as this much in each share.
    weight: usize,
}

impl Claim {
    fn of_command(bytes: usize) -> Claim {
        Claim { shares: vec![Share::Commands], bytes, weight: bytes }
    }
}

/// A granted [`Claim`].
pub(super) struct Turn(Vec<OwnedSemaphorePermit>);

impl Turn {
    /// Gives back all but `used` of `claimed` parts.
    pub(super) fn shrink(mut self, used: usize, claimed: usize) -> Turn {
        for permit in &mut self.0 {
            drop(permit.split(permit.num_permits() / claimed * claimed.saturating_sub(used)));
        }
        self
    }
}

impl IntakeBudget {
    /// A share is a quarter of the clients' budget, which leaves large commands enough of that to run.
    pub(crate) fn new(client_bytes: usize) -> IntakeBudget {
        let share_bytes = client_bytes / 4;
        let all = Arc::new(Semaphore::new(2 * share_bytes));
        IntakeBudget { all, share_bytes, shares: Mutex::default() }
    }

    /// The claim of `writes` commands of a pipeline. Those of a namespace, and those of a queue, may have `capacity` together.
    pub(super) fn of_pipeline(
        &self,
        (namespace, queue): (&str, Option<WriteQueue>),
        pipeline: &Pipeline,
        writes: usize,
        capacity: usize,
    ) -> Claim {
        let shares = match (pipeline.has_script, queue) {
            (true, _) => vec![Share::Scripts(namespace.to_owned())],
            (false, None) => vec![Share::Writes(namespace.to_owned())],
            (false, Some(queue)) => vec![Share::Writes(namespace.to_owned()), Share::Queue(queue)],
        };
        Claim {
            shares,
            bytes: writes * WRITE_BYTES,
            weight: writes * WRITE_BYTES.max(self.share_bytes / capacity),
        }
    }

    /// Waits for a turn, in the order of arrival.
    pub(super) async fn take(self: Arc<Self>, claim: Claim) -> Option<Turn> {
        let permits = |bytes: usize| bytes.min(self.share_bytes) as u32;
        let mut turn = Vec::new();
        for share in claim.shares {
            turn.push(self.share(share).acquire_many_owned(permits(claim.weight)).await.ok()?);
        }
        turn.push(self.all.clone().acquire_many_owned(permits(claim.bytes)).await.ok()?);
        Some(Turn(turn))
    }

    fn share(&self, key: Share) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        shares.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(self.share_bytes));
            shares.retain(|_, it| it.strong_count() > 0);
            shares.insert(key, Arc::downgrade(&share));
            share
        })
    }
}

/// The state of the command that is arriving.
pub(super) enum Intake {
    Small,
    Waiting(BoxFuture<'static, Option<Turn>>),
    Admitted {
        _turn: Option<Turn>,
        until: Instant,
    },
    /// Only the connection's account limits it.
    Slow,
}

impl Intake {
    /// Asks for a turn, unless the command has already.
    pub(super) fn request(
        &mut self,
        bytes: usize,
        budget: &Arc<IntakeBudget>,
        account: &Arc<Account>,
    ) {
        if matches!(self, Intake::Small) {
            let (turn, account) = (budget.clone().take(Claim::of_command(bytes)), account.clone());
            *self = Intake::Waiting(Box::pin(async move {
                let _pause = account.pause();
                turn.await
            }));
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

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn all_shares_draw_on_one_budget_and_a_stuck_one_holds_up_no_other() {
        let budget = Arc::new(IntakeBudget::new(8 << 20));
        let command = || budget.clone().take(Claim::of_command(100 << 20)).now_or_never();
        let pipeline = |namespace| {
            let claim = budget.of_pipeline((namespace, None), &Pipeline::default(), 1024, 1024);
            budget.clone().take(claim).now_or_never()
        };
        let stuck = command().unwrap();
        assert!(command().is_none());
        let _first = pipeline("a").unwrap();
        assert!(pipeline("a").is_none(), "its queue is full");
        let _second = pipeline("b").unwrap();
        assert!(pipeline("c").is_none(), "the budget is used up");
        drop(stuck);
        assert!(pipeline("c").is_some());
    }

    #[test]
    fn the_namespaces_of_a_queue_together_take_no_more_than_it_holds() {
        let budget = Arc::new(IntakeBudget::new(64 << 20));
        let pipeline = |namespace, queue| {
            let claim =
                budget.of_pipeline((namespace, Some(queue)), &Pipeline::default(), 512, 1024);
            budget.clone().take(claim).now_or_never()
        };
        let _full = ["a", "b"].map(|it| pipeline(it, (1, false)).unwrap());
        assert!(pipeline("c", (1, false)).is_none());
        assert!(pipeline("d", (1, true)).is_some() && pipeline("e", (2, false)).is_some());
    }
}
