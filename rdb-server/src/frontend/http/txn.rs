//! The handler of transactions.

use super::kv::{receipt_headers, receipt_of};
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::{HttpRequest, invalid_json};
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use rdb_json::txn::{Txn, TxnOutcome};
use rdb_proto::kv::TxnRequest;
use std::sync::Arc;

/// The memory of a compare or an operation while the transaction runs, without its strings.
const ITEM_BYTES: usize = 320;

/// Run a transaction
///
/// If every compare holds, `success` runs, and otherwise `failure`. It needs a strong namespace or local atomics.
/// `FlareDB-Request-Id` makes retries idempotent.
#[utoipa::path(
    post,
    path = "/v1/txn/{ns}",
    tag = "kv",
    operation_id = "run_txn",
    params(super::openapi::NamespacePath, super::openapi::RequestIdHeader, super::openapi::SessionHeader),
    request_body(content = Txn, content_type = "application/json"),
    responses(
        (status = 200, description = "Which list ran, and its results", body = TxnOutcome),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body or a value is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn run(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let context = call.session_context().map_err(Problem::rejected)?;
    let request_id = call.request_id().map_err(Problem::rejected)?;
    let limit = api.gate.config().limits.max_request.as_bytes();
    let text = call.json_text("limits.max_request", limit).await?;
    let txn = Txn::parse(&text).map_err(invalid_json)?;
    let request = txn.into_request().map_err(Problem::rejected)?;
    let items = request.compare.len() + request.success.len() + request.failure.len();
    let memory = text.len() + items * ITEM_BYTES;
    drop(text);
    call.received.resize(memory).map_err(Problem::rejected)?;
    let request = TxnRequest { namespace: call.namespace, request_id, ..request };
    let mut response = api.in_wall_time(api.keys.txn(&context, request.clone()).await?);
    let receipt = receipt_of(response.receipt.take(), context.session(), false);
    let headers = receipt_headers(&receipt);
    response.receipt = Some(receipt);
    Ok((headers, Json(TxnOutcome::of(&request, &response))).into_response())
}
