//! The steps of the demo, each reported with its measurements.

use super::cart::{self, Cart, Side};
use super::checks::{Digests, Evidence};
use super::cluster::{Cluster, TIMEOUT};
use super::failed;
use super::load::{self, CLIENTS, NAMESPACE};
use super::partition::{self, Isolated};
use super::replacement;
use super::screen::{Screen, grouped, spent};
use super::switching::{self};
use super::view::View;
use crate::exit::Error;
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use rdb_check::convergence::Replica;
use rdb_client::{Client, KeyValue, NamespaceOptions, PutOptions, ReadOptions, ScanOptions};
use rdb_server::config::Config;
use rdb_types::{Mode, StoreId};
use rdb_workload::workload::Workload;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::sleep;

/// The number of records loaded before the first fault.
const RECORDS: u64 = 20_000;
const RECORD_BYTES: usize = 256;
const RECORD_PREFIX: &str = "record/";
/// The number of concurrent writers that load them.
const LOADERS: usize = 256;

/// Runs all steps, with `phase` of load between events, and returns the evidence to check.
pub(super) async fn run(
    screen: &Screen,
    cluster: &mut Cluster,
    dir: &std::path::Path,
    phase: Duration,
) -> Result<Evidence, Error> {
    let client = begin(screen, cluster).await?;
    let records = fill(screen, &client).await?;
    let load = load::start(cluster, &client).await?;
    under_load(screen, &load, phase).await?;
    let (leader_lost, leaderless) = kill_the_leader(screen, cluster, &client, &load, phase).await?;
    let (isolated, cart) =
        isolate_the_leader(screen, cluster, &client, &load, phase, leaderless).await?;
    let switched = switching::switch_round_trip(screen, cluster, phase).await?;
    let replaced = replacement::replace_a_store(screen, cluster, &load).await?;
    screen.doing("stopping the clients");
    let history = load.stop().await?;
    screen.doing("comparing the stores");
    let replicas = replicas(cluster, &client).await?;
    let reader = load::linearizable(&client, NAMESPACE);
    let unique_found = history.scan(&reader).await.map_err(failed)?;
    let records_found = count_records(&client).await?;
    let (calls, balances) = (history.calls()?, history.balances(&client).await?);
    let observed = std::mem::take(&mut *history.observed());
    screen.say(format!(
        "stopped the clients after {} writes and read everything back from each store",
        grouped(observed.acks.count())
    ))?;
    let undone = super::accident::undo_an_accident(screen, cluster, dir).await?;
    screen.doing("checking the histories");
    Ok(Evidence {
        calls,
        unique: observed.unique,
        unique_found,
        records,
        records_found,
        bank: observed.ledger,
        balances,
        isolated,
        cart,
        switched,
        replaced,
        undone,
        quorum_timeout: Config::default().consistency.quorum_timeout,
        leader_lost,
        replicas,
    })
}

async fn begin(screen: &Screen, cluster: &mut Cluster) -> Result<Client, Error> {
    let stores =
        cluster.ids().into_iter().map(|store| format!("{store} at {}", cluster.addr(store)));
    screen.say(format!("starting stores {}", stores.collect::<Vec<_>>().join(", ")))?;
    screen.doing("waiting for the stores to form a cluster");
    let began = Instant::now();
    cluster.start().await?;
    let client = cluster.client()?;
    let leader = leader(&client).await?;
    screen.say(format!(
        "ready after {}: one cluster of 3, store {leader} leads",
        spent(began.elapsed())
    ))?;

    client.create_namespace(NAMESPACE, NamespaceOptions::new(Mode::Strong)).await?;

    cart::open(cluster, &client).await?;
    screen.say(format!(
        "created namespace {NAMESPACE}, mode strong, and namespace {}, mode eventual",
        cart::NAMESPACE
    ))?;
    Ok(client)
}

