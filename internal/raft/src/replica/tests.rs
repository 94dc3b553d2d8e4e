//! Tests what [`Replica`] adds to openraft, in a group of three on a paused clock.

mod leases;

use super::*;
use crate::transport::{Lane, Transport, TransportError};
use crate::{
    Entry, EntryResponder, FrozenSnapshot, MemorySpool, NetworkSettings, SnapshotData,
    SnapshotMeta, StateMachine, StoredMembership, log_id,
};
use futures::{FutureExt, Stream, TryStreamExt};
use openraft::storage::RaftLogReader;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_storage::{Committer, Engine, MemoryEngine};
use std::io;
use tokio::time::sleep;

const REGION: RegionId = RegionId(2);
const SETTLE: Duration = Duration::from_secs(3);

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

#[derive(Default)]
struct Applied {
    entries: Vec<Entry>,
    /// The position of a snapshot resync, which takes effect with the first entry.
    resynced: Option<LogId>,
}

#[derive(Clone, Default)]
struct Machine(Arc<Mutex<Applied>>);

impl StateMachine for Machine {
    fn applied_state(&self) -> (Option<LogId>, StoredMembership) {
        let applied = self.0.lock();
        let last = applied.entries.last().and_then(|it| applied.resynced.max(Some(it.log_id)));
        let membership = applied.entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(it) => {
                Some(StoredMembership::new(Some(entry.log_id), it.clone()))
            }
            _ => None,
        });
        (last, membership.unwrap_or_default())
    }

    async fn apply(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    ) -> io::Result<()> {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.0.lock().entries.push(entry);
            if let Some(responder) = responder {
                responder.send(Outcome::default());
            }
        }
        Ok(())
    }

    fn may_compact_log(&self, _: bool) -> bool {
        true
    }

    async fn snapshot(&self) -> io::Result<Snapshot> {
        let (last_log_id, last_membership) = self.applied_state();
        let frozen = FrozenSnapshot::new(String::new(), MemoryEngine::new().snapshot(), Vec::new());
        Ok(Snapshot {
            meta: SnapshotMeta { last_log_id, last_membership },
            snapshot: SnapshotData::Frozen(frozen),
        })
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, _: SnapshotData) -> io::Result<()> {
        unreachable!("no log is purged")
    }
}

#[derive(Default)]
struct Net {
    inbound: BTreeMap<StoreId, Inbound>,
    response_delay: Duration,
    calls: usize,
    /// The store that receives no `TransferLeader` request.
    misses_transfers: Option<StoreId>,
}

struct Link(StoreId, Arc<Mutex<Net>>);

impl Transport for Link {
    fn call(
        &self,
        to: StoreId,
        _: Lane,
        _: RegionId,
        request: peer_request::Body,
        _: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        let mut net = self.1.lock();
        net.calls += 1;
        let is_lost = net.misses_transfers == Some(to)
            && matches!(request, peer_request::Body::TransferLeader(_));
        let response =
            (!is_lost).then(|| tokio::spawn(net.inbound[&to].handle(self.0, request).unwrap()));
        let delayed = sleep(net.response_delay).then(move |()| async move {
            let response =
                response.ok_or(TransportError::NoAnswer { to, why: "lost".to_owned() })?;
            response.await.unwrap().map_err(TransportError::Refused)
        });
        delayed.boxed()
    }
}

struct Node {
    replica: Replica,
    machine: Machine,
    log: RaftLogStore,
}

impl Node {
    async fn start(
        me: StoreId,
        net: &Arc<Mutex<Net>>,
        log: RaftLogStore,
        machine: Machine,
    ) -> Node {
        let link = Arc::new(Link(me, net.clone()));
        let network = RegionNetwork::new(
            REGION,
            link,
            Arc::default(),
            NetworkSettings::default(),
            Arc::new(|_| ()),
        );
        let (settings, adapter) = (RaftSettings::default(), Adapter::new(machine.clone()));
        let replica =
            Replica::start(me, REGION, &settings, network, log.clone(), adapter).await.unwrap();
        net.lock().inbound.insert(me, replica.inbound(Arc::new(MemorySpool::default())));
        Node { replica, machine, log }
    }

    fn term_and_leader(&self) -> (u64, Option<StoreId>) {
        let position = self.replica.status().position();
        (position.term, position.leader)
    }

    fn applied(&self) -> Vec<Entry> {
        self.machine.0.lock().entries.clone()
    }

    async fn write(&self) {
        self.replica.propose(Command("x".into())).await.unwrap();
    }
}

/// Starts stores 1 to 3. The first leads term 1.
async fn group() -> (Vec<Node>, Arc<Mutex<Net>>) {
    let (mut nodes, net) = (Vec::new(), Arc::default());
    for id in 1..=3 {
        let engine = Arc::new(MemoryEngine::new());
        let (committer, mut driver) =
            Committer::manual(engine.clone(), Box::new(|error| panic!("{error}")));
        tokio::spawn(async move {
            while let Some(group) = driver.next_group().await {
                if let Some(written) = driver.write(group) {
                    driver.sync(written);
                }
            }
        });
        let log = RaftLogStore::open(engine, committer, REGION).unwrap();
        nodes.push(Node::start(store(id), &net, log, Machine::default()).await);
    }
    let members = (1..=3).map(|id| (id, StoreNode::default())).collect();
    nodes[0].replica.initialize(members).await.unwrap();
    sleep(SETTLE).await;
    (nodes, net)
}

