//! Retries hide a mode switch from callers and never apply a write twice.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_client::proto::kv::batch_request::Op;
use rdb_client::proto::kv::{GetRequest, GetResponse, Mode, Receipt};
use rdb_client::{Client, ClientError, ClientOptions, Outcome, PutOptions};
use rdb_client::{ReadOptions, RetryPolicy};
use rdb_testkit::mock::{Act, Net, Seen, Stage, failure, status};
use rdb_types::{Epoch, NamespaceId, Reason, RegionId, SessionToken, StoreId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;
use tonic::Code;

const STORES: [&str; 3] = ["a", "b", "c"];

const STRONG: Stage = Stage { state: "strong", epoch: 1 };
const EVENTUAL: Stage = Stage { state: "eventual", epoch: 2 };
const SEALING: Stage = Stage { state: "sealing", epoch: 3 };
const STRONG_AGAIN: Stage = Stage { state: "strong", epoch: 4 };

fn options(max_attempts: Option<u32>) -> ClientOptions {
    ClientOptions::default()
        .with_retry(RetryPolicy::default().with_jitter(false).with_max_attempts(max_attempts))
        .with_discover(false)
}

fn all_at(net: &Net, stage: Stage) {
    for store in STORES {
        net.state().stages.insert(store, stage);
    }
}

/// Returns stores at `stage`, and a client that has learned the namespace's mode.
async fn finding(stage: Stage) -> (Net, Client) {
    let (net, client) = Net::with(&STORES, options(None));
    all_at(&net, stage);
    put(&client).await.unwrap();
    (net, client)
}

async fn put(client: &Client) -> Result<(), ClientError> {
    let written = client.put("n", "k", "v", PutOptions::default()).await;
    written.map(drop)
}

fn epoch_sent(seen: &Seen) -> u64 {
    match &seen.op {
        Op::Get(get) => get.read.as_ref().unwrap().seen_epoch,
        Op::Put(put) => put.seen_epoch,
        other => panic!("{other:?}"),
    }
}

fn assert_applied_once(net: &Net) {
    let mut times: BTreeMap<Bytes, usize> = BTreeMap::new();
    for id in net.state().applied.clone() {
        *times.entry(id).or_default() += 1;
    }
    assert!(times.values().all(|times| *times == 1), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn retries_hide_a_round_trip_switch_from_callers() {
    let (net, client) = Net::with(&STORES, options(None));
    all_at(&net, STRONG);
    let callers: Vec<_> = (0..9)
        .map(|number| {
            // Some callers are pinned to one store, as if it were the nearest.
            let client = match number % 3 {
                0 => client.clone(),
                _ => client.on_endpoint(number % 3),
            };
            let anonymous = number % 2 == 0;
            tokio::spawn(async move {
                let mut modes = BTreeSet::new();
                for round in 0..150 {
                    let receipt = if (round + number) % 3 == 0 {
                        let read = client.get("n", "k", ReadOptions::default());
                        read.await.unwrap().receipt
                    } else {
                        let options = PutOptions::default().with_no_request_id(anonymous);
                        let written = client.put("n", "k", "v", options);
                        written.await.unwrap().receipt
                    };
                    modes.insert(receipt.unwrap().mode);
                    sleep(Duration::from_millis(3)).await;
                }
                modes
            })
        })
        .collect();
    // Each store learns of each step slightly later than the previous store.
    for stage in [EVENTUAL, SEALING, STRONG_AGAIN] {
        sleep(Duration::from_millis(60)).await;
        for store in STORES {
            if stage.epoch == STRONG_AGAIN.epoch {
                net.state().share_ids();
            }
            net.state().stages.insert(store, stage);
            sleep(Duration::from_millis(7)).await;
        }
    }
    for caller in callers {
        let modes = caller.await.unwrap();
        assert_eq!(modes.len(), 2, "each was served in both");
    }
    // The callers share a client, so all of them send an epoch that any of them has learned.
    let finding: Vec<u64> = net.seen().iter().map(epoch_sent).collect();
    assert!(finding.is_sorted(), "{finding:?}");
    assert_eq!(finding.last(), Some(&STRONG_AGAIN.epoch));
    let with_id = net.state().applied.clone().into_iter().filter(|id| !id.is_empty());
    let times = with_id.fold(BTreeMap::<Bytes, usize>::new(), |mut times, id| {
        *times.entry(id).or_default() += 1;
        times
    });
    assert!(times.values().all(|times| *times == 1), "{times:?}");
}

/// A store that returns `MODE_CHANGED` is already serving the new mode.
#[tokio::test(start_paused = true)]
async fn from_strong_to_eventual_one_retry_is_enough() {
    let (net, client) = Net::with(&STORES, options(Some(2)));
    all_at(&net, STRONG);
    put(&client).await.unwrap();
    // The log rejects the write, which was proposed under the store's previous epoch.
    net.script("a", [Act::Reject(EVENTUAL.error("MODE_CHANGED"))]);
    all_at(&net, EVENTUAL);
    put(&client).await.unwrap();
    let last = net.seen().pop().unwrap();
    assert_eq!(epoch_sent(&last), 2, "the epoch from the error is sent at once");
}

#[tokio::test(start_paused = true)]
async fn uncertain_eventual_write_is_retried_anywhere_after_the_seal() {
    let (net, client) = finding(EVENTUAL).await;
    net.script("a", [Act::ApplyAndDisconnect]);
    let writer = tokio::spawn({
        let client = client.clone();
        async move { put(&client).await }
    });
    sleep(Duration::from_millis(5)).await;
    // The seal includes the write, so every store then knows its id. Another caller learns of the new mode.
    net.state().share_ids();
    all_at(&net, STRONG_AGAIN);
    let other = client.on_endpoint(1);
    other.get("n", "k", ReadOptions::default()).await.unwrap();
    writer.await.unwrap().unwrap();
    assert_applied_once(&net);
    assert_ne!(net.asked().last().unwrap(), "a");
}

#[tokio::test(start_paused = true)]
async fn uncertain_eventual_write_stays_at_its_store_before_the_seal() {
    let (net, client) = finding(EVENTUAL).await;
    net.script("a", [Act::ApplyAndReportUnknown]);
    put(&client).await.unwrap();
    assert_eq!(net.asked(), ["a", "a", "a"]);
    assert_applied_once(&net);

    net.script("a", [Act::ApplyAndDisconnect]);
    assert_eq!(put(&client).await.unwrap_err().outcome, Outcome::Unknown);
    assert_applied_once(&net);
}

/// The store applied the write in eventual mode, before the client knew of the switch.
#[tokio::test(start_paused = true)]
async fn uncertain_strong_write_is_not_reapplied_after_a_switch_to_eventual() {
    for first in [Act::ApplyAndReportUnknown, Act::ApplyAndDisconnect] {
        let (net, client) = finding(STRONG).await;
        all_at(&net, EVENTUAL);
        net.script("a", [first.clone()]);
        let written = put(&client).await;
        assert_applied_once(&net);
        assert_eq!(net.state().applied.len(), 2, "the first one, and this");
        match first {
            // The other stores reject the retry. The store that applied the write knows its id.
            Act::ApplyAndReportUnknown => {
                written.unwrap();
                assert_eq!(net.asked(), ["a", "a", "b", "a"]);
            }
            // The store that applied the write is down.
            _ => {
                let error = written.unwrap_err();
                assert_eq!(error.outcome, Outcome::Unknown, "{error}");
                assert!(!error.is_repeatable(), "{error}");
            }
        }
        // Later writes succeed as usual.
        put(&client).await.unwrap();
    }
}

/// The other stores may not know a namespace yet that the write itself has created.
#[tokio::test(start_paused = true)]
async fn a_first_write_is_applied_once_even_if_no_probe_finds_the_mode() {
    for (stage, outcome) in [(STRONG, None), (EVENTUAL, Some(Outcome::Unknown))] {
        let (net, client) = Net::with(&STORES, options(None));
        all_at(&net, stage);
        net.on("Get", |_: GetRequest| {
            Err::<GetResponse, _>(status(failure(Code::NotFound, "NAMESPACE_NOT_FOUND", &[], 0)))
        });
        net.script("a", [Act::ApplyAndDisconnect]);
        assert_eq!(put(&client).await.err().map(|error| error.outcome), outcome);
        assert_eq!(net.state().applied.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn uncertain_strong_write_is_retried_anywhere() {
    let (net, client) = finding(STRONG).await;
    net.script("a", [Act::ApplyAndDisconnect]);
    put(&client).await.unwrap();
    assert_applied_once(&net);
    let Op::Put(first) = &net.seen()[1].op else { panic!("no put") };
    let Some(Op::Put(last)) = net.seen().pop().map(|seen| seen.op) else { panic!("no put") };
    assert_eq!((first.only_epoch, last.only_epoch), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_region_that_is_behind_another_is_asked_with_its_own_epoch() {
    let (net, client) = Net::with(&STORES, options(None));
    net.state().receipt =
        Some(Receipt { mode: Mode::Strong as i32, epoch: 9, region_id: 7, ..Default::default() });
    put(&client).await.unwrap();
    // The next key is in a region that the client does not know yet.
    all_at(&net, STRONG_AGAIN);
    put(&client).await.unwrap();
    let finding: Vec<u64> = net.seen().iter().map(epoch_sent).collect();
    assert_eq!(finding, [0, 9, 4]);
}

/// Regression: a cluster restored from a copy taken before a switch permanently rejected clients that had seen the
/// switch.
#[tokio::test(start_paused = true)]
async fn epochs_unknown_to_the_cluster_are_evicted() {
    let (net, client) = finding(STRONG_AGAIN).await;
    all_at(&net, STRONG);
    put(&client).await.unwrap();
    let finding: Vec<u64> = net.seen().iter().map(epoch_sent).collect();
    assert_eq!((finding[1], *finding.last().unwrap()), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn session_lost_is_reported_once() {
    let (net, client) = Net::with(&["a"], options(None));
    let session = client.session();
    let token = |epoch| SessionToken::new(RegionId(2), NamespaceId(5), Epoch(epoch));
    let served = |token: &SessionToken| {
        net.state().receipt = Some(Receipt {
            mode: Mode::Eventual as i32,
            epoch: token.epoch().0,
            region_id: 2,
            session: token.encode(),
            ..Default::default()
        });
    };
    let late: VersionVector = [(StoreId::new(3).unwrap(), 7)].into_iter().collect();
    served(&token(1).with_writes(Epoch(0), &late));
    put(&session).await.unwrap();
    // The namespace became strong without the store that had the write.
    let fresh = token(3).at_revision(5);
    let encoded = BASE64_STANDARD.encode(fresh.encode());
    let metadata = [("region", "2"), ("session", &encoded)];
    let lost = failure(Code::Unavailable, "SESSION_LOST", &metadata, 0);
    net.script("a", [Act::Reject(lost)]);
    served(&token(3).at_revision(6));
    let read = |client: Client| async move { client.get("n", "k", ReadOptions::default()).await };
    let error = read(session.clone()).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::SessionLost));
    assert_eq!((error.attempts, error.outcome), (1, Outcome::NotAWrite));
    assert_eq!(error.fresh_session(), Some(fresh.encode()));
    read(session.clone()).await.unwrap();
    read(session.clone()).await.unwrap();
    let asked: Vec<Bytes> = net
        .seen()
        .into_iter()
        .filter_map(|seen| match seen.op {
            Op::Get(get) => Some(get.read.unwrap().session),
            _ => None,
        })
        .collect();
    assert_eq!(
        asked,
        [
            token(1).with_writes(Epoch(0), &late).encode(),
            fresh.encode(),
            token(3).at_revision(6).encode()
        ]
    );
}

/// The shard from `m` on last responded before a switch to strong. The first shard has since given `k` to region 2.
#[tokio::test(start_paused = true)]
async fn uncertain_write_is_retried_in_the_mode_and_epoch_of_its_own_shard() {
    let (net, client) = Net::with(&STORES, options(None));
    for (start, region_id, mode, epoch) in [("m", 8, Mode::Eventual, 2), ("", 7, Mode::Strong, 6)] {
        let (mode, shard_start) = (mode as i32, Some(start.into()));
        net.state().receipt =
            Some(Receipt { region_id, mode, epoch, shard_start, ..Receipt::default() });
        client.get("n", format!("{start}a"), ReadOptions::default()).await.unwrap();
    }
    all_at(&net, STRONG_AGAIN);
    net.script("a", [Act::ApplyAndDisconnect]);
    put(&client).await.unwrap();
    assert_applied_once(&net);
    let only_epochs = net.seen().into_iter().filter_map(|seen| match seen.op {
        Op::Put(put) => Some(put.only_epoch),
        _ => None,
    });
    assert_eq!(Vec::from_iter(only_epochs), [0, u64::MAX, 4]);
}

#[tokio::test(start_paused = true)]
async fn uncertain_write_is_not_reapplied_in_an_unknown_eventual_child() {
    let (net, client) = Net::with(&STORES, options(None));
    let (mode, epoch, shard_start) = (Mode::Strong as i32, EVENTUAL.epoch, Some(Bytes::new()));
    net.state().receipt =
        Some(Receipt { region_id: 7, mode, epoch, shard_start, ..Receipt::default() });
    client.get("n", "a", ReadOptions::default()).await.unwrap();
    all_at(&net, EVENTUAL);
    net.script("a", [Act::ApplyAndReportUnknown]);
    put(&client).await.unwrap();
    assert_applied_once(&net);
}
