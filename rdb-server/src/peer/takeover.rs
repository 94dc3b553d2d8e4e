//! Notifies the stores without a replica that a silent leader has been replaced. They see no election, and would wait for
//! its replies until a timeout.

use super::{Peer, PeerContext};
use crate::cluster::Cluster;
use rdb_proto::raft::{Forward, peer_request};
use rdb_raft::transport::{Lane, SharedTransport};
use rdb_runtime::tasks;
use rdb_types::StoreId;
use std::sync::Arc;
use std::time::Duration;

const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Takeovers {
    transport: SharedTransport,
    cluster: Arc<Cluster>,
    last_leader: Option<StoreId>,
}

impl Takeovers {
    pub(super) fn new(context: &PeerContext) -> Takeovers {
        let (transport, cluster) = (context.transport.clone(), context.cluster.clone());
        Takeovers { transport, cluster, last_leader: None }
    }

    /// Records a new leader. The notice is sent once: a store that misses it finds the leader after a timeout.
    pub(super) fn elected(&mut self, peer: &Peer, leader: StoreId) {
        let previous = self.last_leader.replace(leader).filter(|it| *it != leader);
        // A leader that still responds redirects its callers itself.
        if leader != peer.me || !previous.is_some_and(|it| peer.quorum.may_hang(it)) {
            return;
        }
        let (region, replicas) = (peer.id(), peer.quorum.replicas());
        for store in self.cluster.others().into_iter().filter(|it| !replicas.contains(it)) {
            let notice = Forward { leads_region: region.0, ..Forward::default() };
            let notice = peer_request::Body::Forward(notice);
            let call = self.transport.call(store, Lane::Forward, region, notice, NOTICE_TIMEOUT);
            tasks::spawn(async move { drop(call.await) });
        }
    }
}
