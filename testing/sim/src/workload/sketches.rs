//! Adds elements to a few HyperLogLog sketches through all stores, in both modes.

use super::jobs::send;
use crate::client::{Client, Workload};
use crate::operator::Operator;
use parking_lot::Mutex;
use rand::RngExt;
use rdb_redis::reply::Reply;
use rdb_types::sketch::Sketch;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const VISITS: &str = "visits";
pub(crate) const NAME: &str = "a sketch is the union of its additions";

/// The least and the most that a sketch can hold.
#[derive(Clone, Default)]
pub(crate) struct Bounds {
    acknowledged: Sketch,
    possible: Sketch,
}

impl Bounds {
    /// Checks the reply to `GET`.
    pub(crate) fn check(&self, replies: &[Reply], may_lose_writes: bool) -> Result<(), String> {
        let found = match replies {
            [Reply::Bulk(value)] => Sketch::decode(value).ok_or("it is no sketch")?,
            _ => Sketch::default(),
        };
        let covers = |larger: &Sketch, smaller| {
            let mut both = larger.clone();
            both.merge(smaller);
            both == *larger
        };
        let is_within = covers(&self.possible, &found)
            && (may_lose_writes || covers(&found, &self.acknowledged));
        let [count, least, most] = [&found, &self.acknowledged, &self.possible].map(Sketch::count);
        is_within
            .then_some(())
            .ok_or(format!("it counts {count}, after {least} to {most} additions"))
    }
}

/// By key.
pub(crate) type History = Arc<Mutex<BTreeMap<String, Bounds>>>;

pub(crate) struct Sketches {
    pub(crate) history: History,
    /// Switches the namespace.
    pub(crate) operator: Option<Operator>,
}

impl Workload for Sketches {
    async fn step(&mut self, client: &mut Client) {
        if let Some(operator) = self.operator.as_ref().filter(|_| client.rng.random_ratio(1, 80)) {
            return drop(operator.switch(VISITS, None).await);
        }
        // New keys keep the sketches sparse.
        let key =
            format!("{}{}", ["b", "y"][client.rng.random_range(0..2)], client.now_ms() / 10_000);
        let (element, store) = (client.rng.random::<u32>().to_string(), client.pick_store());
        let result = send(client, (VISITS, store), "add", &format!("PFADD {key} {element}")).await;
        let mut history = self.history.lock();
        let bounds = history.entry(key).or_default();
        if result.as_ref().err().is_none_or(|it| it.maybe_applied) {
            bounds.possible.add(element.as_bytes());
        }
        // An addition that raises no register writes nothing, and may have read a write that was not synced.
        if result.is_ok_and(|it| it == [Reply::Integer(1)]) {
            bounds.acknowledged.add(element.as_bytes());
        }
    }
}
