//! The static files in `assets/`, embedded in the binary. They contain no cluster data.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse as _, Response};

struct Asset {
    path: &'static str,
    content_type: &'static str,
    body: &'static str,
}

macro_rules! embed {
    ($directory:expr; $($content_type:literal: $($path:literal),+;)+) => {
        &[$($(Asset {
            path: $path,
            content_type: $content_type,
            body: include_str!(concat!($directory, "/", $path)),
        }),+),+]
    };
}

const ASSETS: &[Asset] = embed! {
    "../assets";
    "image/svg+xml": "icons.svg", "logo.svg";
    "text/css; charset=utf-8":
        "css/theme.css", "css/layout.css", "css/widgets.css", "css/overview.css", "css/map.css",
        "css/detail.css", "css/dialogs.css", "css/timeline.css";
    "text/javascript; charset=utf-8":
        "js/actions.js", "js/dom.js", "js/editor.js", "js/keyboard.js", "js/live.js", "js/logs.js",
        "js/main.js", "js/map.js", "js/palette.js", "js/router.js", "js/session.js", "js/shell.js",
        "js/theme.js";
};

/// The third-party files, which `build.rs` provides. They are empty in a build without them.
const VENDOR_ASSETS: &[Asset] = embed! {
    env!("OUT_DIR");
    "text/css; charset=utf-8": "terminal.css";
    "text/javascript; charset=utf-8": "editor.js", "terminal.js";
};

/// Serves the document that every page starts from.
pub(crate) async fn shell() -> Html<&'static str> {
    Html(include_str!("../assets/index.html"))
}

/// Serves a style sheet, script or image.
pub(crate) async fn file(Path(path): Path<String>) -> Response {
    let (assets, path) = match path.strip_prefix("vendor/") {
        Some(path) => (VENDOR_ASSETS, path),
        None => (ASSETS, path.as_str()),
    };

    match assets.iter().find(|asset| asset.path == path) {
        Some(asset) => ([(header::CONTENT_TYPE, asset.content_type)], asset.body).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}
