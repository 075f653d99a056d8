//! Converts a project to manifests.
//!
//! `service` reads each service with the help of `build`, `container`, `deploy`, `mounts` and `ports`.
//! Then `network` and `workload` write the objects, which depend on the other services too.

mod build;
mod container;
mod definitions;
mod deploy;
mod health;
mod manifest;
mod mounts;
mod network;
mod ports;
mod proxy_labels;
mod service;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use collect_btree::CollectBTree as _;
use kinds::compose_release::FailurePolicy;
use serde_json::Value;

use crate::application::{Application, Condition, Host, Service};
use crate::item::{Fields, Item};
use crate::load::Project;
use crate::load::document::{Content, Node};
use crate::manifest::Manifest;
use crate::observed::{Image, Observed};
use crate::problem::Rejected;
use definitions::Definitions;
pub use network::NETWORK_MEMBER_DOMAIN;
use service::ServiceModel;

/// What the command line adds to a project.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The namespace, which is part of the names of built images.
    pub namespace: String,
    /// The enabled profiles. The default is the variable `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// Services that are enabled whatever their profiles.
    pub services: Vec<String>,
    /// Public host names, in addition to those in the file.
    pub hosts: Vec<Host>,
    /// The replicas of services, in place of those in the file.
    pub scale: BTreeMap<String, u32>,
    /// What `up` has seen of the images and the cluster.
    pub observed: Observed,
}

/// What the conversion of every service needs.
struct Scope<'a> {
    project: &'a Project,
    options: &'a Options,
    definitions: Definitions<'a>,
    /// All services, including those of other profiles.
    services: BTreeMap<&'a str, Item<'a>>,
    /// The sources of the bind mounts that any of them can write to.
    writable_paths: Vec<PathBuf>,
}

impl<'a> Scope<'a> {
    fn image_of(&self, service: &str) -> Option<&'a Image> {
        self.options.observed.images.get(&Project::workload_name(service))
    }

    /// Returns whether any service waits until this one has completed.
    fn is_awaited(&self, service: &str) -> bool {
        let mut conditions = self.project.services().filter_map(|(_, other)| {
            other.get("depends_on")?.get(service)?.get("condition")?.text()
        });
        conditions.any(|condition| condition == "service_completed_successfully")
    }
}

/// Converts the enabled services of a project.
///
/// # Errors
/// If the project is invalid, or has something that cannot be honoured.
pub fn convert(project: &Project, options: &Options) -> Result<Application, Rejected> {
    let problems = project.problems.clone();
    let root = Item::root(&project.document, &problems);
    let top = root.fields();
    top.accept(&["name", "version"]);
    top.unsupported(crate::Severity::Error, &["models"], "Run the model's server as a service");

    let items = top.entries("services");
    let mut scope = Scope {
        project,
        options,
        definitions: Definitions::read(&top, project, &options.observed),
        services: items.iter().cloned().collect_map(),
        writable_paths: Vec::new(),
    };
    scope.writable_paths = mounts::writable_paths(&scope);

    let enabled = enabled_services(project, options);
    let routed = options.hosts.iter().map(|host| &host.service);
    for name in options.services.iter().chain(routed).chain(options.scale.keys()) {
        if !enabled.contains(name.as_str()) {
            root.error(format_args!("there is no service {name:?} in the enabled profiles"));
        }
    }
    if enabled.is_empty() {
        root.error("there are no services, or none in the enabled profiles");
    }

    // A service can use the image that another one builds, so those are read first.
    let mut items = Vec::from_iter(items.into_iter().filter(|(name, _)| enabled.contains(name)));
    items.sort_by_key(|(_, item)| !item.has("build"));
    let mut models = Vec::new();
    for (name, item) in items {
        models.push(ServiceModel::read(name, &item, &scope, &models));
    }
    models.sort_by_key(|model| model.compose_name);

    resolve_dependencies(&mut models, &scope);
    network::check_conflicts(&models);

    let mut shared = network::policies(&models, &scope);
    shared.extend(scope.definitions.used_objects());
    let services = Vec::from_iter(
        in_start_order(&models).into_iter().map(|model| write_service(model, &models, &scope)),
    );

    let networks = models.iter().flat_map(|model| &model.networks);
    let external = networks.clone().filter(|network| network.is_external);
    let mut application = Application {
        shared: typed(&shared, &root),
        services,
        needs_encryption: networks.clone().any(|network| network.is_encrypted),
        on_failure: read_failure_policy(&top),
        external_networks: external.map(|network| network.docker_name.clone()).collect_set(),
        warnings: Vec::new(),
        notes: workload::differences(&models),
    };
    check_unique_names(&application, &root);
    drop(top);
    application.warnings = problems.check()?;
    Ok(application)
}

/// Decodes what the converter has written. That fails for a number that is too large for its field.
fn typed(objects: &[Value], source: &Item<'_>) -> Vec<Manifest> {
    let decode = |json| {
        let decoded = Manifest::from_json(json);
        decoded
            .inspect_err(|error| {
                source.error(format_args!("has a value that Kubernetes rejects: {error}"))
            })
            .ok()
    };
    objects.iter().filter_map(decode).collect()
}

