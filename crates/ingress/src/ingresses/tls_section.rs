//! Compiles an Ingress's `spec.tls`: which certificate each host gets, and which hosts are
//! redirected to HTTPS without one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use client::Key;
use k8s_openapi::api::networking::v1::IngressBackend;

use super::offers::Offer;
use super::{Compiler, ParsedIngress, is_acme_challenge, written_path};
use crate::acme::HOSTS_PER_CERTIFICATE_MAX;
use crate::inputs::DataError;
use crate::routing::backend::Backend;
use crate::routing::route::Route;
use crate::routing::tls::Certificate;
use crate::routing::{TlsHost, TlsMode, hostname};

/// How many names of an Ingress's certificates are compared with the hosts that it does not list.
const CERTIFICATE_NAMES_MAX: usize = 10_000;

/// The entries of `spec.tls`, with their Secrets loaded.
#[derive(Default)]
struct TlsSection<'a> {
    /// The hosts that entries list.
    listed: BTreeMap<&'a str, Option<Arc<Certificate>>>,
    /// The first certificate with each DNS name.
    by_name: HashMap<String, Arc<Certificate>>,
    /// Whether an entry has no hosts, and thus stands for all.
    covers_all_hosts: bool,
    /// The certificate of such an entry. It also serves clients that name no known host.
    unnamed: Option<Arc<Certificate>>,
}

impl TlsSection<'_> {
    fn lists(&self, host: &str) -> bool {
        self.listed.contains_key(host)
            || hostname::parent_wildcard(host)
                .is_some_and(|wildcard| self.listed.contains_key(&*wildcard))
    }

    fn valid_for(&self, host: &str) -> Option<Arc<Certificate>> {
        self.by_name
            .get(host)
            .or_else(|| self.by_name.get(&hostname::parent_wildcard(host)?))
            .cloned()
    }
}

impl<'a> Compiler<'a> {
    fn read_tls_section(&mut self, ingress: &'a ParsedIngress<'a>) -> TlsSection<'a> {
        let origin = &ingress.origin;
        if ingress.requests_acme
            && ingress.spec.tls.iter().flatten().all(|tls| tls.secret_name.is_none())
        {
            let message =
                "The Ingress asks for a certificate, but names no Secret for it in spec.tls.";
            self.offers.problems.add(origin, "CertificateNotIssued", message);
        }

