//! What some Ingresses offer to the routing table, which decides in each compilation what it accepts.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::Key;

use crate::routing::builder::{Problems, TableBuilder};
use crate::routing::tls::Certificate;
use crate::routing::{Origin, PortProtocol, Rule, SocketId, TlsHost};

/// One call of the [`TableBuilder`].
pub(super) enum Offer {
    UsesHttp(Arc<Origin>),
    UsesHttps(Arc<Origin>),
    Host(Arc<str>, Arc<Origin>),
    /// For both HTTP and HTTPS.
    Rule(Arc<str>, Arc<Rule>),
    Canary {
        host: Arc<str>,
        main: Arc<Origin>,
        canary: Arc<Origin>,
    },
    TlsHost(Arc<TlsHost>),
    DefaultCertificate(Arc<Origin>, Arc<Certificate>),
    Certificate {
        secret: Key,
        origin: Arc<Origin>,
        /// `None` if the Secret is missing or invalid.
        certificate: Option<Arc<Certificate>>,
        acme_hosts: BTreeSet<String>,
    },
}

/// The result of compiling a group of Ingresses.
#[derive(Default)]
pub(super) struct Offers {
    pub(super) problems: Problems,
    all: Vec<Offer>,
}

impl Offers {
    pub(super) fn add(&mut self, offer: Offer) {
        self.all.push(offer);
    }

    pub(super) fn submit(&self, table: &mut TableBuilder) {
        table.problems.extend(&self.problems);

        for offer in &self.all {
            match offer {
                Offer::UsesHttp(origin) => {
                    table.open_port(SocketId::Http, PortProtocol::Http, 80, origin);
                }
                Offer::UsesHttps(origin) => {
                    table.open_port(SocketId::Https, PortProtocol::Tls, 443, origin);
                }
                Offer::Host(host, origin) => table.claim(host, origin),
                Offer::Rule(host, rule) => {
                    table.add_rule(SocketId::Http, host.clone(), rule.clone());
                    table.add_rule(SocketId::Https, host.clone(), rule.clone());
                }
                Offer::Canary { host, main, canary } => table.add_canary(host, main, canary),
                Offer::TlsHost(host) => table.add_tls_host(SocketId::Https, host.clone()),
                Offer::DefaultCertificate(origin, certificate) => {
                    table.add_default_certificate(origin, certificate.clone());
                }
                Offer::Certificate { secret, origin, certificate, acme_hosts } => {
                    let usage = table.use_certificate(secret.clone(), origin, certificate.clone());
                    usage.acme_hosts.extend(acme_hosts.iter().cloned());
                }
            }
        }
    }
}
