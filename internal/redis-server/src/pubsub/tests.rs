//! Tests hubs that are joined by a transport in memory, on a paused clock.

use super::*;
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use rdb_proto::raft::{peer_request, peer_response};
use rdb_raft::transport::{Lane, Transport, TransportError};
use rdb_request::client_buffers::{Account, ClientBuffers};
use rdb_runtime::error::Error;
use rdb_runtime::tasks::Tasks;
use rdb_types::RegionId;
use tokio::time::sleep;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    Down,
    Silent,
    LosesReplies,
    Older,
}

/// Two stores. The fault applies in both directions.
struct Pair {
    hubs: Mutex<[Arc<Hub>; 2]>,
    tasks: Mutex<[Tasks; 2]>,
    fault: Mutex<Fault>,
}

struct Endpoint(Arc<Pair>, usize);

fn store(at: usize) -> StoreId {
    StoreId::new(at as u64 + 1).unwrap()
}

impl Transport for Endpoint {
    fn call(
        &self,
        to: StoreId,
        _: Lane,
        _: RegionId,
        request: peer_request::Body,
        limit: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        let (pair, from, why) = (self.0.clone(), self.1, String::new);
        let peer_request::Body::Relay(request) = request else { panic!("{request:?}") };
        let call = async move {
            sleep(Duration::from_millis(10)).await;
            let fault = *pair.fault.lock();
            match fault {
                Fault::Down => return Err(TransportError::Unreachable { to, why: why() }),
                Fault::Older => return Err(TransportError::Refused(Error::invalid("body", ""))),
                Fault::Silent => return pending().await,
                Fault::None | Fault::LosesReplies => {}
            }
            pair.hub(1 - from).contacts.record_contact(store(from));
            let reply = pair.hub(1 - from).receive(store(from), request);
            if fault == Fault::LosesReplies {
                return pending().await;
            }
            pair.hub(from).contacts.record_contact(to);
            Ok(peer_response::Body::Relay(reply))
        };
        let timed_out = move |_| Err(TransportError::NoAnswer { to, why: why() });
        timeout(limit, call).map(move |result| result.unwrap_or_else(timed_out)).boxed()
    }
}

impl Pair {
    async fn start() -> Arc<Pair> {
        let hubs = Mutex::new([(); 2].map(|()| Arc::new(Hub::new(Arc::default(), 0))));
        let tasks = Mutex::new([(); 2].map(|()| Tasks::system()));
        let pair = Arc::new(Pair { hubs, tasks, fault: Mutex::new(Fault::None) });
        (0..2).for_each(|at| pair.restart(at, 1));
        settle().await;
        pair
    }

    fn restart(self: &Arc<Self>, at: usize, incarnation: u64) {
        let (hub, tasks) = (Arc::new(Hub::new(Arc::default(), usize::MAX)), Tasks::system());
        self.hubs.lock()[at] = hub.clone();
        let transport = Arc::new(Endpoint(self.clone(), at));
        tasks.spawn(hub.run(move || vec![store(1 - at)], transport, incarnation));
        std::mem::replace(&mut self.tasks.lock()[at], tasks).abort_all();
    }

    fn hub(&self, at: usize) -> Arc<Hub> {
        self.hubs.lock()[at].clone()
    }

    fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }
}

async fn settle() {
    sleep(Duration::from_secs(2)).await;
}

fn topic(name: &str) -> Topic {
    Topic { kind: Kind::Channel, namespace: "n".to_owned(), name: name.to_owned().into() }
}

fn account() -> Arc<Account> {
    ClientBuffers::new(64 << 20).open()
}

async fn subscribe(hub: &Hub, id: u64) -> Arc<Mailbox> {
    let mailbox = Mailbox::new(id, &account());
    hub.subscribe(&topic("c"), &mailbox);
    hub.announce().await;
    mailbox
}

fn message(channel: &str, payload: &str) -> Message {
    Message {
        also_in: Vec::new(),
        is_shard: false,
        channel: channel.to_owned().into(),
        payload: payload.to_owned().into(),
    }
}

fn publish(hub: &Hub, payload: &str) -> u64 {
    hub.publish("n", &message("c", payload))
}

fn payloads(mailbox: &Mailbox) -> Vec<String> {
    let mut payloads = Vec::new();
    mailbox.take(usize::MAX, |frame| {
        payloads.extend(String::from_utf8_lossy(frame).lines().last().map(str::to_owned));
    });
    mailbox.release();
    payloads
}

