//! Parses an Ingress's annotations: Ironclad's own, and those of ingress-nginx that
//! `component_helpers::ingress_annotations` lists as implemented.
//!
//! See <https://kubernetes.github.io/ingress-nginx/user-guide/nginx-configuration/annotations/>.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use component_helpers::ingress_annotations::{NGINX_DOMAIN, nginx};
use http::uri::Authority;
use http::{HeaderName, HeaderValue, Method};
use ipnet::IpNet;
use well_known::annotations::{
    Format, NORMALIZE_PATH, REQUESTS_PER_SECOND, SSL_REDIRECT, UserOption,
};

mod transport;

use crate::routing::transport::Transport;
mod headers;
mod redirects;

use super::snippet::{Recipient, Snippet};
use crate::routing::filter::{Filter, RateLimit, editable_header};
use crate::routing::header_rules::{HeaderTemplate, ResponseRules};
use crate::routing::hostname;
use crate::routing::route::{
    Affinity, AffinityCookie, HttpsRedirect, RedirectStyle, TIMEOUT_MAX, Timeouts,
};
use crate::routing::template::Template;
use crate::routing::tls::ClientAuthMode;

/// Longer values are invalid, because every request may process them.
const VALUE_BYTES_MAX: usize = 32 << 10;

/// Each variable can repeat the request's whole path.
const TEMPLATE_VARIABLES_MAX: usize = 16;

const DEFAULT_BURST_MULTIPLIER: u32 = 5;
const CANARY_TOTAL_WEIGHT_MIN: u32 = 100;

/// Each alias repeats all rules of its host.
const ALIASES_MAX: usize = 32;

const SECRET: &str = "the name of a Secret in the Ingress's own namespace";
const NUMBER: &str = "a whole number";
const SECONDS: &str = "a number of seconds";
const CIDRS: &str = "IP addresses or CIDRs, separated by commas";
const URL: &str = "a URL with only the variables in docs/operations/ingress-nginx.md";
const TEXT: &str = "text with only the variables in docs/operations/ingress-nginx.md";

/// What an Ingress's annotations ask for. References to other objects are not resolved yet.
pub(crate) struct Annotations {
    pub(crate) https_redirect: HttpsRedirect,
    pub(crate) timeouts: Timeouts,
    /// For an Ingress that was written for ingress-nginx.
    pub(crate) transport: Transport,
    pub(crate) affinity: Option<Arc<Affinity>>,
    pub(crate) redirect_style: RedirectStyle,
    /// Answers all requests.
    pub(crate) redirect: Option<Filter>,
    /// Answers the requests for `/`.
    pub(crate) app_root: Option<Filter>,
    pub(crate) has_relative_redirects: bool,
    pub(crate) rewrite: Option<Rewrite>,
    pub(crate) aliases: Vec<String>,
    /// The Service that stands in for a backend without endpoints.
    pub(crate) standby_service: Option<String>,
    pub(crate) keeps_raw_path: bool,
    pub(crate) uses_regex: bool,
    pub(crate) is_passthrough: bool,
    pub(crate) redirects_www: bool,
    pub(crate) protocol: Option<BackendProtocol>,
    pub(crate) backend_tls: BackendTlsAnnotations,
    pub(crate) denied_sources: Option<Vec<IpNet>>,
    pub(crate) allowed_sources: Option<Vec<IpNet>>,
    /// Whether an allowed source or one kind of authentication is enough.
    pub(crate) satisfies_any: bool,
    pub(crate) filters_before_auth: Vec<Filter>,
    pub(crate) basic_auth: Option<BasicAuthAnnotations>,
    pub(crate) external_auth: Option<ExternalAuthAnnotations>,
    pub(crate) request_headers: Vec<HeaderTemplate>,
    pub(crate) response_rules: Option<Arc<ResponseRules>>,
    /// From `server-snippet`, for all paths of the Ingress's hosts.
    pub(crate) host_response_rules: Option<Arc<ResponseRules>>,
    pub(crate) client_certificate: Option<ClientCertificateAnnotations>,
    pub(crate) canary: Option<Canary>,
    pub(crate) errors: Vec<AnnotationError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BackendProtocol {
    pub(crate) is_http2: bool,
    pub(crate) is_tls: bool,
}

/// `rewrite-target`.
pub(crate) struct Rewrite {
    /// As written. It does not apply to a path that equals it.
    pub(crate) target: String,
    pub(crate) filters: Vec<Filter>,
}

pub(crate) struct BackendTlsAnnotations {
    /// Has `ca.crt`, and optionally a client certificate.
    pub(crate) secret: Option<String>,
    pub(crate) verifies: bool,
    pub(crate) depth_max: Option<u32>,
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
    pub(crate) request_headers: Vec<HeaderTemplate>,
    pub(crate) always_sets_cookies: bool,
}

pub(crate) struct AuthUrl {
    pub(crate) is_https: bool,
    /// `None` for the request's own host.
    pub(crate) authority: Option<Authority>,
    pub(crate) target: Template,
}

pub(crate) struct ClientCertificateAnnotations {
    pub(crate) secret: String,
    pub(crate) depth_max: Option<u32>,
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
    /// Whether the main Ingress's sticky sessions keep a client on the canary.
    pub(crate) is_sticky: bool,
}

/// An annotation with an invalid value. It is treated as absent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} {complaint}")]
pub(crate) struct AnnotationError {
    key: String,
    complaint: String,
    pub(crate) consequence: Consequence,
}

/// What an invalid annotation leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consequence {
    Ignored,
    DeniesIngress,
    /// The namespace's other Ingresses of the same hosts deny all requests too.
    DeniesHost,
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
        let location = reader
            .guard_ingress(|reader| reader.snippet("configuration-snippet", Recipient::Backend));

