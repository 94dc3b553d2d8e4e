//! Tests elections, partitions, crashes and snapshots with three replicas.

use crate::raft_suite::cluster::{Cluster, eventually, keys};
use rdb_proto::raft::{self, peer_request::Body};
use rdb_raft::{
    FileSpool, Followers, MemorySpool, NetworkSettings, RaftSettings, Round, Vote, wire,
};
use rdb_types::Reason;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Settings that compact the log early.
fn short_log() -> RaftSettings {
    RaftSettings { snapshot_after: 200, keep_after_snapshot: 20, ..RaftSettings::default() }
}

async fn cluster(settings: RaftSettings) -> Cluster {
    Cluster::formed(settings, NetworkSettings::default(), Arc::new(MemorySpool::default())).await
}

fn all_present(contents: &[(bytes::Bytes, u64)], acknowledged: &[String]) {
    let present: BTreeSet<&[u8]> = contents.iter().map(|(key, _)| &key[..]).collect();
    for key in acknowledged {
        assert!(present.contains(key.as_bytes()), "{key} was acknowledged and is lost");
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_writes_reach_all_three() {
    let cluster = cluster(RaftSettings::default()).await;
    cluster.write_all(&[1, 2, 3], keys("a", 1000)).await;
    assert_eq!(cluster.converged().await.len(), 1000);
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_is_replaced_and_rejoins() {
    let cluster = cluster(RaftSettings::default()).await;
    cluster.write_all(&[1, 2, 3], keys("before", 100)).await;
    let old = cluster.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();

    let partitioned_at = Instant::now();
    cluster.net.isolate(old);
    let refused = cluster.write(old, keys("lost", 10), Duration::from_secs(1)).await;
    assert_eq!(refused, Vec::<String>::new(), "a leader without a quorum acknowledged");
    let new = cluster.leader(&others).await;
    assert_ne!(new, old);
    assert!(partitioned_at.elapsed() < Duration::from_secs(3));
    cluster.write_all(&others, keys("during", 100)).await;

    cluster.net.heal();
    cluster.leader(&[1, 2, 3]).await;
    cluster.write_all(&[1, 2, 3], keys("after", 100)).await;
    let contents = cluster.converged().await;
    for name in ["before", "during", "after"] {
        all_present(&contents, &keys(name, 100));
    }
}

#[tokio::test(start_paused = true)]
async fn median_failover_takes_under_a_second() {
    let mut pauses = Vec::new();
    for _ in 0..9 {
        let mut cluster = cluster(RaftSettings::default()).await;
        cluster.write_all(&[1, 2, 3], keys("a", 10)).await;
        let old = cluster.leader(&[1, 2, 3]).await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
        let died = Instant::now();
        cluster.kill(old).await;
        cluster.write_all(&others, keys("b", 1)).await;
        pauses.push(died.elapsed());
    }
    pauses.sort();
    assert!(pauses[4] < Duration::from_secs(1), "{pauses:?}");
    assert!(pauses[8] < Duration::from_secs(3), "{pauses:?}");
}

/// With pre-vote, a partitioned replica's elections do not raise the term.
#[tokio::test(start_paused = true)]
async fn a_rejoining_follower_does_not_depose_the_leader() {
    let cluster = cluster(RaftSettings::default()).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let term = cluster.metrics(leader).current_term;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    cluster.net.isolate(follower);
    sleep(Duration::from_secs(10)).await;
    cluster.net.heal();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.leader(&[1, 2, 3]).await, leader);
    assert_eq!(cluster.metrics(leader).current_term, term);
}

/// The leader's heartbeats arrive but the responses are lost. The heartbeats must not stop the followers from electing
/// a new leader.
#[tokio::test(start_paused = true)]
async fn a_leader_that_can_send_but_not_receive_is_replaced() {
    let cluster = cluster(RaftSettings::default()).await;
    let deaf = cluster.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != deaf).collect();
    for other in &others {
        cluster.net.cut_one_way(*other, deaf);
    }
    let new = cluster.leader(&others).await;
    assert_ne!(new, deaf);
    cluster.write_all(&others, keys("a", 10)).await;
    cluster.net.heal();
    all_present(&cluster.converged().await, &keys("a", 10));
}

/// Regression: a paused leader was replaced, and served a stale read when it resumed. It had mistaken a delayed
/// response for the response to a later message.
#[tokio::test(start_paused = true)]
async fn a_deposed_leader_cannot_confirm_leadership() {
    let cluster = cluster(RaftSettings::default()).await;
    let old = cluster.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let voters = [BTreeSet::from([1, 2, 3])];
    let is_followed = async |id: u64, vote: Vote| {
        let mut followers = Followers::new(cluster.stores[&id].network.clone());
        let timeout = Duration::from_millis(500);
        let round =
            Round { vote: wire::vote_to_wire(&vote), voters: &voters, timeout, lease_time: None };
        followers.confirm_leadership(round).await
    };
    let vote = cluster.metrics(old).vote;
    assert!(is_followed(old, vote).await);

    cluster.net.isolate(old);
    let new = cluster.leader(&others).await;
    assert!(!is_followed(old, vote).await, "nobody hears it");
    assert!(is_followed(new, cluster.metrics(new).vote).await);
    cluster.net.heal();
    assert!(!is_followed(old, vote).await, "they follow another one");
}

#[tokio::test(start_paused = true)]
async fn pipelined_appends_hide_wan_latency() {
    let settings = RaftSettings {
        heartbeat: Duration::from_millis(200),
        election_min: Duration::from_millis(800),
        election_max: Duration::from_millis(1200),
        max_batch_entries: 4,
        ..RaftSettings::default()
    };
    let cluster = cluster(settings).await;
    cluster.net.set_latency(Duration::from_millis(60));
    sleep(Duration::from_secs(5)).await;
    let begun = Instant::now();
    cluster.write_all(&[1, 2, 3], keys("a", 400)).await;
    // One by one, 100 round trips of 120 ms would take 12 s.
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
    // Two followers with a window each.
    let window = NetworkSettings::default().append_window;
    let most = cluster.net.peak_appends_in_flight();
    assert!((window / 2..=2 * window).contains(&most), "{most} appends were in flight");
    all_present(&cluster.converged().await, &keys("a", 400));
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_a_full_cluster_crash() {
    let mut cluster = cluster(short_log()).await;
    let mut acknowledged = Vec::new();
    for round in 0..5 {
        let leader = cluster.leader(&[1, 2, 3]).await;
        // Some writes are in flight at the power loss.
        let name = format!("round-{round}");
        acknowledged.extend(cluster.write(leader, keys(&name, 150), Duration::from_secs(5)).await);
        let _ = cluster
            .write(leader, keys(&format!("{name}-late"), 50), Duration::from_micros(300))
            .await;
        for id in 1..=3 {
            cluster.kill(id).await;
        }
        for id in 1..=3 {
            cluster.start(id).await;
        }
    }
    assert_eq!(acknowledged.len(), 5 * 150);
    cluster.leader(&[1, 2, 3]).await;
    all_present(&cluster.converged().await, &acknowledged);
}

#[tokio::test(start_paused = true)]
async fn a_store_behind_the_purged_log_catches_up_by_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let network = NetworkSettings { snapshot_chunk_bytes: 10_000, ..NetworkSettings::default() };
    let spool = Arc::new(FileSpool::new(dir.path()).unwrap());
    let mut cluster = Cluster::formed(short_log(), network, spool).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != away).collect();
    cluster.kill(away).await;
    for round in 0..5 {
        cluster.write_all(&others, keys(&format!("round-{round}"), 300)).await;
    }
    eventually("the log to be purged", || {
        cluster.metrics(leader).purged.filter(|id| id.index > 1000)
    })
    .await;
    assert_eq!(cluster.net.chunks(), []);
    cluster.start(away).await;
    let contents = cluster.converged().await;
    assert_eq!(contents.len(), 1500);
    let chunks = cluster.net.chunks();
    assert!(chunks.len() > 5, "{chunks:?}");
    assert!(chunks.iter().all(|(_, len)| *len < 10_200), "{chunks:?}");
    // The spooled files are removed.
    eventually("the files to go", || {
        (std::fs::read_dir(dir.path()).unwrap().count() == 0).then_some(())
    })
    .await;

    // The replica counts toward a quorum and survives a restart.
    let other = others.iter().copied().find(|id| *id != leader).unwrap();
    cluster.kill(other).await;
    cluster.write_all(&[leader, away], keys("more", 10)).await;
    cluster.start(other).await;
    cluster.kill(away).await;
    cluster.start(away).await;
    assert_eq!(cluster.converged().await.len(), 1510);
}

