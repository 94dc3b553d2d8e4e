//! Runs the connections of one round, and checks what they may expect of it.

use super::facts::{self, Listed};
use super::generator::Generator;
use super::model::Model;
use super::namespace::{NARROW_SECRET, Namespace};
use super::session::Session;
use super::{Call, describe, order};
use crate::client::{Client, Environment, Workload};
use crate::features::Feature;
use crate::resp::ROOT_SECRET;
use futures::future::{join, join_all};
use rand::RngExt;
use rdb_proto::raft::Eviction;
use rdb_types::{Atomics, StoreId};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const GRANTS: &str = "a token writes only what it may";
const STARVED: &str = "a lone client is not starved";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    /// Connections to any stores. It is linearizable if the namespace stays strong.
    Spread,
    /// Connections to one store at a time, which `WAIT` for all replicas before they move on. It is linearizable in both modes.
    Relay,
    /// Connections to any stores, whose transactions record what they have seen. [`facts::check`] applies in both modes.
    Observed,
}

pub(crate) struct Round {
    style: Style,
    generator: Generator,
    is_resp3: bool,
    secret: &'static str,
    connections: usize,
    calls: Vec<Call>,
    /// Whether the namespace was strong throughout.
    pub(crate) is_strong: bool,
    /// The number of calls that are linearizable, if the later ones need not be.
    ordered: Option<usize>,
    has_final_reads: bool,
}

/// Runs one round after the other.
pub(crate) struct Rounds(pub(crate) Rc<Namespace>);

impl Workload for Rounds {
    async fn step(&mut self, client: &mut Client) {
        let (namespace, strong_since) = (&*self.0, self.0.strong_since.get());
        let style = match (strong_since, client.rng.random_range(0..10)) {
            (Some(_), 0..8) | (None, 0..2) => Style::Spread,
            (None, 2..5) => Style::Observed,
            _ => Style::Relay,
        };
        let is_narrow = namespace.options.has(Feature::Tokens) && client.rng.random();
        let mut round = Round {
            style,
            generator: Generator::new(
                client.rng.random(),
                namespace.started.replace(namespace.started.get() + 1),
            ),
            is_resp3: client.rng.random(),
            secret: if is_narrow { NARROW_SECRET } else { ROOT_SECRET },
            connections: 0,
            calls: Vec::new(),
            is_strong: false,
            ordered: None,
            has_final_reads: false,
        };
        round.generator.omits_keys = namespace.has_slots();
        let env = client.env.clone();
        // Any key of such a cache may vanish anyway.
        let flushes =
            namespace.policies.evict == Eviction::AllkeysLru && client.rng.random_ratio(1, 5);
        let aside =
            round.open(&env, namespace, &[client.pick_store()]).await.remove(0).aside(flushes);
        match style {
            Style::Relay => join(aside, round.relay(client, namespace)).await,
            _ => join(aside, round.spread(client, namespace)).await,
        };
        round.is_strong = strong_since.is_some() && namespace.strong_since.get() == strong_since;
        // Another store's eviction is a concurrent write.
        if round.is_strong {
            round.ordered = None;
        } else if style != Style::Relay || namespace.policies.evict != Eviction::None {
            round.ordered = Some(0);
        }
        namespace.rounds.borrow_mut().push(round);
    }
}

