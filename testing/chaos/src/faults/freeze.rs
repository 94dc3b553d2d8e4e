//! Suspends the leader with SIGSTOP. After SIGCONT it finds requests in its sockets and briefly
//! believes that it is still the leader.

use super::{Context, Fault, Injected, Step, millis};
use rdb_testkit::cluster::DATA;
use rdb_testkit::rng::Rng;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Freeze {
    lasts: Duration,
    frozen: usize,
}

impl Freeze {
    pub(super) fn new(rng: &mut Rng, longest: Duration) -> Freeze {
        // Most freezes are on the scale of an election and the client's timeouts. One in four lasts up to a minute.
        let high = if rng.below(4) == 0 { 60_000 } else { 12_000 };
        Freeze { lasts: millis(rng, 1000, high).min(longest), frozen: 0 }
    }
}

impl Fault for Freeze {
    fn plan(&self) -> String {
        format!("the leader is suspended for {:.1?}", self.lasts)
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            self.frozen = ctx.cluster.leader_of(DATA).await?;
            ctx.cluster.node(self.frozen).signal("STOP")?;
            Ok(Injected {
                at: Instant::now(),
                description: format!("store {} is suspended", self.frozen + 1),
            })
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move { ctx.cluster.node(self.frozen).signal("CONT") })
    }
}
