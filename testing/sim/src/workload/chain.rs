//! One client writes each number to a key of one strong namespace, and then to a key of another, in a different region.
//!
//! A watch must therefore see consecutive numbers. In a backup, the first key equals the second or is one ahead.

use super::keys::{KEYED, KeyLedger, ONCE};
use super::watches::{self, Followed};
use crate::client::{CALL_TIMEOUT, Client, Environment, Profile, Target, Workload};
use crate::client_network::Operation;
use crate::features::Feature;
use crate::workload::requests::{context, number, number_of, put};
use futures::{FutureExt, TryStreamExt};
use rand::RngExt;
use rdb_proto::backup::{Block, CreateRequest, block::Kind};
use rdb_proto::kv::PutRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;

const NAME: &str = "backups are one point in time";
pub(crate) const CHAIN: [&str; 2] = ["first", "second"];

pub(crate) const PROFILE: Profile = Profile {
    name: "chain client",
    id_prefix: "chain",
    salt: 0xc4a1,
    keys: 1,
    era_ms: u64::MAX,
    sends_id: |_| true,
    retry_timeout: Duration::ZERO,
    repeat_one_in: 1,
};

pub(crate) fn spawn(tasks: &mut JoinSet<()>, env: &Environment, ledger: &KeyLedger) {
    let client = |number, pace_ms| env.client(&PROFILE, number, Duration::from_millis(pace_ms));
    let chain = Chain::default();
    tasks.spawn(client(1, 1).run(chain.clone()));
    tasks.spawn(client(2, 1_000).run(Backups { chain, ledger: ledger.clone() }));
    for (number, namespace) in (3..).zip(CHAIN) {
        let watch = Watch { namespace, followed: Followed::default(), ledger: ledger.clone() };
        tasks.spawn(client(number, 5).run(watch));
    }
}

#[derive(Clone, Default)]
struct Chain {
    /// The number of acknowledged puts, in both namespaces.
    puts: Arc<AtomicU64>,
    /// The time until which the writer makes no pauses, because a backup is starting.
    hurries_until_ms: Arc<AtomicU64>,
}

impl Workload for Chain {
    async fn step(&mut self, client: &mut Client) {
        let puts = self.puts.load(Relaxed);
        let request = PutRequest {
            namespace: CHAIN[(puts % 2) as usize].to_owned(),
            key: ONCE.into(),
            value: number(puts / 2 + 1),
            request_id: format!("chain {puts}").into(),
            ..PutRequest::default()
        };
        let is_done = client.call(Target::Any, "put", put(request)).await.is_ok();
        self.puts.fetch_add(u64::from(is_done), Relaxed);
        for _ in 0..10 {
            if !is_done || client.now_ms() >= self.hurries_until_ms.load(Relaxed) {
                client.sleep_ms(0..25).await;
            }
        }
    }
}

struct Watch {
    namespace: &'static str,
    followed: Followed,
    ledger: KeyLedger,
}

impl Workload for Watch {
    async fn step(&mut self, client: &mut Client) {
        self.followed.follow(client, self.namespace, &self.ledger).await;
        if let Some(pair) = self.followed.values.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
            let why = format!("the watch of {} got {} after {}", self.namespace, pair[1], pair[0]);
            client.env.findings.report(watches::NAME, why);
        }
    }
}

struct Backups {
    chain: Chain,
    ledger: KeyLedger,
}

fn backup(namespaces: Vec<String>) -> Operation<Vec<Block>> {
    Box::new(move |api| {
        async move {
            let request = CreateRequest { namespaces, ..CreateRequest::default() };
            api.backup.create_backup(&context(), &request).await?.try_collect().await
        }
        .boxed()
    })
}

impl Workload for Backups {
    async fn step(&mut self, client: &mut Client) {
        let is_of_all = client.rng.random_bool(0.3);
        let names = CHAIN.iter().filter(|_| !is_of_all).map(|name| (*name).to_owned()).collect();
        self.chain.hurries_until_ms.store(client.now_ms() + 150, Relaxed);
        client.sleep_ms(25..50).await;
        let (began_ms, puts) = (client.now_ms(), self.chain.puts.load(Relaxed));
        let store = client.pick_store();
        let result = client.env.net.call(store, CALL_TIMEOUT * 2, backup(names)).await;
        let error = result.as_ref().err().map(|error| &*error.message);
        client.trace_call(format_args!("backup at store {store}"), error);
        if let Ok(blocks) = result {
            self.ledger.counts.exercise(Feature::Backups);
            client.env.findings.check(NAME, self.check(blocks, began_ms, puts));
        }
    }
}

impl Backups {
    /// Checks a backup that began at `began_ms`, when the chain had `puts` acknowledged puts.
    fn check(&self, blocks: Vec<Block>, began_ms: u64, puts: u64) -> Result<(), String> {
        let (mut values, mut name) = (BTreeMap::<String, BTreeSet<u64>>::new(), String::new());
        let (mut misses_stores, mut has_trailer) = (false, false);
        for kind in blocks.into_iter().filter_map(|block| block.kind) {
            match kind {
                Kind::Header(header) => misses_stores = !header.missed_stores.is_empty(),
                Kind::Namespace(namespace) => {
                    name = namespace.name;
                    values.entry(name.clone()).or_default();
                }
                Kind::Records(it) => {
                    let records = it.records.iter().map(|record| number_of(&record.value));
                    values.entry(name.clone()).or_default().extend(records);
                }
                Kind::Conflicts(_) => {}
                Kind::Trailer(_) => has_trailer = true,
            }
        }
        // The store has crashed.
        if !has_trailer {
            return Ok(());
        }
        let value = |name| values.get(name).and_then(|it| it.first()).copied().unwrap_or(0);
        let [first, second] = CHAIN.map(value);
        if !(second..=second + 1).contains(&first) || first + second < puts {
            return Err(format!("a backup after {puts} puts has the numbers {first} and {second}"));
        }
        for (name, _) in KEYED.iter().filter(|_| !misses_stores) {
            let Some(found) = values.get(*name) else { continue };
            if let Some(value) = self.ledger.acknowledged(name, ..began_ms).difference(found).next()
            {
                return Err(format!("a backup at {began_ms} ms lacks key {ONCE}{value} of {name}"));
            }
        }
        Ok(())
    }
}
