//! Routing, retries and session tokens in eventual namespaces.

use bytes::Bytes;
use rdb_client::proto::kv::batch_request::Op;
use rdb_client::proto::kv::{GetRequest, GetResponse, Receipt};
use rdb_client::{Change, Client, ClientOptions, Outcome, PutOptions, ReadOptions, RetryPolicy};
use rdb_testkit::mock::{Act, Net, failure, reject, status};
use rdb_types::{Epoch, NamespaceId, RegionId, SessionToken, StoreId};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

fn options() -> ClientOptions {
    ClientOptions::default()
        .with_retry(RetryPolicy::default().with_jitter(false))
        .with_discover(false)
}

fn unknown() -> Act {
    reject(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown", 20)
}

fn token(region: u64, parts: &[(u64, u64)]) -> Bytes {
    let store = |id| StoreId::new(id).unwrap();
    let vector = parts.iter().map(|(id, at)| (store(*id), *at)).collect();
    SessionToken::new(RegionId(region), NamespaceId(5), Epoch(3))
        .with_writes(Epoch(0), &vector)
        .encode()
}

fn receipt(region_id: u64, parts: &[(u64, u64)]) -> Receipt {
    Receipt { mode: 2, epoch: 3, region_id, session: token(region_id, parts), ..Default::default() }
}

/// Returns a client that has learned from store `a` that the namespace is eventual.
async fn primed_client() -> (Net, Client) {
    let (net, client) = Net::with(&["a", "b"], options());
    net.state().receipt = Some(receipt(2, &[(1, 1)]));
    put(&client).await.unwrap();
    assert_eq!(net.asked(), ["a"]);
    (net, client)
}

async fn put(client: &Client) -> Result<u64, rdb_client::ClientError> {
    let written = client.put("n", "k", "v", PutOptions::default()).await;
    written.map(|answer| answer.version)
}

fn gets(net: &Net) -> Vec<GetRequest> {
    let seen = net.seen().into_iter();
    seen.filter_map(|seen| match seen.op {
        Op::Get(get) => Some(get),
        _ => None,
    })
    .collect()
}

/// Under last write wins, a session's write carries the version that it must exceed on any store.
#[tokio::test(start_paused = true)]
async fn session_writes_carry_after_version() {
    let (net, client) = primed_client().await;
    let session = client.session();
    let version = put(&session).await.unwrap();
    put(&session).await.unwrap();
    put(&client).await.unwrap();
    let seen = net.seen().into_iter();
    let after: Vec<u64> = seen
        .filter_map(|seen| match seen.op {
            Op::Put(put) => Some(put.after_version),
            _ => None,
        })
        .collect();
    assert!(version > 0);
    assert_eq!(after, [0, 0, version, 0]);
}

#[tokio::test(start_paused = true)]
async fn uncertain_write_is_retried_only_at_the_same_store() {
    let (net, client) = primed_client().await;
    net.script("a", [unknown()]);
    put(&client).await.unwrap();
    assert_eq!(net.asked(), ["a", "a", "a"]);
    let ids: Vec<Bytes> = net.seen()[1..].iter().map(|it| it.request_id()).collect();
    assert_eq!(ids[0], ids[1]);

    // The store disconnects before it responds, and no other store knows whether it applied the write.
    net.script("a", [Act::Disconnect]);
    let began = Instant::now();
    let error = put(&client).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown);
    assert!(!error.is_repeatable(), "{error}");
    assert!(error.to_string().contains("read before deciding"), "{error}");
    assert!(began.elapsed() < Duration::from_secs(5), "the deadline is not waited for");
    assert_eq!(net.asked(), ["a", "a", "a", "a"]);

    // Later writes go to the other store.
    put(&client).await.unwrap();
    assert_eq!(net.asked().last().unwrap(), "b");
}