impl Round {
    async fn open<'a>(
        &mut self,
        env: &'a Environment,
        namespace: &Namespace,
        stores: &[StoreId],
    ) -> Vec<Session<'a>> {
        let sessions = stores.iter().enumerate().map(|(at, store)| {
            let mut greeting = format!(
                "HELLO {} AUTH default {}; SELECT {}",
                2 + u8::from(self.is_resp3),
                self.secret,
                namespace.name
            );
            if self.is_resp3 && self.generator.rng.random_ratio(1, 8) {
                greeting += "; CLIENT TRACKING ON";
            }
            self.connections += 1;
            Session::open(env, (self.connections, *store), greeting, self.generator.fork(at == 0))
        });
        join_all(sessions).await
    }

    async fn work(&mut self, sessions: &mut [Session<'_>], steps: usize) {
        let (longest_pause_ms, style) =
            ([1, 10, 40][self.generator.rng.random_range(0..3)], self.style);
        let work = sessions.iter_mut().map(async |session| {
            for _ in 0..steps {
                sleep(Duration::from_millis(
                    session.generator.rng.random_range(0..longest_pause_ms),
                ))
                .await;
                if style == Style::Observed {
                    session.observed_step().await
                } else {
                    session.step().await
                }
            }
        });
        join_all(work).await;
    }

    async fn spread(&mut self, client: &mut Client, namespace: &Namespace) {
        let stores =
            Vec::from_iter((0..client.rng.random_range(1..=6).min(3)).map(|_| client.pick_store()));
        let mut sessions = self.open(&client.env, namespace, &stores).await;
        self.work(
            &mut sessions,
            if self.style == Style::Observed { 12 } else { 24 } / stores.len(),
        )
        .await;
        if let [lone] = &sessions[..]
            && namespace.options.is_calm()
            && let Some(error) =
                lone.rejections.iter().find(|it| it.message.starts_with("TRYAGAIN"))
        {
            client.env.findings.report(STARVED, format!("{error}{}", describe(&lone.calls)));
        }
        self.calls.extend(sessions.into_iter().flat_map(|it| it.calls));
    }

    async fn relay(&mut self, client: &mut Client, namespace: &Namespace) {
        let keys =
            [self.generator.group.clone(), self.generator.far_key.clone().unwrap_or_default()];
        let holders = || keys.each_ref().map(|it| namespace.holders(it));
        let (first_holders, mut steps) = (holders(), 0);
        while steps < 20 && self.ordered.is_none() && client.now_ms() < client.env.until_ms {
            // A store without a replica may turn to another one between two commands.
            let store = client.pick_store();
            let forwards = !first_holders.iter().all(|it| it.contains(&store));
            let count = if forwards || namespace.policies.atomics != Atomics::Local {
                1
            } else {
                client.rng.random_range(1..=3)
            };
            let mut sessions = self.open(&client.env, namespace, &vec![store; count]).await;
            sessions.retain(Session::is_open);
            match &mut sessions[..] {
                [only] if forwards => {
                    let op = only.generator.ops().remove(0);
                    only.send(vec![op], None).await;
                }
                all => self.work(all, 3).await,
            }
            steps += if forwards { 1 } else { 3 * count };
            let is_intact = sessions.iter().all(Session::is_open);
            let others =
                first_holders.iter().map(|it| it.len().saturating_sub(1)).max().unwrap_or(0);
            let is_replicated = !join_all(sessions.iter_mut().map(|it| it.is_replicated(others)))
                .await
                .contains(&false);
            if !is_intact
                || holders() != first_holders
                || (!is_replicated && namespace.may_lose_writes())
            {
                self.ordered = Some(self.calls.len());
            }
            self.calls.extend(sessions.into_iter().flat_map(|it| it.calls));
            if !is_replicated {
                return;
            }
        }
    }

    /// Reads every key that a call has named, after the replicas have converged.
    pub(crate) async fn read_back(
        &mut self,
        env: &Environment,
        namespace: &Namespace,
        store: StoreId,
    ) -> Result<(), String> {
        let mut unread = BTreeSet::from_iter(self.calls.iter().flat_map(|it| it.op.keys.clone()));
        let mut error = None;
        for _ in 0..30 {
            if unread.is_empty() {
                self.has_final_reads = true;
                return Ok(());
            }
            let mut session = self.open(env, namespace, &[store]).await.remove(0);
            session.send(unread.iter().map(facts::read).collect(), None).await;
            unread.retain(|key| session.calls.iter().all(|it| !it.op.keys.contains(key)));
            self.calls.append(&mut session.calls);
            error = session.rejections.pop();
            sleep(Duration::from_millis(if unread.is_empty() { 0 } else { 300 })).await;
        }
        Err(format!("store {store} cannot read {unread:?}: {error:?}"))
    }

    pub(crate) fn check(
        &self,
        env: &Environment,
        namespace: &Namespace,
        listed: &Listed,
        clocks_are_right: bool,
    ) {
        let Namespace { name, policies, counts, .. } = namespace;
        let check = |invariant, verdict: Result<(), String>| {
            env.findings.check(
                invariant,
                verdict.map_err(|why| {
                    format!(
                        "{:?} round of {name}, strong: {}, {policies:?}: {why}",
                        self.style, self.is_strong
                    )
                }),
            );
        };
        // Each store expires eventual keys by its own clock.
        let is_timely = self.is_strong || clocks_are_right || !self.generator.has_short_times;
        let ordered = &self.calls[..self.ordered.unwrap_or(self.calls.len())];
        if is_timely && ordered.iter().any(|it| it.op.writes && it.replies.is_some()) {
            check(order::NAME, order::check(ordered, Model::new(policies, self.is_resp3)));
            counts.add(if self.is_strong { "strong rounds" } else { "eventual rounds" });
            counts.exercise(Feature::Commands);
            if self.secret == NARROW_SECRET {
                counts.exercise(Feature::Tokens);
            }
        }
        if self.style == Style::Observed
            && self.has_final_reads
            && !namespace.may_lose_writes()
            && (policies.atomics, policies.evict) == (Atomics::Local, Eviction::None)
        {
            check(
                facts::NAME,
                facts::check(&self.calls, listed)
                    .map(|facts| (0..facts.min(1)).for_each(|_| counts.add("concurrent rounds"))),
            );
        }
        let far_key = self.generator.key(b"*");
        if self.secret == NARROW_SECRET
            && self
                .calls
                .iter()
                .flat_map(|it| it.views_of(&far_key))
                .any(|it| !it.items().is_empty())
        {
            check(GRANTS, Err(describe(&self.calls)));
        }
    }
}