#[tokio::test(start_paused = true)]
async fn a_subscription_gets_exactly_the_messages_that_counted_it() {
    let pair = Pair::start().await;
    assert_eq!(publish(&pair.hub(0), "still in flight"), 0);
    let mailbox = subscribe(&pair.hub(1), 1).await;
    for payload in ["a", "b"] {
        assert_eq!(pair.hub(0).publish("n", &message("c", payload)), 1);
    }
    settle().await;
    assert_eq!(payloads(&mailbox), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_made_during_a_partition_gets_the_first_message_after_it() {
    let pair = Pair::start().await;
    pair.set(Fault::Down);
    let mailbox = subscribe(&pair.hub(1), 1).await;
    pair.set(Fault::None);
    publish(&pair.hub(0), "first");
    settle().await;
    assert_eq!(payloads(&mailbox), ["first"]);
    assert_eq!(publish(&pair.hub(0), "counted"), 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_message_that_was_never_sent_is_tried_again() {
    let pair = Pair::start().await;
    let mailbox = subscribe(&pair.hub(1), 1).await;
    for (fault, payload, seconds) in
        [(Fault::LosesReplies, "once", 20), (Fault::Down, "too old", 20), (Fault::Down, "late", 1)]
    {
        pair.set(fault);
        publish(&pair.hub(0), payload);
        sleep(Duration::from_secs(seconds)).await;
        pair.set(Fault::None);
        sleep(Duration::from_secs(10)).await;
    }
    assert_eq!(payloads(&mailbox), ["once", "late"]);
    assert_eq!(pair.hub(0).stats().dropped, 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_or_older_store_is_not_waited_for_or_counted() {
    let large = "x".repeat(1 << 20);
    for fault in [Fault::Down, Fault::Silent, Fault::Older] {
        let pair = Pair::start().await;
        let (hub, _mailbox) = (pair.hub(0), subscribe(&pair.hub(1), 1).await);
        pair.set(fault);
        assert_eq!(publish(&hub, "first"), 1);
        sleep(Duration::from_secs(6)).await;
        for _ in 0..40 {
            assert_eq!(hub.publish("n", &message("c", &large)), 0);
            assert!(hub.wait_for_capacity().now_or_never().is_some());
        }
        assert!(subscribe(&hub, 2).now_or_never().is_some());
        let queued_messages = link::MAX_QUEUED_BYTES as u64 >> 20;
        assert!(fault == Fault::Older || hub.stats().dropped >= 40 - queued_messages);
    }
}

#[tokio::test(start_paused = true)]
async fn a_publisher_that_outruns_a_healthy_store_waits_and_loses_nothing() {
    let pair = Pair::start().await;
    let (mailbox, large) = (subscribe(&pair.hub(1), 1).await, "x".repeat(1 << 20));
    let mut received = 0;
    for _ in 0..50 {
        pair.hub(0).wait_for_capacity().await;
        publish(&pair.hub(0), &large);
        received += payloads(&mailbox).len();
    }
    settle().await;
    assert_eq!(received + payloads(&mailbox).len(), 50);
}

#[tokio::test(start_paused = true)]
async fn counts_recover_from_a_restart_of_either_store() {
    let pair = Pair::start().await;
    let mailbox = Mailbox::new(1, &account());
    // These topics do not fit in one request.
    (0..10_000).for_each(|at| pair.hub(1).subscribe(&topic(&at.to_string()), &mailbox));
    for (restarted, expected) in [(0, 10_000), (1, 0)] {
        settle().await;
        pair.restart(restarted, 2);
        settle().await;
        assert_eq!(pair.hub(0).names("n", Kind::Channel, false).len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn subscribers_share_a_message_and_the_slowest_are_disconnected() {
    let (hub, large) = (Hub::new(Arc::default(), 40 << 20), "x".repeat(1 << 20));
    let accounts = [(); 3].map(|()| account());
    let mailboxes = [0, 1, 2].map(|id| Mailbox::new(id, &accounts[id as usize]));
    for (mailbox, channel) in mailboxes.iter().zip(["a", "a", "b"]) {
        hub.subscribe(&topic(channel), mailbox);
    }
    let evicted = || accounts.each_ref().map(|it| it.evicted().now_or_never().is_some());
    let send = |channel, count| {
        for _ in 0..count {
            hub.publish("n", &message(channel, &large));
        }
    };
    send("a", 25);
    assert_eq!(hub.frame_bytes.load(Ordering::Relaxed) >> 20, 25);
    assert_eq!(payloads(&mailboxes[0]).len(), 25);
    send("b", 20);
    assert_eq!(evicted(), [false, true, false], "over the store's limit");
    send("b", mailbox::MAX_BACKLOG_BYTES >> 20);
    assert_eq!(evicted(), [false, true, true], "over a subscriber's limit");
    assert_eq!((hub.frame_bytes.load(Ordering::Relaxed), hub.stats().overruns), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn committed_messages_have_arrived_after_a_flush_and_are_not_repeated() {
    let pair = Pair::start().await;
    let mailboxes = [subscribe(&pair.hub(0), 1).await, subscribe(&pair.hub(1), 2).await];
    for (at, expected) in [(0, &["a", "b"][..]), (1, &[])] {
        pair.hub(at).publish_committed("n", &[message("c", "a"), message("c", "b")], 7);
        pair.hub(at).flush().await;
        mailboxes.iter().for_each(|it| assert_eq!(payloads(it), expected));
    }
}
