//! Batching of concurrent operations on one stream.

use rdb_client::{ClientOptions, Outcome, PutOptions, ReadOptions, Reason, RetryPolicy};
use rdb_testkit::mock::{Act, Net};
use std::time::Duration;
use tonic::Code;

fn once() -> ClientOptions {
    let retry = RetryPolicy::default().with_max_attempts(1);
    ClientOptions::default().with_retry(retry).with_discover(false)
}

#[tokio::test(start_paused = true)]
async fn concurrent_operations_share_messages() {
    let (net, client) = Net::with(&["a"], once());
    let callers = (0..64).map(|caller: u32| {
        net.fill(&[&format!("k{caller}")]);
        let client = client.clone();
        tokio::spawn(async move {
            for _ in 0..10 {
                let key = format!("k{caller}");
                let answer = client.get("n", key.clone(), ReadOptions::default()).await.unwrap();
                assert_eq!(answer.value, key, "the answer of another caller");
            }
        })
    });
    for caller in futures::future::join_all(callers).await {
        caller.unwrap();
    }
    assert_eq!(net.seen().len(), 640);
    let messages = net.state().messages;
    assert!(messages <= 640 / 8, "{messages} for 640 operations");
    assert_eq!(net.state().dials.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn messages_are_bounded() {
    let options = once().with_max_batch_ops(4);
    let (net, client) = Net::with(&["a"], options);
    let calls = (0..64).map(|_| client.get("n", "k", ReadOptions::default()));
    for answer in futures::future::join_all(calls).await {
        answer.unwrap();
    }
    let messages = net.state().messages;
    assert!(messages >= 16, "{messages}");

    // The byte limit: each operation is 300 KiB, and a message holds 1 MiB.
    let (net, client) = Net::with(&["a"], once());
    let value = vec![0_u8; 300 << 10];
    let calls = (0..9).map(|_| client.put("n", "k", value.clone(), PutOptions::default()));
    for answer in futures::future::join_all(calls).await {
        answer.unwrap();
    }
    let messages = net.state().messages;
    assert!(messages >= 3, "{messages}");
}

#[tokio::test(start_paused = true)]
async fn oversized_operation_is_sent_as_a_unary_call() {
    let (net, client) = Net::with(&["a"], once());
    client.put("n", "k", vec![0_u8; 2 << 20], PutOptions::default()).await.unwrap();
    client.put("n", "k", "small", PutOptions::default()).await.unwrap();
    let batched: Vec<bool> = net.seen().iter().map(|seen| seen.batched).collect();
    assert_eq!(batched, [false, true]);
}

/// Options that allow messages above the mock store's 4 MiB limit, which is tonic's default.
fn beyond_the_limit() -> ClientOptions {
    ClientOptions::default().with_max_batch_bytes(64 << 20).with_discover(false)
}

#[tokio::test(start_paused = true)]
async fn oversized_batch_is_retried_singly_and_the_limit_is_learned() {
    let (net, client) = Net::with(&["a"], beyond_the_limit());
    let both = || {
        let value = vec![0_u8; 3 << 20];
        [1, 2].map(|_| client.put("n", "k", value.clone(), PutOptions::default()))
    };
    for answer in futures::future::join_all(both()).await {
        answer.unwrap();
    }
    let batched = || -> Vec<bool> { net.seen().iter().map(|seen| seen.batched).collect() };
    assert_eq!(batched(), [false, false]);
    // The client has now learned the limit.
    for answer in futures::future::join_all(both()).await {
        answer.unwrap();
    }
    assert_eq!(batched(), [false, false, true, true]);
    assert_eq!(net.state().messages, 2, "one each");
    assert_eq!(net.state().dials.len(), 1);

    // A write without a request id cannot be retried.
    let (_net, client) = Net::with(&["a"], beyond_the_limit());
    let options = PutOptions::default().with_no_request_id(true);
    let calls = [1, 2].map(|_| client.put("n", "k", vec![0_u8; 3 << 20], options.clone()));
    for answer in futures::future::join_all(calls).await {
        let error = answer.unwrap_err();
        assert_eq!((error.outcome, error.attempts), (Outcome::Unknown, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_operation_fails_permanently_and_reports_the_limit() {
    let unary = beyond_the_limit().with_batch(false);
    for options in [beyond_the_limit(), unary] {
        let (net, client) = Net::with(&["a"], options);
        let error =
            client.put("n", "k", vec![0_u8; 5 << 20], PutOptions::default()).await.unwrap_err();
        assert_eq!(
            (error.code, error.outcome, error.attempts),
            (Code::InvalidArgument, Outcome::NotApplied, 1)
        );
        assert_eq!(error.metadata["limit"], "4194304");
        let text = error.to_string();
        assert!(text.contains("limits.max_request"), "{text}");
        assert!(!text.contains("repeat"), "{text}");
        assert!(net.seen().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_stream_is_retried() {
    let (net, client) = Net::with(&["a"], beyond_the_limit());
    net.script("a", [Act::EndStream(Code::Cancelled)]);
    client.put("n", "k", "v", PutOptions::default()).await.unwrap();
    let seen = net.seen();
    assert_eq!(seen.len(), 2);
    assert_eq!(seen[0].request_id(), seen[1].request_id());
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_is_waited_for_until_the_deadline() {
    let options = once().with_max_queued_ops(1).with_max_batch_ops(1);
    let (net, client) = Net::with(&["a"], options);
    let calls = (0..50).map(|_| client.put("n", "k", "v", PutOptions::default()));
    for answer in futures::future::join_all(calls).await {
        answer.unwrap();
    }
    assert_eq!(net.seen().len(), 50);
}

#[tokio::test(start_paused = true)]
async fn stream_end_gives_sent_writes_an_unknown_outcome() {
    let (net, client) = Net::with(&["a"], once());
    net.script("a", [Act::Hang, Act::Hang, Act::EndStream(Code::Internal)]);
    let hanging = [1, 2].map(|_| {
        let client = client.clone();
        tokio::spawn(async move { client.put("n", "k", "v", PutOptions::default()).await })
    });
    tokio::time::sleep(Duration::from_millis(10)).await;
    let error = client.get("n", "k", ReadOptions::default()).await.unwrap_err();
    assert_eq!((error.code, error.outcome), (Code::Internal, Outcome::NotAWrite));
    for call in hanging {
        let error = call.await.unwrap().unwrap_err();
        assert_eq!((error.code, error.outcome), (Code::Internal, Outcome::Unknown));
    }
    client.put("n", "k", "v", PutOptions::default()).await.unwrap();
    assert_eq!(net.state().dials.len(), 1, "a new stream, on the same connection");
}

#[tokio::test(start_paused = true)]
async fn disconnect_fails_all_in_flight_calls_immediately() {
    let (net, client) = Net::with(&["a"], once());
    net.script("a", [Act::Hang, Act::Disconnect]);
    let began = tokio::time::Instant::now();
    let calls = (0..2).map(|_| client.put("n", "k", "v", PutOptions::default()));
    for answer in futures::future::join_all(calls).await {
        let error = answer.unwrap_err();
        assert_eq!((error.reason, error.outcome), (Some(Reason::ConnectionLost), Outcome::Unknown));
    }
    assert!(began.elapsed() < Duration::from_millis(10), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_do_not_affect_others() {
    let (net, client) = Net::with(&["a"], once());
    net.fill(&["gone", "k"]);
    net.script("a", vec![Act::Hang; 3]);
    for _ in 0..3 {
        let call = client.get("n", "gone", ReadOptions::default());
        tokio::time::timeout(Duration::from_millis(5), call).await.unwrap_err();
    }
    let answer = client.get("n", "k", ReadOptions::default()).await.unwrap();
    assert_eq!(&answer.value[..], b"k");
    assert_eq!(net.state().dials.len(), 1);
}
