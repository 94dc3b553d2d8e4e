//! The guarantees in `lib.rs` when stores reject requests, hang or disconnect.

use bytes::Bytes;
use rdb_client::proto::{admin, raft};
use rdb_client::{
    Change, Client, ClientError, ClientOptions, NamespaceOptions, Outcome, PutOptions, ReadOptions,
    RetryPolicy, WriteOptions,
};
use rdb_testkit::mock::{Act, Net, failure, reject};
use rdb_types::Reason;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

const MS: Duration = Duration::from_millis(1);

/// Options without jitter, so that the delays are exactly 10 ms, 20 ms, 40 ms.
fn exact() -> ClientOptions {
    let retry = RetryPolicy::default().with_jitter(false);
    ClientOptions::default().with_retry(retry).with_discover(false)
}

fn unknown() -> Act {
    reject(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown", 20)
}

fn no_quorum() -> Act {
    reject(Code::Unavailable, "NO_QUORUM", "not_applied", 200)
}

fn both_ways() -> [ClientOptions; 2] {
    [exact(), exact().with_batch(false)]
}

async fn put(client: &Client, options: PutOptions) -> Result<u64, ClientError> {
    client.put("n", "k", "v", options).await.map(|answer| answer.version)
}

fn within(timeout: Duration) -> PutOptions {
    PutOptions::default().with_timeout(timeout)
}

fn is_send<T: Send>(value: T) -> T {
    value
}

#[tokio::test(start_paused = true)]
async fn every_attempt_carries_the_same_request_id_and_the_time_that_is_left() {
    for options in both_ways() {
        let (net, client) = Net::with(&["a"], options);
        net.script("a", [no_quorum(), unknown(), no_quorum()]);
        let began = Instant::now();
        assert_eq!(put(&client, PutOptions::default()).await.unwrap(), 1);
        // The store's requested delays (200, 20, 200 ms) exceed the backoff (10, 20, 40 ms).
        let waited = began.elapsed();
        assert!(waited >= 420 * MS && waited < 430 * MS, "{waited:?}");
        let seen = net.seen();
        assert_eq!(seen.len(), 4);
        let id = seen[0].request_id();
        assert_eq!(id.len(), 16, "a UUID");
        assert!(seen.iter().all(|seen| seen.request_id() == id));
        let left: Vec<u64> = seen.iter().map(|seen| seen.timeout_ms).collect();
        for (left, most) in left.iter().zip([10_000, 9_800, 9_780, 9_580]) {
            assert!(*left <= most && *left + 10 >= most, "{left} of {most}");
        }

        let (net, client) = Net::with(&["a"], exact());
        put(&client, PutOptions::default()).await.unwrap();
        put(&client, PutOptions::default()).await.unwrap();
        assert_ne!(
            net.seen()[0].request_id(),
            net.seen()[1].request_id(),
            "two writes are two ids"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_id_is_repeated_only_while_nothing_can_have_been_applied() {
    for options in both_ways() {
        let (net, client) = Net::with(&["a"], options);
        let anonymous = || PutOptions::default().with_no_request_id(true);
        net.script("a", [no_quorum(), unknown()]);
        let error = put(&client, anonymous()).await.unwrap_err();
        assert_eq!(
            (error.reason, error.outcome, error.attempts),
            (Some(Reason::OutcomeUnknown), Outcome::Unknown, 2)
        );
        assert_eq!(net.seen().len(), 2);
        assert!(net.seen().iter().all(|seen| seen.request_id().is_empty()));

        // A store also treats an empty id as no id.
        net.script("a", [unknown()]);
        let given = WriteOptions::default().with_no_request_id(true);
        assert_eq!(client.delete("n", "k", given).await.unwrap_err().outcome, Outcome::Unknown);
    }
}

#[tokio::test(start_paused = true)]
async fn the_callers_own_id_is_used() {
    let (net, client) = Net::with(&["a"], exact());
    let options = PutOptions::default().with_request_id(Some(Bytes::from_static(b"order-4711")));
    net.script("a", [unknown()]);
    client.compare_and_swap("n", "k", 3, Change::Delete, options).await.unwrap();
    assert!(net.seen().iter().all(|seen| &seen.request_id()[..] == b"order-4711"));
}

/// Regression: a retry that found no quorum reported "not applied", although the earlier call had been applied.
#[tokio::test(start_paused = true)]
async fn rejected_retry_leaves_the_earlier_outcome_unknown() {
    let invalid = || reject(Code::InvalidArgument, "INVALID_ARGUMENT", "not_applied", 0);
    let rejections = [
        (no_quorum(), false, Outcome::Unknown),
        (no_quorum(), true, Outcome::NotApplied),
        // An invalid request was also rejected in the earlier call.
        (invalid(), false, Outcome::NotApplied),
    ];
    for (rejection, request_id_is_new, outcome) in rejections {
        let (net, client) = Net::with(&["a"], exact());
        net.script("a", [rejection]);
        let options = within(100 * MS)
            .with_request_id(Some(Bytes::from_static(b"order-4711")))
            .with_request_id_is_new(request_id_is_new);
        let error = put(&client, options).await.unwrap_err();
        assert_eq!(error.outcome, outcome, "{error}");
        assert_eq!(error.metadata["outcome"] == "unknown", outcome == Outcome::Unknown);
    }
}

/// Regression: if the cluster's clock was ahead, every write was rejected until the client's clock caught up.
#[tokio::test(start_paused = true)]
async fn generated_id_rejected_as_expired_is_replaced() {
    const STORE_MS: u64 = 4_000_000_000_000;
    let expired_with = |metadata: &[_]| {
        let metadata = [metadata, &[("outcome", "unknown")]].concat();
        Act::Reject(failure(Code::FailedPrecondition, "REQUEST_ID_EXPIRED", &metadata, 0))
    };
    let store_ms = STORE_MS.to_string();
    let expired = || expired_with(&[("store_time_ms", store_ms.as_str())]);
    let time_of = |id: &Bytes| rdb_types::RequestId::new(id.clone()).unwrap().made_at_ms().unwrap();
    for options in both_ways() {
        let (net, client) = Net::with(&["a"], options);
        net.script("a", [expired()]);
        put(&client, PutOptions::default()).await.unwrap();
        put(&client, PutOptions::default()).await.unwrap();
        let ids: Vec<Bytes> = net.seen().iter().map(|seen| seen.request_id()).collect();
        // The second write uses the store's time from the start.
        assert_eq!(
            Vec::from_iter(ids.iter().map(|id| time_of(id) > STORE_MS)),
            [false, true, true]
        );

        // A store that has sent the write to another replica before names no time.
        net.script("a", [expired_with(&[])]);
        let error = put(&client, PutOptions::default()).await.unwrap_err();
        assert_eq!(error.outcome, Outcome::Unknown);

        // An id that the caller supplied is never replaced.
        net.script("a", [expired()]);
        let options = PutOptions::default().with_request_id(Some(ids[0].clone()));
        let error = put(&client, options).await.unwrap_err();
        assert_eq!(error.reason, Some(Reason::RequestIdExpired));
        assert_eq!(error.outcome, Outcome::Unknown);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_costs_the_timeout_and_no_more() {
    for options in both_ways() {
        let (net, client) = Net::with(&["a"], options);
        net.script("a", [Act::Hang, Act::Hang]);
        let began = Instant::now();
        let error = put(&client, within(700 * MS)).await.unwrap_err();
        assert!(began.elapsed() >= 700 * MS && began.elapsed() < 705 * MS, "{:?}", began.elapsed());
        assert_eq!(
            (error.code, error.reason, error.outcome),
            (Code::DeadlineExceeded, Some(Reason::DeadlineExceeded), Outcome::Unknown)
        );
        assert!(error.request_id.is_some(), "what it can be repeated under");

        let read = ReadOptions::default().with_timeout(300 * MS);
        let error = client.get("n", "k", read).await.unwrap_err();
        assert_eq!(
            (error.reason, error.outcome),
            (Some(Reason::DeadlineExceeded), Outcome::NotAWrite)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_is_not_asked_by_the_next_caller() {
    let (net, client) = Net::with(&["a", "b"], exact());
    net.script("a", vec![Act::Hang; 9]);
    put(&client, within(300 * MS)).await.unwrap_err();
    put(&client, within(300 * MS)).await.unwrap();
    assert_eq!(net.asked(), ["a", "b"]);
    // A call with a short timeout does not count against the store.
    let (net, client) = Net::with(&["a", "b"], exact());
    net.script("a", [Act::Hang]);
    put(&client, within(20 * MS)).await.unwrap_err();
    put(&client, within(300 * MS)).await.unwrap();
    assert_eq!(net.asked(), ["a", "a"]);
}

#[tokio::test(start_paused = true)]
async fn last_rejection_is_reported_instead_of_the_timeout() {
    let (net, client) = Net::with(&["a"], exact());
    net.script("a", vec![no_quorum(); 50]);
    let began = Instant::now();
    let error = put(&client, within(1000 * MS)).await.unwrap_err();
    assert!(began.elapsed() <= 1000 * MS);
    assert_eq!((error.reason, error.outcome), (Some(Reason::NoQuorum), Outcome::NotApplied));
    assert!(error.attempts >= 3, "{}", error.attempts);

    // The same holds if a later attempt times out. Its outcome is unknown, so the error must not repeat the rejection's
    // "not applied".
    net.script("a", []);
    let (net, client) = Net::with(&["a"], exact());
    net.script("a", [no_quorum(), Act::Hang]);
    let error = put(&client, within(1000 * MS)).await.unwrap_err();
    assert_eq!((error.reason, error.outcome), (Some(Reason::NoQuorum), Outcome::Unknown));
    assert_eq!(error.metadata["outcome"], "unknown");
    let text = error.to_string();
    assert!(text.contains("did not answer in time"), "{text}");
    assert!(text.contains("the write may have been applied"), "{text}");
    assert!(!text.contains("not applied"), "{text}");
    // If no attempt was applied, the message says only that.
    net.script("a", vec![no_quorum(); 50]);
    let error = put(&client, within(500 * MS)).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("the write was not applied"), "{text}");
    assert!(!text.contains("may have been"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn frozen_store_fails_over_quickly() {
    for options in both_ways() {
        let (net, client) = Net::with(&["a", "b"], options.clone());
        net.freeze("a");
        let began = Instant::now();
        put(&client, PutOptions::default()).await.unwrap();
        let waited = began.elapsed();
        assert!(waited <= 210 * MS, "{waited:?}");

        // A store that is merely slow to respond causes no failover.
        let (net, client) = Net::with(&["a", "b"], options);
        net.script("a", [Act::Hang]);
        put(&client, within(3000 * MS)).await.unwrap_err();
        assert_eq!(net.asked(), ["a"]);
    }
}

#[tokio::test(start_paused = true)]
async fn without_wait_for_ready_no_quorum_is_reported_after_one_round() {
    let net = Net::default();
    let fail_fast = exact().with_wait_for_ready(false).with_batch(false);
    net.start("a");
    net.start("b");
    net.start("c");
    net.freeze("b");
    net.freeze("c");
    let client = net.client(&["b", "a", "c"], fail_fast);
    net.script("a", vec![no_quorum(); 50]);
    let began = Instant::now();
    let error = put(&client, PutOptions::default()).await.unwrap_err();
    let waited = began.elapsed();
    assert!(waited <= 2500 * MS, "{waited:?}");
    assert_eq!((error.reason, error.outcome), (Some(Reason::NoQuorum), Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn one_unknown_attempt_makes_the_whole_call_unknown() {
    let (net, client) = Net::with(&["a"], exact());
    net.script("a", std::iter::once(unknown()).chain(vec![no_quorum(); 50]));
    let error = put(&client, within(900 * MS)).await.unwrap_err();
    assert_eq!((error.reason, error.outcome), (Some(Reason::NoQuorum), Outcome::Unknown));
    assert_eq!(error.metadata["outcome"], "unknown", "the last attempt's word is not the call's");
}

#[tokio::test(start_paused = true)]
async fn invalid_request_fails_immediately_with_details() {
    for options in both_ways() {
        let (net, client) = Net::with(&["a", "b"], options);
        let metadata = [("field", "key"), ("limit", "4096")];
        let error = failure(Code::InvalidArgument, "INVALID_ARGUMENT", &metadata, 0);
        net.script("a", [Act::Reject(error)]);
        let error = put(&client, PutOptions::default()).await.unwrap_err();
        assert_eq!(
            (error.reason, error.code),
            (Some(Reason::InvalidArgument), Code::InvalidArgument)
        );
        assert_eq!(
            (error.metadata["limit"].as_str(), error.outcome),
            ("4096", Outcome::NotApplied)
        );
        assert_eq!((error.attempts, net.asked()), (1, vec!["a".to_owned()]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_goes_on_to_the_next_endpoint_at_once() {
    for options in both_ways() {
        let net = Net::default();
        net.start("c");
        let client = net.client(&["a", "b", "c"], options);
        let began = Instant::now();
        // Even a write without an id fails over, because nothing was sent.
        put(&client, PutOptions::default().with_no_request_id(true)).await.unwrap();
        assert!(began.elapsed() < 5 * MS, "{:?}", began.elapsed());
        assert_eq!(net.state().dials, ["a:1", "b:1", "c:1"]);
        put(&client, PutOptions::default()).await.unwrap();
        assert_eq!(
            net.state().dials.len(),
            3,
            "the endpoint that answered is asked first from now on"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn silent_endpoint_is_skipped_before_a_write_is_sent() {
    let net = Net::default();
    net.silence("a");
    net.start("b");
    let client = net.client(&["a", "b"], exact());
    let began = Instant::now();
    // The calls wait concurrently, not one after another.
    let calls = (0..20).map(|_| put(&client, PutOptions::default()));
    for answer in futures::future::join_all(calls).await {
        answer.unwrap();
    }
    let waited = began.elapsed();
    assert!(waited >= 200 * MS && waited < 210 * MS, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn unreachable_endpoints_fail_fast_or_are_awaited() {
    let net = Net::default();
    let client = net.client(&["a", "b"], exact().with_wait_for_ready(false));
    let began = Instant::now();
    let error = put(&client, PutOptions::default()).await.unwrap_err();
    assert_eq!(
        (error.reason, error.code, error.outcome),
        (Some(Reason::Unreachable), Code::Unavailable, Outcome::NotApplied)
    );
    assert_eq!((error.attempts, began.elapsed() < 5 * MS), (2, true));
    assert!(error.to_string().contains("connection refused"), "{error}");

    let client = net.client(&["a", "b"], exact());
    let error = put(&client, within(500 * MS)).await.unwrap_err();
    assert_eq!((error.reason, error.outcome), (Some(Reason::Unreachable), Outcome::NotApplied));
    assert!(error.attempts > 4, "it kept trying: {}", error.attempts);

    // A store that starts before the deadline is found.
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { put(&client, within(5000 * MS)).await }
    });
    tokio::time::sleep(1000 * MS).await;
    net.start("b");
    assert_eq!(waiting.await.unwrap().unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_breaks_is_replaced_and_the_write_repeated_under_its_id() {
    for options in both_ways() {
        let (net, client) = Net::with(&["a", "b"], options);
        put(&client, PutOptions::default()).await.unwrap();
        net.script("a", [Act::Disconnect]);
        put(&client, PutOptions::default()).await.unwrap();
        let seen = net.seen();
        assert_eq!(net.asked(), ["a", "a", "b"]);
        assert_eq!(seen[1].request_id(), seen[2].request_id());

        let (net, client) = Net::with(&["a", "b"], exact());
        net.script("a", [Act::Disconnect]);
        let error = put(&client, PutOptions::default().with_no_request_id(true)).await.unwrap_err();
        assert_eq!(
            (error.reason, error.outcome, net.asked().len()),
            (Some(Reason::ConnectionLost), Outcome::Unknown, 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_quorum_fails_over_to_another_store() {
    let (net, client) = Net::with(&["a", "b"], exact());
    net.script("a", vec![no_quorum(); 50]);
    put(&client, PutOptions::default()).await.unwrap();
    put(&client, PutOptions::default()).await.unwrap();
    assert_eq!(net.asked(), ["a", "b", "b"], "and stays left");
    client.get("other", "k", ReadOptions::default()).await.unwrap();
    assert_eq!(net.asked()[3..], ["a", "b"], "another namespace may be led elsewhere");
}

#[tokio::test(start_paused = true)]
async fn store_error_is_reported_instead_of_a_connect_failure() {
    let net = Net::default();
    net.start("a");
    let retry = RetryPolicy::default().with_max_attempts(4).with_jitter(false);
    let client = net.client(&["a", "b"], exact().with_wait_for_ready(false).with_retry(retry));
    net.script("a", vec![no_quorum(); 50]);
    let error = put(&client, PutOptions::default()).await.unwrap_err();
    assert_eq!((error.reason, error.outcome), (Some(Reason::NoQuorum), Outcome::NotApplied));
    assert_eq!(error.metadata["outcome"], "not_applied");
    assert_eq!(
        error.attempts, 2,
        "the store has waited for a quorum itself, and there is no other"
    );
    assert!(error.to_string().contains("cannot connect to b:1"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn leader_hint_routes_the_next_attempt() {
    let (net, client) = Net::with(&["a", "b", "c"], exact());
    let metadata = [("leader", "3"), ("leader_address", "c:1"), ("outcome", "not_applied")];
    let error = failure(Code::Unavailable, "NOT_LEADER", &metadata, 20);
    net.script("a", [Act::Reject(error)]);
    put(&client, PutOptions::default()).await.unwrap();
    put(&client, PutOptions::default()).await.unwrap();
    assert_eq!(net.asked(), ["a", "c", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_pinned_client_never_goes_elsewhere() {
    let (net, client) = Net::with(&["a", "b"], exact());
    let pinned = client.on_endpoint(1);
    net.script("b", [no_quorum(), no_quorum(), Act::Disconnect]);
    put(&pinned, PutOptions::default()).await.unwrap_err();
    assert_eq!(net.asked(), ["b", "b", "b"], "cut off from b, it does not ask a");
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_store_is_given_the_time_it_asks_for() {
    let (net, client) = Net::with(&["a", "b"], exact());
    net.script("a", [reject(Code::ResourceExhausted, "OVERLOADED", "not_applied", 150)]);
    let began = Instant::now();
    put(&client, PutOptions::default()).await.unwrap();
    assert!(began.elapsed() >= 150 * MS);
    assert_eq!(net.asked(), ["a", "a"], "no other store is less loaded: they forward");
}

fn reject_with(reason: &'static str, metadata: &[(&'static str, &str)]) -> Act {
    let metadata = [metadata, &[("outcome", "not_applied")]].concat();
    Act::Reject(failure(Code::ResourceExhausted, reason, &metadata, 0))
}

/// Regression: a client without an earlier response kept retrying at a store that had reached its own limit or had a
/// full disk.
#[tokio::test(start_paused = true)]
async fn store_specific_rejection_fails_over() {
    for rejection in [
        reject_with("OVERLOADED", &[("scope", "store")]),
        reject_with("NO_SPACE", &[("mode", "eventual")]),
    ] {
        let (net, client) = Net::with(&["a", "b"], exact());
        net.script("a", vec![rejection; 50]);
        put(&client, PutOptions::default()).await.unwrap();
        assert_eq!(net.asked(), ["a", "b"]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_is_learned_from_the_cluster() {
    let options = exact().with_discover(true);
    let (net, client) = Net::with(&["a", "b"], options);
    net.start("c");
    let store = |id, name: &str, reachable| admin::StoreSummary {
        member: Some(raft::Member {
            store_id: id,
            address: format!("{name}:1"),
            ..Default::default()
        }),
        reachable,
        status: Some(raft::StoreStatus {
            regions: vec![raft::RegionReport {
                region_id: 2,
                leader: 3,
                term: 5,
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    };
    let status = admin::ClusterStatusResponse {
        // Store d does not exist, so it must be neither preferred nor used.
        stores: vec![store(1, "a", true), store(3, "c", true), store(4, "d", true)],
        regions: vec![raft::RegionDescriptor { id: 2, ..Default::default() }],
        namespaces: vec![raft::NamespaceRow { id: 1, name: "n".into(), ..Default::default() }],
        ..Default::default()
    };
    net.on("ClusterStatus", move |()| Ok(status.clone()));
    put(&client, PutOptions::default()).await.unwrap();
    tokio::time::sleep(100 * MS).await;
    put(&client, PutOptions::default()).await.unwrap();
    assert_eq!(net.asked(), ["a", "c"], "an endpoint that was not configured");
}

#[tokio::test(start_paused = true)]
async fn invalid_options_fail_before_sending() {
    let net = Net::default();
    let client = net.client(&["a"], exact());
    let error = put(&client, PutOptions::default().with_ttl(Duration::ZERO)).await.unwrap_err();
    assert_eq!((error.reason, error.attempts), (Some(Reason::InvalidArgument), 0));
    let error = put(&client, PutOptions::default().with_ttl(Duration::MAX)).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::InvalidArgument));
    assert!(net.state().dials.is_empty());
    assert!(Client::new(ClientOptions::new(Vec::<String>::new())).is_err());
    assert!(Client::new(ClientOptions::new(["localhost"])).is_err());
    // `Duration::MAX` as a timeout must not overflow.
    net.start("a");
    put(&client, within(Duration::MAX)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn calls_can_be_spawned() {
    let (_net, client) = Net::with(&["a"], exact());
    let namespaces = is_send(async {
        let _ = client.list_namespaces().await;
        let _ = client.create_namespace("n", NamespaceOptions::default()).await;
        let _ = client.cluster_status().await;
    });
    namespaces.await;
    is_send(client.delete("n", "k", WriteOptions::default())).await.unwrap();
}
