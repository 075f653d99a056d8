//! Tells beforehand how the controller would serve the Ingresses of ingress-nginx.

use client::client::{Object, Scope};
use client::informer::service_key_index;
use client::{Cache, Client, InformerSpec, Key};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use std::collections::BTreeSet;

mod differences;

use super::compiler::{ClusterView, Compiler};
use crate::acme::AcmeStatus;
use crate::config::Config;
use crate::data_plane::authentication::is_global;
use crate::gateway::resources::CustomResourceDefinition;
use crate::ingresses::annotations::Annotations;
use crate::ingresses::class::{RequestedController, is_for_nginx};
use crate::inputs::SERVICE_INDEX;
use crate::routing::builder::Problem;
use crate::routing::{RoutingTable, SocketId};

/// The problems that ingress-nginx has too, or that depend on settings which the check cannot see.
/// [`differences`] names those of the ignored annotations that ingress-nginx follows.
const NO_DIFFERENCE: [&str; 7] = [
    "AnnotationsIgnored",
    "CertificateNotIssued",
    "InvalidCertificate",
    "NoReadyEndpoints",
    "SecretNotFound",
    "ServiceNotFound",
    "ServicePortNotFound",
];

/// Returns each Ingress for ingress-nginx with the ways in which this controller would not serve
/// it as written. An empty `namespace` stands for all.
///
/// # Errors
/// Fails if the Ingresses, their Secrets, or the cluster's Services cannot be listed.
pub async fn check_nginx(
    client: &Client,
    namespace: &str,
) -> Result<Vec<(Key, Vec<Problem>)>, client::Error> {
    async fn list<T: Object>(client: &Client, namespace: &str) -> Result<Vec<T>, client::Error> {
        let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
        Ok(client.list(&scope).await?.0)
    }

    // Other namespaces may have the host names. Only administrators can see who shares them.
    let claims = list(client, "").await.or_else(|error| {
        if error.is_forbidden() || error.is_not_found() { Ok(Vec::new()) } else { Err(error) }
    })?;
    let base = Cache::fake()
        .with_objects::<Ingress>(InformerSpec::all(), list(client, "").await?)
        .with_objects::<IngressClass>(InformerSpec::all(), list(client, "").await?)
        .with_objects::<CustomResourceDefinition>(InformerSpec::all(), Vec::new());
    let slices = InformerSpec::all().index(SERVICE_INDEX, service_key_index);
    let core = Cache::fake()
        .with_objects::<Service>(InformerSpec::all(), list(client, "").await?)
        .with_objects::<Secret>(InformerSpec::all(), list(client, namespace).await?)
        .with_objects::<EndpointSlice>(slices, list(client, namespace).await?)
        .with_objects::<kinds::HostnameClaim>(InformerSpec::all(), claims)
        .with_objects::<Node>(InformerSpec::all(), Vec::new());

    let view = ClusterView {
        base,
        core: Some(core),
        gateway_api: Cache::fake(),
        dependencies: Default::default(),
        failing_hosts: BTreeSet::new(),
        only_hosts: None,
    };
    let mut compiler = Compiler::new(&Config { nginx_class: true, ..Config::default() });
    let output = compiler.compile(&view, &AcmeStatus::default(), jiff::Timestamp::UNIX_EPOCH);

    let classes = view.base.list::<IngressClass>();
    let mut ingresses = view.base.list::<Ingress>();
    ingresses.retain(|ingress| is_for_nginx(ingress, &classes));
    if !namespace.is_empty() {
        ingresses.retain(|ingress| ingress.metadata.namespace.as_deref() == Some(namespace));
    }
    let differences = differences::Finder::new(&ingresses);

    let mut checked = Vec::new();
    for ingress in &ingresses {
        let key = Key::from_meta(&ingress.metadata);
        let found = output.builder.problems.of("Ingress", &key);
        let mut found = Vec::from_iter(
            found.filter(|problem| !NO_DIFFERENCE.contains(&problem.reason)).cloned(),
        );
        if RequestedController::of(ingress, &classes) == RequestedController::Other {
            let message = "Of the classes of ingress-nginx, only the one named nginx is served.";
            found.push(Problem { reason: "ClassNotServed", message: message.to_owned() });
        }
        found.extend(differences.of(ingress));
        found.extend(private_auth_server(ingress, &output.table).await);
        checked.push((key, found));
    }
    Ok(checked)
}

/// Reports an `auth-url` that the data plane would not connect to.
async fn private_auth_server(ingress: &Ingress, table: &RoutingTable) -> Option<Problem> {
    let annotations = Annotations::parse(ingress.metadata.annotations.as_ref()?, "");
    let authority = annotations.external_auth?.url.authority?;
    let host = authority.host();
    let is_service = !host.contains('.') || host.split('.').nth(2) == Some("svc");
    let owner = table.ports.get(&SocketId::Https)?.owner_of(host);
    if is_service || owner.is_some_and(|owner| Some(owner) == ingress.metadata.namespace.as_deref())
    {
        return None;
    }

    let cause = if owner.is_some() {
        "is served by another namespace, so all requests would fail unless that is in ingress.auth_namespaces"
    } else {
        let mut addresses = tokio::net::lookup_host((host, 0)).await.into_iter().flatten();
        if addresses.any(|address| is_global(address.ip())) {
            return None;
        }
        "has no public address, so all requests would fail"
    };
    Some(Problem {
        reason: "AccessControlInvalid",
        message: format!("{host} in auth-url {cause}. Name a Service as NAME.NAMESPACE.svc."),
    })
}
