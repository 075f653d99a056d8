//! Gathers what the approver must know before it gives a node a certificate.

use auth::pki::CertificateAuthority;
use auth::previous_certificate::{self, PreviousCertificate, ProofError};
use auth::serving_names::{CONFIG_MAP_NAME, CONFIG_MAP_NAMESPACE};
use client::client::Scope;
use client::{Cache, Client, Error};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Node, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use shell::command;

use super::Verdict;
use super::serving_policy::ClusterHosts;
use crate::controllers::node_ipam::ClusterCidrs;
use crate::controllers::service_lb::AddressPools;

/// Decides a request for the client certificate of `node` by another user, usually a join token.
pub(super) async fn decide_join(
    client: &Client,
    cache: &Cache,
    request: &CertificateSigningRequest,
    node: &str,
) -> Result<Verdict, Error> {
    if !apimachinery::names::validate_dns_subdomain(node).is_empty() {
        return Ok(Verdict::Deny(format!(
            "{node:?} is not a valid node name. Choose a lowercase DNS name with --node-name"
        )));
    }

    let existing = optional(client.get::<Node>("", node).await)?;
    if !existing.as_ref().is_some_and(is_ready) {
        return Ok(Verdict::Approve);
    }

    let detail = match proven_certificate(cache, request) {
        Ok(previous) if previous.user.node() == Some(node) => return Ok(Verdict::Approve),
        Ok(_) => "the previous certificate belongs to another node".to_owned(),
        Err(error) => error.to_string(),
    };
    Ok(Verdict::Deny(format!(
        "node {node:?} already exists and is Ready, and {detail}. Join with another --node-name. \
         If this host replaces that node, run '{}' or wait until it is \
         NotReady, then join again",
        command!("kubectl delete node {}", node)
    )))
}

/// Decides a request by `node` for a serving certificate that is valid for `hosts`.
pub(super) async fn decide_serving(
    client: &Client,
    cache: &Cache,
    request: &CertificateSigningRequest,
    node: &str,
    hosts: &[String],
) -> Result<Verdict, Error> {
    let previous = proven_certificate(cache, request)
        .ok()
        .filter(|certificate| certificate.user.node() == Some(node));
    let previous_hosts = previous.map(|certificate| certificate.hosts).unwrap_or_default();

    Ok(cluster_hosts(client, cache).await?.decide(node, hosts, &previous_hosts))
}

async fn cluster_hosts(client: &Client, cache: &Cache) -> Result<ClusterHosts, Error> {
    let addresses = Scope { projection: vec!["status.addresses".to_owned()], ..Scope::default() };
    let (nodes, _) = client.list::<Node>(&addresses).await?;
    cache.catch_up(client, &["Namespace", "Service", "ServiceCIDR"]).await?;

    let service_cidrs = cache.list::<ServiceCIDR>();
    let service_cidrs = service_cidrs.iter().filter_map(|cidr| cidr.spec.as_ref()?.cidrs.clone());

    Ok(ClusterHosts {
        nodes,
        services: cache.list::<Service>(),
        namespaces: cache.keys("Namespace").iter().map(|key| key.name.to_string()).collect(),
        api_servers: api_server_hosts(client).await?,
        service_cidrs: service_cidrs.flatten().collect(),
        pod_cidrs: cache.extension_or_default::<ClusterCidrs>().to_strings(),
        load_balancer_pools: AddressPools::clone(&cache.extension_or_default()),
    })
}

/// Returns the names and addresses of all API servers.
async fn api_server_hosts(client: &Client) -> Result<Vec<String>, Error> {
    let recorded = optional(client.get::<ConfigMap>(CONFIG_MAP_NAMESPACE, CONFIG_MAP_NAME).await)?;
    let recorded = recorded.and_then(|map| map.data).unwrap_or_default();
    let recorded = recorded.values().flat_map(|hosts| hosts.split(','));
    let mut hosts: Vec<String> = recorded.map(|host| host.trim().to_owned()).collect();

    // An API server that has just started may not have recorded itself yet.
    let endpoints = optional(client.get::<Endpoints>("default", "kubernetes").await)?;
    let subsets = endpoints.and_then(|endpoints| endpoints.subsets).unwrap_or_default();
    let addresses = subsets.into_iter().flat_map(|subset| subset.addresses.unwrap_or_default());
    hosts.extend(addresses.map(|address| address.ip));

    Ok(hosts)
}

/// Verifies the request's proof that the requester holds an earlier certificate, and returns that
/// certificate.
fn proven_certificate(
    cache: &Cache,
    request: &CertificateSigningRequest,
) -> Result<PreviousCertificate, ProofError> {
    let annotations = request.metadata.annotations.as_ref().ok_or(ProofError::Missing)?;
    let ca = cache.extension::<CertificateAuthority>().ok_or(ProofError::UnknownIssuer)?;

    previous_certificate::verify(annotations, &request.spec.request.0, &ca.pair().cert)
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn optional<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}
