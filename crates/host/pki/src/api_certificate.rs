//! The names and addresses in the API server's certificate.

use std::net::IpAddr;

use auth::cert_dir::API_HOSTS;
use auth::pki::Subject;

use host::address;
use launcher::node_components::{API_OFFSET, service_address};
use host::settings::ClusterConfig;

/// Returns the subject that the configuration asks for, on a node with these `addresses`.
pub(crate) fn configured_subject(
    cluster: &ClusterConfig,
    node_name: &str,
    addresses: &[IpAddr],
) -> anyhow::Result<Subject> {
    let mut addresses = addresses.to_vec();
    addresses.push(service_address(&cluster.service_cidr, API_OFFSET)?);
    addresses.push(cluster.api_listen.ip());
    addresses.extend(cluster.advertise_ip());
    addresses.extend(cluster.api_vip());

    let subject = Subject::client("kube-apiserver", None)
        .serving(API_HOSTS)
        .serving([format!("kubernetes.default.svc.{}", cluster.cluster_domain)])
        .serving([node_name])
        .serving(addresses.iter().map(ToString::to_string))
        .serving(&cluster.tls_san);
    Ok(without_duplicates(subject))
}

/// Adds this host's name and all its current addresses to `subject`.
pub(crate) fn with_local_host(subject: Subject) -> Subject {
    let addresses = address::interface_addresses();
    let subject = subject.serving([address::default_node_name(), "::1".to_owned()]);
    without_duplicates(subject.serving(addresses.iter().map(ToString::to_string)))
}

fn without_duplicates(mut subject: Subject) -> Subject {
    subject.hosts.sort();
    subject.hosts.dedup();
    subject
}
