//! Races that the search has found. Each test arranges its race, and checks that it has happened.

use super::left_out::deadline;
use super::*;
use futures::StreamExt;
use rdb_proto::admin::RemoveMemberRequest;
use rdb_proto::kv::{ReadOptions, WatchRequest};
use rdb_proto::raft::CreateNamespaceCommand;
use rdb_proto::raft::change_placement::{Change, SetReplicas, SplitShard};
use rdb_redis::reply::Reply;
use rdb_types::{ClusterTag, Epoch, Reason, SessionToken};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::prelude::*;

pub(super) const PLACED: &str = "placed";

impl Cluster {
    fn begin(&self, store: usize, job: &'static str) -> JoinHandle<Result<Vec<Reply>, Reason>> {
        let api = self.stores[store].process().unwrap().api.clone();
        tokio::spawn(async move {
            rdb_sim::resp::run_job(&api, "default", job).await.map_err(|it| it.reason)
        })
    }

    pub(super) fn stall_syncs(&self, stores: &[usize], time: Duration) {
        stores.iter().for_each(|it| self.stores[*it].disk.configure(|disk| disk.sync_stall = time));
    }

    /// Four stores, the three that hold [`PLACED`], and the other one.
    pub(super) async fn with_placed(mode: Mode) -> (Cluster, Vec<usize>, usize) {
        let cluster = Cluster::start(1, 4, 2).await;
        sleep(Duration::from_secs(1)).await;
        let core = cluster.core(0);

        let create = CreateNamespaceCommand {
            name: PLACED.to_owned(),
            mode: mode_to_wire(mode),
            replicas: Some(3),
            ..Default::default()
        };
        core.namespaces().create(create, deadline()).await.unwrap();
        core.namespaces()
            .change_placement(Change::MakeSharded(PLACED.to_owned()), deadline())
            .await
            .unwrap();
        sleep(Duration::from_secs(3)).await;
        let tables = core.namespaces().tables();
        let holders = tables.holders(tables.regions_of(tables.namespace(PLACED).unwrap())[0]);
        let (holders, others): (_, Vec<usize>) =
            (0..4).partition(|it| holders.contains(&cluster.stores[*it].id));
        (cluster, holders, others[0])
    }
}

/// A pop from before a store's restart finished late, and removed the new waiter that had the same id.
#[tokio::test(start_paused = true)]
async fn a_waiter_wakes_after_its_store_has_restarted() {
    let mut cluster = Cluster::start(1, 3, 40).await;
    cluster.move_leader(DATA, 0).await;
    sleep(Duration::from_secs(1)).await;
    cluster.begin(2, "BLPOP old 0");
    sleep(Duration::from_secs(1)).await;
    cluster.begin(0, "RPUSH old 1").await.unwrap().unwrap();
    cluster.stall_syncs(&[0, 1], Duration::MAX);
    sleep(Duration::from_millis(100)).await;
    cluster.stores[2].crash(&cluster.network, &Trace::new(false), None).await;
    cluster.launch(2);
    sleep(Duration::from_secs(3)).await;
    let waiter = cluster.begin(2, "BLPOP new 0");
    for length in [1, 0] {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(
            cluster.begin(0, "LLEN old").await.unwrap(),
            Ok(vec![Reply::Integer(length)]),
            "the old pop ends after the new one has blocked"
        );
        cluster.stall_syncs(&[0, 1], Duration::ZERO);
    }
    cluster.begin(0, "RPUSH new 2").await.unwrap().unwrap();
    let reply = tokio::time::timeout(Duration::from_secs(1), waiter).await.unwrap().unwrap();
    assert_eq!(reply, Ok(vec![Reply::bulks(["new".into(), "2".into()])]));
}