#[tokio::test(start_paused = true)]
async fn uncertain_swap_stays_at_its_store_when_the_first_probe_fails() {
    let (net, client) = Net::with(&["a", "b"], options());
    let ready_at = Instant::now() + Duration::from_millis(500);
    net.on("Get", move |_: GetRequest| match Instant::now() < ready_at {
        true => Err(status(failure(Code::Unavailable, "NOT_READY", &[], 0))),
        false => Ok(GetResponse { receipt: Some(receipt(2, &[])), ..Default::default() }),
    });
    net.script("a", [reject(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown", 1000)]);
    let change = Change::Put("v".into());
    let swapped = client.compare_and_swap("n", "k", 0, change, PutOptions::default()).await;
    assert!(swapped.unwrap().success);
    assert_eq!(net.asked(), ["a", "a"]);
}

#[tokio::test(start_paused = true)]
async fn unapplied_write_fails_over_immediately() {
    for rejection in [
        reject(Code::Unavailable, "STALE_REPLICA", "not_applied", 50),
        reject(Code::FailedPrecondition, "CLOCK_SKEW", "not_applied", 0),
    ] {
        let (net, client) = primed_client().await;
        net.script("a", [rejection]);
        let began = Instant::now();
        put(&client).await.unwrap();
        assert!(began.elapsed() < Duration::from_millis(5));
        assert_eq!(net.asked(), ["a", "a", "b"]);
        // The client stays with the store that responded.
        put(&client).await.unwrap();
        assert_eq!(net.asked().last().unwrap(), "b");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_store_fails_over_all_but_in_flight_writes() {
    let ms = Duration::from_millis;
    let get = async |client: &Client| client.get("n", "k", ReadOptions::default()).await;
    let (net, client) = primed_client().await;
    net.script("a", [Act::Hang, Act::Hang]);
    let write = tokio::spawn({
        let client = client.clone();
        async move { put(&client).await }
    });
    let began = Instant::now();
    get(&client).await.unwrap();
    assert!(began.elapsed() <= ms(250), "{:?}", began.elapsed());
    assert_eq!(net.asked(), ["a", "a", "a", "b"]);
    put(&client).await.unwrap();
    assert_eq!(net.asked().last().unwrap(), "b");
    // The hanging store may have applied the write, so it is not retried elsewhere.
    assert_eq!(write.await.unwrap().unwrap_err().outcome, Outcome::Unknown);
    assert_eq!(net.asked(), ["a", "a", "a", "b", "b"]);

    // A store that responds to other calls is busy, not down.
    let (net, client) = primed_client().await;
    net.script("a", [Act::Hang]);
    let mut read = std::pin::pin!(get(&client));
    for _ in 0..20 {
        assert!(tokio::time::timeout(ms(50), &mut read).await.is_err());
        put(&client).await.unwrap();
    }
    assert!(net.asked().iter().all(|store| store == "a"));
}

/// Regression: half a second after a write hung until its deadline, the next one went to the same store.
#[tokio::test(start_paused = true)]
async fn store_with_hanging_writes_stays_avoided() {
    let (net, client) = primed_client().await;
    net.script("a", [Act::Hang]);
    assert_eq!(put(&client).await.unwrap_err().outcome, Outcome::Unknown);
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        put(&client).await.unwrap();
        assert_eq!(net.asked().last().unwrap(), "b");
    }
}

/// Regression: a session's write at another store could lose to a deletion that the session had read.
#[tokio::test(start_paused = true)]
async fn a_session_writes_after_the_deletions_that_it_has_read() {
    let (net, client) = primed_client().await;
    let session = client.session();
    let hidden_version = 1 << 40;
    net.state().receipt = Some(Receipt { hidden_version, ..receipt(2, &[(1, 1)]) });
    session.get("n", "k", ReadOptions::default()).await.unwrap();
    put(&session).await.unwrap();
    let last = net.seen().pop().unwrap().op;
    assert!(matches!(last, Op::Put(put) if put.after_version == hidden_version));
}

#[tokio::test(start_paused = true)]
async fn session_reads_carry_the_merged_token() {
    let (net, client) = primed_client().await;
    let session = client.session();
    let read = |client: Client| async move {
        let read = client.get("n", "k", ReadOptions::default()).await;
        read.unwrap();
    };
    read(client.clone()).await;
    put(&session).await.unwrap();
    net.state().receipt = Some(receipt(2, &[(2, 7)]));
    read(session.clone()).await;
    read(session.clone()).await;
    let asked: Vec<_> = gets(&net).into_iter().map(|get| get.read.unwrap()).collect();
    let tokens: Vec<&Bytes> = asked.iter().map(|read| &read.session).collect();
    let all = token(2, &[(1, 1), (2, 7)]);
    assert_eq!(tokens, [&Bytes::new(), &token(2, &[(1, 1)]), &all]);
    assert!(asked.iter().all(|read| read.seen_epoch == 3));

    // The session writes to another region, then reads from the first one again.
    net.state().receipt = Some(receipt(9, &[(3, 3)]));
    put(&session).await.unwrap();
    net.state().receipt = Some(receipt(2, &[(2, 7)]));
    read(session.clone()).await;
    let asked = gets(&net);
    let last_two: Vec<Bytes> =
        asked[asked.len() - 2..].iter().map(|get| get.read.clone().unwrap().session).collect();
    assert_eq!(
        last_two,
        [token(9, &[(3, 3)]), all],
        "asked again with what it has seen of that region"
    );
}
