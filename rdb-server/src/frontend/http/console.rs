//! Serves the web console's files, which are embedded from `rdb-server/console`.
//!
//! Invariant: the files are static and need no token. The scripts get all data from `/v1`, like any client.

use crate::api::Api;
use axum::Router;
use axum::http::header;
use axum::response::Redirect;
use axum::routing::{MethodRouter, get};
use std::sync::Arc;

/// Allows only the console's own files and this store's API. Trusted Types make the browser reject HTML built from strings.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// These all serve `index.html`. `main.js` picks the page.
const PAGES: &[&str] = &[
    "/ui/",
    "/ui/members",
    "/ui/regions",
    "/ui/tokens",
    "/ui/namespaces/{ns}",
    "/ui/namespaces/{ns}/",
    "/ui/namespaces/{ns}/keys",
    "/ui/namespaces/{ns}/search",
    "/ui/namespaces/{ns}/conflicts",
    "/ui/events",
    "/ui/slow-requests",
    "/ui/clients",
];

macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        &[$((concat!("/ui/static/", $name), include_str!(concat!("../../../console/", $name)))),*]
    };
}

/// Paths and contents.
const FILES: &[(&str, &str)] = embed![
    "icon.svg",
    "style.css",
    "main.js",
    "lib/api.js",
    "lib/bytes.js",
    "lib/dom.js",
    "lib/folders.js",
    "lib/format.js",
    "lib/session.js",
    "lib/zone.js",
    "parts/chart.js",
    "parts/collection.js",
    "parts/dialog.js",
    "parts/element-editor.js",
    "parts/feed.js",
    "parts/form.js",
    "parts/history.js",
    "parts/key-editor.js",
    "parts/key-ranges.js",
    "parts/list-card.js",
    "parts/new-namespace.js",
    "parts/placement.js",
    "parts/resources.js",
    "parts/secret.js",
    "parts/switch.js",
    "parts/topology.js",
    "parts/traffic.js",
    "parts/value.js",
    "parts/widgets.js",
    "parts/zone-picker.js",
    "pages/clients.js",
    "pages/conflicts.js",
    "pages/events.js",
    "pages/keys.js",
    "pages/members.js",
    "pages/namespace.js",
    "pages/overview.js",
    "pages/regions.js",
    "pages/search.js",
    "pages/sign-in.js",
    "pages/slow-requests.js",
    "pages/tokens.js",
];

pub(super) fn routes() -> Router<Arc<Api>> {
    let pages = PAGES.iter().map(|path| (*path, include_str!("../../../console/index.html")));
    let router = ["/", "/ui", "/ui/namespaces", "/ui/namespaces/"]
        .iter()
        .fold(Router::new(), |router, path| router.route(path, get(async || Redirect::to("/ui/"))));
    let files = pages.chain(FILES.iter().copied());
    files.fold(router, |router, (path, text)| router.route(path, file(path, text)))
}

fn file(path: &str, text: &'static str) -> MethodRouter<Arc<Api>> {
    let media_type = match path.rsplit_once('.') {
        Some((_, "js")) => "text/javascript; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        // An upgraded store must not be used with the scripts of its predecessor.
        (header::CACHE_CONTROL, "no-cache"),
        // URLs contain keys.
        (header::REFERRER_POLICY, "same-origin"),
    ];
    get(async move || (headers, text))
}
