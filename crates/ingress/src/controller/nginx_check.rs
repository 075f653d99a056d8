//! Tells beforehand how the controller would serve the Ingresses of ingress-nginx.

use client::client::{Object, Scope};
use client::informer::service_key_index;
use client::{Cache, Client, InformerSpec, Key};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::compiler::{ClusterView, Compiler};
use crate::acme::AcmeStatus;
use crate::config::Config;
use crate::gateway::resources::CustomResourceDefinition;
use crate::ingresses::class::RequestedController;
use crate::inputs::SERVICE_INDEX;
use crate::routing::builder::Problem;

/// The problems that ingress-nginx has too, or that depend on settings which the check cannot see.
const NO_DIFFERENCE: [&str; 6] = [
    "CertificateNotIssued",
    "InvalidCertificate",
    "NoReadyEndpoints",
    "SecretNotFound",
    "ServiceNotFound",
    "ServicePortNotFound",
];

/// Returns each Ingress of the class `nginx` with the ways in which this controller would not serve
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

    let base = Cache::fake()
        .with_objects::<Ingress>(InformerSpec::all(), list(client, namespace).await?)
        .with_objects::<IngressClass>(InformerSpec::all(), list(client, "").await?)
        .with_objects::<CustomResourceDefinition>(InformerSpec::all(), Vec::new());
    let slices = InformerSpec::all().index(SERVICE_INDEX, service_key_index);
    let core = Cache::fake()
        .with_objects::<Service>(InformerSpec::all(), list(client, "").await?)
        .with_objects::<Secret>(InformerSpec::all(), list(client, namespace).await?)
        .with_objects::<EndpointSlice>(slices, list(client, namespace).await?)
        .with_objects::<Node>(InformerSpec::all(), Vec::new());

    let view = ClusterView {
        base,
        core: Some(core),
        gateway_api: Cache::fake(),
        dependencies: Default::default(),
    };
    let mut compiler = Compiler::new(&Config { nginx_class: true, ..Config::default() });
    let problems = compiler
        .compile(&view, &AcmeStatus::default(), jiff::Timestamp::UNIX_EPOCH)
        .builder
        .problems;

    let classes = view.base.list::<IngressClass>();
    let mut ingresses = view.base.list::<Ingress>();
    ingresses
        .retain(|ingress| RequestedController::of(ingress, &classes) == RequestedController::Nginx);

    let checked = ingresses.iter().map(|ingress| {
        let key = Key::from_meta(&ingress.metadata);
        let found =
            problems.of("Ingress", &key).filter(|problem| !NO_DIFFERENCE.contains(&problem.reason));
        (key, found.cloned().collect())
    });
    Ok(checked.collect())
}
