//! The result of a conversion.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::VolumeMount;
use kinds::compose_release::FailurePolicy;
use serde::{Deserialize, Serialize};
use well_known::annotations::COMPOSE_VOLUME;

use crate::manifest::{Manifest, ManifestKind};
use crate::observed::BindLocation;
use crate::problem::Problem;

/// What a claim requests by default. The default StorageClass does not enforce it.
pub const DEFAULT_VOLUME_SIZE: &str = "10Gi";

/// The directory in the claim of the bind mounts that has the uploads from outside the project.
pub const OUTSIDE_DIR: &str = ".ironclad-outside";

/// The manifests of a project. They name no namespace. A release stores this as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Application {
    /// The objects that do not belong to one service: NetworkPolicies, claims, secrets and configs.
    pub shared: Vec<Manifest>,
    /// The enabled services, each after those that it depends on.
    pub services: Vec<Service>,
    /// Whether the file asks for an `encrypted` network.
    #[serde(default)]
    pub needs_encryption: bool,
    /// What `x-ironclad.on_failure` asks for.
    #[serde(skip)]
    pub on_failure: FailurePolicy,
    /// The `external` networks that services join, as DNS labels.
    #[serde(skip)]
    pub external_networks: BTreeSet<String>,
    /// What differs from Docker.
    #[serde(skip)]
    pub warnings: Vec<Problem>,
    /// How the services behave differently from Docker by design.
    #[serde(skip)]
    pub notes: Vec<String>,
}

impl Application {
    /// Returns all objects, in the order in which they should be created.
    pub fn objects(&self) -> impl Iterator<Item = &Manifest> {
        let services = self
            .services
            .iter()
            .flat_map(|service| service.objects.iter().chain([&service.workload]));
        self.shared.iter().chain(services)
    }

    /// Returns the service with this [`Service::name`].
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name == name)
    }

    /// Returns the named services with all that they depend on.
    #[must_use]
    pub fn with_dependencies(&self, mut names: BTreeSet<String>) -> BTreeSet<String> {
        // Each service follows its dependencies, so one pass from the end finds them all.
        for service in self.services.iter().rev() {
            if names.contains(&service.name) {
                names.extend(
                    service.dependencies.iter().map(|dependency| dependency.service.clone()),
                );
            }
        }
        names
    }

    /// Returns the named services with those that are restarted with them.
    #[must_use]
    pub fn with_restarted_dependants(&self, mut names: BTreeSet<String>) -> BTreeSet<String> {
        for service in &self.services {
            if service
                .dependencies
                .iter()
                .any(|dependency| dependency.restart && names.contains(&dependency.service))
            {
                names.insert(service.name.clone());
            }
        }
        names
    }

    /// Returns the names of the services in groups. None depends on one of its own or of an earlier group.
    #[must_use]
    pub fn stop_order(&self) -> Vec<BTreeSet<String>> {
        let mut pending = Vec::from_iter(&self.services);
        let mut waves = Vec::new();

        while !pending.is_empty() {
            let needed = pending
                .iter()
                .flat_map(|service| &service.dependencies)
                .map(|dependency| &dependency.service)
                .collect_set();
            // The services of two releases can form a cycle.
            let is_cycle = pending.iter().all(|service| needed.contains(&service.name));
            let wave =
                pending.extract_if(.., |service| is_cycle || !needed.contains(&service.name));
            waves.push(wave.map(|service| service.name.clone()).collect_set());
        }
        waves
    }

    /// Puts each service after those that it depends on.
    pub fn sort_services(&mut self) {
        let order = Vec::from_iter(self.stop_order().into_iter().rev().flatten());
        self.services.sort_by_key(|service| order.iter().position(|name| *name == service.name));
    }

    /// Returns the manifests of the claims.
    pub fn claims(&self) -> impl Iterator<Item = &Manifest> {
        self.shared.iter().filter(|object| object.is_claim())
    }

    /// Returns the names of the services.
    #[must_use]
    pub fn service_names(&self) -> BTreeSet<String> {
        self.services.iter().map(|service| service.name.clone()).collect_set()
    }

    /// Keeps only the named services, and the claims that they use.
    pub fn retain(&mut self, names: &BTreeSet<String>) {
        self.services.retain(|service| names.contains(&service.name));
        let claims = self.services.iter().flat_map(Service::claims).collect_set();
        self.shared.retain(|object| !object.is_claim() || claims.contains(object.name()));
    }
}

