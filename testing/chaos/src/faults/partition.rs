//! Network partitions between three stores. Clients can still reach every store.
//!
//! A store without a quorum must reject linearizable reads and writes with NO_QUORUM in time. Every
//! store must keep accepting eventual writes.

use super::{Context, Fault, Injected, RecoveryTargets, Step, millis};
use crate::testbed::{STORES, Testbed};
use rdb_client::{Client, ClientError, PutOptions, ReadOptions};
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::rng::Rng;
use std::time::Duration;
use tokio::time::Instant;

/// The target time for a store without a quorum to report NO_QUORUM.
const DETECTION_TARGET: Duration = Duration::from_secs(5);
/// The hard limit is this multiple of the target, to allow for slow or busy machines.
const TIMEOUT_FACTOR: u32 = 3;
/// The number of eventual writes that each store must accept during the partition.
const EVENTUAL_WRITES: usize = 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The links that a partition blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The leader is isolated.
    Leader,
    /// A follower is isolated.
    Follower,
    /// The leader and a follower cannot reach each other. Both still reach the third store.
    Pair,
    /// One store's outgoing traffic is dropped. It still receives.
    OneWay,
    /// Every store is isolated.
    All,
}

pub(super) struct Partition {
    shape: Shape,
    lasts: Duration,
    /// Selects the affected store when the shape allows several.
    choice: usize,
    /// Stores that have no quorum.
    isolated: Vec<usize>,
    at: Instant,
}

impl Partition {
    pub(super) fn new(shape: Shape, rng: &mut Rng, longest: Duration) -> Partition {
        Partition {
            shape,
            lasts: millis(rng, 4000, 15_000).min(longest),
            choice: rng.below(STORES as u64) as usize,
            isolated: Vec::new(),
            at: Instant::now(),
        }
    }

    fn blocked_links(&mut self, leader: usize) -> Vec<(usize, usize)> {
        let follower = (leader + 1 + self.choice % (STORES - 1)) % STORES;
        let any = self.choice;
        let others = |store: usize| (0..STORES).filter(move |other| *other != store);
        let both = |one, other| [(one, other), (other, one)];
        self.isolated = match self.shape {
            Shape::Leader => vec![leader],
            Shape::Follower => vec![follower],
            // The next leader is unpredictable, so no store is expected to lack a quorum.
            Shape::Pair | Shape::OneWay => Vec::new(),
            Shape::All => (0..STORES).collect(),
        };
        match self.shape {
            Shape::Leader => others(leader).flat_map(|other| both(leader, other)).collect(),
            Shape::Follower => others(follower).flat_map(|other| both(follower, other)).collect(),
            Shape::Pair => both(leader, follower).to_vec(),
            Shape::OneWay => others(any).map(|other| (any, other)).collect(),
            Shape::All => (0..STORES)
                .flat_map(|store| others(store).map(move |other| (store, other)))
                .collect(),
        }
    }

    /// Probes an isolated store until it reports NO_QUORUM.
    async fn expect_no_quorum(&self, cluster: &Testbed, store: usize) -> Result<String, Error> {
        let client = cluster.client_of(store);
        let limit = self.at + DETECTION_TARGET * TIMEOUT_FACTOR;
        loop {
            let asked = Instant::now();
            let (read, write) = futures::join!(read(client), write(client));
            let no_quorum = |error: &ClientError| error.to_string().contains("NO_QUORUM");
            match (&read, &write) {
                (Err(read), Err(write)) if no_quorum(read) && no_quorum(write) => {
                    let took = self.at.elapsed();
                    return Ok(format!("store {} NO_QUORUM after {took:.1?}", store + 1));
                }
                // The store has not detected the partition yet. The checker verifies its responses until then.
                _ if asked < limit => tokio::time::sleep(Duration::from_millis(100)).await,
                _ => {
                    return Err(Error::Broken(format!(
                        "store {} is isolated and does not say NO_QUORUM within {:?}: read {}, write {}",
                        store + 1,
                        DETECTION_TARGET * TIMEOUT_FACTOR,
                        summary(&read),
                        summary(&write)
                    )));
                }
            }
        }
    }
}

async fn read(client: &Client) -> Result<(), ClientError> {
    let options = ReadOptions::linearizable().with_timeout(PROBE_TIMEOUT);
    client.get("default", "probe", options).await.map(drop)
}

async fn write(client: &Client) -> Result<(), ClientError> {
    let options = PutOptions::default().with_timeout(PROBE_TIMEOUT);
    client.put("default", "probe", "x", options).await.map(drop)
}

fn summary(answer: &Result<(), ClientError>) -> String {
    match answer {
        Ok(()) => "answered".to_owned(),
        Err(error) => format!("{error:?}"),
    }
}

impl Fault for Partition {
    fn plan(&self) -> String {
        let what = match self.shape {
            Shape::Leader => "the leader is isolated",
            Shape::Follower => "a follower is isolated",
            Shape::Pair => "the leader and a follower are partitioned",
            Shape::OneWay => "one store's outgoing traffic is dropped",
            Shape::All => "every store is isolated",
        };
        format!("{what} for {:.1?}", self.lasts)
    }

    fn targets(&self) -> RecoveryTargets {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        RecoveryTargets {
            during: match self.shape {
                Shape::Leader | Shape::Follower => seconds(3),
                Shape::Pair | Shape::OneWay => seconds(10),
                Shape::All => None,
            },
            after: Duration::from_secs(3),
        }
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            let leader = ctx.cluster.leader_of(DATA).await?;
            let blocked_links = self.blocked_links(leader);
            for (from, to) in &blocked_links {
                ctx.cluster.block(*from, *to)?;
            }
            // Start timing only now that every link is blocked.
            self.at = Instant::now();
            let summary: Vec<String> = blocked_links
                .iter()
                .map(|(from, to)| format!("{}-/->{}", from + 1, to + 1))
                .collect();
            Ok(Injected {
                at: self.at,
                description: format!("the leader was store {}; {}", leader + 1, summary.join(" ")),
            })
        })
    }

    fn watch<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async move {
            let asked =
                self.isolated.iter().map(|store| self.expect_no_quorum(ctx.cluster, *store));
            let summary = futures::future::try_join_all(asked).await?;
            for store in 0..STORES as u64 {
                ctx.eventual.more_writes_of(store, EVENTUAL_WRITES).await?;
            }
            Ok(summary.join(", "))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move { ctx.cluster.heal() })
    }
}
