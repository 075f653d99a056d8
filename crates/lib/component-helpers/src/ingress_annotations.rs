//! Finds the Ingress annotations of other controllers that the built-in one does not implement.
//! The controller and `ironclad why` both use this, and `docs/operations/ingress-nginx.md` documents
//! the lists.

use std::collections::BTreeMap;

/// The domain of ingress-nginx's annotations.
pub const NGINX_DOMAIN: &str = "nginx.ingress.kubernetes.io";

/// The annotations in [`NGINX_DOMAIN`] that the built-in controller implements, separated by spaces.
pub const IMPLEMENTED: &str = "affinity affinity-mode allowlist-source-range app-root auth-method \
    auth-realm auth-response-headers auth-secret auth-secret-type auth-signin \
    auth-tls-pass-certificate-to-upstream auth-tls-secret auth-tls-verify-client \
    auth-tls-verify-depth auth-type auth-url backend-protocol canary canary-by-cookie \
    canary-by-header canary-by-header-pattern canary-by-header-value canary-weight \
    canary-weight-total cors-allow-credentials cors-allow-headers cors-allow-methods \
    cors-allow-origin cors-expose-headers cors-max-age denylist-source-range enable-cors \
    force-ssl-redirect from-to-www-redirect limit-allowlist limit-burst-multiplier limit-rpm \
    limit-rps limit-whitelist permanent-redirect permanent-redirect-code proxy-body-size \
    proxy-connect-timeout proxy-read-timeout proxy-send-timeout proxy-ssl-name proxy-ssl-secret \
    proxy-ssl-server-name proxy-ssl-verify rewrite-target session-cookie-expires \
    session-cookie-max-age session-cookie-name session-cookie-path session-cookie-samesite \
    session-cookie-secure ssl-passthrough ssl-redirect temporal-redirect temporal-redirect-code \
    upstream-vhost use-regex whitelist-source-range x-forwarded-prefix";

/// The domains of the annotations of nginx, Traefik, HAProxy, Kong and APISIX. Subdomains count too,
/// as in `nginx.ingress.kubernetes.io` and `traefik.ingress.kubernetes.io`.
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

/// An access control whose name contains one of these applies to all paths of the Ingress's hosts.
const HOST_WIDE_CONTROLS: &[&str] = &["auth-tls", "client-ca", "tls.options", "server-snippet"];

/// With the value `master`, all annotations of an Ingress apply to the other Ingresses of its host.
const MERGEABLE_TYPE: &str = "nginx.org/mergeable-ingress-type";

/// The Traefik entry points that are public by convention. Others may be internal.
const PUBLIC_ENTRY_POINTS: &[&str] = &["web", "websecure", "http", "https"];

/// The keys of an Ingress's annotations that are meant for other controllers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnsupportedAnnotations<'a> {
    /// Those that restrict access. The Ingress must not be served without them.
    pub access_control: Vec<&'a str>,
    /// Those that the Ingress is served without.
    pub ignored: Vec<&'a str>,
    /// Whether the access control also covers the other Ingresses of the same hosts.
    pub is_host_wide: bool,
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
            let is_implemented = domain == NGINX_DOMAIN
                && IMPLEMENTED.split(' ').any(|implemented| implemented == name);
            if is_implemented || !CONTROLLER_DOMAINS.iter().any(is_within) {
                continue;
            }

            match classify(&name.to_lowercase(), &value.trim().to_lowercase()) {
                Effect::RestrictsAccess => found.access_control.push(key),
                Effect::Other => found.ignored.push(key),
                Effect::None => {}
            }
        }

        let is_master = annotations
            .and_then(|all| all.get(MERGEABLE_TYPE))
            .is_some_and(|value| value == "master");
        found.is_host_wide = found
            .access_control
            .iter()
            .any(|key| is_master || HOST_WIDE_CONTROLS.iter().any(|word| key.contains(word)));
        found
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
            ("nginx.ingress.kubernetes.io/server-snippet", "deny all;", ACCESS),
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
