//! The result of a conversion.

use std::str::FromStr;

use serde_json::Value;

use crate::problem::Problem;

/// The labels of all generated objects.
pub mod labels {
    /// The project.
    pub const PROJECT: &str = "app.kubernetes.io/part-of";
    /// The service. Objects that services share lack it.
    pub const SERVICE: &str = "app.kubernetes.io/name";
    /// Has the value [`MANAGER`]. Pods lack it.
    pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
    /// Also the field manager of `ironclad compose up`.
    pub const MANAGER: &str = "ironclad-compose";
}

/// The manifests of a project. They name no namespace.
#[derive(Debug)]
pub struct Application {
    /// The objects that do not belong to one service: NetworkPolicies, claims, secrets and configs.
    pub shared: Vec<Value>,
    /// The enabled services, each after those that it depends on.
    pub services: Vec<Service>,
    /// What differs from Docker.
    pub warnings: Vec<Problem>,
}

impl Application {
    /// Returns all objects, in the order in which they should be created.
    pub fn objects(&self) -> impl Iterator<Item = &Value> {
        let services = self
            .services
            .iter()
            .flat_map(|service| service.objects.iter().chain([&service.workload]));
        self.shared.iter().chain(services)
    }
}

/// The manifests of one Compose service.
#[derive(Debug)]
pub struct Service {
    /// The name of its workload, and the value of the label [`labels::SERVICE`].
    pub name: String,
    /// No other container may write to its volumes as it does.
    pub is_database: bool,
    /// Its Deployment, StatefulSet, DaemonSet or Job.
    pub workload: Value,
    /// Its Services, Ingress, Secret and ConfigMaps.
    pub objects: Vec<Value>,
    /// How to build its image.
    pub build: Option<Build>,
    /// What must happen before it starts. The manifests do not express that.
    pub dependencies: Vec<Dependency>,
}

/// The arguments for `docker build`, `podman build` or `buildah build`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// The repository in the namespace, which has the name of the service with this `build`.
    pub repository: String,
    /// The flags, and then the context.
    pub arguments: Vec<String>,
    /// The text of `dockerfile_inline`.
    pub dockerfile: Option<String>,
}

/// An entry of `depends_on`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// The [`Service::name`].
    pub service: String,
    /// What to wait for.
    pub condition: Condition,
}

/// The state that a dependency must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// `service_started`
    Started,
    /// `service_healthy`
    Healthy,
    /// `service_completed_successfully`
    Completed,
}

/// A public host name of a service, written `SERVICE=HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The Compose service.
    pub service: String,
    /// The DNS name. An empty one stands for none.
    pub name: String,
    /// The container's port, if the service has several or declares none.
    pub port: Option<u16>,
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str =
            "expected SERVICE=HOST or SERVICE=HOST:PORT, such as web=shop.example.com";
        let (service, address) = text.split_once('=').ok_or(EXPECTED)?;
        let (name, port) =
            address.split_once(':').map_or((address, None), |(name, port)| (name, Some(port)));
        let name = name.to_ascii_lowercase();

        let is_valid = apimachinery::names::validate_dns_subdomain(&name).is_empty();
        if !is_valid && !address.is_empty() {
            return Err(EXPECTED);
        }
        Ok(Self {
            service: service.to_owned(),
            name,
            port: port.map(str::parse).transpose().or(Err(EXPECTED))?,
        })
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        write!(formatter, "{}={}{port}", self.service, self.name)
    }
}