#[tokio::test(start_paused = true)]
async fn an_election_needs_both_ticks_and_permission() {
    let (nodes, net) = group().await;
    for node in &nodes {
        node.replica.set_ticks(false).await;
        node.replica.allow_elections(true);
    }
    nodes[1].replica.allow_elections(false);
    nodes[1].replica.set_ticks(true).await;
    sleep(Duration::from_millis(10)).await;
    net.lock().calls = 0;
    sleep(SETTLE).await;
    assert_eq!(net.lock().calls, 0);
    nodes[1].replica.allow_elections(true);
    sleep(SETTLE).await;
    assert_eq!(nodes[0].term_and_leader(), (2, Some(store(2))));
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_its_lease_over_a_slow_link() {
    let (nodes, net) = group().await;
    net.lock().response_delay = Duration::from_millis(400);
    sleep(SETTLE).await;
    for _ in 0..100 {
        sleep(Duration::from_millis(17)).await;
        assert!(nodes[0].replica.status().quorum_age().unwrap() < Duration::from_millis(200));
    }
    nodes[0].write().await;
    assert_eq!(nodes[1].term_and_leader(), (1, Some(store(1))));
}

#[tokio::test(start_paused = true)]
async fn a_transfer_overrides_the_lease_of_a_voter_that_has_not_heard_of_it() {
    let (nodes, net) = group().await;
    net.lock().misses_transfers = Some(store(3));
    nodes[0].replica.transfer_leader(store(2)).await.unwrap();
    sleep(Duration::from_millis(20)).await;
    assert_eq!(nodes[2].term_and_leader(), (2, Some(store(2))));
}

#[tokio::test(start_paused = true)]
async fn writes_resume_after_a_lost_transfer() {
    let (nodes, net) = group().await;
    net.lock().misses_transfers = Some(store(2));
    nodes[0].replica.transfer_leader(store(2)).await.unwrap();
    sleep(SETTLE).await;
    let leader = nodes[0].term_and_leader().1.unwrap();
    nodes[usize::from(leader.get()) - 1].write().await;
}

#[tokio::test(start_paused = true)]
async fn every_change_of_voters_is_joint() {
    use MemberChange::{AddLearner, Demote, Exchange, Promote, RemoveLearner};
    let (nodes, _net) = group().await;
    let (leader, from, to) = (&nodes[0], store(2), store(3));
    for change in [
        Demote(to),
        Exchange { from, to },
        RemoveLearner(from),
        AddLearner(from, StoreNode::default()),
        Promote(from),
    ] {
        assert!(leader.replica.change_members(change.clone(), None).await.is_err());
        let after = *leader.machine.applied_state().1.log_id();
        leader.replica.change_members(change, after).await.unwrap();
    }
    let voters = leader.applied().into_iter().filter_map(|entry| match entry.payload {
        EntryPayload::Membership(it) => Some(format!("{:?}", it.get_joint_config())),
        _ => None,
    });
    let expected = [
        "[{1, 2, 3}]",
        "[{1, 2, 3}, {1, 2}]",
        "[{1, 2}]",
        "[{1, 2}, {1, 3}]",
        "[{1, 3}]",
        "[{1, 3}]",
        "[{1, 3}]",
        "[{1, 3}, {1, 2, 3}]",
        "[{1, 2, 3}]",
    ];
    assert_eq!(Vec::from_iter(voters), expected);
}

#[tokio::test(start_paused = true)]
async fn deferred_commands_are_applied_in_full() {
    let (nodes, _net) = group().await;
    nodes[1].log.limit_cache(0, 0);
    let sizes = [10, 600_000, 0, 10, 600_000, 600_000, 10_000, 10_000];
    let writes = sizes.map(|size| nodes[0].replica.propose(Command(vec![7; size].into())));
    futures::future::try_join_all(writes).await.unwrap();
    sleep(SETTLE).await;
    let sizes_in = |entries: Vec<Entry>| {
        Vec::from_iter(entries.into_iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(command) => Some(command.0.len()),
            _ => None,
        }))
    };
    for node in &nodes {
        assert_eq!(sizes_in(node.applied()), sizes);
    }
    let mut log = nodes[0].log.clone().deferring_commands(deferred::INLINE_BYTES);
    let read_ahead = log.entries_stream(0..).await.try_collect().await.unwrap();
    assert_eq!(sizes_in(read_ahead), [10, 0, 0, 10, 0, 0, 10_000, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_is_ahead_of_its_log_still_gets_entries() {
    let (nodes, net) = group().await;
    let resynced = Some(log_id(1, 9));
    // One replica resyncs and then compacts its log. The other resyncs while it replays its log at startup.
    nodes[1].machine.0.lock().resynced = resynced;
    nodes[1].replica.trigger_snapshot().await;
    nodes[2].replica.shutdown().await;
    let machine = Machine(Arc::new(Mutex::new(Applied { entries: Vec::new(), resynced })));
    let restarted = Node::start(store(3), &net, nodes[2].log.clone(), machine).await;
    sleep(SETTLE).await;
    nodes[0].write().await;
    sleep(SETTLE).await;
    for node in [&nodes[1], &restarted] {
        assert_eq!(node.applied(), nodes[0].applied());
    }
}
