//! Middleware that authenticates the caller before anything is parsed, and keeps other sites' pages from using a browser against the store.
//!
//! A page can reach a loopback port by pointing its own host name at it (DNS rebinding), and can send a write without
//! reading the response. Browsers reveal both in headers that pages cannot set.

use super::listener::{Remote, buffering};
use super::problem::Problem;
use crate::api::Api;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use rdb_request::context::{Caller, Credentials, RequestContext};
use rdb_runtime::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const PROBE_LOGIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs before every route.
pub(super) async fn check_caller(
    State(api): State<Arc<Api>>,
    mut request: Request,
    next: Next,
) -> Response {
    let remote = request.extensions().get::<ConnectInfo<Remote>>().map(|remote| remote.0.clone());
    let account = remote.as_ref().map(|remote| remote.account(api.gate.buffers()));
    let config = api.gate.config();
    let is_loopback = remote
        .as_ref()
        .map_or(config.store.http_addr, |remote| remote.listener)
        .ip()
        .to_canonical()
        .is_loopback();
    let authorization = request.headers().get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    let (credentials, login) =
        api.gate.credentials(Caller::Http, remote.map(|remote| remote.origin), authorization);
    let (headers, is_page) = (request.headers(), request.uri().path() == "/docs");
    let host =
        request.uri().authority().map_or(text(headers, "host"), |authority| authority.as_str());
    let verdict =
        check_host(headers, host, &config.http.allowed_hosts, is_loopback).and_then(|()| {
            if request.method().is_safe() { Ok(()) } else { check_origin(headers, host) }
        });
    let mut response = match (api.gate.check_encrypted(credentials.origin.as_deref()), verdict) {
        (Err(error), _) => Problem::rejected(error)
            .status(StatusCode::BAD_REQUEST)
            .header(header::CONNECTION, "close")
            .into_response(),
        (_, Err(why)) => {
            let context = RequestContext::new(Caller::Http, None).with_credentials(credentials);
            let detail = format!(
                "{} {} host={host} origin={}",
                request.method(),
                request.uri().path(),
                text(headers, "origin")
            );
            Problem::of(&api.gate.deny_http(&context, detail, why)).into_response()
        }
        (Ok(()), Ok(())) => match log_in(request.uri().path(), credentials, login)
            .await
            .and_then(|it| authenticate(&api, &request, &it).map(|()| it))
        {
            Ok(credentials) => {
                request.extensions_mut().insert(credentials);
                next.run(request).await
            }
            Err(error) => {
                if !buffering::awaits_continue(request.headers()) {
                    buffering::discard(request.into_body(), api.gate.default_deadline());
                }
                Problem::of(&error).into_response()
            }
        },
    };
    if let Some(account) = account {
        response = response.map(|body| buffering::charged(body, account));
    }
    // Clients control the content of responses.
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let policy = if is_page { "frame-ancestors 'none'" } else { "sandbox; default-src 'none'" };
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(policy));
    response
}

fn needs_token(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/metrics"
}

/// Verifies a password, if there is one. A probe must not wait for the store's users, or fail for a wrong password.
fn log_in(
    path: &str,
    credentials: Credentials,
    login: Option<BoxFuture<'static, Result<Credentials, Error>>>,
) -> impl Future<Output = Result<Credentials, Error>> + use<> {
    let needs_token = needs_token(path);
    async move {
        match login {
            Some(login) if needs_token => login.await,
            Some(login) => Ok(timeout(PROBE_LOGIN_TIMEOUT, login)
                .await
                .ok()
                .and_then(Result::ok)
                .unwrap_or(credentials)),
            None => Ok(credentials),
        }
    }
}

/// Checks the caller of any request but a probe.
fn authenticate(api: &Api, request: &Request, credentials: &Credentials) -> Result<(), Error> {
    let (method, path) = (request.method(), request.uri().path());
    if matches!(path, "/livez" | "/readyz") {
        return Ok(());
    }
    let context = RequestContext::new(Caller::Http, None).with_credentials(credentials.clone());
    if !needs_token(path) {
        return api.gate.check_host(&context);
    }
    let describe = || (grpc_method(method, path), format!("{method} {path}"));
    match api.gate.authenticate(&context, describe) {
        // No body is read, and each route has its own way to say that the store is not ready.
        Err(error) if method.is_safe() && !error.is_denial() => Ok(()),
        result => result,
    }
}

/// The key-value RPC that a request corresponds to, or an empty name.
fn grpc_method(method: &Method, path: &str) -> &'static str {
    let mut parts = path.split('/').skip(2);
    match (parts.next(), parts.nth(1), method.as_str()) {
        (Some("kv" | "folders" | "search"), None, _) => "Scan",
        (Some("kv"), _, "PUT") => "Put",
        (Some("kv"), _, "DELETE") => "Delete",
        (Some("kv"), ..) => "Get",
        (Some("watch"), ..) => "Watch",
        (Some("txn"), ..) => "Txn",
        _ => "",
    }
}

/// Returns a header's value. A value that is not text becomes `?`, which matches nothing.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).map_or("", |value| value.to_str().unwrap_or("?"))
}

fn check_host(
    headers: &HeaderMap,
    host: &str,
    allowed: &[String],
    is_loopback: bool,
) -> Result<(), &'static str> {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_matches(['[', ']']).trim_end_matches('.');
    if !allowed.is_empty() {
        let is_allowed = allowed.iter().any(|it| it == "*" || it.eq_ignore_ascii_case(name));
        return is_allowed.then_some(()).ok_or("this Host is not in http.allowed_hosts");
    }
    // Node's fetch sends Sec-Fetch-Mode alone, and PowerShell calls itself Mozilla. Neither names a rendering engine.
    let agent = text(headers, "user-agent");
    let is_browser = headers.contains_key(header::ORIGIN)
        || (headers.keys().any(|name| name.as_str().starts_with("sec-fetch-"))
            && !["node", "undici"].contains(&agent))
        || (agent.starts_with("Mozilla/") && !agent.contains("PowerShell/"));
    let is_local = name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok();
    match is_loopback && is_browser && !is_local {
        true => Err(
            "a browser must address this store as localhost or by IP address; to use another name, set http.allowed_hosts",
        ),
        false => Ok(()),
    }
}

fn check_origin(headers: &HeaderMap, host: &str) -> Result<(), &'static str> {
    let is_same = match (text(headers, "sec-fetch-site"), headers.contains_key(header::ORIGIN)) {
        // Sec-Fetch-Site is correct even behind a proxy that rewrites Host.
        ("same-origin" | "none", _) | ("", false) => true,
        ("", true) => text(headers, "origin")
            .split_once("://")
            .is_some_and(|(_, origin)| origin.eq_ignore_ascii_case(host)),
        _ => false,
    };
    is_same.then_some(()).ok_or("a page of another origin may not write")
}
