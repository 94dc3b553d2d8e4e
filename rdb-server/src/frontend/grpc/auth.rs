//! The `Auth` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::auth::{self, TokenChange, auth_server::Auth};
use tonic::Request;

service!(impl Auth for Services {

    async fn status(services: &Services, request: Request<auth::StatusRequest>) -> Reply<auth::StatusResponse> {
        let (context, _) = accept(request);
        reply(services.api().tokens.auth_status(&context).await)
    }

    async fn enable(services: &Services, request: Request<auth::EnableRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(services.api().tokens.enable_auth(&context, request).await)
    }

    async fn create_token(services: &Services, request: Request<auth::CreateTokenRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(services.api().tokens.create_token(&context, request).await)
    }

    async fn rotate_token(services: &Services, request: Request<auth::RotateTokenRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(services.api().tokens.rotate_token(&context, request, None).await)
    }

    async fn revoke_token(services: &Services, request: Request<auth::RevokeTokenRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(services.api().tokens.revoke_token(&context, &request.name, None).await)
    }

    async fn restore_token(
        services: &Services,
        request: Request<auth::RestoreTokenRequest>,
    ) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(services.api().tokens.restore_token(&context, request.token.unwrap_or_default()).await)
    }

    async fn list_tokens(
        services: &Services,
        request: Request<auth::ListTokensRequest>,
    ) -> Reply<auth::ListTokensResponse> {
        let (context, _) = accept(request);
        reply(services.api().tokens.list_tokens(&context).await)
    }
});
