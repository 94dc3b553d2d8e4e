//! Calls that enable auth and manage tokens.
//!
//! A request without a `secret` is sent only once, because a retry could not return the secret that the store generated.

use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use rdb_proto::auth::{self, TokenChange, auth_client::AuthClient};
use rdb_proto::raft::TokenRow;

fn change(operation: &'static str, secret: &str) -> Call<'static> {
    match secret.is_empty() {
        true => Call::anonymous(operation, ""),
        false => Call::declaration(operation, ""),
    }
}

macro_rules! call {
    ($client:expr, $call:expr, $method:ident, $request:expr) => {
        $client
            .call_service($call, connect, $request, |mut client, request| async move {
                client.$method(request).await
            })
            .await
    };
}

fn connect(
    channel: crate::cluster_id::PinnedChannel,
) -> AuthClient<crate::cluster_id::PinnedChannel> {
    AuthClient::new(channel).max_decoding_message_size(crate::batch::MAX_ANSWER_BYTES)
}

impl Client {
    /// Returns whether auth is enabled, and this client's token.
    pub async fn auth_status(&self) -> Result<auth::StatusResponse, ClientError> {
        call!(self, Call::read("reading the auth status", "", None), status, auth::StatusRequest {})
    }

    /// Enables auth and creates the root token. For retries to work, this client's token must be that secret.
    pub async fn enable_auth(
        &self,
        request: auth::EnableRequest,
    ) -> Result<TokenChange, ClientError> {
        call!(self, change("enabling auth", &request.secret), enable, request)
    }

    /// Creates a token.
    pub async fn create_token(
        &self,
        request: auth::CreateTokenRequest,
    ) -> Result<TokenChange, ClientError> {
        call!(self, change("creating a token", &request.secret), create_token, request)
    }

    /// Gives a token a new secret.
    pub async fn rotate_token(
        &self,
        request: auth::RotateTokenRequest,
    ) -> Result<TokenChange, ClientError> {
        call!(self, change("rotating a token", &request.secret), rotate_token, request)
    }

    /// Revokes a token, which also ends its open streams.
    pub async fn revoke_token(&self, name: &str) -> Result<TokenChange, ClientError> {
        let request = auth::RevokeTokenRequest { name: name.to_owned() };
        call!(self, Call::declaration("revoking a token", ""), revoke_token, request)
    }

    /// Adds a token from a backup's header.
    pub async fn restore_token(&self, token: TokenRow) -> Result<TokenChange, ClientError> {
        let request = auth::RestoreTokenRequest { token: Some(token) };
        call!(self, Call::declaration("restoring a token", ""), restore_token, request)
    }

    /// Lists the tokens, without secrets.
    pub async fn list_tokens(&self) -> Result<Vec<auth::Token>, ClientError> {
        let listed = call!(
            self,
            Call::read("listing tokens", "", None),
            list_tokens,
            auth::ListTokensRequest {}
        );
        Ok(listed?.tokens)
    }
}
