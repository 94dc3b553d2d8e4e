//! Exchanges one store for a new one, and kills or isolates a store at a random stage of the change.
//!
//! After healing, the change must finish without being requested again, and every region must have
//! exactly the three remaining stores as replicas and voters.

use super::{Context, Fault, Injected, QUORUM_LEFT, RecoveryTargets, Step, clean_exit, millis};
use crate::testbed::{STORES, Testbed};
use rdb_proto::admin::RemoveMemberRequest;
use rdb_proto::raft::MemberState;
use rdb_testkit::Error;
use rdb_testkit::cluster::{DATA, META};
use rdb_testkit::rng::Rng;
use rdb_testkit::wait::{ensure, eventually};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The index of the new store until the change is complete.
const JOINER: usize = STORES;

/// A stage of a change. Roles are those in the data region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    JoinerLaunched,
    JoinerAdmitted,
    JoinerLearns,
    JoinerVotes,
    RemovalRequested,
    LeaverDemoted,
    LeaverReleased,
}

const REPLACE: &[Stage] = &[
    Stage::JoinerLaunched,
    Stage::JoinerAdmitted,
    Stage::LeaverDemoted,
    Stage::LeaverReleased,
    Stage::JoinerLearns,
    Stage::JoinerVotes,
];

const JOIN_REMOVE: &[Stage] = &[
    Stage::JoinerLaunched,
    Stage::JoinerAdmitted,
    Stage::JoinerLearns,
    Stage::JoinerVotes,
    Stage::RemovalRequested,
    Stage::LeaverDemoted,
    Stage::LeaverReleased,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Joiner,
    Leaver,
    Leader { region: u64 },
}

const VICTIMS: [Victim; 4] = [
    Victim::Joiner,
    Victim::Leader { region: META },
    Victim::Leader { region: DATA },
    Victim::Leaver,
];

/// A membership change with one interruption.
pub(super) struct Change {
    /// Whether the leaver's disk is destroyed first. Otherwise the leaver is drained.
    replaces: bool,
    leaver: usize,
    /// The stages up to the interruption, and those after it.
    before: &'static [Stage],
    after: &'static [Stage],
    /// From the last stage in `before` to the interruption.
    delay: Duration,
    victim: Victim,
    /// Whether the victim is killed. Otherwise it is isolated.
    kills: bool,
    lasts: Duration,
    killed: Option<usize>,
}

impl Change {
    pub(super) fn replace(rng: &mut Rng, longest: Duration) -> Change {
        // The leaving store is already down.
        Change::new(true, REPLACE, &VICTIMS[..3], rng, longest)
    }

    pub(super) fn join_remove(rng: &mut Rng, longest: Duration) -> Change {
        Change::new(false, JOIN_REMOVE, &VICTIMS, rng, longest)
    }

    fn new(
        replaces: bool,
        stages: &'static [Stage],
        victims: &[Victim],
        rng: &mut Rng,
        longest: Duration,
    ) -> Change {
        let (before, after) = stages.split_at(1 + rng.below(stages.len() as u64) as usize);
        Change {
            replaces,
            leaver: rng.below(STORES as u64) as usize,
            before,
            after,
            delay: millis(rng, 0, 100),
            victim: *rng.one_of(victims),
            kills: rng.below(2) == 0,
            lasts: millis(rng, 500, 5000).min(longest),
            killed: None,
        }
    }

    /// A store that is a member before and after the change.
    fn witness(&self) -> usize {
        (self.leaver + 1) % STORES
    }

    /// Destroys the leaver's disk. Eventual writes that only the leaver holds would be lost by design,
    /// so they replicate first.
    async fn destroy_leaver(&self, ctx: &mut Context<'_>) -> Result<(), Error> {
        let mut paused = Vec::new();
        if let Some(placed) = &ctx.placed {
            placed.replicate_fully(ctx.cluster).await?;
            paused.extend(placed.eventual.pause(self.leaver).await);
            ctx.cluster.converged(&placed.eventual).await?;
        }
        let _paused =
            futures::join!(ctx.eventual.pause(self.leaver), ctx.switched.pause(self.leaver));
        ctx.cluster.converged(ctx.eventual).await?;
        ctx.cluster.converged(ctx.switched).await?;
        ctx.cluster.destroy(self.leaver)
    }

    /// Performs an operator's stage, or waits for the cluster to reach an automatic one.
    async fn reach(&self, stage: Stage, cluster: &mut Testbed) -> Result<(), Error> {
        match stage {
            Stage::JoinerLaunched => {
                return cluster.launch_joiner(self.replaces.then_some(self.leaver));
            }
            Stage::RemovalRequested => cluster.wait_ready(JOINER).await?,
            _ => {}
        }
        let (joiner, leaver) = (cluster.node(JOINER).id(), cluster.node(self.leaver).id());
        let client = cluster.client_of(self.witness());
        let report = async || cluster.report(self.witness(), DATA).await;
        let what = format!("stage {stage:?}");
        let reached = eventually(cluster.timeout, &what, async || {
            let reached = match stage {
                Stage::JoinerLaunched => true,
                Stage::JoinerAdmitted => self.state_of(joiner, cluster).await.is_ok(),
                Stage::JoinerLearns => report().await?.replicas.contains(&joiner),
                Stage::JoinerVotes => report().await?.voters.contains(&joiner),
                Stage::RemovalRequested => {
                    let request = RemoveMemberRequest { store_id: leaver, ..Default::default() };
                    let requested = client.remove_member(request).await;
                    return requested.map(drop).map_err(|error| error.to_string());
                }
                Stage::LeaverDemoted => !report().await?.voters.contains(&leaver),
                Stage::LeaverReleased => !report().await?.replicas.contains(&leaver),
            };
            ensure(reached, "not reached")
        });
        if let Err(error) = reached.await {
            let members = client.list_members().await;
            cluster.node_mut(JOINER).check_running().map_err(|error| error.within("the joiner"))?;
            return Err(error.within(&format!("members {members:?}")));
        }
        Ok(())
    }

