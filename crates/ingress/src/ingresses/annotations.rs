//! Parses an Ingress's annotations: Ironclad's own, and those of ingress-nginx that
//! `component_helpers::ingress_annotations` lists as implemented.
//!
//! See <https://kubernetes.github.io/ingress-nginx/user-guide/nginx-configuration/annotations/>.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use component_helpers::ingress_annotations::{IMPLEMENTED, NGINX_DOMAIN};
use http::uri::Authority;
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use ipnet::IpNet;
use well_known::annotations::{
    Format, NORMALIZE_PATH, REQUESTS_PER_SECOND, SSL_REDIRECT, TIMEOUT_SECONDS, UserOption,
};

use crate::routing::filter::{Cors, Filter, HeaderEdit, PathRewrite, RateLimit, editable_header};
use crate::routing::route::{AffinityCookie, HttpsRedirect, TIMEOUT_MAX, Timeouts};
use crate::routing::template::Template;
use crate::routing::tls::ClientAuthMode;

/// Longer values are invalid, because every request may process them.
const VALUE_BYTES_MAX: usize = 32 << 10;

/// Each variable can repeat the request's whole path.
const TEMPLATE_VARIABLES_MAX: usize = 16;

const DEFAULT_BURST_MULTIPLIER: u32 = 5;
const DEFAULT_CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const DEFAULT_CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,\
    Cache-Control,Content-Type,Range,Authorization";
const DEFAULT_CORS_MAX_AGE_SECONDS: u32 = 1_728_000;

const SECRET: &str = "the name of a Secret in the Ingress's own namespace";
const NUMBER: &str = "a whole number";
const SECONDS: &str = "a number of seconds";
const CIDRS: &str = "IP addresses or CIDRs, separated by commas";
const URL: &str = "a URL whose variables are among $scheme, $host, $http_host, $request_method, \
    $request_uri and $escaped_request_uri";

