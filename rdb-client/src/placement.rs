//! Placement calls. A number of replicas of 0 means one on every store.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::Client;
use crate::cluster_id::PinnedChannel;
use crate::error::ClientError;
use bytes::Bytes;
use rdb_proto::placement::placement_client::PlacementClient;
use rdb_proto::placement::zones_client::ZonesClient;
use rdb_proto::placement::{
    EnablePlacementRequest, EnablePlacementResponse, ListRegionsRequest, ListRegionsResponse,
    MoveReplicaRequest, MoveReplicaResponse, PreferZonesRequest, PreferZonesResponse,
    SetPlacementPausedRequest, SetPlacementPausedResponse, SetReplicasRequest, SetReplicasResponse,
    ShardNamespaceRequest, ShardNamespaceResponse, SplitNamespaceRequest, SplitNamespaceResponse,
};

fn connect(channel: PinnedChannel) -> PlacementClient<PinnedChannel> {
    PlacementClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

impl Client {
    /// Turns placement on, which cannot be undone. Every store must respond.
    pub async fn enable_placement(
        &self,
        request: EnablePlacementRequest,
    ) -> Result<EnablePlacementResponse, ClientError> {
        let call = Call::declaration("enabling placement", "");
        self.call_service(call, connect, request, |mut client, request| async move {
            client.enable_placement(request).await
        })
        .await
    }

    /// Sets the zones in which leaders and the announced primary should be, the best first. An empty list ends the preference.
    pub async fn prefer_zones(
        &self,
        zones: Vec<String>,
    ) -> Result<PreferZonesResponse, ClientError> {
        let call = Call::declaration("setting the preferred zones", "");
        let request = PreferZonesRequest { zones };
        self.call_service(call, ZonesClient::new, request, |mut client, request| async move {
            client.prefer_zones(request).await
        })
        .await
    }

    /// Pauses or resumes automatic moves. Those that have begun still finish.
    pub async fn set_placement_paused(
        &self,
        paused: bool,
    ) -> Result<SetPlacementPausedResponse, ClientError> {
        let call = Call::declaration("pausing or resuming moves", "");
        let request = SetPlacementPausedRequest { paused };
        self.call_service(call, connect, request, |mut client, request| async move {
            client.set_placement_paused(request).await
        })
        .await
    }

    /// Starts to change a namespace's number of replicas. With `dry_run`, only estimates the bytes to move.
    pub async fn set_replicas(
        &self,
        namespace: &str,
        replicas: u32,
        dry_run: bool,
    ) -> Result<SetReplicasResponse, ClientError> {
        let call = Call::declaration("setting the number of replicas", namespace);
        let request = SetReplicasRequest { namespace: namespace.to_owned(), replicas, dry_run };
        self.call_service(call, connect, request, |mut client, request| async move {
            client.set_replicas(request).await
        })
        .await
    }

    /// Lets a namespace split by key range, which cannot be undone. With `dry_run`, only reports the recent operations that
    /// would then fail.
    pub async fn shard_namespace(
        &self,
        namespace: &str,
        dry_run: bool,
    ) -> Result<ShardNamespaceResponse, ClientError> {
        let call = Call::declaration("sharding a namespace", namespace);
        let request = ShardNamespaceRequest { namespace: namespace.to_owned(), dry_run };
        self.call_service(call, connect, request, |mut client, request| async move {
            client.shard_namespace(request).await
        })
        .await
    }

    /// Starts to split a sharded namespace at a key's group, and waits up to a second. Repeat it until `is_finished`.
    pub async fn split_namespace(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
    ) -> Result<SplitNamespaceResponse, ClientError> {
        let call = Call::declaration("splitting a namespace", namespace);
        let request = SplitNamespaceRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            cancel: false,
        };
        self.call_service(call, connect, request, |mut client, request| async move {
            client.split_namespace(request).await
        })
        .await
    }

    /// Starts to cancel a namespace's splits, except those that have committed. Repeat it until `is_finished`.
    pub async fn cancel_splits(
        &self,
        namespace: &str,
    ) -> Result<SplitNamespaceResponse, ClientError> {
        let call = Call::declaration("cancelling splits", namespace);
        let request = SplitNamespaceRequest {
            namespace: namespace.to_owned(),
            key: Bytes::new(),
            cancel: true,
        };
        self.call_service(call, connect, request, |mut client, request| async move {
            client.split_namespace(request).await
        })
        .await
    }

    /// Lists the regions that match `request`, with their replicas and moves. The default request matches all.
    pub async fn list_regions(
        &self,
        request: ListRegionsRequest,
    ) -> Result<ListRegionsResponse, ClientError> {
        let call = Call::read("listing the regions", "", None);
        self.call_service(call, connect, request, |mut client, request| async move {
            client.list_regions(request).await
        })
        .await
    }

    /// Starts to move a region's replica to another store. It is done when [`Client::list_regions`] shows nothing pending.
    pub async fn move_replica(
        &self,
        region_id: u64,
        from_store: u32,
        to_store: u32,
    ) -> Result<MoveReplicaResponse, ClientError> {
        let call = Call::declaration("moving a replica", "");
        let request = MoveReplicaRequest { region_id, from_store, to_store };
        self.call_service(call, connect, request, |mut client, request| async move {
            client.move_replica(request).await
        })
        .await
    }
}
