//! The `Placement` gRPC service.

use super::{Reply, accept, reply};
use crate::api::Api;
use rdb_proto::placement::placement_server::Placement;
use rdb_proto::placement::{
    EnablePlacementRequest, EnablePlacementResponse, ListRegionsRequest, ListRegionsResponse,
    MoveReplicaRequest, MoveReplicaResponse, SetPlacementPausedRequest, SetPlacementPausedResponse,
    SetReplicasRequest, SetReplicasResponse, ShardNamespaceRequest, ShardNamespaceResponse,
    SplitNamespaceRequest, SplitNamespaceResponse,
};
use std::sync::Arc;
use tonic::Request;

pub(crate) struct PlacementService {
    pub(crate) api: Arc<Api>,
}

#[tonic::async_trait]
impl Placement for PlacementService {
    async fn enable_placement(
        &self,
        request: Request<EnablePlacementRequest>,
    ) -> Reply<EnablePlacementResponse> {
        let (context, request) = accept(request);
        reply(self.api.placement.enable_placement(&context, &request).await)
    }

    async fn set_placement_paused(
        &self,
        request: Request<SetPlacementPausedRequest>,
    ) -> Reply<SetPlacementPausedResponse> {
        let (context, request) = accept(request);
        reply(self.api.placement.set_placement_paused(&context, &request).await)
    }

    async fn set_replicas(
        &self,
        request: Request<SetReplicasRequest>,
    ) -> Reply<SetReplicasResponse> {
        let (context, request) = accept(request);
        reply(self.api.placement.set_replicas(&context, &request).await)
    }

    async fn shard_namespace(
        &self,
        request: Request<ShardNamespaceRequest>,
    ) -> Reply<ShardNamespaceResponse> {
        let (context, request) = accept(request);
        reply(self.api.shards.shard_namespace(&context, &request).await)
    }

    async fn split_namespace(
        &self,
        request: Request<SplitNamespaceRequest>,
    ) -> Reply<SplitNamespaceResponse> {
        let (context, request) = accept(request);
        reply(self.api.shards.split_namespace(&context, &request).await)
    }

    async fn list_regions(
        &self,
        request: Request<ListRegionsRequest>,
    ) -> Reply<ListRegionsResponse> {
        let (context, request) = accept(request);
        reply(self.api.placement.list_regions(&context, &request).await)
    }

    async fn move_replica(
        &self,
        request: Request<MoveReplicaRequest>,
    ) -> Reply<MoveReplicaResponse> {
        let (context, request) = accept(request);
        reply(self.api.placement.move_replica(&context, &request).await)
    }
}