/// The manifests of one Compose service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Service {
    /// The name of its workload, and the value of the label [`labels::SERVICE`].
    pub name: String,
    /// Its Deployment, StatefulSet, DaemonSet, Job or CronJob.
    pub workload: Manifest,
    /// Its Services, Ingress, NetworkPolicies and Secrets.
    pub objects: Vec<Manifest>,
    /// What must happen before it starts. The manifests do not express that.
    pub dependencies: Vec<Dependency>,
    /// Whether it can write to a volume or to a path of its node.
    pub has_data: bool,
    /// The seconds after which a container that is not healthy yet has failed.
    pub health_deadline_seconds: Option<u32>,
    /// Whether the file has an empty `entrypoint`. The container's `command` is then no entrypoint.
    pub clears_entrypoint: bool,
    /// How long its new containers must stay ready, if the file says that.
    pub monitor_seconds: Option<u32>,
    /// Where its image comes from. Build arguments may be secret, so no release has this.
    #[serde(skip)]
    pub image: ImageSource,
    /// Its bind mounts, except for absolute paths and copies in Secrets.
    #[serde(skip)]
    pub binds: Vec<Bind>,
    /// The paths of its image's `VOLUME`s.
    #[serde(skip)]
    pub image_volumes: Vec<String>,
}

impl Service {
    /// Returns whether it is a Job, for which a release waits until it has completed.
    #[must_use]
    pub fn is_job(&self) -> bool {
        self.workload.kind() == ManifestKind::Job
    }

    /// Returns whether it is a CronJob.
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.workload.kind() == ManifestKind::CronJob
    }

    /// Returns the names of all claims that its pods mount.
    #[must_use]
    pub fn claims(&self) -> BTreeSet<String> {
        self.claim_mounts().map(|(claim, _)| claim).collect_set()
    }

    /// Returns each claim that one of its replicas mounts, with that mount.
    pub fn claim_mounts(&self) -> impl Iterator<Item = (String, &VolumeMount)> {
        let has_own_claims = !self.workload.claim_templates().is_empty();
        let replicas = if has_own_claims { self.workload.replicas().unwrap_or(1) } else { 1 };
        self.mounts().flat_map(move |mount| {
            let ordinals = 0..u64::from(replicas.max(1).unsigned_abs());
            ordinals.filter_map(move |ordinal| Some((self.claim_of(mount, ordinal)?, mount)))
        })
    }

    /// Returns the claim that a replica, counted from 0, mounts at `path`.
    #[must_use]
    pub fn claim_at(&self, path: &str, ordinal: u64) -> Option<String> {
        self.claim_of(self.mounts().find(|mount| mount.mount_path == path)?, ordinal)
    }

    fn mounts(&self) -> impl Iterator<Item = &VolumeMount> {
        let container = self.workload.container().into_iter();
        container.flat_map(|container| container.volume_mounts.iter().flatten())
    }

    fn claim_of(&self, mount: &VolumeMount, ordinal: u64) -> Option<String> {
        let mut volumes = self.workload.pod_spec()?.volumes.iter().flatten();
        match volumes.find(|volume| volume.name == mount.name) {
            Some(volume) => Some(volume.persistent_volume_claim.as_ref()?.claim_name.clone()),
            None => Some(format!("{}-{}-{ordinal}", mount.name, self.name)),
        }
    }
}