/// Loads the records. Returns how many were acknowledged.
async fn fill(screen: &Screen, client: &Client) -> Result<u64, Error> {
    let bar = screen.counting("loading records", RECORDS);
    let began = Instant::now();
    let writes = stream::iter(0..RECORDS).map(|number| {
        let client = client.clone();
        async move {
            let key = format!("{RECORD_PREFIX}{number:08}");
            client.put(NAMESPACE, key, record(number), PutOptions::default()).await
        }
    });
    let mut writes = writes.buffer_unordered(LOADERS);
    while writes.try_next().await?.is_some() {
        bar.inc(1);
    }
    let took = began.elapsed();
    let per_second = (RECORDS as f64 / took.as_secs_f64()) as u64;
    screen.say(format!(
        "loaded {} records of {RECORD_BYTES} bytes in {}: {} writes/s from {LOADERS} callers, each synced on a quorum before it was acknowledged",
        grouped(RECORDS),
        spent(took),
        grouped(per_second)
    ))?;
    Ok(RECORDS)
}

/// A value derived from the record's number.
fn record(number: u64) -> Bytes {
    let mut text = format!("record {number} ");
    while text.len() < RECORD_BYTES {
        text.push((b'a' + ((number as usize + text.len()) % 26) as u8) as char);
    }
    text.into()
}

async fn under_load(screen: &Screen, load: &Workload, phase: Duration) -> Result<(), Error> {
    screen.doing(format!("{CLIENTS} clients running"));
    let began = Instant::now();
    sleep(phase).await;
    let seen = load.observed().acks.between(began, Instant::now());
    screen.say(format!(
        "{CLIENTS} rate-limited clients, with every call recorded: {} writes/s, median {}, p99 {}",
        grouped(seen.per_second),
        spent(seen.median),
        spent(seen.p99)
    ))
}

/// Kills the leader under load, then restarts it. Returns the write outage and the eventual writes made meanwhile.
async fn kill_the_leader(
    screen: &Screen,
    cluster: &mut Cluster,
    client: &Client,
    load: &Workload,
    phase: Duration,
) -> Result<(Option<Duration>, Side), Error> {
    let victim = leader(client).await?;
    let other = cluster.ids().into_iter().find(|&store| store != victim);
    let other = other.ok_or_else(|| failed("the cluster has only one store".to_owned()))?;
    let errors = failed_calls(load);
    screen.doing(format!("store {victim} is down, load continues"));
    let killed = Instant::now();
    cluster.kill(victim);
    screen.say(format!("killed store {victim}, the leader, under load"))?;
    let leaderless = cart::write_without_leader(cluster, other, phase);
    let writes_again = async {
        let resumed = load.writes_again(killed, TIMEOUT, "the kill").await;
        sleep(phase).await;
        resumed
    };
    let (leaderless, resumed) = tokio::join!(leaderless, writes_again);
    let leaderless = leaderless?;
    if resumed.is_err() {
        return Ok((None, leaderless));
    }
    let seen = load.observed().acks.between(killed, Instant::now());
    let now = leader(client).await?;
    let errors = failed_calls(load) - errors;
    screen.say(format!(
        "store {now} is the new leader; writes paused for {}, then {} were acknowledged; {errors} calls failed, counting the client pinned to store {victim}",
        spent(seen.longest_pause),
        grouped(seen.count)
    ))?;
    screen.say(format!(
        "{}, eventual, needed no leader: store {other} accepted {} writes meanwhile",
        cart::NAMESPACE,
        grouped(leaderless.writes)
    ))?;

    screen.doing(format!("restarting store {victim}"));
    let began = Instant::now();
    let goal = committed(client).await?;
    cluster.start().await?;
    catch_up(client, victim, &goal).await?;
    screen
        .say(format!("restarted store {victim}: it caught up after {}", spent(began.elapsed())))?;
    Ok((Some(seen.longest_pause), leaderless))
}

