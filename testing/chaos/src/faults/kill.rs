//! Sends SIGKILL to one store, the leader or all stores.
//!
//! Unsynced writes survive in the page cache. The simulator covers their loss.

use super::{Context, Fault, Injected, QUORUM_LEFT, RecoveryTargets, Step, millis};
use crate::testbed::STORES;
use rdb_testkit::cluster::DATA;
use rdb_testkit::rng::Rng;
use std::time::Duration;
use tokio::time::Instant;

enum Victim {
    Store(usize),
    Leader,
    All,
}

pub(super) struct Kill {
    victim: Victim,
    down: Duration,
    killed: Vec<usize>,
}

impl Kill {
    pub(super) fn one(rng: &mut Rng) -> Kill {
        let victim = Victim::Store(rng.below(STORES as u64) as usize);
        Kill::of(victim, millis(rng, 500, 6000))
    }

    pub(super) fn leader(rng: &mut Rng) -> Kill {
        Kill::of(Victim::Leader, millis(rng, 2000, 6000))
    }

    pub(super) fn all(rng: &mut Rng) -> Kill {
        Kill::of(Victim::All, millis(rng, 0, 2000))
    }

    fn of(victim: Victim, down: Duration) -> Kill {
        Kill { victim, down, killed: Vec::new() }
    }
}

impl Fault for Kill {
    fn plan(&self) -> String {
        let whom = match self.victim {
            Victim::Store(store) => format!("store {}", store + 1),
            Victim::Leader => "the leader".to_owned(),
            Victim::All => "all stores".to_owned(),
        };
        format!("kill -9 of {whom}, restarted after {:.1?}", self.down)
    }

    fn targets(&self) -> RecoveryTargets {
        match self.victim {
            Victim::All => RecoveryTargets { during: None, after: Duration::from_secs(15) },
            _ => QUORUM_LEFT,
        }
    }

    fn lasts(&self) -> Duration {
        self.down
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            self.killed = match self.victim {
                Victim::Store(store) => vec![store],
                Victim::Leader => vec![ctx.cluster.leader_of(DATA).await?],
                Victim::All => (0..STORES).collect(),
            };
            ctx.cluster.kill_all(&self.killed);
            let at = Instant::now();
            let ids: Vec<usize> = self.killed.iter().map(|store| store + 1).collect();
            Ok(Injected { at, description: format!("killed {ids:?}") })
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(
            async move { self.killed.drain(..).try_for_each(|store| ctx.cluster.launch(store)) },
        )
    }
}
