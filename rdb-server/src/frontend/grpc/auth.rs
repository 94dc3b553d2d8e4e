//! The `Auth` gRPC service.

use super::{Reply, accept, reply};
use crate::api::Api;
use rdb_proto::auth::{self, TokenChange, auth_server::Auth};
use std::sync::Arc;
use tonic::Request;

pub(crate) struct AuthService {
    pub(crate) api: Arc<Api>,
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn status(&self, request: Request<auth::StatusRequest>) -> Reply<auth::StatusResponse> {
        let (context, _) = accept(request);
        reply(self.api.tokens.auth_status(&context).await)
    }

    async fn enable(&self, request: Request<auth::EnableRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(self.api.tokens.enable_auth(&context, request).await)
    }

    async fn create_token(&self, request: Request<auth::CreateTokenRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(self.api.tokens.create_token(&context, request).await)
    }

    async fn rotate_token(&self, request: Request<auth::RotateTokenRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(self.api.tokens.rotate_token(&context, request).await)
    }

    async fn revoke_token(&self, request: Request<auth::RevokeTokenRequest>) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(self.api.tokens.revoke_token(&context, &request.name).await)
    }

    async fn restore_token(
        &self,
        request: Request<auth::RestoreTokenRequest>,
    ) -> Reply<TokenChange> {
        let (context, request) = accept(request);
        reply(self.api.tokens.restore_token(&context, request.token.unwrap_or_default()).await)
    }

    async fn list_tokens(
        &self,
        request: Request<auth::ListTokensRequest>,
    ) -> Reply<auth::ListTokensResponse> {
        let (context, _) = accept(request);
        reply(self.api.tokens.list_tokens(&context).await)
    }
}
