//! The background task with which a client follows the members.
//!
//! The task runs even while the client is idle, because all the stores that it knows may be replaced meanwhile. A client
//! with one endpoint keeps to that store until the store leaves the cluster.

use crate::client::{Client, WeakClient, with_deadline};
use crate::node::Node;
use rdb_proto::admin::{self, admin_client::AdminClient};
use rdb_proto::raft::MemberState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval between reads of the member list. The store answers from its local table.
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps a client's endpoints up to date until the client is dropped.
pub(super) async fn follow(client: WeakClient) {
    let mut follower = Follower::default();
    while let Some(client) = client.upgrade() {
        follower.update(&client).await;
        drop(client);
        sleep(INTERVAL).await;
    }
}

#[derive(Default)]
struct Follower {
    /// The store at the first endpoint.
    first_store: Option<u32>,
    /// The serving members, as last listed.
    addresses: Vec<String>,
    /// The position, among the endpoints and `addresses`, of the store that answered last.
    source: usize,
}

impl Follower {
    async fn update(&mut self, client: &Client) {
        let mut nodes = client.endpoints().all();
        let unknown =
            self.addresses.iter().filter(|it| client.endpoints().position_of(it).is_none());
        let unknown = unknown.filter_map(|address| client.new_node(address.clone()).ok());
        nodes.extend(unknown.map(Arc::new));
        for offset in 0..nodes.len() {
            let at = (self.source + offset) % nodes.len();
            if let Some(list) = list(&nodes[at]).await {
                // A partitioned store lists outdated members, so rotate through the stores.
                let is_one_of_several = client.discovery().is_enabled();
                self.source = if is_one_of_several { at + 1 } else { 0 };
                if at == 0 {
                    self.first_store = Some(list.answered_by);
                }
                self.adopt(client, &list).await;
                break;
            }
        }
    }

    async fn adopt(&mut self, client: &Client, list: &admin::ListMembersResponse) {
        let in_state = |states: &'static [MemberState]| {
            list.members.iter().filter(|it| states.contains(&it.state()))
        };
        let serving = in_state(&[MemberState::Up]).map(|member| &member.address);
        self.addresses =
            serving.filter_map(|address| crate::address::parse(address).ok()).collect();
        for departing in in_state(&[MemberState::Leaving, MemberState::Removed]) {
            if self.first_store == Some(departing.store_id) {
                client.discovery().enable();
            }
        }
        for node in client.endpoints().all() {
            let mut members =
                list.members.iter().filter(|member| member.address == node.address()).peekable();
            node.set_serving(
                members.peek().is_none() || members.any(|it| it.state() == MemberState::Up),
            );
        }
        if client.discovery().is_enabled() {
            let unknown =
                self.addresses.iter().filter(|it| client.endpoints().position_of(it).is_none());
            futures::future::join_all(
                unknown.map(|address| client.reachable(address, &list.cluster_id)),
            )
            .await;
        }
    }
}

async fn list(node: &Arc<Node>) -> Option<admin::ListMembersResponse> {
    let deadline = Instant::now() + TIMEOUT;
    let request = with_deadline(admin::ListMembersRequest { local: true }, deadline);
    let listed =
        node.unary(deadline, async |channel| AdminClient::new(channel).list_members(request).await);
    listed.await.ok()
}