#[tokio::test(start_paused = true)]
async fn a_replica_votes_and_acknowledges_entries_while_it_installs_a_snapshot() {
    let mut cluster = cluster(short_log()).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let [away, other] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.kill(away).await;
    cluster.write_all(&[leader], keys("before", 600)).await;
    eventually("the log to be purged", || {
        cluster.metrics(leader).purged.filter(|id| id.index > 100)
    })
    .await;
    cluster.install_time = Duration::from_secs(120);
    cluster.start(away).await;
    // As a store does during an install. The snapshot may cover the whole log, so this replica could win.
    cluster.stores[&away].raft.runtime_config().elect(false);
    let started = Instant::now();
    eventually("the snapshot to arrive", || cluster.metrics(away).purged).await;

    cluster.kill(leader).await;
    cluster.write_all(&[other], keys("during", 10)).await;
    assert!(started.elapsed() < cluster.install_time);
    assert!(cluster.metrics(away).last_applied < cluster.metrics(other).last_applied);
    sleep(cluster.install_time).await;
    assert_eq!(cluster.converged().await.len(), 610);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_resumes_after_a_broken_connection() {
    let network = NetworkSettings { snapshot_chunk_bytes: 10_000, ..NetworkSettings::default() };
    let mut cluster = Cluster::formed(short_log(), network, Arc::new(MemorySpool::default())).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != away).collect();
    cluster.kill(away).await;
    cluster.write_all(&others, keys("a", 1000)).await;
    eventually("the log to be purged", || {
        cluster.metrics(leader).purged.filter(|id| id.index > 500)
    })
    .await;
    // Lose the response to the fifth chunk, then partition the store.
    cluster.net.break_after_chunks(4);
    cluster.start(away).await;
    eventually("some pieces", || (cluster.net.chunks().len() >= 6).then_some(())).await;
    cluster.net.isolate(away);
    sleep(Duration::from_secs(7)).await;
    cluster.net.heal();
    assert_eq!(cluster.converged().await.len(), 1000);

    // Only the chunk with the lost response and those dropped by the partition are resent.
    let chunks = cluster.net.chunks();
    let offsets: BTreeSet<u64> = chunks.iter().map(|(offset, _)| *offset).collect();
    let repeated = chunks.len() - offsets.len();
    assert!(offsets.len() > 7, "{chunks:?}");
    assert!((1..=3).contains(&repeated), "{chunks:?}");
    assert_eq!(chunks.iter().filter(|(offset, _)| *offset == 0).count(), 1, "{chunks:?}");
}

