//! The `Placement` and `Zones` gRPC services.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::placement::placement_server::Placement;
use rdb_proto::placement::zones_server::Zones;
use rdb_proto::placement::{
    EnablePlacementRequest, EnablePlacementResponse, ListRegionsRequest, ListRegionsResponse,
    MoveReplicaRequest, MoveReplicaResponse, PreferZonesRequest, PreferZonesResponse,
    SetPlacementPausedRequest, SetPlacementPausedResponse, SetReplicasRequest, SetReplicasResponse,
    ShardNamespaceRequest, ShardNamespaceResponse, SplitNamespaceRequest, SplitNamespaceResponse,
};
use tonic::Request;

service!(impl Placement for Services {

    async fn enable_placement(
        services: &Services,
        request: Request<EnablePlacementRequest>,
    ) -> Reply<EnablePlacementResponse> {
        let (context, request) = accept(request);
        reply(services.api().placement.enable_placement(&context, &request).await)
    }

    async fn set_placement_paused(
        services: &Services,
        request: Request<SetPlacementPausedRequest>,
    ) -> Reply<SetPlacementPausedResponse> {
        let (context, request) = accept(request);
        reply(services.api().placement.set_placement_paused(&context, &request).await)
    }

    async fn set_replicas(
        services: &Services,
        request: Request<SetReplicasRequest>,
    ) -> Reply<SetReplicasResponse> {
        let (context, request) = accept(request);
        reply(services.api().placement.set_replicas(&context, &request).await)
    }

    async fn shard_namespace(
        services: &Services,
        request: Request<ShardNamespaceRequest>,
    ) -> Reply<ShardNamespaceResponse> {
        let (context, request) = accept(request);
        reply(services.api().shards.shard_namespace(&context, &request).await)
    }

    async fn split_namespace(
        services: &Services,
        request: Request<SplitNamespaceRequest>,
    ) -> Reply<SplitNamespaceResponse> {
        let (context, request) = accept(request);
        reply(services.api().shards.split_namespace(&context, &request).await)
    }

    async fn list_regions(
        services: &Services,
        request: Request<ListRegionsRequest>,
    ) -> Reply<ListRegionsResponse> {
        let (context, request) = accept(request);
        reply(services.api().placement.list_regions(&context, &request).await)
    }

    async fn move_replica(
        services: &Services,
        request: Request<MoveReplicaRequest>,
    ) -> Reply<MoveReplicaResponse> {
        let (context, request) = accept(request);
        reply(services.api().placement.move_replica(&context, &request).await)
    }
});

service!(impl Zones for Services {
    async fn prefer_zones(
        services: &Services,
        request: Request<PreferZonesRequest>,
    ) -> Reply<PreferZonesResponse> {
        let (context, request) = accept(request);
        reply(services.api().placement.prefer_zones(&context, &request.zones).await)
    }
});
