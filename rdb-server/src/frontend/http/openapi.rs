//! Generates the OpenAPI document from the handlers and serves the `/docs` page.
//!
//! Parameters and error responses that many routes share are declared here. A test checks that the
//! copy under `specs/` is current; `make openapi` regenerates it.

use super::problem::{Document, MEDIA_TYPE};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use std::collections::BTreeMap;
use utoipa::openapi::schema::{SchemaType, Type};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{self, ContentBuilder, Ref, RefOr, ResponseBuilder, Schema, response};
use utoipa::{IntoParams, IntoResponses, Modify, OpenApi};

/// The document of all `/v1` routes. It omits the probes, which return plain text.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "FlareDB",
        description = "A distributed key-value store where every namespace chooses strong or eventual consistency. \
            Values are raw bodies, keys are percent-encoded, and 64-bit numbers are decimal strings. Errors are \
            `application/problem+json` with the reasons of the gRPC interface.",
        license(name = "MIT OR Apache-2.0", identifier = "MIT OR Apache-2.0"),
    ),
    paths(
        super::kv::get,
        super::kv::put,
        super::kv::delete,
        super::collections::read,
        super::scan::list,
        super::folders::list,
        super::search::page,
        super::edits::element,
        super::edits::key,
        super::watch::stream,
        super::txn::run,
        super::namespaces::list,
        super::namespaces::create,
        super::namespaces::describe,
        super::namespaces::replace,
        super::namespaces::change,
        super::namespaces::delete,
        super::namespaces::set_quota,
        super::namespaces::set_notifications,
        super::namespaces::replication,
        super::modes::show,
        super::modes::switch,
        super::modes::cancel,
        super::conflicts::list,
        super::conflicts::restore,
        super::conflicts::dismiss,
        super::cluster::show,
        super::cluster::diagnose,
        super::cluster::regions,
        super::event_log::list,
        super::diagnostics::history,
        super::diagnostics::slow_requests,
        super::diagnostics::clients,
        super::tokens::caller,
        super::tokens::list,
        super::tokens::create,
        super::tokens::rotate,
        super::tokens::revoke,
        super::members::list,
        super::members::remove,
        super::members::set_role,
    ),
    components(schemas(Document, rdb_json::kv::Changes)),
    modifiers(&Common),
    tags(
        (name = "kv", description = "Keys and values"),
        (name = "namespaces", description = "Namespaces, their policies and replication status"),
        (name = "modes", description = "Live switching between strong and eventual consistency"),
        (name = "conflicts", description = "Eventual writes that lost a conflict"),
        (name = "cluster", description = "Stores, regions and membership"),
        (name = "tokens", description = "Tokens and their grants"),
    )
)]
pub(super) struct ApiDoc;

/// The path parameter of a namespace route.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "it describes a parameter, which `HttpRequest` reads")]
pub(super) struct NamespacePath {
    /// The namespace: 1 to 64 of `a-z 0-9 _ . -`, starting with a letter
    #[param(pattern = "^[a-z][a-z0-9_.-]{0,63}$", max_length = 64, example = "default")]
    ns: String,
}

/// The path parameters of a key route.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "it describes parameters, which `HttpRequest` reads")]
pub(super) struct KeyPath {
    /// The namespace: 1 to 64 of `a-z 0-9 _ . -`, starting with a letter
    #[param(pattern = "^[a-z][a-z0-9_.-]{0,63}$", max_length = 64, example = "default")]
    ns: String,
    /// The key: any bytes, percent-encoded. A slash may be written as `%2F` or as it is. PUT accepts
    /// up to `limits.max_key` bytes
    #[param(min_length = 1, example = "greeting")]
    key: String,
}

/// The optional request id of a write.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "it describes a header, which `HttpRequest` reads")]
pub(super) struct RequestIdHeader {
    /// Makes retries idempotent. At most 64 bytes; a version 7 UUID is recommended
    #[param(rename = "FlareDB-Request-Id", pattern = "^[!-~]{0,64}$")]
    request_id: Option<String>,
}

