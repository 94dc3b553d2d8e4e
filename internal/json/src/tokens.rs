//! JSON types for tokens. Those that hold a secret are not `Debug`, which keeps them out of logs.

use super::{Digits, Number};
use rdb_proto::auth;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Whether the cluster requires tokens, and who the caller is.
#[derive(Debug, Serialize, ToSchema)]
pub struct AuthStatus {
    enabled: bool,
    /// Absent while auth is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<Token>,
}

impl From<auth::StatusResponse> for AuthStatus {
    fn from(it: auth::StatusResponse) -> AuthStatus {
        AuthStatus { enabled: it.enabled, token: it.caller.map(Token::from) }
    }
}

/// A token, without its secret.
#[derive(Debug, Serialize, ToSchema)]
pub struct Token {
    name: String,
    grants: Vec<String>,
    /// Unix time.
    created_at_ms: Digits,
    /// Unix time; 0: never.
    expires_at_ms: Digits,
    /// The Unix time at which the overlap of the last rotation ends; 0 if it had none.
    old_secret_until_ms: Digits,
    /// Whether a client certificate with the token's name also logs in.
    client_certificate: bool,
}

impl From<auth::Token> for Token {
    fn from(it: auth::Token) -> Token {
        Token {
            name: it.name,
            grants: it.grants,
            created_at_ms: it.created_at_ms.into(),
            expires_at_ms: it.expires_at_ms.into(),
            old_secret_until_ms: it.old_secret_until_ms.into(),
            client_certificate: it.client_certificate,
        }
    }
}

/// The tokens that are not revoked, by name.
#[derive(Debug, Serialize, ToSchema)]
pub struct TokenList {
    pub tokens: Vec<Token>,
}

/// A token to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// 1 to 64 of `a-z 0-9 _ . -`, starting with a letter.
    #[schema(pattern = "^[a-z][a-z0-9_.-]{0,63}$", max_length = 64, example = "app")]
    name: String,
    /// Each is `root`, `monitor`, or `read`, `write` or `admin` followed by `:NAMESPACE` or `:NAMESPACE/PREFIX`.
    #[schema(min_items = 1, max_items = 64, example = json!(["read:default"]))]
    grants: Vec<String>,
    /// The time to live; by default, the token does not expire.
    #[schema(value_type = Option<u64>, maximum = 3_153_600_000_000u64)]
    ttl_ms: Option<Number>,
    /// Also allow login with a certificate that has the URI SAN `flaredb://client/NAME`.
    client_certificate: Option<bool>,
    /// A random secret of your own, which makes a retry safe. By default, the store generates one.
    #[schema(pattern = "^([!-~]{32,512})?$")]
    secret: Option<String>,
}

impl From<NewToken> for auth::CreateTokenRequest {
    fn from(it: NewToken) -> auth::CreateTokenRequest {
        auth::CreateTokenRequest {
            name: it.name,
            grants: it.grants,
            ttl_ms: it.ttl_ms.map_or(0, |number| number.0),
            client_certificate: it.client_certificate.unwrap_or_default(),
            secret: it.secret.unwrap_or_default(),
            password: Default::default(),
        }
    }
}

/// How to replace a token's secret.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// How long the old secret stays valid; 0 ends it at once.
    #[schema(value_type = u64, maximum = 3_153_600_000_000u64, example = 3_600_000)]
    overlap_ms: Number,
    /// A random secret of your own, which makes a retry safe. By default, the store generates one.
    #[schema(pattern = "^([!-~]{32,512})?$")]
    secret: Option<String>,
}

impl Rotation {
    pub fn into_wire(self, name: String) -> auth::RotateTokenRequest {
        let secret = self.secret.unwrap_or_default();
        auth::RotateTokenRequest { name, overlap_ms: self.overlap_ms.0, secret }
    }
}

/// A token was created, rotated or revoked.
#[derive(Serialize, ToSchema)]
pub struct TokenChange {
    /// Absent after a revocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<Token>,
    /// The new secret. Stores keep only its hash. Absent after a revocation, or if another request has already replaced it.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
    /// The stores that have not confirmed the change, and may still use the old tokens.
    pending_stores: Vec<u32>,
}

impl From<auth::TokenChange> for TokenChange {
    fn from(it: auth::TokenChange) -> TokenChange {
        TokenChange {
            token: it.token.map(Token::from),
            secret: Some(it.secret).filter(|secret| !secret.is_empty()),
            pending_stores: it.pending_stores,
        }
    }
}
