//! Redis connections that send `READONLY`, and read and add to the write-once keys of [`super::keys`].
//!
//! While the namespace is strong, a read must find each key that was acknowledged more than the bound ago, and each that
//! its connection has written or found.

use super::jobs::api_error;
use super::keys::{FLAGS, KeyLedger, LEASES, MIXED, ONCE, QUIET};
use super::requests::number;
use crate::bugs::Bug;
use crate::client::{Client, Workload};
use crate::client_network::Operation;
use crate::features::Feature;
use crate::operator::Operator;
use crate::resp::{Connection, ROOT_SECRET, words};
use crate::trace::Trace;
use crate::world::RunOptions;
use futures::FutureExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_cases::Frame;
use rdb_proto::kv::Mode;
use rdb_region::meta::modes::is_switching;
use rdb_runtime::error::Error;
use rdb_server::api::Api;
use std::collections::BTreeSet;
use std::time::Duration;

const NAME: &str = "bounded reads keep their bound and their connection's past";
/// The namespaces that have `max_staleness`.
pub(crate) const BOUNDED: [&str; 4] = [LEASES, FLAGS, MIXED, QUIET];
/// The most commands on one connection.
const COMMANDS: u32 = 12;

fn bound_ms(options: &RunOptions) -> u64 {
    [150, 500, 1_000, 2_500][options.seed as usize % 4]
}

/// The policy that the stores get for a namespace.
pub(crate) fn max_staleness(options: &RunOptions, namespace: &str) -> Option<Duration> {
    let factor = if options.bug == Some(Bug::StalenessUnbounded) { 1_000 } else { 1 };
    (options.has(Feature::BoundedReads) && BOUNDED.contains(&namespace))
        .then(|| Duration::from_millis(factor * bound_ms(options)))
}

/// One client of one namespace.
pub(crate) struct BoundedReads {
    visit: Visit,
    operator: Operator,
}

/// What a connection needs on its store.
#[derive(Clone)]
struct Visit {
    namespace: &'static str,
    bound_ms: u64,
    bug: Option<Bug>,
    ledger: KeyLedger,
}

impl BoundedReads {
    pub(crate) fn new(
        options: &RunOptions,
        namespace: &'static str,
        ledger: KeyLedger,
        operator: Operator,
    ) -> BoundedReads {
        BoundedReads {
            visit: Visit { namespace, bound_ms: bound_ms(options), bug: options.bug, ledger },
            operator,
        }
    }

    /// The number of the last switch, if the namespace is strong and none is in progress.
    fn strong_period(&self) -> Option<u64> {
        let tables = self.operator.tables();
        let row = tables.namespace(self.visit.namespace)?;
        (row.mode() == Mode::Strong && !is_switching(row)).then_some(row.attempt)
    }
}

impl Workload for BoundedReads {
    async fn step(&mut self, client: &mut Client) {
        let (store, period) = (client.pick_store(), self.strong_period());
        let (visit, trace, seed) =
            (self.visit.clone(), client.env.trace.clone(), client.rng.random());
        let operation: Operation<_> = Box::new(move |api| {
            async move { visit.run(&api, &trace, seed).await.map_err(api_error) }.boxed()
        });
        let result = client.env.net.call(store, Duration::from_secs(60), operation).await;
        let Visit { namespace, ledger, .. } = &self.visit;
        let what = format!("bounded reads of {namespace} at store {store}");
        client.trace_call(&what, result.as_ref().err().map(|error| &*error.reason));
        let is_checked =
            period.is_some() && period == self.strong_period() && !ledger.accepts_missing;
        if let Some(why) = result.ok().flatten().filter(|_| is_checked) {
            client.env.findings.report(NAME, format!("{what}: {why}"));
        }
    }
}

impl Visit {
    /// Uses one connection until a read lacks a key, and then describes that read.
    async fn run(&self, api: &Api, trace: &Trace, seed: u64) -> Result<Option<String>, Error> {
        let Visit { namespace, bound_ms, bug, ledger } = self;
        let greeting = format!("AUTH default {ROOT_SECRET}; SELECT {namespace}; READONLY");
        let mut connection = Connection::open(api, &greeting).await?;
        let (mut rng, mut known) = (Xoshiro256PlusPlus::seed_from_u64(seed), BTreeSet::new());
        for _ in 0..COMMANDS {
            if *namespace != QUIET && rng.random_ratio(1, 8) {
                let began_ms = trace.now_ms();
                let value = ledger.begin_once(namespace, began_ms);
                // A conditional write is a job.
                let mut set =
                    words(&format!("SET {ONCE}{value} _ {}", ["", "NX"][rng.random_range(0..2)]));
                set[2] = number(value).to_vec();
                if connection.exchange(&[set]).await? == [Frame::text("OK")] {
                    ledger.end_once(namespace, value, (began_ms, trace.now_ms()));
                    known.insert(value);
                }
                if *bug == Some(Bug::ConnectionForgetsWrites) {
                    connection = Connection::open(api, &greeting).await?;
                }
            } else {
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..120))).await;
            }
            let began_ms = trace.now_ms();
            let newest_before = |ms| ledger.acknowledged(namespace, ..ms).into_iter().rev().take(2);
            let due = Vec::from_iter(newest_before(began_ms.saturating_sub(*bound_ms)));
            let recent = newest_before(began_ms).chain([ledger.last_value()]);
            let wanted = BTreeSet::from_iter(recent.chain(due.clone()).chain(known.clone()));
            let Some(found) = read(&mut connection, &wanted, rng.random_range(0..8)).await? else {
                break;
            };
            ledger.counts.exercise(Feature::BoundedReads);
            if let Some(value) = due.iter().find(|it| !found.contains(it)) {
                return Ok(Some(format!(
                    "a read at {began_ms} ms lacks key {ONCE}{value}, which was acknowledged more than {bound_ms} ms earlier"
                )));
            }
            if let Some(value) = known.difference(&found).next() {
                return Ok(Some(format!(
                    "a read at {began_ms} ms lacks key {ONCE}{value}, which its connection had written or found"
                )));
            }
            known = found;
        }
        Ok(None)
    }
}

/// Returns those of the `wanted` keys that exist, or `None` after an error. `form` chooses a scan, a job or plain reads.
async fn read(
    connection: &mut Connection,
    wanted: &BTreeSet<u64>,
    form: u32,
) -> Result<Option<BTreeSet<u64>>, Error> {
    let keys = Vec::from_iter(wanted.iter().map(|value| format!("{ONCE}{value}")));
    let commands = match form {
        0 => vec![words(&format!("KEYS {ONCE}*"))],
        1..4 => vec![words(&format!("MGET {}", keys.join(" ")))],
        _ => keys.iter().map(|key| words(&format!("GET {key}"))).collect(),
    };
    let replies = connection.exchange(&commands).await?;
    if replies.iter().any(|it| it.error().is_some()) {
        return Ok(None);
    }
    let items = if form < 4 { replies[0].items() } else { &replies };
    let exists = |at: usize| match form {
        0 => items.iter().any(|it| it.bytes() == keys[at].as_bytes()),
        _ => matches!(items[at], Frame::Blob(..)),
    };
    Ok(Some(wanted.iter().enumerate().filter(|(at, _)| exists(*at)).map(|(_, it)| *it).collect()))
}