/// The preconditions of a request for a key.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "it describes headers, which `Preconditions` reads")]
pub(super) struct PreconditionHeaders {
    /// Proceed only if the key has one of these versions, in `ETag` form: `"123", "456"`. `*` means
    /// any version, and `"0"` that the key does not exist. With a request id, name one version
    #[param(
        rename = "If-Match",
        pattern = r##"^[ \t]*([*][ \t]*|[ \t,]*(((W/)?"[!#-~\x80-\xff]*"|[0-9]+)([ \t]*,[ \t,]*((W/)?"[!#-~\x80-\xff]*"|[0-9]+))*[ \t,]*)?)$"##
    )]
    if_match: Option<String>,
    /// Proceed only if the key has none of these versions; `*`: only if it does not exist. With a
    /// request id, only `*` is allowed
    #[param(
        rename = "If-None-Match",
        pattern = r##"^[ \t]*([*][ \t]*|[ \t,]*(((W/)?"[!#-~\x80-\xff]*"|[0-9]+)([ \t]*,[ \t,]*((W/)?"[!#-~\x80-\xff]*"|[0-9]+))*[ \t,]*)?)$"##
    )]
    if_none_match: Option<String>,
    /// An HTTP date. Proceed only if the key exists and was last written by then. Not allowed with a
    /// request id
    #[param(rename = "If-Unmodified-Since")]
    if_unmodified_since: Option<String>,
}

/// The optional session token of a request.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "it describes a header, which `HttpRequest` reads")]
pub(super) struct SessionHeader {
    /// The opaque token from an earlier response. This request observes everything that response
    /// did
    #[param(rename = "FlareDB-Session")]
    session: Option<String>,
}

/// The error responses of every route.
pub(super) struct CommonErrors;

/// Status codes and their descriptions.
const COMMON_ERRORS: [(u16, &str); 13] = [
    (400, "INVALID_ARGUMENT: `field` names the invalid input"),
    (
        401,
        "UNAUTHENTICATED: auth is enabled, and the token is missing, unknown, expired or revoked",
    ),
    (403, "PERMISSION_DENIED: the token lacks a grant, or the Host or Origin is not allowed"),
    (408, "The body did not arrive within `consistency.request_timeout`"),
    (
        409,
        "The request conflicts with the state of the namespace or cluster: WRONG_MODE, WRONG_TYPE, ALREADY_EXISTS, SWITCH_IN_PROGRESS, CLOCK_SKEW, ...",
    ),
    (414, "The URL is longer than 65534 bytes; the response has no body"),
    (429, "OVERLOADED or QUOTA_EXCEEDED"),
    (431, "The headers are too long or too many; the response has no body"),
    (500, "CORRUPTION, or an internal error"),
    (501, "UNIMPLEMENTED in this version, such as a transfer coding other than chunked"),
    (
        503,
        "Temporarily unavailable: NO_QUORUM, NOT_READY, MODE_SWITCHING, ... `Retry-After` is sent only when a retry is safe",
    ),
    (504, "DEADLINE_EXCEEDED"),
    (507, "NO_SPACE: the disk is full"),
];

impl IntoResponses for CommonErrors {
    fn responses() -> BTreeMap<String, RefOr<response::Response>> {
        let errors = COMMON_ERRORS.into_iter().map(|(status, _)| {
            let reference = Ref::from_response_name(format!("Refusal{status}"));
            (status.to_string(), RefOr::Ref(reference))
        });
        errors.collect()
    }
}

/// An error response with a problem document.
fn problem(description: &str) -> ResponseBuilder {
    let schema = Ref::from_schema_name("Problem");
    let content = ContentBuilder::new().schema(Some(schema)).build();
    ResponseBuilder::new().description(description).content(MEDIA_TYPE, content)
}

/// Adds the parts of the document that the macros cannot express.
struct Common;

