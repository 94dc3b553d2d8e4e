//! Tests that a forwarded write is applied once, although its retry reaches another replica.

use super::left_out::deadline;
use super::races::PLACED;
use super::*;
use rdb_proto::kv::PutResponse;
use rdb_proto::raft::change_placement::{Change, SetReplicas};
use rdb_types::Reason;

/// A UUIDv7 that is ahead of the stores' clocks. An id from before a store's start would be in doubt anyway.
fn request_id(began: Instant, lead_ms: u64) -> Bytes {
    let ms = rdb_sim::clock::EPOCH_MS + began.elapsed().as_millis() as u64 + lead_ms;
    let id = uuid::Builder::from_unix_timestamp_millis(ms, &[7; 10]).into_uuid();
    Bytes::copy_from_slice(id.as_bytes())
}

impl Cluster {
    async fn put_once(
        &self,
        store: usize,
        key: &'static str,
        id: &Bytes,
    ) -> ApiResult<PutResponse> {
        let process = self.stores[store].process().unwrap();
        let request = PutRequest {
            namespace: PLACED.to_owned(),
            key: key.into(),
            value: "v".into(),
            request_id: id.clone(),
            ..PutRequest::default()
        };
        let context = RequestContext::new(Caller::Local, None);
        process.tasks.enter(process.api.keys.put(&context, request)).await
    }

    async fn version_at(&self, store: usize) -> u64 {
        self.try_version_at(store).await.unwrap()
    }

    async fn try_version_at(&self, store: usize) -> ApiResult<u64> {
        let process = self.stores[store].process().unwrap();
        let request = GetRequest { namespace: PLACED.to_owned(), key: "k".into(), read: None };
        let context = RequestContext::new(Caller::Local, None);
        Ok(process.tasks.enter(process.api.keys.get(&context, request)).await?.version)
    }
}

/// A store that had missed a switch forwarded a write as a strong one, and restarted. Another replica then took the retry
/// for a new eventual write.
#[tokio::test(start_paused = true)]
async fn a_write_is_applied_once_if_its_store_missed_a_switch_and_restarts() {
    let began = Instant::now();
    let (mut cluster, holders, victim) = Cluster::with_placed(Mode::Strong).await;
    let (trace, long) = (Trace::new(false), Duration::from_secs(60));
    cluster.stores[victim].crash(&cluster.network, &trace, None).await;
    sleep(Duration::from_secs(2)).await;
    let (name, mode) = (PLACED.to_owned(), mode_to_wire(Mode::Eventual));
    let target = SetTarget { name, mode, ..SetTarget::default() };
    cluster.core(holders[0]).namespaces().set_target(target, deadline()).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    // The victim must not learn of the switch, and the write must stay on one replica.
    for holder in &holders {
        cluster.network.clog(cluster.stores[*holder].id, Lane::Append, long);
        cluster.network.clog(cluster.stores[*holder].id, Lane::Origins, long);
    }
    cluster.launch(victim);
    sleep(Duration::from_secs(4)).await;
    assert!(cluster.lists_as_strong(victim, PLACED));

    let id = request_id(began, 100);
    let first = cluster.put_once(victim, "k", &id).await.unwrap();
    let served_by = first.receipt.unwrap().store_id as usize - 1;
    cluster.stores[victim].crash(&cluster.network, &trace, Some(0)).await;
    cluster.disconnect(&[(victim, served_by)]).await;
    cluster.launch(victim);
    sleep(Duration::from_secs(6)).await;
    let retry = cluster.put_once(victim, "k", &id).await;
    assert_eq!(retry.map_err(|it| it.error.reason), Err(Reason::RequestIdExpired));
}

/// A replica with a hung disk reported a write as timed out. A handover took that for an answer, so the new replica applied
/// the retry, and the old one later applied the first attempt.
#[tokio::test(start_paused = true)]
async fn a_write_that_timed_out_on_its_replica_stays_in_doubt_after_a_handover() {
    let began = Instant::now();
    let (cluster, holders, sender) = Cluster::with_placed(Mode::Eventual).await;
    cluster.put(sender, PLACED, "first").await.unwrap();
    // Only the replica that the sender uses can make its writes fail.
    let mut used = None;
    for holder in &holders {
        cluster.stall_syncs(&[*holder], Duration::MAX);
        used = used.or(cluster.put(sender, PLACED, "probe").await.err().map(|_| *holder));
        cluster.stall_syncs(&[*holder], Duration::ZERO);
        sleep(Duration::from_secs(3)).await;
    }
    let old = used.unwrap();
    let [id, unsent, answered] = [0, 1, 2].map(|lead_ms| request_id(began, lead_ms));
    cluster.put_once(sender, "answered", &answered).await.unwrap();
    sleep(Duration::from_secs(1)).await;

    // The second write waits behind the first, so the old replica's session token does not cover it.
    cluster.stall_syncs(&[old], Duration::MAX);
    cluster.put(sender, PLACED, "ahead").await.unwrap_err();
    let first = cluster.put_once(sender, "k", &id).await.unwrap_err();
    assert_eq!(first.error.reason, Reason::DeadlineExceeded);

    let process = cluster.stores[old].process().unwrap().clone();
    tokio::spawn(async move {
        process.tasks.enter(rdb_server::server::drain(&process.core, &process.api)).await
    });
    sleep(Duration::from_secs(10)).await;
    let retry = cluster.put_once(sender, "k", &id).await;
    assert_eq!(retry.unwrap_err().error.reason, Reason::RequestIdExpired);
    cluster.put_once(sender, "unsent", &unsent).await.expect("the handover was complete");

    assert_eq!(cluster.version_at(sender).await, 0);
    cluster.stall_syncs(&[old], Duration::ZERO);
    sleep(Duration::from_secs(5)).await;
    assert_ne!(cluster.version_at(sender).await, 0, "the old replica has dropped the write");
}