/// A store forwarded requests before it had opened its own replica, and they hung at stores that were cut off.
#[tokio::test(start_paused = true)]
async fn a_store_that_starts_alone_forwards_nothing() {
    let mut cluster = Cluster::start_with(1, 3, 1, |config| {
        let cart = config.namespaces.get_mut(CART.0).unwrap();
        cart.max_unreplicated = Some(Duration::from_secs(1));
    })
    .await;
    cluster.disconnect(&[(0, 2), (1, 2)]).await;
    // This write makes the store reject all later ones.
    cluster.put(2, CART.0, "k").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    cluster.stores[2].crash(&cluster.network, &Trace::new(false), None).await;
    cluster.launch(2);
    let cluster = &cluster;
    let put = |after_ms: u64| async move {
        sleep(Duration::from_millis(after_ms)).await;
        let began = Instant::now();
        let result = cluster.put(2, CART.0, "k").await.map_err(|it| it.error.reason);
        let is_prompt = began.elapsed() < Duration::from_secs(1);
        assert!(is_prompt && result == Err(Reason::NotReady), "{after_ms}: {result:?}");
    };
    futures::future::join_all((1..100).map(|it| put(it * 10))).await;
}

/// While any store was leaving, the waiters of all stores got the errors that they should have outlasted.
#[tokio::test(start_paused = true)]
async fn waiters_outlast_a_split_while_another_store_leaves() {
    const WAITERS: usize = 300;
    let (mut cluster, holders, other) = Cluster::with_placed(Mode::Strong).await;
    let (process, leaving) =
        (cluster.stores[holders[0]].process().unwrap().clone(), cluster.stores[other].id);
    let catalog = process.core.namespaces();
    // The store cannot leave before it has fenced its writes here.
    let eventual = CreateNamespaceCommand {
        name: "everywhere".to_owned(),
        mode: mode_to_wire(Mode::Eventual),
        replicas: Some(0),
        ..Default::default()
    };
    catalog.create(eventual, deadline()).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    cluster.put(other, "everywhere", "k").await.unwrap();
    cluster.stall_syncs(&[other], Duration::MAX);
    let removal = RemoveMemberRequest { store_id: leaving.get().into(), ..Default::default() };
    process
        .api
        .members
        .remove_member(&RequestContext::new(Caller::Local, None), removal)
        .await
        .unwrap();
    cluster.stores[other].crash(&cluster.network, &Trace::new(false), None).await;
    sleep(Duration::from_secs(5)).await;

    let pop = |_| {
        let api = process.api.clone();
        tokio::spawn(async move { rdb_sim::resp::run_job(&api, PLACED, "BLPOP q 0").await })
    };
    let waiters = Vec::from_iter((0..WAITERS).map(pop));
    sleep(Duration::from_secs(1)).await;
    rdb_sim::resp::run_job(&process.api, PLACED, &format!("RPUSH q{}", " x".repeat(WAITERS)))
        .await
        .unwrap();
    let split = SplitShard {
        namespace_id: catalog.tables().namespace(PLACED).unwrap().id,
        key: "m".into(),
        is_automatic: false,
    };
    catalog.change_placement(Change::SplitShard(split), deadline()).await.unwrap();
    assert!(!waiters.iter().all(JoinHandle::is_finished), "the split came too late");
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap().unwrap(), [Reply::bulks(["q".into(), "x".into()])]);
    }
    assert!(catalog.tables().stores.contains_key(&leaving), "the store left too early");
}

/// A shard split just before it removed a leaving store, which never applied the split. The child waited for that store.
#[tokio::test(start_paused = true)]
async fn a_store_leaves_while_a_shard_splits() {
    static HAS_RACED: AtomicBool = AtomicBool::new(false);
    let mark = tracing_subscriber::fmt::layer().with_writer(|| {
        HAS_RACED.store(true, Relaxed);
        std::io::sink()
    });
    let is_mark = filter_fn(|it| {
        *it.level() == LevelFilter::TRACE && it.target() == "rdb_server::store::membership"
    });
    let _subscriber = tracing_subscriber::registry().with(mark.with_filter(is_mark)).set_default();
    for delay_ms in (0..3_000).step_by(100).take_while(|_| !HAS_RACED.load(Relaxed)) {
        let (mut cluster, holders, other) = Cluster::with_placed(Mode::Strong).await;
        let (process, leaving) =
            (cluster.stores[other].process().unwrap().clone(), cluster.stores[holders[2]].id);
        let removal = RemoveMemberRequest { store_id: leaving.get().into(), ..Default::default() };
        process
            .api
            .members
            .remove_member(&RequestContext::new(Caller::Local, None), removal)
            .await
            .unwrap();
        sleep(Duration::from_millis(delay_ms)).await;
        let catalog = process.core.namespaces();
        let split = SplitShard {
            namespace_id: catalog.tables().namespace(PLACED).unwrap().id,
            key: "m".into(),
            is_automatic: false,
        };
        if catalog.change_placement(Change::SplitShard(split), deadline()).await.is_ok() {
            until("the store has left", || !catalog.tables().stores.contains_key(&leaving)).await;
            cluster.put(other, PLACED, "z").await.unwrap();
        }
        for store in &mut cluster.stores {
            store.crash(&cluster.network, &Trace::new(false), None).await;
        }
    }
    assert!(
        HAS_RACED.load(Relaxed),
        "no split came between the check of the learner and its removal"
    );
}

