//! The certificates in TLS Secrets, and those of the cluster's components, soonest to expire first.

use jiff::Timestamp;
use maud::{Markup, html};

use super::facts::{Facts, lines};
use super::{describe_scope, from_host, link_by_kind, name_link};
use crate::certificate::{Certificate, expiry_status};
use crate::cluster::snapshot::Snapshot;
use crate::frame::Frame;
use crate::health::Health;
use crate::host::HostCertificate;
use crate::object::{Items as _, Object, Text as _, Typed};
use crate::references::references;
use crate::route::Route;
use crate::secrets::SecretSummary;
use crate::widgets::{
    badge, card, date_and_time, empty_state, overflow_note, page_header, placeholder, table,
    table_card,
};

const MAX_ROWS: usize = 100;
const MAX_NAMES: usize = 5;

const USERS: [&str; 2] = ["ingresses.networking.k8s.io", "gateways.gateway.networking.k8s.io"];

pub(super) fn render(frame: &mut Frame, route: &Route) -> Markup {
    let snapshot = frame.list_with("secrets", &route.namespace, |query| {
        query.complete().matching("type", "kubernetes.io/tls")
    });
    let secrets = secret_table(frame, &snapshot, &route.namespace);
    let host = frame.cluster.host_certificates().map(|feed| frame.await_feed(feed));
    let components =
        from_host(host.as_deref(), "ironclad certificate list", |table| host_table(frame, table));

    let subtitle =
        format!("The TLS Secrets of {}, and the cluster's own", describe_scope(&route.namespace));
    html! {
        (page_header("Certificates", &subtitle, &html! {}))
        @if snapshot.is_synced { (missing_certificates(frame, &snapshot, &route.namespace)) }
        (card("TLS Secrets", &secrets))
        (card("Cluster certificates on this host", &components))
    }
}

/// Lists the Ingresses and Gateways that name a TLS Secret which does not exist.
fn missing_certificates(frame: &mut Frame, secrets: &Snapshot, namespace: &str) -> Markup {
    let lists = USERS.map(|resource| frame.list_complete(resource, namespace));
    let rows = html! {
        @for user in lists.iter().flat_map(|list| list.iter()) {
            @for wanted in references(user) {
                @let is_listed = wanted.kind == "Secret" && ["", wanted.namespace].contains(&namespace);
                @if is_listed && secrets.get(wanted.namespace, wanted.name).is_none() {
                    tr {
                        td { (lines(hosts_of_secret(user, wanted.name))) }
                        td { (badge(&Health::Failing.with(format!("No TLS Secret {}", wanted.name)))) }
                        td { (link_by_kind(frame, user.kind(), &user.namespace, &user.name)) }
                    }
                }
            }
        }
    };
    table_card("Hosts without a certificate", &["Hosts", "Status", "Used by"], &rows)
}

/// Returns the hosts for which an Ingress or a Gateway names a Secret.
fn hosts_of_secret<'a>(user: &'a Object, secret: &str) -> Vec<&'a String> {
    match user.typed() {
        Typed::Ingress(ingress) => {
            let entries = ingress.spec.iter().flat_map(|spec| spec.tls.items());
            let entries = entries.filter(|tls| tls.secret_name.text() == secret);
            entries.flat_map(|tls| tls.hosts.items()).collect()
        }
        Typed::Gateway(gateway) => {
            let listeners = gateway.spec.listeners.iter().filter(|listener| {
                listener.tls.certificate_refs.iter().any(|target| target.name == secret)
            });
            listeners.flat_map(|listener| &listener.hostname).collect()
        }
        _ => Vec::new(),
    }
}

fn certificate_of(secret: &Object) -> Option<&Certificate> {
    secret.get::<SecretSummary>()?.certificate.as_ref()
}

fn secret_table(frame: &mut Frame, snapshot: &Snapshot, namespace: &str) -> Markup {
    if let Some(placeholder) = placeholder(snapshot) {
        return placeholder;
    }
    if snapshot.objects.is_empty() {
        return empty_state("No TLS Secrets", "Those of Ingresses and Gateways appear here.");
    }

    let lists = USERS.map(|resource| frame.list_complete(resource, namespace));
    let users = lists.iter().flat_map(|list| list.iter());
    let users: Vec<_> = users.map(|user| (user, references(user))).collect();
    let used_by = |secret: &Object| {
        let found =
            users.iter().filter(|(_, named)| named.iter().any(|reference| reference.is(secret)));
        lines(
            found
                .take(MAX_NAMES)
                .map(|(user, _)| link_by_kind(frame, user.kind(), &user.namespace, &user.name)),
        )
    };

    let mut secrets: Vec<&Object> = snapshot.iter().collect();
    secrets.sort_by_key(|secret| certificate_of(secret).map(|certificate| certificate.expires));

    let rows = html! {
        @for secret in secrets.iter().take(MAX_ROWS) {
            tr id=(secret.uid) {
                td {
                    (name_link("secrets", secret))
                    @if namespace.is_empty() { small.muted { (secret.namespace) } }
                }
                @if let Some(certificate) = certificate_of(secret) {
                    td { (lines(certificate.dns_names.iter().take(MAX_NAMES))) }
                    td { (certificate.issuer) }
                    td { (validity(frame.now, certificate)) }
                } @else {
                    td colspan="3" {
                        (badge(&Health::Failing.with("tls.crt is not a certificate")))
                    }
                }
                td { (used_by(secret)) }
            }
        }
    };

    html! {
        (table(&["Secret", "Hosts", "Issuer", "Expires", "Used by"], &rows))
        (overflow_note(secrets.len(), MAX_ROWS))
    }
}

fn host_table(frame: &Frame, certificates: &[HostCertificate]) -> Markup {
    let mut certificates = Vec::from_iter(certificates);
    certificates.sort_by_key(|certificate| certificate.expires);

    let rows = html! {
        @for certificate in certificates {
            tr {
                td { strong { (certificate.file) } }
                td { (certificate.subject) }
                td { (expiry(frame.now, certificate.expires)) }
            }
        }
    };
    table(&["File", "Subject", "Expires"], &rows)
}

fn validity(now: Timestamp, certificate: &Certificate) -> Markup {
    if now >= certificate.valid_from {
        return expiry(now, certificate.expires);
    }
    badge(
        &Health::Failing
            .with(format!("Not valid before {}", date_and_time(certificate.valid_from))),
    )
}

fn expiry(now: Timestamp, expires: Timestamp) -> Markup {
    html! {
        span.controls { (expires.strftime("%Y-%m-%d")) (badge(&expiry_status(expires, now))) }
    }
}

/// Renders the certificate on the page of its Secret.
pub(super) fn secret_card(frame: &Frame, certificate: &Certificate) -> Markup {
    Facts::default()
        .with("Hosts", lines(&certificate.dns_names))
        .with("Subject", &certificate.subject)
        .with("Issuer", &certificate.issuer)
        .with("Expires", validity(frame.now, certificate))
        .card("Certificate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_healthy_only_while_it_is_valid() {
        let day = |number: i64| Timestamp::from_second(number * 86_400).unwrap();
        let certificate = Certificate {
            subject: String::new(),
            issuer: String::new(),
            dns_names: Vec::new(),
            valid_from: day(10),
            expires: day(100),
        };

        for (today, expected) in
            [(9, "failing"), (10, "healthy"), (99, "degraded"), (100, "failing")]
        {
            let badge = validity(day(today), &certificate).into_string();
            assert!(badge.contains(expected), "day {today}: {badge}");
        }
    }
}