impl Modify for Common {
    fn modify(&self, api: &mut openapi::OpenApi) {
        // A token is needed only once auth is enabled.
        let token = SecurityRequirement::new("token", [""; 0]);
        api.security = Some(vec![SecurityRequirement::default(), token]);
        let components = api.components.get_or_insert_default();
        components
            .add_security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
        for (status, description) in COMMON_ERRORS {
            let response = match status {
                // hyper sends these, without a body.
                414 | 431 => ResponseBuilder::new().description(description),
                _ => problem(description),
            };
            let responses = &mut components.responses;
            responses.insert(format!("Refusal{status}"), RefOr::T(response.build()));
        }
        for item in api.paths.paths.values_mut() {
            if let Some(get) = &mut item.get {
                let response =
                    ResponseBuilder::new().description("The request has `If-None-Match: *`");
                let responses = &mut get.responses.responses;
                responses.entry("304".to_owned()).or_insert(response.into());
            }
        }
        let operations = api.paths.paths.values_mut().flat_map(|item| {
            [&mut item.get, &mut item.put, &mut item.post, &mut item.patch, &mut item.delete]
        });
        let mut operations: Vec<_> = operations.flatten().collect();
        for operation in &mut operations {
            let responses = &mut operation.responses.responses;
            let failed = problem("A precondition failed: the resource exists and has no ETag");
            responses.entry("412".to_owned()).or_insert(failed.into());
            if let Some(RefOr::T(body)) = &mut operation.request_body {
                let is_json = body.content.contains_key("application/json");
                if !is_json {
                    // A missing body is the empty value.
                    body.required = Some(openapi::Required::False);
                }
                let description = match is_json {
                    true => "The Content-Type is not JSON, or the body has a Content-Encoding",
                    false => "The body has a Content-Encoding",
                };
                responses.insert("415".to_owned(), problem(description).into());
            }
        }
        let parameters =
            operations.into_iter().flat_map(|operation| operation.parameters.iter_mut().flatten());
        for parameter in parameters {
            // An optional parameter is omitted. URLs and headers have no null.
            if let RefOr::T(parameter) = parameter
                && let Some(RefOr::T(Schema::Object(object))) = &mut parameter.schema
                && let SchemaType::Array(types) = &object.schema_type
                && let Some(one) = types.iter().find(|one| **one != Type::Null)
            {
                object.schema_type = SchemaType::Type(one.clone());
            }
        }
    }
}

/// Renders the document as JSON.
pub(super) fn text() -> String {
    // Serialization cannot fail, and an empty document would be noticed at once.
    let mut text = ApiDoc::openapi().to_pretty_json().unwrap_or_default();
    text.push('\n');
    text
}

/// Serves `/openapi.json`.
pub(super) async fn document() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text()).into_response()
}

/// Serves `/docs`, a self-contained page that works without internet access.
pub(super) async fn page() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        // The page may only run its own script and call this store.
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
    ];
    (headers, include_str!("docs.html")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    const STORED: &str = "../specs/003-kvs-consistency/contracts/openapi.json";

    #[test]
    fn stored_openapi_document_is_current() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(STORED);
        if std::env::var_os("WRITE_OPENAPI").is_some() {
            std::fs::write(&path, text()).unwrap();
        }
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            stored == text(),
            "specs/003-kvs-consistency/contracts/openapi.json is not what the code makes: run `make openapi`"
        );
    }

    /// A namespace can be deleted under any request, also one that would create it.
    #[test]
    fn every_namespace_route_documents_404() {
        let document: serde_json::Value = serde_json::from_str(&text()).unwrap();
        let paths = document["paths"].as_object().unwrap();
        for (path, methods) in paths.iter().filter(|(path, _)| path.contains("{ns}")) {
            for (method, operation) in methods.as_object().unwrap() {
                let responses = &operation["responses"];
                assert!(responses["404"].is_object(), "{method} {path}");
            }
        }
    }

    #[test]
    fn every_reference_resolves() {
        let document: serde_json::Value = serde_json::from_str(&text()).unwrap();
        fn references(value: &serde_json::Value, found: &mut Vec<String>) {
            match value {
                serde_json::Value::Object(fields) => {
                    for (name, value) in fields {
                        if let ("$ref", Some(to)) = (name.as_str(), value.as_str()) {
                            found.push(to.to_owned());
                        }
                        references(value, found);
                    }
                }
                serde_json::Value::Array(items) => {
                    items.iter().for_each(|item| references(item, found));
                }
                _ => {}
            }
        }
        let mut found = Vec::new();
        references(&document, &mut found);
        assert!(!found.is_empty());
        for reference in found {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(document.pointer(pointer).is_some(), "{reference}");
        }
    }
}