/// The time in an id from a fast clock was newer than any doubt, so another replica took the retry for a new write.
#[tokio::test(start_paused = true)]
async fn a_write_is_applied_once_if_the_clock_of_its_client_is_ahead() {
    for (lead_ms, restarts) in [(4_500, false), (4_500, true)] {
        let began = Instant::now();
        let (mut cluster, holders, sender) = Cluster::with_placed(Mode::Eventual).await;
        for holder in &holders {
            cluster.network.clog(
                cluster.stores[*holder].id,
                Lane::Origins,
                Duration::from_secs(60),
            );
        }
        let (id, trace) = (request_id(began, lead_ms), Trace::new(false));
        let version = cluster.put_once(sender, "k", &id).await.unwrap().version;
        let mut applied_at = Vec::new();
        for holder in &holders {
            applied_at.extend((cluster.version_at(*holder).await == version).then_some(*holder));
        }
        assert_eq!(applied_at.len(), 1, "the write has replicated");
        cluster.stores[applied_at[0]].crash(&cluster.network, &trace, None).await;
        if restarts {
            cluster.stores[sender].crash(&cluster.network, &trace, None).await;
            cluster.launch(sender);
        }
        sleep(Duration::from_secs(3)).await;

        let retry = cluster.put_once(sender, "k", &id).await.unwrap_err().error;
        assert_eq!(retry.reason, Reason::RequestIdExpired, "{lead_ms} ms, restarts: {restarts}");
        assert!(retry.metadata.contains_key(rdb_types::request_id::STORE_TIME_MS), "{retry:?}");
        // After a failed handover, all new writes are in doubt until the newest id has passed, for up to 5 s.
        let api = cluster.stores[sender].process().unwrap().api.clone();
        let fresh = rdb_sim::resp::run_job(&api, PLACED, "SET fresh 1").await;
        assert!(fresh.is_ok() || !restarts, "{lead_ms} ms, restarts: {restarts}: {fresh:?}");
        sleep(Duration::from_secs(3)).await;
        cluster.put_once(sender, "k", &request_id(began, 0)).await.unwrap();
        for store in &mut cluster.stores {
            store.crash(&cluster.network, &trace, None).await;
        }
    }
}

/// A store turned to its new replica although that lagged, and its clients no longer saw their own writes.
#[tokio::test(start_paused = true)]
async fn a_store_keeps_a_healthy_replica_until_its_own_has_caught_up() {
    let began = Instant::now();
    let (cluster, _, sender) = Cluster::with_placed(Mode::Eventual).await;
    let (id, catalog) = (cluster.stores[sender].id, cluster.core(sender));
    cluster.network.clog(id, Lane::Origins, Duration::from_secs(30));
    let replicas = SetReplicas { namespace: PLACED.to_owned(), replicas: 4 };
    catalog.namespaces().change_placement(Change::SetReplicas(replicas), deadline()).await.unwrap();
    let mut served_by = Vec::new();
    for round in 0..600 {
        if round == 200 {
            cluster.network.unclog();
        }
        let put = cluster.put_once(sender, "k", &request_id(began, 0)).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        assert_eq!(cluster.version_at(sender).await, put.version, "after {:?}", began.elapsed());
        served_by.push(put.receipt.unwrap().store_id);
    }
    served_by.dedup();
    assert_eq!(served_by[1..], [u32::from(id.get())]);
}

/// A store turned from a replica that was shutting down to one that lagged, with the same result.
#[tokio::test(start_paused = true)]
async fn a_read_fails_instead_of_missing_a_write_of_a_replica_that_still_answers() {
    let began = Instant::now();
    let (cluster, holders, sender) = Cluster::with_placed(Mode::Eventual).await;
    for holder in &holders {
        cluster.network.clog(cluster.stores[*holder].id, Lane::Origins, Duration::from_secs(60));
    }
    let put = cluster.put_once(sender, "k", &request_id(began, 0)).await.unwrap();
    let old = put.receipt.unwrap().store_id as usize - 1;
    let process = cluster.stores[old].process().unwrap().clone();
    process.tasks.enter(rdb_server::server::drain(&process.core, &process.api)).await;

    assert_eq!(cluster.try_version_at(sender).await.ok(), None);
    cluster.network.unclog();
    // The delayed messages are still in flight.
    sleep(Duration::from_secs(65)).await;
    assert_eq!(cluster.version_at(sender).await, put.version);
}

/// A leader that did not know of a shutdown yet handed a region to that store, so writes waited for an election.
#[tokio::test(start_paused = true)]
async fn a_store_that_becomes_a_leader_late_in_its_shutdown_hands_over_again() {
    let cluster = Cluster::start(1, 3, 1).await;
    let leader = cluster.leader().await;
    let (stopping, third) = (&cluster.stores[(leader + 1) % 3], &cluster.stores[(leader + 2) % 3]);
    // The shutdown waits until the third store has answered its notice.
    cluster.network.clog(third.id, Lane::Forward, Duration::from_secs(2));
    let process = stopping.process().unwrap();
    let leads = || process.core.manager().peer(DATA).unwrap().quorum().is_leader();
    let transfer = async {
        sleep(Duration::from_secs(1)).await;
        let peer = cluster.core(leader).manager().peer(DATA).unwrap();
        peer.transfer_leader(Some(stopping.id)).await.unwrap();
        until("the stopping store leads", leads).await;
    };
    let drain = process.tasks.enter(rdb_server::server::drain(&process.core, &process.api));
    tokio::join!(transfer, async {
        drain.await;
        assert!(!leads());
    });
}
