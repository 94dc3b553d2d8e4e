//! Final checks, which compare the data of a settled cluster with the clients' histories.

use super::{World, setup};
use crate::client::{Environment, Workload};
use crate::clock::{ANY_TIME_MS, EPOCH_MS};
use crate::features::Feature;
use crate::invariants::kept::{self, Writes};
use crate::invariants::liveness::{self, WITHIN};
use crate::invariants::{leaks, linearizable, listed_by_all, no_leaked_rows};
use crate::operator::eventually;
use crate::switch_observer::{held_range, live_records};
use crate::workload::audit::{accepts_writes, call_with_retries, failed_at, read_all};
use crate::workload::eventual::{RELAXED, SYNCED};
use crate::workload::keys::{self, KEYED, WATCHED};
use crate::workload::merging::KEY_PREFIX;
use crate::workload::requests::{number_of, scan, scan_of};
use crate::workload::switched::SWITCHED;
use crate::workload::watches::{self, KeyWatch};
use futures::TryFutureExt;
use futures::future::try_join_all;
use rdb_proto::raft::{ConflictRow, NamespaceRow};
use rdb_region::eventual::listing;
use rdb_region::meta::shards;
use rdb_server::peer::Peer;
use rdb_types::collection::Kind;
use rdb_types::{GlobalKey, NamespaceId, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

impl World {
    pub(super) async fn check(&mut self, env: &Environment) -> Option<()> {
        self.account_for_left_out_writes();
        self.check_commands(env).await?;
        if self.has(Feature::Registers) {
            let (ledger, give_up) = (self.ledger.clone(), Instant::now() + WITHIN);
            let reads = self.ids().into_iter().map(|id| {
                read_all(&env.net, &ledger, id, give_up).map_err(failed_at(id, "a read"))
            });
            self.require(liveness::NAME, try_join_all(reads).map_ok(drop)).await?;
            self.findings.check(linearizable::NAME, linearizable::check(&ledger.calls()));
        }
        self.switches.check_history(
            &self.operator.tables(),
            &self.switched_ledger,
            self.expiry_ms(),
        );
        // Replicas are expected to differ while a stream is held.
        if self.convergence.held == 0 {
            self.check_merging().await?;
            self.check_sketches().await?;
            if self.has(Feature::Fields) && self.skewed.is_empty() {
                self.check_fields().await?;
            }
            if self.has(Feature::Feeds) && self.skewed.is_empty() {
                self.check_feeds().await?;
            }
            if self.has(Feature::Caches) && self.skewed.is_empty() {
                self.check_cache().await?;
            }
            if self.has(Feature::Keys) && self.skewed.is_empty() {
                self.check_keys(env).await?;
            }
        }
        self.check_disks().await?;
        // Run this last, because no ledger records these writes. Skip it if clock skew could justify a rejection.
        if self.eventual_ledger.with_writes(Writes::clocks_are_right) {
            self.write_everywhere(|_| true).await?;
        }
        Some(())
    }

    /// The time by which records have expired. If most clocks were ahead, any may have.
    fn expiry_ms(&self) -> u64 {
        if self.far_ahead.len() < 2 { EPOCH_MS + self.trace.now_ms() } else { ANY_TIME_MS }
    }

    /// Checks that every store accepts writes to the selected namespaces.
    pub(super) async fn write_everywhere(&mut self, is_selected: fn(&str) -> bool) -> Option<()> {
        let (net, give_up, mut writes) =
            (self.client_net.clone(), Instant::now() + WITHIN, Vec::new());
        let names =
            setup::namespaces(&self.options).into_iter().map(|it| it.name).chain(["default"]);
        for name in names.filter(|name| is_selected(name)) {
            writes.extend(
                self.ids()
                    .into_iter()
                    .map(|id| accepts_writes(&net, id, name, give_up).map_err(failed_at(id, name))),
            );
        }
        self.require(liveness::NAME, try_join_all(writes).map_ok(drop)).await
    }

    /// The replicas of every shard of a namespace.
    pub(super) fn replicas_of(&self, name: &str) -> Vec<(NamespaceRow, StoreId, Arc<Peer>)> {
        let (tables, mut all) = (self.operator.tables(), Vec::new());
        for row in tables.namespace(name).into_iter().flat_map(|root| tables.shards_of(root)) {
            let replicas =
                self.operator.replicas(rdb_region::placement::own_region(row)).into_iter();
            all.extend(replicas.map(|(store, peer)| (row.clone(), store, peer)));
        }
        all
    }

    /// Records in the ledgers the quarantined writes, and those that only a removed store can export.
    fn account_for_left_out_writes(&self) {
        let names = Vec::from_iter(setup::namespaces(&self.options).iter().map(|it| it.name));
        let left_out = |name: &str, ConflictRow { key, timestamp, .. }| {
            let Some(&name) = names.iter().find(|it| **it == name) else { return };
            self.counts.add(kept::LEFT_OUT);
            match name {
                SWITCHED => self.switched_ledger.left_out(key, Timestamp(timestamp)),
                SYNCED | RELAXED => {
                    self.eventual_ledger.left_out((name, key), Timestamp(timestamp))
                }
                _ => self
                    .findings
                    .check(kept::NAME, self.keys.left_out((name, key), Timestamp(timestamp))),
            }
        };
        for store in &self.fleet.former {
            self.findings.check(kept::NAME, store.unreplicated(left_out));
        }
        for name in &names {
            let mut lists = BTreeMap::<_, BTreeMap<_, _>>::new();
            for (row, store, peer) in self.replicas_of(name) {
                let listed = listing::listed(
                    self.stores[&store].disk.engine.as_ref(),
                    peer.home(),
                    NamespaceId(row.id),
                    None,
                );
                let rows = Vec::from_iter(listed.flatten().filter(|it| it.quarantined));
                let list = rows.iter().map(|it| (it.key.clone(), Timestamp(it.timestamp)));
                lists.entry(peer.id()).or_default().insert(store, list.collect());
                rows.into_iter().for_each(|row| left_out(name, row));
            }
            self.findings
                .check(listed_by_all::NAME, lists.values().try_for_each(listed_by_all::check));
        }
    }

    async fn check_keys(&mut self, env: &Environment) -> Option<()> {
        let (keys, stores) = (&self.keys.clone(), self.ids());
        let read = |store, name| async move {
            let pages =
                call_with_retries(&env.net, store, Instant::now() + WITHIN, || scan(scan_of(name)))
                    .await;
            let entries = Vec::from_iter(
                pages.map_err(failed_at(store, name))?.into_iter().flat_map(|page| page.entries),
            );
            keys.check(name, &entries, env.trace.now_ms())
                .map_err(|why| format!("at store {store}, {why}"))
        };
        for (name, _) in KEYED {
            let reads = stores.iter().map(|store| eventually(WITHIN, || read(*store, name)));
            self.require(kept::NAME, try_join_all(reads).map_ok(drop)).await?;
        }
        for (number, name) in (30..).zip(WATCHED) {
            let mut client = env.client(&keys::PROFILE, number, Duration::ZERO);
            let (mut watch, give_up) = (KeyWatch::new(name, keys.clone()), Instant::now() + WITHIN);
            while watch.check().is_err() && Instant::now() < give_up {
                self.during(watch.step(&mut client)).await?;
            }
            self.findings.check(watches::NAME, watch.check());
        }
        Some(())
    }

    async fn check_disks(&mut self) -> Option<()> {
        // The followers apply the last writes.
        self.during(sleep(Duration::from_secs(1))).await?;
        let is_clean = |world: &World| {
            let mut running = world.client_net.running().into_iter();
            running.try_for_each(|(id, it)| {
                leaks::check(&it.core, world.stores[&id].disk.engine.as_ref())
            })
        };
        let verdict = self.poll((0, liveness::WITHIN_MS), is_clean).await?;
        self.findings.check(leaks::NAME, verdict);
        let running = self.client_net.running();
        for (id, process) in &running {
            let disk = self.stores[id].disk.engine.as_ref();
            self.observer.recount(*id, &process.core, disk);
            for peer in process.core.manager().peers() {
                for namespace in
                    peer.cell().with(|it| Vec::from_iter(it.namespaces.keys().copied()))
                {
                    if let Err(why) = no_leaked_rows::check(&peer, namespace, disk) {
                        let why = format!("namespace {namespace} at store {id}: {why}");
                        self.findings.report(no_leaked_rows::NAME, why);
                    }
                }
            }
            self.check_journal(*id);
        }
        if self.convergence.held == 0 {
            self.eventual.compare(&running);
            for name in [SYNCED, RELAXED] {
                self.eventual_ledger.with_writes(|writes| self.check_kept(name, writes));
            }
            self.eventual_ledger.check_absences(self.far_ahead.len() < 2);
            self.switched_ledger.with(|_, writes, _| self.check_kept(SWITCHED, writes));
        }
        Some(())
    }

    /// Compares each replica's records with the writes to its keys.
    fn check_kept(&self, name: &'static str, writes: &Writes) {
        for (row, store, peer) in self.replicas_of(name) {
            let id = NamespaceId(row.id);
            let mut held = match live_records(&peer, id, self.stores[&store].disk.engine.as_ref()) {
                Ok(held) => held,
                Err(error) => {
                    return self.findings.report(kept::NAME, format!("store {store}: {error}"));
                }
            };
            // Collections and counters have their own histories.
            held.retain(|key, it| {
                it.kind == Kind::String && !key.starts_with(KEY_PREFIX.as_bytes())
            });
            let (shard, region) = (shards::span(&row), held_range(peer.descriptor(), id));
            let mut keys = BTreeSet::from_iter(writes.keys());
            keys.retain(|(of, key)| {
                *of == name
                    && shard.contains(&row.sharding().position(key))
                    && region.contains(GlobalKey::new(id, key).as_bytes())
            });
            keys.extend(held.keys().map(|key| (name, key.clone())));
            for at in keys {
                let found = held.get(&at.1).map(|record| (record, number_of(&record.value)));
                if let Err((invariant, why)) = writes.check(&at, found, self.expiry_ms()) {
                    self.findings.report(invariant, format!("store {store}: {why}"));
                }
            }
        }
    }
}