/// What an Ingress's annotations ask for. References to other objects are not resolved yet.
pub(crate) struct Annotations {
    pub(crate) https_redirect: HttpsRedirect,
    pub(crate) timeouts: Timeouts,
    pub(crate) affinity: Option<AffinityCookie>,
    pub(crate) keeps_raw_path: bool,
    pub(crate) uses_regex: bool,
    pub(crate) is_passthrough: bool,
    pub(crate) redirects_www: bool,
    pub(crate) protocol: Option<BackendProtocol>,
    pub(crate) backend_tls: BackendTlsAnnotations,
    pub(crate) filters_before_auth: Vec<Filter>,
    pub(crate) basic_auth: Option<BasicAuthAnnotations>,
    pub(crate) external_auth: Option<ExternalAuthAnnotations>,
    pub(crate) filters_after_auth: Vec<Filter>,
    pub(crate) client_certificate: Option<ClientCertificateAnnotations>,
    pub(crate) canary: Option<Canary>,
    pub(crate) errors: Vec<AnnotationError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BackendProtocol {
    pub(crate) is_http2: bool,
    pub(crate) is_tls: bool,
}

pub(crate) struct BackendTlsAnnotations {
    /// Has `ca.crt`, and optionally a client certificate.
    pub(crate) secret: Option<String>,
    pub(crate) verifies: bool,
    pub(crate) server_name: Option<String>,
}

pub(crate) struct BasicAuthAnnotations {
    pub(crate) secret: String,
    pub(crate) challenge: HeaderValue,
}

pub(crate) struct ExternalAuthAnnotations {
    pub(crate) url: AuthUrl,
    pub(crate) method: Method,
    pub(crate) sign_in: Option<Template>,
    pub(crate) response_headers: Vec<HeaderName>,
}

pub(crate) struct AuthUrl {
    pub(crate) is_https: bool,
    /// `None` for the request's own host.
    pub(crate) authority: Option<Authority>,
    pub(crate) target: Template,
}

pub(crate) struct ClientCertificateAnnotations {
    pub(crate) secret: String,
    pub(crate) mode: ClientAuthMode,
    pub(crate) is_forwarded: bool,
}

/// Selects the requests that go to a canary Ingress's backends.
pub(crate) struct Canary {
    pub(crate) header: Option<HeaderName>,
    pub(crate) header_value: Option<String>,
    pub(crate) header_pattern: Option<String>,
    pub(crate) cookie: Option<String>,
    pub(crate) weight: u32,
    pub(crate) total_weight: u32,
}

/// An annotation with an invalid value. It is treated as absent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} must be {expected}")]
pub(crate) struct AnnotationError {
    pub(crate) key: String,
    expected: &'static str,
}

impl AnnotationError {
    /// Returns whether the Ingress must not be served without the annotation.
    pub(crate) fn is_access_control(&self) -> bool {
        ["/auth-", "-source-range", "/proxy-ssl-"].iter().any(|part| self.key.contains(part))
    }
}

/// Returns whether an Ingress, Gateway or ListenerSet asks for automatic certificates.
pub(crate) fn requests_acme(annotations: Option<&BTreeMap<String, String>>) -> bool {
    annotations.into_iter().flatten().any(|(key, value)| match key.as_str() {
        "kubernetes.io/tls-acme" => value.eq_ignore_ascii_case("true"),
        "cert-manager.io/cluster-issuer" | "cert-manager.io/issuer" => !value.is_empty(),
        _ => false,
    })
}

impl Annotations {
    /// Parses the annotations of an Ingress in `namespace`.
    pub(crate) fn parse(all: &BTreeMap<String, String>, namespace: &str) -> Self {
        let mut reader = Reader { all, namespace, errors: Vec::new() };
        let rewrite = reader.get("rewrite-target", "a path with $1 to $9", parse_rewrite);

        Self {
            https_redirect: reader.https_redirect(),
            timeouts: reader.timeouts(),
            affinity: reader.affinity(),
            keeps_raw_path: reader.option(&NORMALIZE_PATH) == Some(false),
            uses_regex: reader.is_on("use-regex") || rewrite.is_some(),
            is_passthrough: reader.is_on("ssl-passthrough"),
            redirects_www: reader.is_on("from-to-www-redirect"),
            protocol: reader.get("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", parse_protocol),
            backend_tls: reader.backend_tls(),
            filters_before_auth: reader.filters_before_auth(),
            basic_auth: reader.basic_auth(),
            external_auth: reader.external_auth(),
            filters_after_auth: reader.filters_after_auth(rewrite),
            client_certificate: reader.client_certificate(),
            canary: reader.canary(),
            errors: reader.errors,
        }
    }
}

struct Reader<'a> {
    all: &'a BTreeMap<String, String>,
    namespace: &'a str,
    errors: Vec<AnnotationError>,
}

