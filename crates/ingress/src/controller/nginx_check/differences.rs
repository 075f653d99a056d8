//! Finds what the controller serves without a warning, but not as ingress-nginx does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use component_helpers::ingress_annotations::NGINX_DOMAIN;
use component_helpers::ingress_annotations::nginx::{self, Support};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress};

use crate::routing::builder::Problem;

/// Besides regular expressions, ingress-nginx applies these to every Ingress of a host.
const HOST_WIDE: [&str; 3] = ["auth-tls-secret", "server-alias", "server-snippet"];

/// What the Ingresses of all namespaces ask of each host.
#[derive(Default)]
pub(super) struct Finder<'a> {
    regex_hosts: BTreeSet<&'a str>,
    /// The namespaces with a host-wide annotation, by host.
    host_wide: BTreeMap<&'a str, BTreeSet<&'a Option<String>>>,
    /// The hosts that have no path for everything else.
    partial_hosts: BTreeSet<&'a str>,
}

impl<'a> Finder<'a> {
    pub(super) fn new(ingresses: &'a [Arc<Ingress>]) -> Self {
        let mut finder = Self::default();
        let mut complete_hosts = BTreeSet::from([""]);
        for ingress in ingresses {
            for (host, path) in paths(ingress) {
                let is_regex = is_regex(ingress, path);
                if is_regex {
                    finder.regex_hosts.insert(host);
                }
                if is_regex || HOST_WIDE.iter().any(|name| annotation(ingress, name).is_some()) {
                    finder.host_wide.entry(host).or_default().insert(&ingress.metadata.namespace);
                }

                finder.partial_hosts.insert(host);
                if path.path.as_deref().unwrap_or("/") == "/" && path.path_type != "Exact" {
                    complete_hosts.insert(host);
                }
            }
        }

        finder.partial_hosts.retain(|host| !complete_hosts.contains(host));
        finder
    }

    pub(super) fn of(&self, ingress: &Ingress) -> BTreeSet<Problem> {
        let mut found = BTreeSet::new();
        let mut report = |reason, message| found.insert(Problem { reason, message });

        for (key, value) in ingress.metadata.annotations.iter().flatten() {
            let Some((NGINX_DOMAIN, name)) = key.split_once('/') else { continue };
            if let Some(Support::Differs(consequence)) = nginx::support(name, value) {
                report("AnnotationsIgnored", format!("{key} is ignored: {consequence}."));
            } else if let Some(difference) = value_difference(name, value.trim()) {
                report("ServedDifferently", format!("{key}: {difference}."));
            }
        }

        for (host, path) in paths(ingress) {
            for message in self.path_differences(ingress, host, path) {
                report("ServedDifferently", message);
            }
        }
        found
    }

    fn path_differences(
        &self,
        ingress: &Ingress,
        host: &str,
        path: &HTTPIngressPath,
    ) -> Vec<String> {
        let mut messages = Vec::new();
        if path.path_type == "Exact" && self.regex_hosts.contains(host) && !is_regex(ingress, path)
        {
            messages.push(format!(
                "The Exact paths of {host} beat its regular expressions, and stay exact except to \
                 protect more."
            ));
        }

        let mut namespaces = self.host_wide.get(host).into_iter().flatten();
        if namespaces.any(|namespace| **namespace != ingress.metadata.namespace) {
            messages.push(format!(
                "Another namespace's client certificates, regular expressions, server-alias and \
                 server-snippet for {host} do not apply to this Ingress."
            ));
        }

        if host.is_empty() && !self.partial_hosts.is_empty() {
            messages.push(
                "The rule without a host also gets the unmatched paths of named hosts.".to_owned(),
            );
        }
        if ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some()) {
            messages
                .push("The default backend also gets the requests for unknown hosts.".to_owned());
        }
        messages
    }
}

/// Returns how an implemented annotation differs with this value.
fn value_difference(name: &str, value: &str) -> Option<&'static str> {
    Some(match (name, &*value.to_lowercase()) {
        (_, "") | ("limit-rps" | "limit-rpm" | "limit-connections", "0") => return None,
        ("limit-rps" | "limit-rpm" | "limit-connections", _) => {
            "a client over the limit gets 429, not 503"
        }
        ("affinity-mode", "balanced") => "sessions do not move to new pods",
        ("auth-cache-key", _) => "nothing is cached, so the auth-url gets every request",
        ("backend-protocol", "auto_http") => "backends always get plain HTTP",
        ("default-backend", _) => "it gets no X-Code header, and no unmatched paths",
        ("session-cookie-change-on-failure", "false") => {
            "a session leaves a pod that is unreachable"
        }
        _ => return None,
    })
}

fn annotation<'a>(ingress: &'a Ingress, name: &str) -> Option<&'a str> {
    let value = ingress.metadata.annotations.as_ref()?.get(&format!("{NGINX_DOMAIN}/{name}"))?;
    Some(value.trim()).filter(|value| !value.is_empty())
}

fn is_regex(ingress: &Ingress, path: &HTTPIngressPath) -> bool {
    annotation(ingress, "use-regex").is_some_and(|value| value.eq_ignore_ascii_case("true"))
        || annotation(ingress, "rewrite-target")
            .is_some_and(|target| target != path.path.as_deref().unwrap_or("/"))
}

/// Iterates over the paths of an Ingress, each with its host.
fn paths(ingress: &Ingress) -> impl Iterator<Item = (&str, &HTTPIngressPath)> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.flat_map(|rule| {
        let host = rule.host.as_deref().unwrap_or_default();
        rule.http.iter().flat_map(|http| &http.paths).map(move |path| (host, path))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ingress(namespace: &str, name: &str, value: &str) -> Arc<Ingress> {
        let annotations = json!({format!("{NGINX_DOMAIN}/{name}"): value});
        let path = json!({"path": "/", "pathType": "Exact", "backend": {}});
        let ingress = json!({
            "metadata": {"namespace": namespace, "annotations": annotations},
            "spec": {"rules": [{"host": "shop", "http": {"paths": [path]}}]},
        });
        Arc::new(serde_json::from_value(ingress).unwrap())
    }

    #[test]
    fn differences_are_named_for_an_ingress_and_for_its_neighbour() {
        for (namespace, name, value, counts) in [
            ("ns", "rewrite-target", "/", [0, 0]),
            ("ns", "server-snippets", "deny all;", [0, 0]),
            ("ns", "custom-http-errors", "404", [1, 0]),
            ("ns", "limit-rps", "5", [1, 0]),
            ("ns", "use-regex", "true", [0, 1]),
            ("other", "server-snippet", "add_header A b;", [0, 1]),
        ] {
            let all = [ingress(namespace, name, value), ingress("ns", "ssl-redirect", "true")];
            let finder = Finder::new(&all);
            assert_eq!(all.each_ref().map(|ingress| finder.of(ingress).len()), counts, "{name}");
        }
    }
}
