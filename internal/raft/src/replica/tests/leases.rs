//! Tests reads without Raft's task, and leases.

use super::*;
use rdb_proto::raft::{AppendRequest, VoteRequest};
use tokio::time::Instant;

const MS: Duration = Duration::from_millis(1);

impl Node {
    /// Runs a round at time 0 of the lease's clock.
    async fn take_lease(&self) -> Option<u64> {
        let mut followers = Followers::new(self.replica.network.clone());
        self.replica.read_index(&mut followers, SETTLE, Some(Duration::ZERO)).await
    }

    fn reads_locally(&self, at: Duration) -> bool {
        self.replica.local_read_index(Some(at)).is_some()
    }
}

/// The time that store 2 takes to grant store 3 its vote, in spite of openraft's own lease.
async fn time_of_vote(nodes: &[Node], net: &Mutex<Net>, transfer_term: u64) -> Duration {
    let last = nodes[1].applied().last().map(|it| wire::log_id_to_wire(&it.log_id));
    let request = VoteRequest {
        vote: Some(Vote { term: 2, node: 3, committed: false }),
        last_log_id: last,
        leadership_transfer: true,
        transfer_term,
    };
    let (began, reply) = (Instant::now(), net.lock().inbound[&store(2)].vote(request));
    assert!(reply.await.unwrap().granted);
    began.elapsed()
}

async fn ask_for_promise(nodes: &[Node], net: &Mutex<Net>) -> Duration {
    let vote = Some(nodes[0].replica.vote());
    let request =
        AppendRequest { vote, only_confirms: true, wants_lease: true, ..Default::default() };
    let reply = net.lock().inbound[&store(2)].append(store(1), request);
    MS * reply.await.unwrap().lease_ms
}

#[tokio::test(start_paused = true)]
async fn a_lease_covers_later_writes_and_ends_before_the_promise() {
    let (nodes, _net) = group().await;
    assert!(!nodes[0].reads_locally(Duration::ZERO));
    nodes[0].write().await;
    let index = nodes[0].take_lease().await.unwrap();
    nodes[0].write().await;
    let read = |at| nodes[0].replica.local_read_index(at);
    assert_eq!(read(Some(MS)), Some(LocalRead { index: index + 1, needs_renewal: false }));
    assert_eq!(read(Some(224 * MS)), Some(LocalRead { index: index + 1, needs_renewal: true }));
    assert_eq!([read(Some(225 * MS)), read(None)], [None, None]);
    assert_eq!(nodes[1].take_lease().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_ends_the_lease_and_is_not_delayed_by_it() {
    for is_lost in [false, true] {
        let (nodes, net) = group().await;
        net.lock().misses_transfers = is_lost.then(|| store(2));
        nodes[0].take_lease().await.unwrap();
        assert!(nodes[0].reads_locally(MS));
        nodes[0].replica.transfer_leader(store(2)).await.unwrap();
        sleep(20 * MS).await;
        assert_eq!(nodes[2].term_and_leader().1, Some(store(if is_lost { 1 } else { 2 })));
        nodes[0].take_lease().await;
        assert!(!nodes[0].reads_locally(MS));
    }
}

#[tokio::test(start_paused = true)]
async fn a_vote_waits_for_the_promise_unless_its_leader_has_transferred() {
    for (transfer_term, waits) in [(0, true), (1, false)] {
        let (nodes, net) = group().await;
        nodes[0].write().await;
        sleep(MS).await;
        assert_eq!(ask_for_promise(&nodes, &net).await, MAX_PROMISE);
        let took = time_of_vote(&nodes, &net, transfer_term).await;
        assert_eq!(took >= MAX_PROMISE, waits, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_follower_outwaits_any_promise() {
    let (mut nodes, net) = group().await;
    nodes[1].replica.shutdown().await;
    nodes[1] = Node::start(store(2), &net, nodes[1].log.clone(), nodes[1].machine.clone()).await;
    assert!(time_of_vote(&nodes, &net, 0).await >= MAX_PROMISE);
}

#[tokio::test(start_paused = true)]
async fn promises_shrink_to_nothing_without_heartbeats() {
    let (nodes, net) = group().await;
    nodes[0].write().await;
    nodes[0].replica.set_ticks(false).await;
    sleep(200 * MS).await;
    assert!((90 * MS..=100 * MS).contains(&ask_for_promise(&nodes, &net).await));
    sleep(110 * MS).await;
    assert_eq!(ask_for_promise(&nodes, &net).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_leader_serves_no_read_in_its_old_term() {
    let (mut nodes, net) = group().await;
    let vote = nodes[0].replica.vote();
    assert!(nodes[0].replica.read_index_confirmed_by(store(2), vote).is_some());
    nodes[0].replica.shutdown().await;
    nodes[0] = Node::start(store(1), &net, nodes[0].log.clone(), nodes[0].machine.clone()).await;
    sleep(MS).await;
    assert_eq!(nodes[0].replica.read_index_confirmed_by(store(2), vote), None);
    assert_eq!(nodes[0].take_lease().await, None);
}