impl Reader<'_> {
    /// Parses one of Ironclad's own annotations, or records that it is invalid.
    fn option<T: Format>(&mut self, option: &UserOption<T>) -> Option<T> {
        let value = option.get(self.all);
        if value.is_none() && option.is_set(self.all) {
            self.errors.push(AnnotationError { key: option.to_string(), expected: T::EXPECTED });
        }
        value
    }

    /// Parses an annotation of ingress-nginx, or records that it is not `expected`.
    fn get<T>(
        &mut self,
        name: &str,
        expected: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        debug_assert!(IMPLEMENTED.split(' ').any(|implemented| implemented == name), "{name}");

        let is_named = |key: &str| key.split_once('/') == Some((NGINX_DOMAIN, name));
        let (key, value) = self.all.iter().find(|(key, _)| is_named(key))?;
        let value = Some(value.trim()).filter(|value| !value.is_empty())?;

        let parsed = if value.len() <= VALUE_BYTES_MAX { parse(value) } else { None };
        if parsed.is_none() {
            self.errors.push(AnnotationError { key: key.clone(), expected });
        }
        parsed
    }

    /// Records that an annotation is needed because of another one.
    fn require<T>(&mut self, value: Option<T>, name: &str, expected: &'static str) -> Option<T> {
        let key = format!("{NGINX_DOMAIN}/{name}");
        if value.is_none() && self.errors.iter().all(|error| error.key != key) {
            self.errors.push(AnnotationError { key, expected });
        }
        value
    }

    fn flag(&mut self, name: &str) -> Option<bool> {
        self.get(name, "true or false", |text| match text.to_lowercase().as_str() {
            "true" | "on" => Some(true),
            "false" | "off" => Some(false),
            _ => None,
        })
    }

    fn is_on(&mut self, name: &str) -> bool {
        self.flag(name) == Some(true)
    }

    fn number(&mut self, name: &str) -> Option<u32> {
        self.get(name, NUMBER, |text| text.parse().ok())
    }

    fn seconds(&mut self, name: &str) -> Option<Duration> {
        let seconds = self.get(name, SECONDS, |text| text.trim_end_matches('s').parse().ok());
        seconds.map(|seconds| Duration::from_secs(seconds).min(TIMEOUT_MAX))
    }

    /// Reads text that is part of a header.
    fn header_text(&mut self, name: &str) -> Option<String> {
        let is_allowed = |c: char| (c.is_ascii_graphic() || c == ' ') && !"\";\\$".contains(c);
        self.get(name, "ASCII text without quotes, semicolons and variables", |text| {
            text.chars().all(is_allowed).then(|| text.to_owned())
        })
    }

    fn secret(&mut self, name: &str) -> Option<String> {
        let own = self.namespace;
        self.get(name, SECRET, |text| match text.split_once('/') {
            Some((namespace, name)) => (namespace == own).then(|| name.to_owned()),
            None => Some(text.to_owned()),
        })
    }

    /// Reads the CIDRs of both spellings of an annotation.
    fn cidrs(&mut self, name: &str, old_name: &str) -> Option<Vec<IpNet>> {
        self.get(name, CIDRS, parse_cidrs).or_else(|| self.get(old_name, CIDRS, parse_cidrs))
    }

    fn https_redirect(&mut self) -> HttpsRedirect {
        if self.is_on("force-ssl-redirect") {
            HttpsRedirect::Always
        } else if self.option(&SSL_REDIRECT).or(self.flag("ssl-redirect")) == Some(false) {
            HttpsRedirect::Never
        } else {
            HttpsRedirect::WithCertificate
        }
    }

    fn timeouts(&mut self) -> Timeouts {
        let default = Timeouts::default();
        let own = self.option(&TIMEOUT_SECONDS).map(|timeout| timeout.min(TIMEOUT_MAX));
        let read = own.or(self.seconds("proxy-read-timeout"));
        let send = self.seconds("proxy-send-timeout").unwrap_or_default();
        Timeouts {
            connect: self.seconds("proxy-connect-timeout").unwrap_or(default.connect),
            response: read.unwrap_or(default.response).max(send),
            total: None,
        }
    }

    fn affinity(&mut self) -> Option<AffinityCookie> {
        self.get("affinity", "cookie", |text| (text == "cookie").then_some(()))?;

        // A session never moves while its endpoint works, which both modes allow.
        self.get("affinity-mode", "balanced or persistent", |mode| {
            matches!(mode, "balanced" | "persistent").then_some(())
        });

        let path = self.header_text("session-cookie-path").unwrap_or_else(|| "/".to_owned());
        let mut attributes = format!("; Path={path}; HttpOnly");
        if let Some(age) =
            self.seconds("session-cookie-max-age").or(self.seconds("session-cookie-expires"))
        {
            attributes += &format!("; Max-Age={}", age.as_secs());
        }
        if let Some(same_site) = self.header_text("session-cookie-samesite") {
            attributes += &format!("; SameSite={same_site}");
        }
        if self.is_on("session-cookie-secure") {
            attributes += "; Secure";
        }

        let name = self.get("session-cookie-name", "a cookie name", parse_token);
        Some(AffinityCookie {
            name: name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            attributes,
        })
    }

    fn backend_tls(&mut self) -> BackendTlsAnnotations {
        // The name is always sent.
        self.flag("proxy-ssl-server-name");

        let verifies = self.is_on("proxy-ssl-verify");
        let secret = self.secret("proxy-ssl-secret");
        BackendTlsAnnotations {
            secret: if verifies {
                self.require(secret, "proxy-ssl-secret", SECRET)
            } else {
                secret
            },
            verifies,
            server_name: self.get("proxy-ssl-name", "a host name", parse_token),
        }
    }

    fn filters_before_auth(&mut self) -> Vec<Filter> {
        let mut filters = Vec::new();
        filters
            .extend(self.get("denylist-source-range", CIDRS, parse_cidrs).map(Filter::DenySources));
        filters.extend(
            self.cidrs("allowlist-source-range", "whitelist-source-range")
                .map(Filter::AllowSources),
        );
        filters.extend(self.rate_limits().into_iter().map(Filter::RateLimit));
        filters.extend(self.cors().map(Filter::Cors));

        for (name, default) in [
            ("temporal-redirect", StatusCode::FOUND),
            ("permanent-redirect", StatusCode::MOVED_PERMANENTLY),
        ] {
            let Some(url) = self.get(name, URL, parse_template) else { continue };
            let status = self.get(&format!("{name}-code"), "a status from 300 to 399", |text| {
                text.parse().ok().filter(StatusCode::is_redirection)
            });
            filters.push(Filter::RedirectTo(status.unwrap_or(default), url));
        }

        let root = self
            .get("app-root", "a path", |path| path.parse().ok().filter(|_| path.starts_with('/')));
        filters.extend(root.map(Filter::AppRoot));

        let limit = self.get("proxy-body-size", "a size such as 8m", parse_size);
        filters.extend(limit.filter(|bytes| *bytes > 0).map(Filter::BodyLimit));
        filters
    }

    fn rate_limits(&mut self) -> Vec<RateLimit> {
        let multiplier = self.number("limit-burst-multiplier").unwrap_or(DEFAULT_BURST_MULTIPLIER);
        let exempt = self.cidrs("limit-allowlist", "limit-whitelist").unwrap_or_default();

        let limits = [
            (self.option(&REQUESTS_PER_SECOND), 1, 1),
            (self.number("limit-rps"), 1, multiplier),
            (self.number("limit-rpm"), 60, multiplier),
        ];
        let limits = limits.into_iter().filter_map(|(rate, period_seconds, multiplier)| {
            let rate = rate.filter(|rate| *rate > 0)?;
            let interval = Duration::from_secs(period_seconds) / rate;
            Some(RateLimit {
                interval,
                burst: rate.saturating_mul(multiplier).max(1),
                exempt: exempt.clone(),
            })
        });
        limits.collect()
    }

    fn cors(&mut self) -> Option<Cors> {
        if !self.is_on("enable-cors") {
            return None;
        }

        let mut list = |name: &str, default: &str| {
            let errors = self.errors.len();
            let text = self.header_text(name);

            // An invalid list must not turn into a more generous default.
            let default = if self.errors.len() == errors { default } else { "" };
            split(text.as_deref().unwrap_or(default)).map(str::to_owned).collect()
        };
        Some(Cors {
            origins: list("cors-allow-origin", "*"),
            methods: list("cors-allow-methods", DEFAULT_CORS_METHODS),
            headers: list("cors-allow-headers", DEFAULT_CORS_HEADERS),
            exposed_headers: list("cors-expose-headers", ""),
            max_age_seconds: self.number("cors-max-age").unwrap_or(DEFAULT_CORS_MAX_AGE_SECONDS),
            allows_credentials: self.flag("cors-allow-credentials") != Some(false),
            echoes_wildcards: false,
        })
    }

    fn basic_auth(&mut self) -> Option<BasicAuthAnnotations> {
        let kind = self.get("auth-type", "basic", |text| (text == "basic").then_some(()));
        let secret = self.secret("auth-secret");
        if kind.is_none() && secret.is_none() {
            return None;
        }

        self.require(kind, "auth-type", "basic");
        self.get("auth-secret-type", "auth-file", |text| (text == "auth-file").then_some(()));
        let realm = self.header_text("auth-realm").unwrap_or_default();
        Some(BasicAuthAnnotations {
            secret: self.require(secret, "auth-secret", SECRET)?,
            challenge: format!("Basic realm=\"{realm}\"").parse().ok()?,
        })
    }

    fn external_auth(&mut self) -> Option<ExternalAuthAnnotations> {
        let url = self.get("auth-url", URL, parse_auth_url)?;
        let response_headers =
            self.get("auth-response-headers", "header names, separated by commas", |text| {
                split(text).map(editable_header).collect()
            });
        let method = self.get("auth-method", "an HTTP method", |text| {
            text.parse().ok().filter(|method| method != Method::CONNECT)
        });

        Some(ExternalAuthAnnotations {
            url,
            method: method.unwrap_or(Method::GET),
            sign_in: self.get("auth-signin", URL, parse_template),
            response_headers: response_headers.unwrap_or_default(),
        })
    }

    fn filters_after_auth(&mut self, rewrite: Option<Template>) -> Vec<Filter> {
        let prefix = HeaderName::from_static("x-forwarded-prefix");
        let edits = [("upstream-vhost", header::HOST), ("x-forwarded-prefix", prefix)];
        let edits = edits.into_iter().filter_map(|(annotation, name)| {
            Some(HeaderEdit::Set(name, self.header_text(annotation)?.parse().ok()?))
        });

        let edits = Some(Vec::from_iter(edits)).filter(|edits| !edits.is_empty());
        let rewrite = rewrite.map(|target| Filter::RewritePath(PathRewrite::Captures(target)));
        rewrite.into_iter().chain(edits.map(Filter::RequestHeaders)).collect()
    }

    fn client_certificate(&mut self) -> Option<ClientCertificateAnnotations> {
        let mode = self.get("auth-tls-verify-client", "on, off or optional", |text| {
            ["on", "off", "optional"].into_iter().find(|mode| *mode == text)
        });
        let secret = self.secret("auth-tls-secret");
        if mode == Some("off") || (mode.is_none() && secret.is_none()) {
            return None;
        }

        // The verifier has a fixed limit on the length of a chain.
        self.number("auth-tls-verify-depth");
        Some(ClientCertificateAnnotations {
            secret: self.require(secret, "auth-tls-secret", SECRET)?,
            mode: if mode == Some("optional") {
                ClientAuthMode::Optional
            } else {
                ClientAuthMode::Required
            },
            is_forwarded: self.is_on("auth-tls-pass-certificate-to-upstream"),
        })
    }

    fn canary(&mut self) -> Option<Canary> {
        // An invalid value must not turn a canary into the Ingress that gets all requests.
        let errors = self.errors.len();
        if !self.is_on("canary") && self.errors.len() == errors {
            return None;
        }

        let total_weight = self.number("canary-weight-total").unwrap_or(100).max(1);
        Some(Canary {
            header: self.get("canary-by-header", "a header name", |text| text.parse().ok()),
            header_value: self.get("canary-by-header-value", "text", |text| Some(text.to_owned())),
            header_pattern: self
                .get("canary-by-header-pattern", "text", |text| Some(text.to_owned())),
            cookie: self.get("canary-by-cookie", "a cookie name", parse_token),
            weight: self.number("canary-weight").unwrap_or(0).min(total_weight),
            total_weight,
        })
    }
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn parse_token(text: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    text.bytes().all(is_allowed).then(|| text.to_owned())
}

