//! The steps that a store's configuration asks for before the store serves its clients.

use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use tokio::sync::{Notify, OnceCell};

/// One of those steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Reading the stored users, and applying the declared ones.
    Users = 1,
    /// Loading an RDB file.
    Load = 2,
    /// Giving the databases their `maxmemory` and notifications.
    Settings = 4,
}

impl Step {
    /// The error for a request that must wait for it.
    pub(crate) fn error(self) -> Error {
        let text = match self {
            Step::Users => {
                "this store has not applied the users of its configuration yet; its log says why, if that takes long"
            }
            Step::Load => "this store is loading its RDB file",
            Step::Settings => {
                "this store has not applied the settings of its databases yet; its log says why, if that takes long"
            }
        };
        let error = Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied);
        if self == Step::Load { error.with("loading", true) } else { error }
    }
}

/// The steps that are pending.
#[derive(Default)]
pub(crate) struct Startup {
    pending: AtomicU8,
    changed: Notify,
    /// Set once the store has tried to learn what became of the users while it was down.
    pub(crate) users_refreshed: OnceCell<()>,
    /// The same for the mapping of the Redis databases.
    pub(crate) databases_refreshed: OnceCell<()>,
}

impl Startup {
    /// Call it before the ports are served.
    pub(crate) fn require(&self, step: Step) {
        self.pending.fetch_or(step as u8, SeqCst);
    }

    pub(crate) fn finish(&self, step: Step) {
        self.pending.fetch_and(!(step as u8), SeqCst);
        self.changed.notify_waiters();
    }

    pub(crate) fn awaits(&self, step: Step) -> bool {
        self.pending.load(SeqCst) & step as u8 != 0
    }

    /// The first pending step.
    pub(crate) fn pending(&self) -> Option<Step> {
        let pending = self.pending.load(SeqCst);
        [Step::Users, Step::Load, Step::Settings].into_iter().find(|it| pending & *it as u8 != 0)
    }

    /// Resolves once the store serves, or only loads. A client is told of a load, which may take long.
    pub(crate) async fn short_steps_done(&self) {
        loop {
            let changed = self.changed.notified();
            if matches!(self.pending(), None | Some(Step::Load)) {
                return;
            }
            changed.await;
        }
    }
}