/// Where the image of a service comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageSource {
    /// The field `image`, or else the name in the cluster's registry of what is built.
    pub name: String,
    /// How to build it.
    pub build: Option<Build>,
    /// When to ask its registry.
    pub pull_policy: PullPolicy,
}

/// The field `pull_policy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// Only for a name that is new to the project.
    #[default]
    Missing,
    /// At each `up`.
    Always,
    /// The nodes or the local engine must have the image.
    Never,
    /// If the last pull was this many seconds ago.
    After(u64),
}

impl FromStr for PullPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const DAY_SECONDS: u64 = 24 * 3600;
        let period = |text: &str| {
            let days = |unit, factor: u64| {
                text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(factor * DAY_SECONDS)
            };
            days('d', 1)
                .or(days('w', 7))
                .or_else(|| apimachinery::time::parse_duration(text)?.as_secs().try_into().ok())
        };

        match text {
            "missing" | "if_not_present" | "build" => Ok(Self::Missing),
            "always" => Ok(Self::Always),
            "never" => Ok(Self::Never),
            "daily" => Ok(Self::After(DAY_SECONDS)),
            "weekly" => Ok(Self::After(7 * DAY_SECONDS)),
            _ => text
                .strip_prefix("every_")
                .and_then(period)
                .map(Self::After)
                .ok_or("expected always, missing, never, daily, weekly or every_DURATION"),
        }
    }
}

/// A bind mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bind {
    /// Its path from the project's folder or from `~`, which is the same on every computer.
    pub name: PathBuf,
    /// Its absolute path on this computer, without links.
    pub source: PathBuf,
    /// Where the containers find it.
    pub location: BindLocation,
    /// Whether the service may write to it.
    pub is_writable: bool,
}

/// What a claim was created for. Only that decides whether `down --volumes` deletes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum VolumeOrigin {
    /// An entry of the top-level `volumes`.
    Named,
    /// A volume without a name, or a `VOLUME` of the image.
    Anonymous {
        /// The [`Service::name`].
        service: String,
        /// The path in the container.
        target: String,
    },
    /// The bind mounts.
    Files,
}

impl VolumeOrigin {
    /// Reads the origin of a claim. One of 0.2.0 has none.
    #[must_use]
    pub fn of(claim: &Manifest) -> Option<Self> {
        serde_json::from_str(claim.annotation(COMPOSE_VOLUME)?).ok()
    }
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// The [`Service::name`].
    pub service: String,
    /// What to wait for.
    pub condition: Condition,
    /// Whether the dependant is restarted when that service is.
    pub restart: bool,
}

/// The state that a dependency must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// `service_started`
    Started,
    /// `service_healthy`
    Healthy,
    /// `service_completed_successfully`
    Completed,
}

/// A public host name of a service, written `SERVICE=HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The Compose service.
    pub service: String,
    /// The DNS name. An empty one stands for none.
    pub name: String,
    /// The container's port, if the service has several or declares none.
    pub port: Option<u16>,
    /// The prefix of the paths that the service gets. It is not removed.
    pub path: String,
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected SERVICE=HOST[:PORT][/PATH], such as web=shop.example.com";
        let (service, address) = text.split_once('=').ok_or(EXPECTED)?;
        let (address, path) = address.split_once('/').unwrap_or((address, ""));
        let (name, port) =
            address.split_once(':').map_or((address, None), |(name, port)| (name, Some(port)));
        let name = name.to_ascii_lowercase();

        let is_valid = apimachinery::names::validate_dns_subdomain(&name).is_empty();
        if !is_valid && !text.ends_with('=') {
            return Err(EXPECTED);
        }
        Ok(Self {
            service: service.to_owned(),
            name,
            port: port.map(str::parse).transpose().or(Err(EXPECTED))?,
            path: format!("/{}", path.trim_end_matches('/')),
        })
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        write!(formatter, "{}={}{port}{}", self.service, self.name, self.path.trim_end_matches('/'))
    }
}