fn parse_cidrs(list: &str) -> Option<Vec<IpNet>> {
    let parse =
        |item: &str| item.parse().ok().or_else(|| Some(item.parse::<IpAddr>().ok()?.into()));
    split(list).map(parse).collect()
}

/// Parses a number of bytes with nginx's optional suffix `k`, `m` or `g`.
fn parse_size(text: &str) -> Option<u64> {
    let (digits, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let shift = ["", "k", "m", "g"].iter().position(|known| unit.eq_ignore_ascii_case(known))?;
    digits.parse::<u64>().ok()?.checked_mul(1 << (10 * shift))
}

fn parse_protocol(text: &str) -> Option<BackendProtocol> {
    let (is_http2, is_tls) = match text.to_uppercase().as_str() {
        "HTTP" | "AUTO_HTTP" => (false, false),
        "HTTPS" => (false, true),
        "GRPC" => (true, false),
        "GRPCS" => (true, true),
        _ => return None,
    };
    Some(BackendProtocol { is_http2, is_tls })
}

fn parse_template(text: &str) -> Option<Template> {
    text.parse()
        .ok()
        .filter(|template: &Template| template.variable_count() <= TEMPLATE_VARIABLES_MAX)
}

fn parse_rewrite(text: &str) -> Option<Template> {
    parse_template(text).filter(|_| text.starts_with(['/', '$']))
}

/// A client chooses the values of variables, so only the path and the query may have them.
fn parse_auth_url(text: &str) -> Option<AuthUrl> {
    let (scheme, rest) = text.split_once("://")?;
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let target = parse_template(&format!("/{}", target.strip_prefix('/').unwrap_or(target)))?;

    let authority = match (scheme, authority) {
        (_, "$host" | "$http_host" | "$best_http_host") => None,
        ("http" | "https", _) if !authority.contains(['$', '@']) => {
            Some(authority.to_lowercase().parse().ok()?)
        }
        _ => return None,
    };
    Some(AuthUrl { is_https: scheme == "https", authority, target })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_values_are_reported_and_classified() {
        for (name, value, is_access_control) in [
            ("auth-secret", "other/users", true),
            ("auth-type", "digest", true),
            ("auth-type", "basic", true),
            ("auth-url", "http://$http_x_server/auth", true),
            ("auth-url", "http://sso/?user=$remote_user", true),
            ("auth-url", "http://a@169.254.169.254/", true),
            ("auth-tls-verify-client", "optional_no_ca", true),
            ("whitelist-source-range", "10.0.0.0/8, office", true),
            ("proxy-ssl-verify", "on", true),
            ("backend-protocol", "FCGI", false),
            ("proxy-body-size", "8 MB", false),
            ("proxy-body-size", "99999999999999g", false),
            ("rewrite-target", "http://other/$1", false),
            ("upstream-vhost", "a\r\nx: y", false),
        ] {
            let all = [(format!("{NGINX_DOMAIN}/{name}"), value.to_owned())].into();
            let errors = Annotations::parse(&all, "ns").errors;
            assert!(!errors.is_empty(), "{name}: {value}");
            assert_eq!(errors[0].is_access_control(), is_access_control, "{name}: {value}");
        }
    }

    #[test]
    fn every_listed_annotation_is_read() {
        let enabling = [
            ("affinity", "cookie"),
            ("auth-tls-secret", "ca"),
            ("auth-type", "basic"),
            ("auth-secret", "users"),
            ("auth-url", "http://sso.ns.svc/"),
            ("canary", "true"),
            ("enable-cors", "true"),
            ("permanent-redirect", "/"),
            ("temporal-redirect", "/"),
        ];

        for name in IMPLEMENTED.split(' ') {
            let too_long = "x".repeat(VALUE_BYTES_MAX + 1);
            let all = enabling.into_iter().chain([(name, too_long.as_str())]);
            let all = all.map(|(name, value)| (format!("{NGINX_DOMAIN}/{name}"), value.to_owned()));

            let errors = Annotations::parse(&all.collect(), "ns").errors;
            assert!(errors.iter().any(|error| error.key.ends_with(name)), "{name}");
        }
    }
}