        // nginx ignores a server's `proxy_set_header`, because each location has its own.
        let server =
            reader.guard_host(|reader| reader.snippet("server-snippet", Recipient::Backend));

        Self {
            https_redirect: reader.https_redirect(),
            timeouts: reader.timeouts(),
            transport: reader.transport(),
            affinity: reader.affinity().map(Arc::new),
            redirect_style: reader.redirect_style(),
            redirect: reader.redirect(),
            app_root: reader.app_root(),
            has_relative_redirects: reader.is_on("relative-redirects"),
            rewrite: reader.rewrite(),
            aliases: reader
                .get("server-alias", "up to 32 host names, separated by commas", parse_aliases)
                .unwrap_or_default(),
            standby_service: reader.get("default-backend", "the name of a Service", parse_token),
            keeps_raw_path: reader.option(&NORMALIZE_PATH) == Some(false),
            uses_regex: reader.is_on("use-regex"),
            is_passthrough: reader.is_on("ssl-passthrough"),
            redirects_www: reader.is_on("from-to-www-redirect"),
            protocol: reader.get("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", parse_protocol),
            backend_tls: reader.guard_ingress(Reader::backend_tls),
            denied_sources: reader
                .guard_ingress(|reader| reader.get("denylist-source-range", CIDRS, parse_cidrs)),
            allowed_sources: reader.guard_ingress(|reader| {
                reader.cidrs("allowlist-source-range", "whitelist-source-range")
            }),
            satisfies_any: reader.choice("satisfy", "all or any", &["all", "any"]) == Some("any"),
            filters_before_auth: reader.filters_before_auth(),
            basic_auth: reader.guard_ingress(Reader::basic_auth),
            external_auth: reader.guard_ingress(Reader::external_auth),
            request_headers: reader.request_headers(&location),
            response_rules: reader.response_rules(&location).into_shared(),
            host_response_rules: server.response_rules().into_shared(),
            client_certificate: reader.guard_host(Reader::client_certificate),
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
    fn report(&mut self, key: String, complaint: String) {
        self.errors.push(AnnotationError { key, complaint, consequence: Consequence::Ignored });
    }

    /// Reads annotations without which the Ingress must not be served.
    fn guard_ingress<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        self.guard(Consequence::DeniesIngress, read)
    }

