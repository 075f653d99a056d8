//! Finds the Ingress annotations of other controllers that the built-in one does not implement.
//! The controller and `ironclad why` both use this, and `docs/operations/ingress-nginx.md` documents
//! the lists.

use std::collections::BTreeMap;

pub mod nginx;

use nginx::Support;

/// The domain of ingress-nginx's annotations.
pub const NGINX_DOMAIN: &str = "nginx.ingress.kubernetes.io";

/// The domains of the annotations of nginx, Traefik, HAProxy, Kong and APISIX. Subdomains count too,
/// as in `traefik.ingress.kubernetes.io`. Unlike ingress-nginx, these controllers still gain
/// annotations, so no list of names could fail closed.
const CONTROLLER_DOMAINS: &[&str] = &[
    "ingress.kubernetes.io",
    "nginx.org",
    "nginx.com",
    "haproxy.org",
    "haproxy.com",
    "haproxy-ingress.github.io",
    "haproxy.router.openshift.io",
    "konghq.com",
    "k8s.apisix.apache.org",
];

/// An annotation whose name contains one of these restricts access to some source addresses.
const ALLOW_LISTS: &[&str] = &["whitelist", "allowlist", "allow-list", "inbound-cidrs"];

/// An annotation whose name contains one of these restricts access, or refers to configuration that
/// can.
const ACCESS_CONTROLS: &[&str] = &[
    // Authentication.
    "auth",
    "jwt",
    "oidc",
    "client-ca",
    "tls.options",
    // Source addresses.
    "blacklist",
    "blocklist",
    "denylist",
    "deny-list",
    "security-groups",
    // Web application firewalls.
    "modsecurity",
    "owasp",
    "http-allow-methods",
    "http-block-methods",
    "waf",
    // Arbitrary configuration.
    "snippet",
    "config-",
    "middlewares",
    "plugin",
    "policies",
];

/// The Traefik entry points that are public by convention. Others may be internal.
const PUBLIC_ENTRY_POINTS: &[&str] = &["web", "websecure", "http", "https"];

/// The keys of an Ingress's annotations that are meant for other controllers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnsupportedAnnotations<'a> {
    /// Those that restrict access. The Ingress must not be served without them.
    pub access_control: Vec<&'a str>,
    /// Those that the Ingress is served without.
    pub ignored: Vec<&'a str>,
    /// The requests that the access control may apply to.
    pub scope: AccessScope,
}

/// The requests that an Ingress's access control may apply to, from the fewest to the most.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessScope {
    /// Those for the Ingress's paths.
    #[default]
    Paths,
    /// All for its hosts, as with ingress-nginx's `server-snippet`.
    Hosts,
    /// Also those for the host names that its wildcards or its rules without a host match. Only
    /// ingress-nginx's order of rules is implemented here. Other controllers match paths as text or
    /// as unanchored patterns, and rank rules by length or priority, partly by settings of their own.
    MatchingHosts,
}

impl<'a> UnsupportedAnnotations<'a> {
    /// Classifies the annotations of an Ingress.
    #[must_use]
    pub fn find(annotations: Option<&'a BTreeMap<String, String>>) -> Self {
        let mut found = Self::default();
        for (key, value) in annotations.into_iter().flatten() {
            let Some((domain, name)) = key.split_once('/') else { continue };
            let is_within = |parent: &&str| {
                domain
                    .strip_suffix(*parent)
                    .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            };

            if domain == NGINX_DOMAIN {
                found.add_nginx(key, nginx::support(name, value));
            } else if CONTROLLER_DOMAINS.iter().any(is_within) {
                match classify(&name.to_lowercase(), &value.trim().to_lowercase()) {
                    Effect::RestrictsAccess => {
                        found.access_control.push(key);
                        found.scope = AccessScope::MatchingHosts;
                    }
                    Effect::Other => found.ignored.push(key),
                    Effect::None => {}
                }
            }
        }
        found
    }