/// The leader answered its own job only at the deadline of a later job in its batch.
#[tokio::test(start_paused = true)]
async fn a_batched_job_keeps_its_own_deadline() {
    let cluster = Cluster::start(1, 1, 2).await;
    sleep(Duration::from_secs(1)).await;
    cluster.stall_syncs(&[0], Duration::MAX);
    // The others wait for the first to time out, and then share a batch.
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(cluster.begin(0, "HINCRBY h f 1"));
        sleep(Duration::from_secs(3)).await;
    }
    sleep(Duration::from_secs(5)).await;
    assert!(jobs.iter().map(JoinHandle::is_finished).eq([true, true, false]));
    assert_eq!(
        jobs.remove(1).await.unwrap(),
        Err(Reason::OutcomeUnknown),
        "its commit was in flight"
    );
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_order_when_the_leader_changes_during_their_turns() {
    let cluster = Cluster::start(1, 3, 4).await;
    let send = |store: usize, line: &'static str| {
        let api = cluster.stores[store].process().unwrap().api.clone();
        tokio::spawn(async move { rdb_sim::resp::run_job(&api, "default", line).await.unwrap() })
    };
    for delay_ms in 1..16 {
        cluster.move_leader(DATA, 0).await;
        sleep(Duration::from_secs(3)).await;
        let mut waiters = Vec::new();
        for store in [0, 1, 0, 2] {
            waiters.push(send(store, "BLPOP q 0"));
            sleep(Duration::from_millis(400)).await;
        }
        send(0, "RPUSH q 1 2 3 4");
        sleep(Duration::from_millis(delay_ms)).await;
        cluster.move_leader(DATA, 1).await;
        for (waiter, element) in waiters.into_iter().zip(["1", "2", "3", "4"]) {
            assert_eq!(
                waiter.await.unwrap(),
                [Reply::bulks(["q".into(), element.into()])],
                "after {delay_ms} ms"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_order_when_the_leader_dies_during_their_turns() {
    for delay_ms in 0..10 {
        let mut cluster = Cluster::start(delay_ms + 1, 3, 4).await;
        let send = |store: usize, line: &'static str| {
            let api = cluster.stores[store].process().unwrap().api.clone();
            tokio::spawn(
                async move { rdb_sim::resp::run_job(&api, "default", line).await.unwrap() },
            )
        };
        cluster.move_leader(DATA, 0).await;
        sleep(Duration::from_secs(3)).await;
        let mut waiters = Vec::new();
        for store in [1, 2, 1, 2] {
            waiters.push(send(store, "BLPOP q 0"));
            sleep(Duration::from_millis(400)).await;
        }
        send(1, "RPUSH q 1 2 3 4").await.unwrap();
        sleep(Duration::from_millis(delay_ms)).await;
        cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
        for (waiter, element) in waiters.into_iter().zip(["1", "2", "3", "4"]) {
            assert_eq!(
                waiter.await.unwrap(),
                [Reply::bulks(["q".into(), element.into()])],
                "after {delay_ms} ms"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pop_of_the_wrong_type_does_not_wait_behind_others() {
    let cluster = Cluster::start(1, 3, 1).await;
    let send = |line: &'static str| {
        let api = cluster.stores[0].process().unwrap().api.clone();
        tokio::spawn(async move { rdb_sim::resp::run_job(&api, "default", line).await })
    };
    for (pop, write) in [("BLPOP a 9", "ZADD a 1 x"), ("BZPOPMIN b 9", "RPUSH b x")] {
        let waiter = send(pop);
        sleep(Duration::from_secs(1)).await;
        send(write).await.unwrap().unwrap();
        let reply = send(pop).await.unwrap().unwrap();
        assert!(matches!(&reply[0], Reply::Error(it) if it.starts_with("WRONGTYPE")), "{reply:?}");
        assert!(!waiter.is_finished());
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_without_a_replica_keeps_its_place_when_the_leader_is_cut_off() {
    // One of the three leads.
    for cut_off in 0..3 {
        let (cluster, mut holders, outsider) = Cluster::with_placed(Mode::Strong).await;
        let send = |store: usize, line: &'static str| {
            let api = cluster.stores[store].process().unwrap().api.clone();
            tokio::spawn(async move { rdb_sim::resp::run_job(&api, PLACED, line).await.unwrap() })
        };
        let (cut_off, mut waiters) = (cluster.stores[holders.remove(cut_off)].id, Vec::new());
        for store in [outsider, holders[0]] {
            waiters.push(send(store, "BLPOP q 0"));
            sleep(Duration::from_millis(600)).await;
        }
        cluster.network.set_cuts(
            cluster.stores.iter().flat_map(|it| [(it.id, cut_off), (cut_off, it.id)]).collect(),
        );
        send(holders[0], "RPUSH q 1 2").await.unwrap();
        for (waiter, element) in waiters.into_iter().zip(["1", "2"]) {
            assert_eq!(
                waiter.await.unwrap(),
                [Reply::bulks(["q".into(), element.into()])],
                "without {cut_off}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_waiter_has_no_replica_and_keeps_its_place_when_the_leader_is_cut_off() {
    for cut_off in 0..3 {
        let (cluster, mut holders, outsider) = Cluster::with_placed(Mode::Strong).await;
        let send = |store: usize, line: &'static str| {
            let api = cluster.stores[store].process().unwrap().api.clone();
            tokio::spawn(async move { rdb_sim::resp::run_job(&api, PLACED, line).await.unwrap() })
        };
        let (cut_off, first) =
            (cluster.stores[holders.remove(cut_off)].id, send(outsider, "BLPOP q 0"));
        sleep(Duration::from_millis(600)).await;
        cluster.network.set_cuts(
            cluster.stores.iter().flat_map(|it| [(it.id, cut_off), (cut_off, it.id)]).collect(),
        );
        let second = send(holders[0], "BLPOP q 0");
        sleep(Duration::from_millis(1500)).await;
        send(holders[0], "RPUSH q 1 2").await.unwrap();
        for (waiter, element) in [(first, "1"), (second, "2")] {
            let expected = [Reply::bulks(["q".into(), element.into()])];
            assert_eq!(waiter.await.unwrap(), expected, "without {cut_off}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wait_counts_a_replica_that_is_added_meanwhile() {
    for mode in [Mode::Strong, Mode::Eventual] {
        let (mut cluster, holders, _) = Cluster::with_placed(mode).await;
        cluster.stores[holders[2]].crash(&cluster.network, &Trace::new(false), None).await;
        sleep(Duration::from_secs(2)).await;
        let process = cluster.stores[holders[0]].process().unwrap();
        let mut connection = process.api.redis.connect(rdb_runtime::permits::Permits::new(1));
        connection.write_all(b"SELECT placed\r\nSET k v\r\nWAIT 2 60000\r\n").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let remove = RemoveMemberRequest {
            store_id: cluster.stores[holders[2]].id.get().into(),
            accept_missing: true,
            ..Default::default()
        };
        let context = RequestContext::new(Caller::Local, None);
        process.tasks.enter(process.api.members.remove_member(&context, remove)).await.unwrap();
        let mut replies = [0; 12];
        connection.read_exact(&mut replies).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&replies), "+OK\r\n+OK\r\n:2", "{mode:?}");
    }
}

/// A change of replicas splits a namespace off its shared region. `WAIT` kept counting the replicas of that one.
#[tokio::test(start_paused = true)]
async fn wait_follows_a_namespace_into_its_own_region() {
    for (mode, store) in
        [Mode::Strong, Mode::Eventual].into_iter().flat_map(|it| [(it, 0), (it, 3)])
    {
        let cluster = Cluster::start(1, 4, 2).await;
        sleep(Duration::from_secs(1)).await;
        let core = cluster.core(0);
        let catalog = core.namespaces();

        for name in ["neighbor", PLACED] {
            let (name, mode, replicas) = (name.to_owned(), mode_to_wire(mode), Some(3));
            let create = CreateNamespaceCommand { name, mode, replicas, ..Default::default() };
            catalog.create(create, deadline()).await.unwrap();
        }
        sleep(Duration::from_secs(3)).await;
        let region = || catalog.tables().namespace(PLACED).unwrap().region_id;
        let shared = region();
        let process = cluster.stores[store].process().unwrap();
        let mut connection = process.api.redis.connect(rdb_runtime::permits::Permits::new(1));
        connection.write_all(b"SELECT placed\r\nSET k v\r\nWAIT 3 60000\r\n").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let replicas = SetReplicas { namespace: PLACED.to_owned(), replicas: 4 };
        catalog.change_placement(Change::SetReplicas(replicas), deadline()).await.unwrap();
        let mut replies = [0; 12];
        connection.read_exact(&mut replies).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&replies), "+OK\r\n+OK\r\n:3", "{mode:?} at {store}");
        assert_ne!(region(), shared, "the namespace was not split off");
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_of_another_namespace_or_cluster_needs_no_quorum() {
    let cluster = Cluster::start(1, 3, 1).await;
    cluster.disconnect(&[(0, 2), (1, 2)]).await;
    let process = cluster.stores[2].process().unwrap();
    let own = cluster.peers(DATA).flatten().next().unwrap().cluster();
    for (issuer, region, expected) in
        [(own, DATA, None), (ClusterTag::of("other"), RegionId(9), Some(Reason::InvalidArgument))]
    {
        let token = SessionToken::new(region, NamespaceId(1), Epoch(1)).issued_by(issuer);
        let read = ReadOptions { session: token.encode(), ..Default::default() };
        let request =
            GetRequest { namespace: CART.0.to_owned(), key: "k".into(), read: Some(read) };
        let context = RequestContext::new(Caller::Local, None);
        let result = process.tasks.enter(process.api.keys.get(&context, request)).await;
        assert_eq!(result.err().map(|it| it.error.reason), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_missed_the_start_of_placement_does_not_call_a_shards_token_invalid() {
    let cluster = Cluster::start(1, 4, 1).await;
    sleep(Duration::from_secs(2)).await;
    cluster.move_leader(RegionId::META, 0).await;
    cluster.move_leader(DATA, 0).await;
    // The namespace gets its region before the store counts as silent, and then drops that replica.
    let cut_off = cluster.stores[3].id;
    cluster.network.set_cuts(
        cluster.stores.iter().flat_map(|it| [(it.id, cut_off), (cut_off, it.id)]).collect(),
    );
    let core = cluster.core(0);
    let namespace_id = core.namespaces().tables().namespace("default").unwrap().id;
    let split = SplitShard { namespace_id, key: "m".into(), is_automatic: false };
    let replicas = SetReplicas { namespace: "default".to_owned(), replicas: 3 };
    for change in [
        Change::SetReplicas(replicas),
        Change::MakeSharded("default".to_owned()),
        Change::SplitShard(split),
    ] {
        let limit = Instant::now() + Duration::from_secs(5);
        while let Err(error) = core.namespaces().change_placement(change.clone(), deadline()).await
        {
            assert!(Instant::now() < limit, "{error}");
            sleep(Duration::from_millis(10)).await;
        }
    }
    until("the shard has split", || {
        core.namespaces().tables().plans.values().all(|it| !it.is_splitting)
    })
    .await;
    let watch = async |store: usize, session: Bytes| -> ApiResult<Bytes> {
        let (process, context) =
            (cluster.stores[store].process().unwrap(), RequestContext::new(Caller::Local, None));
        let request = WatchRequest {
            namespace: "default".to_owned(),
            prefix: "x".into(),
            session,
            ..Default::default()
        };
        let first =
            async { process.api.keys.watch(&context, request).await?.next().await.unwrap() };
        Ok(process.tasks.enter(first).await?.session)
    };
    let token = watch(0, Bytes::new()).await.unwrap();
    assert!(cluster.core(3).namespaces().tables().namespace("default").unwrap().shard.is_none());
    assert_eq!(watch(3, token.clone()).await.unwrap_err().error.reason, Reason::StaleReplica);
    cluster.disconnect(&[]).await;
    watch(3, token).await.unwrap();
}