    /// The state of a store in the witness's list of members, and what its change is waiting for.
    async fn state_of(
        &self,
        id: u32,
        cluster: &Testbed,
    ) -> Result<(MemberState, Vec<String>), String> {
        let members = cluster.client_of(self.witness()).list_members().await;
        let mut members = members.map_err(|error| error.to_string())?.into_iter();
        let member = members.find(|it| it.store_id == id).ok_or("it is not listed")?;
        Ok((member.state(), member.pending))
    }

    /// Waits until the leaver is removed and has exited, and deletes its data.
    async fn retire_leaver(&self, cluster: &mut Testbed) -> Result<(), Error> {
        let (id, limit) = (cluster.node(self.leaver).id(), cluster.timeout);
        eventually(limit, "the leaver is removed", async || {
            let (state, pending) = self.state_of(id, cluster).await?;
            ensure(state == MemberState::Removed, format!("{state:?}, {pending:?}"))
        })
        .await?;
        if self.replaces {
            return Ok(());
        }
        let exited = cluster.node_mut(self.leaver).wait_exit(limit).await;
        let status = exited.map_err(|error| error.within("the leaver"))?;
        if !status.success() {
            // A store that is restarted after its removal refuses to run.
            let message = clean_exit(cluster, self.leaver, status)?;
            if self.killed != Some(self.leaver) || !message.contains("was removed") {
                return Err(Error::Broken(format!("the leaver failed: {message}")));
            }
        }
        cluster.destroy(self.leaver)
    }
}

/// Waits until every replica of every region has exactly the running stores as replicas and voters.
async fn members_agree(cluster: &Testbed) -> Result<(), Error> {
    let ids = BTreeSet::from_iter(cluster.ids());
    let are_all = |members: &[u32]| BTreeSet::from_iter(members.iter().copied()) == ids;
    let what = format!("all regions consist of stores {ids:?}");
    eventually(cluster.timeout, &what, async || {
        for store in 0..STORES {
            for region in [META, DATA] {
                let report = cluster.report(store, region).await?;
                ensure(
                    are_all(&report.replicas) && are_all(&report.voters),
                    format!("{report:?}"),
                )?;
            }
        }
        Ok(())
    })
    .await
}

impl Fault for Change {
    fn plan(&self) -> String {
        let change = match self.replaces {
            true => "loses its disk and is replaced",
            false => "is drained after a new store has joined",
        };
        let victim = match self.victim {
            Victim::Joiner => "the joiner".to_owned(),
            Victim::Leaver => "the leaver".to_owned(),
            Victim::Leader { region } => format!("the leader of region {region}"),
        };
        format!(
            "store {} {change}; {:?} after {:?}, {victim} is {} for {:.1?}",
            self.leaver + 1,
            self.delay,
            self.before[self.before.len() - 1],
            if self.kills { "down" } else { "isolated" },
            self.lasts
        )
    }

    fn possible(&self, cluster: &Testbed) -> Result<(), String> {
        ensure(cluster.supports_joins(), "membership changes need network namespaces")
    }

    fn targets(&self) -> RecoveryTargets {
        // With the leaver dead, the loss of a leader can leave no quorum.
        let has_quorum = !self.replaces || self.victim == Victim::Joiner;
        RecoveryTargets { during: QUORUM_LEFT.during.filter(|_| has_quorum), ..QUORUM_LEFT }
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            if self.replaces {
                self.destroy_leaver(ctx).await?;
            }
            for stage in self.before {
                self.reach(*stage, ctx.cluster).await?;
            }
            sleep(self.delay).await;
            let victim = match self.victim {
                Victim::Joiner => JOINER,
                Victim::Leaver => self.leaver,
                Victim::Leader { region } => ctx.cluster.leader_of(region).await?,
            };
            if self.kills {
                ctx.cluster.kill(victim);
                self.killed = Some(victim);
            } else {
                ctx.cluster.isolate(victim)?;
            }
            let [joiner, leaver, victim] =
                [JOINER, self.leaver, victim].map(|it| ctx.cluster.node(it).id());
            Ok(Injected {
                at: Instant::now(),
                description: format!(
                    "store ids: joiner {joiner}, leaver {leaver}, victim {victim}"
                ),
            })
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move {
            match self.killed {
                Some(victim) => ctx.cluster.launch(victim)?,
                None => ctx.cluster.heal()?,
            }
            for stage in self.after {
                self.reach(*stage, ctx.cluster).await?;
            }
            ctx.cluster.wait_ready(JOINER).await?;
            self.retire_leaver(ctx.cluster).await?;
            ctx.cluster.succeed(self.leaver);
            let placed = ctx.placed.iter().flat_map(|it| [&it.strong, &it.eventual]);
            for load in [ctx.load, ctx.eventual, ctx.switched].into_iter().chain(placed) {
                load.pin(self.leaver, ctx.cluster).await?;
            }
            members_agree(ctx.cluster).await
        })
    }
}