#[tokio::test(start_paused = true)]
async fn leadership_can_be_transferred() {
    let cluster = cluster(RaftSettings::default()).await;
    let old = cluster.leader(&[1, 2, 3]).await;
    let next = (1..=3).find(|id| *id != old).unwrap();
    cluster.write_all(&[1, 2, 3], keys("a", 10)).await;
    cluster.stores[&old].raft.trigger().transfer_leader(next).await.unwrap();
    let asked = Instant::now();
    eventually("the next leader", || (cluster.metrics(next).state.is_leader()).then_some(())).await;
    assert!(asked.elapsed() < Duration::from_millis(200), "{:?}", asked.elapsed());
    cluster.write_all(&[1, 2, 3], keys("b", 10)).await;
    assert_eq!(cluster.converged().await.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected_without_side_effects() {
    let cluster = cluster(RaftSettings::default()).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let elected = wire::vote_to_wire(&Vote::new_committed(1000, 3));
    let candidate = wire::vote_to_wire(&Vote::new(1000, 3));
    let gap = raft::AppendRequest {
        vote: Some(elected),
        entries: vec![raft::Entry {
            log_id: Some(raft::LogId { term: 1000, node: 0, index: 77 }),
            payload: None,
        }],
        ..Default::default()
    };
    for request in [
        Body::Append(raft::AppendRequest::default()),
        Body::Append(raft::AppendRequest { vote: Some(candidate), ..Default::default() }),
        Body::Append(gap),
        Body::Vote(raft::VoteRequest::default()),
        Body::PreVote(raft::VoteRequest::default()),
        Body::TransferLeader(raft::TransferLeaderRequest::default()),
        Body::SnapshotChunk(raft::SnapshotChunk::default()),
        Body::SnapshotChunk(raft::SnapshotChunk { vote: Some(elected), ..Default::default() }),
    ] {
        for to in [leader, follower] {
            let error = cluster.net.ask(3, to, request.clone()).await.unwrap_err();
            assert_eq!(error.reason, Reason::InvalidArgument, "{request:?}");
        }
    }
    assert_eq!(cluster.leader(&[1, 2, 3]).await, leader);
    cluster.write_all(&[1, 2, 3], keys("a", 10)).await;
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_replica_returns_not_ready() {
    let cluster = cluster(RaftSettings::default()).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    cluster.stores[&follower].raft.shutdown().await.unwrap();
    let vote = Some(wire::vote_to_wire(&cluster.metrics(leader).vote));
    let append = raft::AppendRequest { vote, ..Default::default() };
    for request in [
        Body::Append(append),
        Body::Vote(raft::VoteRequest { vote, ..Default::default() }),
        Body::PreVote(raft::VoteRequest { vote, ..Default::default() }),
        Body::TransferLeader(raft::TransferLeaderRequest { from: vote, ..Default::default() }),
    ] {
        let error = cluster.net.ask(leader, follower, request.clone()).await.unwrap_err();
        assert_eq!(error.reason, Reason::NotReady, "{request:?}");
        assert!(error.message.contains("region 7"), "{}", error.message);
    }
}

/// Appends beyond the sender's window are rejected, and earlier ones are still answered.
#[tokio::test(start_paused = true)]
async fn the_queue_of_appends_is_bounded() {
    let cluster = cluster(RaftSettings::default()).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let vote = Some(wire::vote_to_wire(&cluster.metrics(leader).vote));
    let append = raft::AppendRequest { vote, ..Default::default() };
    let ask = |_| cluster.net.ask(leader, follower, Body::Append(append.clone()));
    let answers = futures::future::join_all((0..2000).map(ask)).await;
    let (taken, refused): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    assert!((100..1000).contains(&taken.len()), "{} were taken", taken.len());
    assert!(refused.iter().all(|error| error.as_ref().unwrap_err().reason == Reason::Overloaded));
    assert!(cluster.net.ask(leader, follower, Body::Append(append.clone())).await.is_ok());
}

/// Entries that never got a quorum are replaced by those of the next leader, many times over.
#[tokio::test(start_paused = true)]
async fn logs_that_diverged_are_made_equal() {
    let cluster = cluster(short_log()).await;
    let mut acknowledged = Vec::new();
    for round in 0..8 {
        let old = cluster.leader(&[1, 2, 3]).await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
        cluster.net.isolate(old);
        let name = format!("round-{round}");
        // These reach only the old leader's log.
        let lost =
            cluster.write(old, keys(&format!("{name}-lost"), 60), Duration::from_millis(100)).await;
        assert_eq!(lost, Vec::<String>::new());
        let new = cluster.leader(&others).await;
        acknowledged.extend(cluster.write(new, keys(&name, 60), Duration::from_secs(5)).await);
        cluster.net.heal();
    }
    assert_eq!(acknowledged.len(), 8 * 60);
    cluster.leader(&[1, 2, 3]).await;
    let contents = cluster.converged().await;
    all_present(&contents, &acknowledged);
    assert_eq!(contents.len(), acknowledged.len(), "a write that was refused appeared");
}
