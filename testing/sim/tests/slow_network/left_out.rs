//! Tests a replica that a partial partition keeps from a switch, while a store learns of that switch in another way.

use super::*;
use rdb_proto::raft::CreateNamespaceCommand;
use rdb_proto::raft::change_placement::Change;
use rdb_runtime::error::Outcome;
use rdb_server::store::StoreCore;

pub(super) fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

impl Cluster {
    pub(super) fn core(&self, store: usize) -> Arc<StoreCore> {
        self.stores[store].process().unwrap().core.clone()
    }

    pub(super) fn lists_as_strong(&self, store: usize, name: &str) -> bool {
        self.core(store).namespaces().tables().namespace(name).unwrap().mode
            == mode_to_wire(Mode::Strong)
    }

    /// Disconnects these pairs of stores, and no others.
    pub(super) async fn disconnect(&self, pairs: &[(usize, usize)]) {
        let ids = pairs.iter().map(|(a, b)| (self.stores[*a].id, self.stores[*b].id));
        self.network.set_cuts(ids.flat_map(|(a, b)| [(a, b), (b, a)]).collect());
        sleep(Duration::from_secs(3)).await;
    }

    pub(super) async fn move_leader(&self, region: RegionId, to: usize) {
        for peer in self.peers(region).flatten() {
            peer.transfer_leader(Some(self.stores[to].id)).await.unwrap();
        }
        let leader = self.peers(region).nth(to).flatten().unwrap();
        until("the leader has moved", || leader.quorum().is_leader()).await;
    }

    pub(super) async fn switch_without(&self, store: usize, name: &str, missing: usize) {
        let target = SetTarget {
            name: name.to_owned(),
            mode: mode_to_wire(Mode::Strong),
            accept_missing: vec![missing as u32 + 1],
            ..SetTarget::default()
        };
        self.core(store).namespaces().set_target(target, deadline()).await.unwrap();
        until("the switch is complete", || self.lists_as_strong(store, name)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_has_only_the_metadata_of_a_switch_accepts_no_write() {
    let cluster = Cluster::start(1, 3, 1).await;
    sleep(Duration::from_secs(1)).await;
    cluster.move_leader(RegionId::META, 0).await;
    cluster.move_leader(DATA, 1).await;
    cluster.disconnect(&[(1, 2)]).await;
    cluster.switch_without(0, CART.0, 2).await;
    until("the left-out store has the metadata", || cluster.lists_as_strong(2, CART.0)).await;
    let rejected = cluster.put(2, CART.0, "lost").await.unwrap_err();
    assert_eq!(rejected.error.outcome, Some(Outcome::NotApplied));

    cluster.disconnect(&[]).await;
    until("it has caught up", || cluster.all_in_mode(Mode::Strong)).await;
    cluster.put(2, CART.0, "kept").await.unwrap();
    assert!(cluster.finds(0, CART.0, "kept").await);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_has_seen_the_new_epoch_only_in_a_reply_does_not_return_to_the_old_one() {
    const NAME: &str = "locks";
    let cluster = Cluster::start(1, 5, 1).await;
    sleep(Duration::from_secs(1)).await;
    let core = cluster.core(0);
    let catalog = core.namespaces();
    catalog.change_placement(Change::Pause(true), deadline()).await.unwrap();
    let (name, mode) = (NAME.to_owned(), mode_to_wire(Mode::Eventual));
    let create = CreateNamespaceCommand { name, mode, replicas: Some(3), ..Default::default() };
    let region = RegionId(catalog.create(create, deadline()).await.unwrap().region_id);
    sleep(Duration::from_secs(2)).await;
    let mut stores = [0, 1, 2, 3, 4];
    stores.sort_by_key(|store| cluster.peers(region).nth(*store).flatten().is_some());
    let [forwarder, meta_leader, left_out, one, other] = stores;
    cluster.move_leader(RegionId::META, meta_leader).await;
    let apart = |store| [(store, meta_leader), (store, one), (store, other)];

    let before = [(forwarder, meta_leader), (forwarder, left_out)];
    cluster.disconnect(&[&apart(left_out)[..], &before].concat()).await;
    cluster.switch_without(meta_leader, NAME, left_out).await;
    cluster.put(forwarder, NAME, "kept").await.unwrap();

    cluster.disconnect(&[apart(left_out), apart(forwarder)].concat()).await;
    assert!(!cluster.lists_as_strong(forwarder, NAME) && !cluster.lists_as_strong(left_out, NAME));
    // The first attempt still goes to the last replica, and times out.
    for _ in 0..3 {
        cluster.put(forwarder, NAME, "lost").await.unwrap_err();
    }
    assert!(!cluster.finds(left_out, NAME, "lost").await);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_restarts_after_a_switch_loses_no_write_of_its_first_clients() {
    let mut cluster = Cluster::start(1, 3, 20).await;
    sleep(Duration::from_secs(1)).await;
    cluster.put(2, CART.0, "before").await.unwrap();
    cluster.stores[2].crash(&cluster.network, &Trace::new(false), None).await;
    sleep(Duration::from_secs(3)).await;
    cluster.switch_without(0, CART.0, 2).await;
    cluster.launch(2);
    let until = deadline();
    while let Err(failed) = cluster.put(2, CART.0, "first").await {
        assert!(Instant::now() < until, "{failed:?}");
        sleep(Duration::from_millis(1)).await;
    }
    assert!(cluster.finds(0, CART.0, "first").await);
}