async fn isolate_the_leader(
    screen: &Screen,
    cluster: &Cluster,
    client: &Client,
    load: &Workload,
    phase: Duration,
    leaderless: Side,
) -> Result<(Isolated, Cart), Error> {
    let victim = leader(client).await?;
    let others: Vec<StoreId> = cluster.ids().into_iter().filter(|&store| store != victim).collect();
    let errors = failed_calls(load);
    screen.say(format!(
        "partitioning store {victim}, the leader, from the others; clients still reach all three"
    ))?;
    screen.doing(format!("store {victim} is isolated, load continues"));
    let how_long = Config::default().consistency.quorum_timeout + phase;
    let (seen, sides) = tokio::join!(
        partition::observe(cluster, load, victim, how_long),
        cart::write_on_both_sides(cluster, victim, phase)
    );
    let (seen, sides) = (seen?, sides?);
    match &seen.others_wrote_after {
        Ok(after) => screen.say(format!(
            "the other two elected a leader and resumed writes {} after the partition",
            spent(*after)
        ))?,
        Err(error) => screen.say(format!("the other two accept no writes: {error}"))?,
    }
    match &seen.rejection {
        Some(rejection) => screen.say(format!(
            "store {victim} answers writes with NO_QUORUM {} after the partition (reached {} of {} needed), and linearizable reads too ({} rejected)",
            spent(rejection.after),
            rejection.reached,
            rejection.needed,
            seen.reads_rejected
        ))?,
        None => screen.say(format!("store {victim} never said NO_QUORUM"))?,
    }
    if let Some(last) = seen.stale_reads.last() {
        screen.say(format!(
            "it still serves stale reads: the last value was outdated by {}, and its receipt said \"at most {} old\"",
            spent(last.age),
            spent(last.bound)
        ))?;
    }

    cart::report(screen, &sides)?;

    let elsewhere = cluster.client_of(&others)?;
    let goal = committed(&elsewhere).await?;
    screen.doing("the partition is healed");
    let began = Instant::now();
    cluster.heal();
    let caught_up = async { (catch_up(&elsewhere, victim, &goal).await, began.elapsed()) };
    let ((caught_up, took), converged) = tokio::join!(caught_up, cart::converge(&elsewhere, began));
    caught_up?;
    let errors = failed_calls(load) - errors;
    screen.say(format!(
        "healed: store {victim} caught up after {}; {errors} calls failed, counting the client pinned to it",
        spent(took)
    ))?;
    cart::report_converged(screen, &converged)?;
    let cart = cart::gather(screen, cluster, client, leaderless, sides, converged).await?;
    Ok((seen, cart))
}

/// Reads each store's replica of the strong namespace once all have caught up.
async fn replicas(
    cluster: &Cluster,
    client: &Client,
) -> Result<Vec<Replica<Digests, Bytes, Bytes>>, Error> {
    let caught_up = |view: &View| view.is_caught_up(cluster).then(|| View(view.0.clone()));
    let view = View::wait(client, "all stores catch up", caught_up).await;
    let mut replicas = Vec::new();
    for store in cluster.ids() {
        let view = view.as_ref().map_err(ToString::to_string);
        let digest = view.and_then(|view| view.digests(store, NAMESPACE));
        replicas.push(cluster.replica(store, NAMESPACE, digest).await?);
    }
    Ok(replicas)
}

/// Counts the preloaded records that still have their original value.
async fn count_records(client: &Client) -> Result<u64, Error> {
    let options =
        ScanOptions::default().with_prefix(RECORD_PREFIX).with_read(ReadOptions::linearizable());
    let found: Vec<KeyValue> = client.scan(NAMESPACE, options).try_collect().await?;
    let intact = (0..).zip(found).filter(|(n, it)| it.value == record(*n));
    Ok(intact.count() as u64)
}

/// The current commit index of each data region.
async fn committed(client: &Client) -> Result<BTreeMap<u64, u64>, Error> {
    Ok(View::wait(client, "a store responds", |view| Some(view.committed())).await?)
}

async fn catch_up(client: &Client, store: StoreId, goal: &BTreeMap<u64, u64>) -> Result<(), Error> {
    let done = |view: &View| view.has_applied(store, goal).then_some(());
    Ok(View::wait(client, &format!("store {store} catches up"), done).await?)
}

async fn leader(client: &Client) -> Result<StoreId, Error> {
    Ok(View::wait(client, "a leader is elected", View::leader).await?)
}

fn failed_calls(load: &Workload) -> u64 {
    load.errors().values().sum()
}