fn read_failure_policy(top: &Fields<'_>) -> FailurePolicy {
    let Some(extension) = top.fields("x-ironclad") else { return FailurePolicy::default() };
    let Some(item) = extension.get("on_failure") else { return FailurePolicy::default() };

    let policy = match item.text().unwrap_or_default() {
        "rollback" => Some(FailurePolicy::Return),
        "rollback-with-data" => Some(FailurePolicy::ReturnWithData),
        "stay" => Some(FailurePolicy::Stay),
        _ => None,
    };
    item.expect(policy, "rollback, rollback-with-data or stay").unwrap_or_default()
}

/// Returns the services without a profile, those of the enabled ones, and what named ones depend on.
#[must_use]
pub fn enabled_services<'a>(project: &'a Project, options: &Options) -> BTreeSet<&'a str> {
    let Some(Content::Map(services)) = project.document.get("services").map(|node| &node.content)
    else {
        return BTreeSet::new();
    };
    let mut profiles = Vec::from_iter(options.profiles.iter().map(String::as_str));
    if profiles.is_empty() {
        profiles.extend(project.variables.get("COMPOSE_PROFILES").unwrap_or_default().split(','));
    }

    let is_enabled = |service: &Node| match service.get("profiles").map(|node| &node.content) {
        Some(Content::List(own)) if !own.is_empty() && !profiles.contains(&"*") => {
            own.iter().filter_map(Node::text).any(|profile| profiles.contains(&profile))
        }
        _ => true,
    };
    let mut enabled = services
        .iter()
        .filter(|(_, service)| is_enabled(service))
        .map(|(name, _)| name.as_str())
        .collect_set();

    let mut named = Vec::from_iter(&options.services);
    while let Some(name) = named.pop() {
        if let Some((name, service)) = services.get_key_value(name)
            && enabled.insert(name)
            && let Some(Content::Map(dependencies)) =
                service.get("depends_on").map(|node| &node.content)
        {
            named.extend(dependencies.keys());
        }
    }
    enabled
}

/// Checks `depends_on`, and applies what it and `links` say about the other service.
fn resolve_dependencies(models: &mut [ServiceModel<'_>], scope: &Scope<'_>) {
    let links = Vec::from_iter(models.iter().flat_map(|model| model.links.clone()));
    let network_owners = models.iter().filter_map(|model| model.network_owner).collect_set();

    for link in links {
        let Some(target) = models.iter_mut().find(|model| model.compose_name == link.service)
        else {
            if link.is_required {
                link.item.error(format_args!(
                    "there is no service {:?} in the enabled profiles",
                    link.service
                ));
            }
            continue;
        };

        if target.deploy.schedule.is_some() {
            link.item.error("that service has a schedule, so nothing can depend on it");
        }
        target.aliases.extend(link.alias);
        target.shares_network = network_owners.contains(link.service);
        if link.condition == Condition::Healthy
            && target.health_check.is_none()
            && scope.image_of(link.service).is_some()
        {
            link.item.warn("neither that service nor its image has a healthcheck");
        }
    }
}

/// Sorts the services so that each follows its dependencies.
fn in_start_order<'m, 'a>(models: &'m [ServiceModel<'a>]) -> Vec<&'m ServiceModel<'a>> {
    let mut pending = Vec::from_iter(models);
    let mut sorted = Vec::new();

    while let Some(first) = pending.first() {
        let is_pending = |name: &str| pending.iter().any(|model| model.compose_name == name);
        let next = pending
            .iter()
            .position(|model| !model.links.iter().any(|link| is_pending(link.service)));
        if next.is_none() {
            first.item.error("it depends on a cycle of depends_on");
        }
        sorted.push(pending.remove(next.unwrap_or(0)));
    }
    sorted
}

fn write_service(model: &ServiceModel<'_>, all: &[ServiceModel<'_>], scope: &Scope<'_>) -> Service {
    let mut objects = model.objects.clone();
    objects.extend(network::service_objects(model, all, scope));

    let dependency = |link: &service::Link<'_>| crate::Dependency {
        service: Project::workload_name(link.service),
        condition: link.condition,
        restart: link.restart,
    };
    Service {
        name: model.name.clone(),
        has_data: model.mounts.has_data(),
        health_deadline_seconds: model
            .health_check
            .as_ref()
            .map(health::HealthCheck::deadline_seconds),
        clears_entrypoint: model.clears_entrypoint,
        monitor_seconds: model.deploy.monitor_seconds,
        workload: typed(&[workload::write(model, scope)], &model.item).pop().unwrap_or_default(),
        objects: typed(&objects, &model.item),
        image: model.image.clone(),
        image_volumes: scope
            .image_of(model.compose_name)
            .into_iter()
            .flat_map(Image::volumes)
            .map(|path| path.trim_end_matches('/').to_owned())
            .collect(),
        binds: model.mounts.binds.clone(),
        dependencies: model.links.iter().map(dependency).collect(),
    }
}

/// Different names in the file can become the same one, such as `my_db` and `my-db`.
fn check_unique_names(application: &Application, root: &Item<'_>) {
    let mut seen = BTreeSet::new();
    for object in application.objects().filter(|object| !object.name().is_empty()) {
        let id = format!("{} {:?}", object.kind().name(), object.name());
        if !seen.insert(id.clone()) {
            root.error(format_args!(
                "two services, aliases or volumes would both become the {id}. Rename one"
            ));
        }
    }
}
