//! Handlers for the caller's identity and for managing tokens.
//!
//! Invariants:
//! - A secret appears only in the response that sets it, which may not be cached.
//! - No route enables auth. That cannot be undone, so it is left to `flaredb auth enable`, which saves the root token first.

use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::{Api, ApiError};
use axum::Json;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use rdb_json::tokens::{AuthStatus, NewToken, Rotation, Token, TokenChange, TokenList};
use rdb_proto::auth;
use std::sync::Arc;
use utoipa::IntoParams;

/// The path parameter of a token route.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "it describes a parameter, which `HttpRequest` reads")]
struct TokenPath {
    /// The token's name
    #[param(pattern = "^[a-z][a-z0-9_.-]{0,63}$", max_length = 64, example = "app")]
    name: String,
}

/// The query parameter of a change of a token.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "it describes a parameter, which `with_condition` reads")]
struct TokenCondition {
    /// The token's creation time, as listed. The request is refused if another token has taken the name
    #[param(minimum = 0)]
    created_at_ms: Option<i64>,
}

fn with_condition(api: &Api, request: Request) -> Result<(HttpRequest, Option<u64>), Problem> {
    let mut call = HttpRequest::of(api, request).map_err(Problem::rejected)?;
    let created_at_ms =
        call.query.number("created_at_ms", 0..=i64::MAX).map_err(Problem::rejected)?;
    call.query.reject_unknown().map_err(Problem::rejected)?;
    Ok((call, created_at_ms.map(i64::unsigned_abs)))
}

/// Show the caller's token and grants
#[utoipa::path(
    get,
    path = "/v1/auth",
    tag = "cluster",
    operation_id = "auth_status",
    responses((status = 200, description = "Whether auth is on, and the caller's token", body = AuthStatus), CommonErrors)
)]
pub(super) async fn caller(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let status = api.tokens.auth_status(&call.context()).await?;
    Ok(Json(AuthStatus::from(status)).into_response())
}

/// List the tokens
///
/// Includes expired tokens, and no secrets. Needs a quorum.
#[utoipa::path(
    get,
    path = "/v1/tokens",
    tag = "tokens",
    operation_id = "list_tokens",
    responses((status = 200, description = "The tokens", body = TokenList), CommonErrors)
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.tokens.list_tokens(&call.context()).await?.tokens;
    Ok(Json(TokenList { tokens: found.into_iter().map(Token::from).collect() }).into_response())
}

/// Create a token
///
/// The secret cannot be read again. A token can be created before auth is enabled, and is valid afterwards.
#[utoipa::path(
    post,
    path = "/v1/tokens",
    tag = "tokens",
    operation_id = "create_token",
    request_body(content = NewToken, content_type = "application/json"),
    responses(
        (status = 201, description = "The token and its secret", body = TokenChange),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn create(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let new: NewToken = call.json().await?;
    Ok(changed(StatusCode::CREATED, api.tokens.create_token(&call.context(), new.into()).await?))
}

/// Rotate a token
///
/// Gives the token a new secret, restarts its time to live, and ends the overlap of any earlier rotation.
#[utoipa::path(
    post,
    path = "/v1/tokens/{name}/rotate",
    tag = "tokens",
    operation_id = "rotate_token",
    params(TokenPath, TokenCondition),
    request_body(content = Rotation, content_type = "application/json"),
    responses(
        (status = 200, description = "The token and its new secret", body = TokenChange),
        (status = 404, description = "No such token", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn rotate(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let (mut call, created_at_ms) = with_condition(&api, request)?;
    let rotation: Rotation = call.json().await?;
    let message = rotation.into_wire(call.namespace.clone());
    let rotated = api.tokens.rotate_token(&call.context(), message, created_at_ms).await;
    Ok(changed(StatusCode::OK, rotated.map_err(problem_of_existing)?))
}

/// Revoke a token
///
/// Ends the token's open streams. The last token with the grant `root` cannot be revoked while auth is on.
#[utoipa::path(
    delete,
    path = "/v1/tokens/{name}",
    tag = "tokens",
    operation_id = "revoke_token",
    params(TokenPath, TokenCondition),
    responses(
        (status = 200, description = "The token is revoked, or already was", body = TokenChange),
        (status = 404, description = "No such token", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn revoke(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, created_at_ms) = with_condition(&api, request)?;
    let revoked = api.tokens.revoke_token(&call.context(), &call.namespace, created_at_ms).await;
    Ok(changed(StatusCode::OK, revoked.map_err(problem_of_existing)?))
}

fn changed(status: StatusCode, change: auth::TokenChange) -> Response {
    (status, [(header::CACHE_CONTROL, "no-store")], Json(TokenChange::from(change))).into_response()
}

/// The API reports a missing token as an invalid `name`. Here the name is the resource.
fn problem_of_existing(failed: ApiError) -> Problem {
    match failed.error.metadata.get("field").is_some_and(|field| field == "name") {
        true => Problem::no_token(&failed.error.message),
        false => Problem::from(failed),
    }
}
