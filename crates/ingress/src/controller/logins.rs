//! Reports each `auth-url` on a host of the cluster that no rule answers, because its site then fails.

use std::sync::Arc;

use http::HeaderMap;
use http::uri::Authority;
use k8s_openapi::api::networking::v1::Ingress;

use crate::ingresses::annotations::Annotations;
use crate::routing::builder::Problems;
use crate::routing::{Origin, RouteQuery, RoutingTable};

pub(super) fn report_unanswered(
    ingresses: &[Arc<Ingress>],
    table: &RoutingTable,
    problems: &mut Problems,
) {
    for ingress in ingresses {
        if let Some(url) = unanswered_url(ingress, table) {
            let message = format!(
                "No rule names {url} in auth-url, without a login or a rewrite, so requests get 500. Add one, or \
                 name a Service as NAME.NAMESPACE.svc."
            );
            problems.add(&Origin::of(&**ingress), "AccessControlInvalid", message);
        }
    }
}

/// Returns the host name and the path.
fn unanswered_url(ingress: &Ingress, table: &RoutingTable) -> Option<String> {
    let annotations = ingress.metadata.annotations.as_ref()?;
    annotations.keys().find(|key| key.ends_with("/auth-url"))?;
    let auth = Annotations::parse(annotations, "").external_auth?;
    let namespace = ingress.metadata.namespace.as_deref()?;

    let target = auth.url.target.render(|_, _| ());
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let headers = HeaderMap::new();
    let request = RouteQuery {
        host: "",
        path,
        query,
        method: &auth.method,
        headers: &headers,
        only_namespace: None,
    };

    let is_answered = |host, namespace| {
        table.auth_rule(RouteQuery { host, only_namespace: Some(namespace), ..request }).is_some()
    };
    let host = match auth.url.authority.as_ref().map(Authority::host) {
        Some(host) => {
            let serving = table.auth_namespace(RouteQuery { host, ..request }, namespace)?;
            (!is_answered(host, serving)).then_some(host)?
        }
        None => {
            let rules = ingress.spec.as_ref()?.rules.iter().flatten();
            rules
                .map(|rule| rule.host.as_deref().unwrap_or_default())
                .find(|host| !is_answered(host, namespace))?
        }
    };
    Some(format!("{host}{path}"))
}
