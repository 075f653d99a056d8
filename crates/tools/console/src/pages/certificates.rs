//! The certificates in TLS Secrets, and those of the cluster's components, soonest to expire first.

use apimachinery::value::Value;
use maud::{Markup, html};

use super::facts::{Facts, lines};
use super::{describe_scope, from_host, link_by_kind, name_link};
use crate::certificate::{Certificate, expiry_status};
use crate::cluster::reflector::Snapshot;
use crate::frame::Frame;
use crate::health::Health;
use crate::host::HostCertificate;
use crate::object::Object;
use crate::references::references;
use crate::route::Route;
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
            @for wanted in references(&user.value) {
                @let is_listed = wanted.kind == "Secret" && ["", wanted.namespace].contains(&namespace);
                @if is_listed && secrets.get(wanted.namespace, wanted.name).is_none() {
                    tr {
                        td { (lines(hosts_of_secret(&user.value["spec"], wanted.name))) }
                        td { (badge(&Health::Failing.with(format!("No TLS Secret {}", wanted.name)))) }
                        td { (link_by_kind(frame, user.kind(), &user.namespace, &user.name)) }
                    }
                }
            }
        }
    };
    table_card("Hosts without a certificate", &["Hosts", "Status", "Used by"], &rows)
}

/// Returns the hosts for which the spec of an Ingress or a Gateway names a Secret.
fn hosts_of_secret<'a>(spec: &'a Value, secret: &'a str) -> impl Iterator<Item = &'a str> {
    let entries = spec["tls"].items().iter().filter(move |tls| tls["secretName"].text() == secret);
    let listeners = spec["listeners"].items().iter().filter(move |listener| {
        listener["tls"]["certificateRefs"].items().iter().any(|to| to["name"].text() == secret)
    });

    let hosts = entries.flat_map(|tls| tls["hosts"].items());
    hosts.chain(listeners.map(|listener| &listener["hostname"])).map(Value::text)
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
    let users: Vec<_> = users.map(|user| (user, references(&user.value))).collect();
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
    secrets
        .sort_by_key(|secret| secret.certificate.as_ref().map(|certificate| certificate.expires));

    let rows = html! {
        @for secret in secrets.iter().take(MAX_ROWS) {
            tr id=(secret.uid) {
                td {
                    (name_link("secrets", secret))
                    @if namespace.is_empty() { small.muted { (secret.namespace) } }
                }
                @if let Some(certificate) = &secret.certificate {
                    td { (lines(certificate.dns_names.iter().take(MAX_NAMES))) }
                    td { (certificate.issuer) }
                    td { (validity(frame, certificate)) }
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
                td { (expiry(frame, certificate.expires)) }
            }
        }
    };
    table(&["File", "Subject", "Expires"], &rows)
}

fn validity(frame: &Frame, certificate: &Certificate) -> Markup {
    if frame.now >= certificate.valid_from {
        return expiry(frame, certificate.expires);
    }
    badge(
        &Health::Failing
            .with(format!("Not valid before {}", date_and_time(certificate.valid_from))),
    )
}

fn expiry(frame: &Frame, expires: jiff::Timestamp) -> Markup {
    html! {
        span.controls { (expires.strftime("%Y-%m-%d")) (badge(&expiry_status(expires, frame.now))) }
    }
}

/// Renders the certificate on the page of its Secret.
pub(super) fn secret_card(frame: &Frame, certificate: &Certificate) -> Markup {
    Facts::default()
        .with("Hosts", lines(&certificate.dns_names))
        .with("Subject", &certificate.subject)
        .with("Issuer", &certificate.issuer)
        .with("Expires", validity(frame, certificate))
        .card("Certificate")
}