        let rule_hosts = ingress.hosts();
        let mut section = TlsSection::default();
        let mut names_left = CERTIFICATE_NAMES_MAX;
        for entry in ingress.spec.tls.iter().flatten() {
            let hosts = entry.hosts.as_deref().unwrap_or_default();
            let certificate = entry.secret_name.as_ref().and_then(|name| match hosts {
                [] => self.certificate(ingress, name, rule_hosts.iter().copied()),
                _ => self.certificate(ingress, name, hosts.iter().map(String::as_str)),
            });

            if let Some(certificate) = &certificate {
                for name in certificate.names.iter().take(names_left) {
                    section.by_name.entry(name.clone()).or_insert_with(|| certificate.clone());
                }
                names_left = names_left.saturating_sub(certificate.names.len());
            }
            for host in hosts {
                let known = section.listed.entry(host).or_default();
                *known = known.take().or_else(|| certificate.clone());
            }
            if hosts.is_empty() {
                section.covers_all_hosts = true;
                section.unnamed = section.unnamed.or(certificate);
            }
        }
        section
    }

    pub(super) fn add_tls(&mut self, ingress: &'a ParsedIngress<'a>) {
        let origin = &ingress.origin;
        let section = self.read_tls_section(ingress);
        let has_section = section.covers_all_hosts || !section.listed.is_empty();

        // ingress-nginx takes any entry to stand for all hosts of the Ingress.
        let rule_hosts = ingress.hosts();
        let declares_all = section.covers_all_hosts || (has_section && ingress.has_nginx_class);
        let is_declared =
            |host: &str| section.lists(host) || (declares_all && rule_hosts.contains(host));

        // A site that waits for ACME stays usable meanwhile, unless it expects ingress-nginx.
        let awaits_certificate = ingress.requests_acme && !ingress.is_nginx;

        let www_hosts = self.www_hosts(ingress);
        let mut hosts = section.listed.clone();
        for (host, paths) in
            self.aliased_rules(ingress).into_iter().filter(|(host, _)| !host.is_empty())
        {
            let policy = self.host_policy(ingress, host);
            let is_checked = policy.denied_by.is_some()
                || (ingress.restricts_access()
                    && !paths.iter().all(|entry| is_acme_challenge(written_path(entry))));
            let needs_entry = ingress.annotations.is_passthrough
                || policy.client_auth.is_some()
                || (is_checked && self.has_wildcard_passthrough(&origin.namespace, host));
            if !section.lists(host) {
                let certificate = section.valid_for(host).or_else(|| section.unnamed.clone());
                if certificate.is_some() || is_declared(host) {
                    hosts.insert(host, certificate);
                }
            }
            if needs_entry {
                hosts.entry(host).or_default();
            }
        }
        for host in www_hosts.keys() {
            if let Some(certificate) = section.valid_for(host) {
                hosts.entry(host).or_insert(Some(certificate));
            }
        }

        if has_section || !hosts.is_empty() {
            self.offers.add(Offer::UsesHttps(origin.clone()));
        }
        if let Some(certificate) = section.unnamed.clone() {
            self.offers.add(Offer::DefaultCertificate(origin.clone(), certificate));
        }

        // `ssl-passthrough` uses the backend of the host's first path.
        let mut first_paths = HashMap::new();
        if ingress.annotations.is_passthrough {
            for (host, paths) in ingress.rules() {
                if let Some(first) = paths.first() {
                    first_paths.entry(host).or_insert(&first.backend);
                }
            }
        }

        for (host, certificate) in hosts {
            let policy = self.host_policy(ingress, host);
            let is_checked = policy.denied_by.is_some() || policy.client_auth.is_some();
            let passthrough = match first_paths.get(host) {
                Some(paths) if !is_checked => self.passthrough_route(ingress, paths),
                _ => None,
            };
            let tls = TlsHost {
                hostname: host.to_owned(),
                origin: origin.clone(),
                certificates: certificate.into_iter().collect(),
                accepts_default_certificate: is_declared(host) && !awaits_certificate,
                client_auth: policy.client_auth,
                mode: passthrough.map_or(TlsMode::Https, TlsMode::Passthrough),
            };
            self.offers.add(Offer::TlsHost(Arc::new(tls)));
        }
    }

    /// Returns whether the connections for a host without an entry of its own would bypass its rules.
    fn has_wildcard_passthrough(&self, namespace: &str, host: &str) -> bool {
        hostname::parent_wildcard(host)
            .is_some_and(|wildcard| self.passthrough_hosts.contains(&(namespace, &wildcard)))
    }

    /// Loads the Secret of a `tls` entry for `hosts`, and records its use.
    fn certificate<'h>(
        &mut self,
        ingress: &ParsedIngress<'_>,
        name: &str,
        hosts: impl Iterator<Item = &'h str>,
    ) -> Option<Arc<Certificate>> {
        let key = Key::new(&*ingress.origin.namespace, name);
        let loaded = self.inputs.certificate(&key);

        // One name too many makes the issuer report that.
        let acme_names = if ingress.requests_acme { HOSTS_PER_CERTIFICATE_MAX + 1 } else { 0 };
        self.offers.add(Offer::Certificate {
            secret: key,
            origin: ingress.origin.clone(),
            certificate: loaded.as_ref().ok().cloned(),
            acme_hosts: hosts.take(acme_names).map(str::to_owned).collect(),
        });

        let report = |error: DataError| {
            let reason = match error {
                DataError::NotFound(_) => "SecretNotFound",
                DataError::Invalid(..) => "InvalidCertificate",
            };
            let message = format!("TLS {error}. Its hosts get the default certificate.");
            self.offers.problems.add(&ingress.origin, reason, message);
        };
        loaded.map_err(report).ok()
    }

    fn passthrough_route(
        &mut self,
        ingress: &ParsedIngress<'a>,
        backend: &IngressBackend,
    ) -> Option<Arc<Route>> {
        let template = ingress.route.as_ref()?;
        let backend = Backend { tls: None, ..self.backend(ingress, backend) };
        Some(Arc::new(Route { backends: vec![backend.into()], ..template.clone() }))
    }
}
