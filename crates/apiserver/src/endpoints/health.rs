//! The health endpoints: `/healthz`, `/livez` and `/readyz`.
//!
//! Upstream: `k8s.io/apiserver/pkg/server/healthz`.

use http::StatusCode;

use crate::endpoints::rest::query::Query;
use crate::endpoints::rest::{HttpResponse, full_response};

/// Serves `/healthz`, `/livez`, `/readyz` and their individual checks. Returns `None` for other
/// paths.
pub(crate) fn serve_health(
    ctx: &daemon::Context,
    path: &str,
    query: &Query,
) -> Option<HttpResponse> {
    let mut parts = path.trim_start_matches('/').splitn(2, '/');
    let endpoint = parts.next().filter(|e| matches!(*e, "healthz" | "livez" | "readyz"))?;
    let failing_checks = ctx.health.failing_checks();
    let mut checks = vec!["ping", "etcd"];

    if endpoint == "readyz" {
        checks.extend(["informer-sync", "shutdown"]);
    }

    let content_type = "text/plain; charset=utf-8";
    if let Some(check) = parts.next() {
        return Some(match checks.contains(&check) {
            true if failing_checks.contains(&check) => full_response(
                StatusCode::INTERNAL_SERVER_ERROR,
                content_type,
                "internal server error: not ready\n",
            ),
            true => full_response(StatusCode::OK, content_type, "ok"),
            false => full_response(StatusCode::NOT_FOUND, content_type, "404 page not found\n"),
        });
    }

    let excluded = query.all("exclude");
    let failed: Vec<&&str> = checks
        .iter()
        .filter(|check| failing_checks.contains(*check) && !excluded.iter().any(|e| e == **check))
        .collect();

    if failed.is_empty() && query.get("verbose").is_none() {
        return Some(full_response(StatusCode::OK, content_type, "ok"));
    }

    let mut body = String::new();
    for check in &checks {
        let line = if excluded.iter().any(|e| e == check) {
            format!("[+]{check} excluded: ok\n")
        } else if failed.contains(&check) {
            format!("[-]{check} failed: not ready\n")
        } else {
            format!("[+]{check} ok\n")
        };
        body.push_str(&line);
    }

    let (code, outcome) = if failed.is_empty() {
        (StatusCode::OK, "passed")
    } else {
        (StatusCode::INTERNAL_SERVER_ERROR, "failed")
    };
    body.push_str(&format!("{endpoint} check {outcome}\n"));

    Some(full_response(code, content_type, body))
}