    /// Reads annotations without which the Ingress's hosts must not be served.
    fn guard_host<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        self.guard(Consequence::DeniesHost, read)
    }

    fn guard<T>(&mut self, consequence: Consequence, read: impl FnOnce(&mut Self) -> T) -> T {
        let earlier = self.errors.len();
        let value = read(self);
        for error in &mut self.errors[earlier..] {
            error.consequence = consequence;
        }
        value
    }

    /// Parses one of Ironclad's own annotations, or records that it is invalid.
    fn option<T: Format>(&mut self, option: &UserOption<T>) -> Option<T> {
        let value = option.get(self.all);
        if value.is_none() && option.is_set(self.all) {
            self.report(option.to_string(), format!("must be {}", T::EXPECTED));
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
        debug_assert!(nginx::support(name, "").is_some(), "{name}");

        let is_named = |key: &str| key.split_once('/') == Some((NGINX_DOMAIN, name));
        let (key, value) = self.all.iter().find(|(key, _)| is_named(key))?;
        let value = Some(value.trim()).filter(|value| !value.is_empty())?;

        let parsed = if value.len() <= VALUE_BYTES_MAX { parse(value) } else { None };
        if parsed.is_none() {
            self.report(key.clone(), format!("must be {expected}"));
        }
        parsed
    }

    /// Records that an annotation is needed because of another one.
    fn require<T>(&mut self, value: Option<T>, name: &str, expected: &'static str) -> Option<T> {
        let key = format!("{NGINX_DOMAIN}/{name}");
        if value.is_none() && self.errors.iter().all(|error| error.key != key) {
            self.report(key, format!("must be {expected}"));
        }
        value
    }

    fn flag(&mut self, name: &str) -> Option<bool> {
        self.get(name, "true or false", |text| match text.to_lowercase().as_str() {
            "true" | "t" | "1" | "on" => Some(true),
            "false" | "f" | "0" | "off" => Some(false),
            _ => None,
        })
    }

    fn choice(
        &mut self,
        name: &str,
        expected: &'static str,
        choices: &[&'static str],
    ) -> Option<&'static str> {
        self.get(name, expected, |text| {
            choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(text))
        })
    }

    fn snippet(&mut self, name: &str, recipient: Recipient) -> Snippet {
        let parsed = self.get(name, "shorter", |text| Some(Snippet::parse(text, recipient)));
        if let Some(Err(error)) = &parsed {
            self.report(format!("{NGINX_DOMAIN}/{name}"), error.to_string());
        }
        parsed.and_then(Result::ok).unwrap_or_default()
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

    fn affinity(&mut self) -> Option<Affinity> {
        let key = self.get("upstream-hash-by", TEXT, parse_template);
        self.affinity_cookie().map(Affinity::Cookie).or(key.map(Affinity::Hash))
    }

    fn affinity_cookie(&mut self) -> Option<AffinityCookie> {
        self.choice("affinity", "cookie", &["cookie"])?;

        // A session moves when its endpoint fails and at no other time, whatever these say.
        self.choice("affinity-mode", "balanced or persistent", &["balanced", "persistent"]);
        self.flag("session-cookie-change-on-failure");

        let mut attributes = "; HttpOnly".to_owned();
        if let Some(age) = self.seconds("session-cookie-max-age") {
            attributes += &format!("; Max-Age={}", age.as_secs());
        }
        if let Some(domain) = self.header_text("session-cookie-domain") {
            attributes += &format!("; Domain={domain}");
        }
        if let Some(same_site) = self.header_text("session-cookie-samesite") {
            attributes += &format!("; SameSite={same_site}");
        }

        let name = self.get("session-cookie-name", "a cookie name", parse_token);
        Some(AffinityCookie {
            name: name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            attributes,
            path: self.header_text("session-cookie-path"),
            expires_after: self.seconds("session-cookie-expires"),
            is_always_secure: self.is_on("session-cookie-secure"),
            pins_canary: true,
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
            depth_max: self.number("proxy-ssl-verify-depth"),
            server_name: self.get("proxy-ssl-name", "a host name", parse_token),
        }
    }

    fn filters_before_auth(&mut self) -> Vec<Filter> {
        let mut filters = Vec::from_iter(self.cors().map(Filter::NginxCors));
        filters.extend(self.guard_ingress(Self::client_limits));

        let limit = self.get("proxy-body-size", "a size such as 8m", parse_size);
        filters.extend(limit.filter(|bytes| *bytes > 0).map(Filter::BodyLimit));
        filters
    }

    fn client_limits(&mut self) -> Vec<Filter> {
        let multiplier = self.number("limit-burst-multiplier").unwrap_or(DEFAULT_BURST_MULTIPLIER);
        let exempt = self.cidrs("limit-allowlist", "limit-whitelist").unwrap_or_default();

        let limit = |rate: u32, period_seconds, burst| {
            let interval = Duration::from_secs(period_seconds).checked_div(rate)?;
            Some(RateLimit { interval, burst, exempt: exempt.clone() })
        };

        // nginx's burst comes on top of the first request.
        let burst = |rate: u32| rate.saturating_mul(multiplier).saturating_add(1);
        let limits = [
            self.option(&REQUESTS_PER_SECOND).and_then(|rate| limit(rate, 1, rate)),
            self.number("limit-rps").and_then(|rate| limit(rate, 1, burst(rate))),
            self.number("limit-rpm").and_then(|rate| limit(rate, 60, burst(rate))),
        ];
        let mut filters = Vec::from_iter(limits.into_iter().flatten().map(Filter::RateLimit));

        if let Some(requests) = self.number("limit-connections").filter(|requests| *requests > 0) {
            filters.push(Filter::ConcurrencyLimit { requests, exempt });
        }
        filters
    }

    fn basic_auth(&mut self) -> Option<BasicAuthAnnotations> {
        let kind = self.get("auth-type", "basic", |text| (text == "basic").then_some(()));
        let secret = self.secret("auth-secret");
        if kind.is_none() && secret.is_none() {
            return None;
        }

        self.require(kind, "auth-type", "basic");
        self.get("auth-secret-type", "auth-file", |text| (text == "auth-file").then_some(()));
        let realm = self.get("auth-realm", "shorter", |text| {
            Some(text.replace(char::is_control, " ").replace(['"', '\\'], ""))
        });
        let realm = realm.unwrap_or_default();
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

        let mut request_headers =
            self.snippet("auth-snippet", Recipient::AuthServer).request_headers;
        request_headers.extend(self.header("auth-request-redirect", "x-auth-request-redirect"));

        Some(ExternalAuthAnnotations {
            url,
            method: method.unwrap_or(Method::GET),
            sign_in: self.sign_in(),
            request_headers,
            always_sets_cookies: self.is_on("auth-always-set-cookie"),
            response_headers: response_headers.unwrap_or_default(),
        })
    }

    fn client_certificate(&mut self) -> Option<ClientCertificateAnnotations> {
        let mode = self.choice(
            "auth-tls-verify-client",
            "on, off or optional",
            &["on", "off", "optional"],
        );
        let secret = self.secret("auth-tls-secret");
        if mode == Some("off") || (mode.is_none() && secret.is_none()) {
            return None;
        }

        Some(ClientCertificateAnnotations {
            depth_max: self.number("auth-tls-verify-depth"),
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

        let total_weight =
            self.number("canary-weight-total").unwrap_or(0).max(CANARY_TOTAL_WEIGHT_MIN);
        let behavior =
            self.choice("affinity-canary-behavior", "sticky or legacy", &["sticky", "legacy"]);
        Some(Canary {
            header: self.get("canary-by-header", "a header name", |text| text.parse().ok()),
            header_value: self.get("canary-by-header-value", "text", |text| Some(text.to_owned())),
            header_pattern: self
                .get("canary-by-header-pattern", "text", |text| Some(text.to_owned())),
            cookie: self.get("canary-by-cookie", "a cookie name", parse_token),
            weight: self.number("canary-weight").unwrap_or(0).min(total_weight),
            total_weight,
            is_sticky: behavior != Some("legacy"),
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

fn parse_url(text: &str) -> Option<Template> {
    if text.contains(char::is_whitespace) { None } else { parse_template(text) }
}

fn parse_aliases(list: &str) -> Option<Vec<String>> {
    let aliases =
        Vec::from_iter(split(list).flat_map(str::split_whitespace).map(str::to_lowercase));
    let is_host_name = |alias: &String| {
        let mut labels = alias.strip_prefix("*.").unwrap_or(alias).split('.');
        alias.len() <= hostname::LENGTH_MAX
            && alias.parse::<IpAddr>().is_err()
            && labels.all(|label| !label.is_empty() && parse_token(label).is_some())
    };
    (aliases.len() <= ALIASES_MAX && aliases.iter().all(is_host_name)).then_some(aliases)
}

/// A client chooses the values of variables, so only the path and the query may have them.
fn parse_auth_url(text: &str) -> Option<AuthUrl> {
    let (scheme, rest) = text.split_once("://")?;
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let target = parse_url(&format!("/{}", target.strip_prefix('/').unwrap_or(target)))?;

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
            ("rewrite-target", "/a b", false),
            ("server-alias", ".example", false),
            ("server-alias", "~^www", false),
            ("upstream-vhost", "a\r\nx: y", false),
        ] {
            let all = [(format!("{NGINX_DOMAIN}/{name}"), value.to_owned())].into();
            let errors = Annotations::parse(&all, "ns").errors;
            assert!(!errors.is_empty(), "{name}: {value}");
            assert_eq!(
                errors[0].consequence != Consequence::Ignored,
                is_access_control,
                "{name}: {value}"
            );
        }
    }

    #[test]
    fn every_listed_annotation_is_read() {
        let enabling = [
            ("affinity", "cookie"),
            ("auth-tls-secret", "ca"),
            ("auth-type", "basic"),
            ("auth-secret", "users"),
            ("auth-signin", "/login"),
            ("auth-url", "http://sso.ns.svc/"),
            ("canary", "true"),
            ("enable-cors", "true"),
            ("permanent-redirect", "/"),
            ("temporal-redirect", "/"),
        ];

        let is_implemented = |(_, support): &&(_, _)| *support == nginx::Support::Implemented;
        for &(name, _) in nginx::ANNOTATIONS.iter().filter(is_implemented) {
            let too_long = "x".repeat(VALUE_BYTES_MAX + 1);
            let all = enabling.into_iter().chain([(name, too_long.as_str())]);
            let all = all.map(|(name, value)| (format!("{NGINX_DOMAIN}/{name}"), value.to_owned()));

            let errors = Annotations::parse(&all.collect(), "ns").errors;
            assert!(errors.iter().any(|error| error.key.ends_with(name)), "{name}");
        }
    }
}
