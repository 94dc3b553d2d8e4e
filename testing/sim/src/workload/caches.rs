//! Overfills a cache with volatile keys, and overwrites some without an expiry just as their eviction is due.

use super::jobs::send;
use crate::client::{Client, Workload};
use crate::features::Feature;
use crate::operator::Operator;
use crate::world::RunOptions;
use parking_lot::Mutex;
use rand::RngExt;
use rdb_proto::raft::{Eviction, SetQuota};
use std::collections::VecDeque;
use std::sync::Arc;

pub(crate) const CACHE: &str = "cache";
pub(crate) const MAX_KEYS: u64 = 60;
/// Fewer than [`MAX_KEYS`], so that eviction can always succeed.
const MAX_PINNED: usize = 40;

/// The keys without an expiry whose write was acknowledged.
pub(crate) type Pinned = Arc<Mutex<Vec<String>>>;

/// The only client of its namespace.
pub(crate) struct Caches {
    operator: Operator,
    pinned: Pinned,
    may_switch: bool,
    /// The acknowledged volatile keys that may be left, oldest first.
    volatile: VecDeque<String>,
    pins: usize,
    steps: u64,
}

impl Caches {
    pub(crate) fn new(options: &RunOptions, operator: Operator, pinned: Pinned) -> Caches {
        let may_switch = options.has(Feature::Switches);
        Caches { operator, pinned, may_switch, volatile: VecDeque::new(), pins: 0, steps: 0 }
    }
}

impl Workload for Caches {
    async fn step(&mut self, client: &mut Client) {
        // Any step may fail.
        if !self.operator.tables().namespace(CACHE).is_some_and(|it| it.evicts()) {
            let policy =
                [Eviction::VolatileLru, Eviction::VolatileTtl][client.rng.random_range(0..2)];
            let (namespace, max_keys, evict) =
                (CACHE.to_owned(), Some(MAX_KEYS), Some(policy.into()));
            return drop(
                self.operator
                    .set_quota(SetQuota { namespace, max_keys, evict, ..Default::default() })
                    .await,
            );
        }
        if self.may_switch && client.rng.random_ratio(1, 30) {
            return drop(self.operator.switch(CACHE, None).await);
        }
        self.steps += 1;
        let group = format!("{}{{{}}}", client.rng.random_range('a'..='z'), self.steps);
        let sets = (0..3).map(|at| format!("SET {group}{at} {:060} EX 900000000", self.steps));
        let job = Vec::from_iter(sets).join(";")
            + &format!("; HSET {group}h f v; EXPIRE {group}h 900000000");
        let store = client.pick_store();
        if send(client, (CACHE, store), "fill", &job).await.is_ok() {
            self.volatile.extend(["0", "1", "2", "h"].map(|it| format!("{group}{it}")));
        }
        let due = (self.volatile.len() + self.pins + 6).saturating_sub(MAX_KEYS as usize);
        let Some(key) = self.volatile.drain(..due).next_back() else { return };
        let store = client.pick_store();
        if self.pins == MAX_PINNED || client.rng.random_bool(0.5) {
            return drop(send(client, (CACHE, store), "use", &format!("EXISTS {key}")).await);
        }
        self.pins += 1;
        if send(client, (CACHE, store), "pin", &format!("SET {key} pinned")).await.is_ok() {
            self.pinned.lock().push(key);
        }
    }
}