    fn add_nginx(&mut self, key: &'a str, support: Option<Support>) {
        match support {
            Some(Support::Implemented | Support::NoEffect) => {}
            Some(Support::Differs(_)) | None => self.ignored.push(key),
            Some(Support::RestrictsAccess | Support::RestrictsHost) => {
                self.access_control.push(key)
            }
        }
        if support == Some(Support::RestrictsHost) {
            self.scope = self.scope.max(AccessScope::Hosts);
        }
    }
}

/// How an annotation would change what the built-in controller does.
enum Effect {
    RestrictsAccess,
    Other,
    None,
}

fn classify(name: &str, value: &str) -> Effect {
    let name_has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let restricts_if = |restricts| if restricts { Effect::RestrictsAccess } else { Effect::None };
    let mut items = value.split(',').map(str::trim);

    match (name, value) {
        (_, "") | ("ssl-redirect" | "router.tls", "true") | ("backend-protocol", "http") => {
            Effect::None
        }
        ("router.entrypoints", _) => {
            restricts_if(items.any(|item| !PUBLIC_ENTRY_POINTS.contains(&item)))
        }
        ("scheme", _) => restricts_if(value == "internal"),
        // These exempt clients from a rate limit.
        _ if name.contains("limit-") => Effect::Other,
        // cert-manager's solver Ingress allows every address.
        _ if name_has(ALLOW_LISTS) => restricts_if(!items.any(|cidr| cidr == "0.0.0.0/0")),
        _ if name_has(ACCESS_CONTROLS) => restricts_if(!matches!(value, "false" | "off")),
        _ => Effect::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_are_classified_by_name_and_value() {
        const ACCESS: (usize, usize) = (1, 0);
        const IGNORED: (usize, usize) = (0, 1);
        const HARMLESS: (usize, usize) = (0, 0);

        for (key, value, expected) in [
            ("nginx.ingress.kubernetes.io/auth-url", "http://sso", HARMLESS),
            ("ingress.kubernetes.io/auth-url", "http://sso", ACCESS),
            ("nginx.ingress.kubernetes.io/auth-tls-match-cn", "CN=ann", ACCESS),
            ("haproxy.org/deny-list", "0.0.0.0/0", ACCESS),
            ("nginx.ingress.kubernetes.io/server-snippets", "deny all;", IGNORED),
            ("nginx.ingress.kubernetes.io/auth-cache-key", "$http_authorization", HARMLESS),
            ("nginx.ingress.kubernetes.io/load-balance", "ewma", IGNORED),
            ("nginx.ingress.kubernetes.io/load-balance", "round_robin", HARMLESS),
            ("nginx.org/server-snippets", "deny all;", ACCESS),
            ("nginx.org/basic-auth-secret", "users", ACCESS),
            ("ingress.kubernetes.io/auth-type", "basic", ACCESS),
            ("traefik.ingress.kubernetes.io/router.middlewares", "a@kubernetescrd", ACCESS),
            ("traefik.ingress.kubernetes.io/router.tls.options", "a@kubernetescrd", ACCESS),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "web,internal", ACCESS),
            ("haproxy.org/allow-list", "10.0.0.0/8", ACCESS),
            ("haproxy-ingress.github.io/config-backend", "http-request deny", ACCESS),
            ("alb.ingress.kubernetes.io/scheme", "internal", ACCESS),
            ("nginx.ingress.kubernetes.io/enable-owasp-core-rules", "true", ACCESS),
            ("ingress.kubernetes.io/cors-allow-methods", "GET", IGNORED),
            ("ingress.kubernetes.io/rewrite-target", "/", IGNORED),
            ("ingress.kubernetes.io/limit-whitelist", "10.0.0.0/8", IGNORED),
            ("ingress.kubernetes.io/ssl-redirect", "false", IGNORED),
            ("ingress.kubernetes.io/whitelist-source-range", "0.0.0.0/0,::/0", HARMLESS),
            ("nginx.ingress.kubernetes.io/enable-global-auth", "false", HARMLESS),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "web, websecure", HARMLESS),
            ("example.com/author", "ann", HARMLESS),
        ] {
            let annotations = [(key.to_owned(), value.to_owned())].into();
            let found = UnsupportedAnnotations::find(Some(&annotations));
            assert_eq!((found.access_control.len(), found.ignored.len()), expected, "{key}");
        }
    }
}
