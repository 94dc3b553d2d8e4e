//! Redis clients that block on a new key at random stores, until one push gives each of them an element.

use super::jobs::{numbers_of, run};
use crate::client::{CALL_TIMEOUT, Client, Workload};
use crate::features::{Counts, Feature};
use crate::invariants::liveness;
use crate::world::RunOptions;
use futures::future::{join, join_all};
use rand::RngExt;
use rdb_redis::reply::Reply;
use std::time::Duration;
use tokio::time::sleep;

pub(crate) const QUEUES: &str = "queues";
const NAME: &str = "waiters wake in order";
/// The time between two waiters' arrivals. Without faults, it decides their order.
const GAP: Duration = Duration::from_millis(400);

pub(crate) struct Waiters {
    counts: Counts,
    /// Whether no fault can delay a waiter's arrival.
    is_ordered: bool,
    /// With automatic ids, the stores restart just before this.
    first_step_ms: Option<u64>,
}

impl Waiters {
    pub(crate) fn new(options: &RunOptions, counts: Counts) -> Waiters {
        use Feature::{Corruption, Crashes, DiskFaults, Members, Partitions, Restarts, Weather};
        let delays = [
            Partitions,
            Weather,
            Crashes,
            DiskFaults,
            Corruption,
            Members,
            Restarts,
            Feature::Grey,
        ];
        Waiters {
            counts,
            first_step_ms: None,
            is_ordered: !delays.into_iter().any(|it| options.has(it)),
        }
    }
}

impl Workload for Waiters {
    async fn step(&mut self, client: &mut Client) {
        let began_ms = client.now_ms();
        let is_starting = began_ms < *self.first_step_ms.get_or_insert(began_ms) + 2_000;
        let key = format!("q{}-{}-{began_ms}", client.rng.random_range(1..60), client.number);
        let (pop, push, count) = match client.rng.random_bool(0.5) {
            true => (format!("BLPOP {key} 0"), format!("RPUSH {key} 1 2 3"), format!("LLEN {key}")),
            false => (
                format!("BZPOPMIN {key} 0"),
                format!("ZADD {key} 1 1 2 2 3 3"),
                format!("ZCARD {key}"),
            ),
        };
        let (net, stores) = (client.env.net.clone(), [(); 3].map(|()| client.pick_store()));
        let give_up_ms = client.env.until_ms + liveness::WITHIN_MS;
        let limit = Duration::from_millis(give_up_ms - began_ms) + liveness::WITHIN;
        let waits = (0..).zip(stores).map(async |(place, store): (u32, _)| {
            sleep(GAP * place).await;
            net.call(store, limit, run(QUEUES, &pop)).await
        });
        let pushes = async {
            sleep(GAP * 3).await;
            client.sleep_ms(0..1_000).await;
            let mut attempts = 1;
            while let Err(error) =
                net.call(client.pick_store(), CALL_TIMEOUT * 2, run(QUEUES, &push)).await
            {
                if client.now_ms() >= give_up_ms {
                    return Err(error);
                }
                attempts += 1;
                client.sleep_ms(5..100).await;
            }
            Ok(attempts)
        };
        let (results, attempts) = join(join_all(waits), pushes).await;
        let attempts = match attempts {
            Ok(attempts) => attempts,
            Err(error) if error.reason == "CLOCK_SKEW" => return,
            Err(error) => {
                return client.env.findings.report(liveness::NAME, format!("{push}: {error:?}"));
            }
        };
        let mut received = Vec::new();
        for (result, store) in results.into_iter().zip(stores) {
            client.trace_call(
                format_args!("{pop} at store {store}"),
                result.as_ref().err().map(|it| &*it.reason),
            );
            match result.as_deref() {
                Ok([Reply::Array(reply)]) => {
                    received.extend(numbers_of(&reply[1..2]).into_iter().flatten().flatten())
                }
                Err(error) if error.disconnected || !error.message.is_empty() => {}
                other => {
                    let left = net.call(store, CALL_TIMEOUT, run(QUEUES, &count)).await;
                    client.env.findings.report(
                        NAME,
                        format!("{pop} at store {store} got {other:?}, and {count} gives {left:?}"),
                    );
                }
            }
        }
        // Clients that arrive while the cluster forms have no order.
        if !self.is_ordered || is_starting {
            received.sort_unstable();
        }
        if attempts == 1 && !received.is_sorted_by(|one, next| one < next) {
            client
                .env
                .findings
                .report(NAME, format!("the waiters of {key} at {stores:?} got {received:?}"));
        }
        if !received.is_empty() {
            self.counts.exercise(Feature::Waiters);
        }
    }
}
