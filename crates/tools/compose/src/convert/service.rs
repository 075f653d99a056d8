//! Reads one service.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::names;
use collect_btree::CollectBTree as _;
use serde_json::Value;
use well_known::annotations::{
    DEVICES, FILL_FROM_IMAGE, IMAGE_ID, NETWORK_OF, NODE_NAMES, OWN_NAMES, SECRET_ARGUMENTS,
    SELINUX_RELABEL, STOP_SIGNAL, ULIMITS, USER_NAME,
};

use super::definitions::Network;
use super::deploy::Deploy;
use super::health::HealthCheck;
use super::manifest::Owner;
use super::mounts::Mounts;
use super::ports::Ports;
use super::{Scope, build, container};
use crate::application::{Condition, ImageSource};
use crate::item::{Fields, Item};
use crate::labels;
use crate::load::Project;
use crate::problem::Severity::{self, Error, Warning};

/// The fields that a cluster cannot honour, with the reason or an alternative.
const UNSUPPORTED: &[(Severity, &[&str], &str)] = &[
    (
        Warning,
        &["logging"],
        "The node keeps and rotates the logs. Read them with 'ironclad compose logs'",
    ),
    (Warning, &["develop"], "Run 'ironclad compose up' after a change"),
    (Warning, &["external_links"], "Connect to SERVICE.PROJECT through an external network"),
    (Warning, &["domainname", "mac_address"], "The cluster assigns it"),
    (Warning, &["pull_refresh_after"], "Use pull_policy: every_DURATION"),
    (
        Error,
        &["pre_start"],
        "Make it a service, and depend on it with service_completed_successfully",
    ),
    (Warning, &["label_file"], "Use labels"),
    (Warning, &["pids_limit"], "Set a limit for all pods in the node agent's settings"),
    (
        Warning,
        &[
            "blkio_config",
            "cgroup",
            "cgroup_parent",
            "cpu_count",
            "cpu_percent",
            "cpu_period",
            "cpu_quota",
            "cpu_rt_period",
            "cpu_rt_runtime",
            "cpu_shares",
            "cpuset",
            "mem_swappiness",
            "memswap_limit",
            "oom_kill_disable",
            "oom_score_adj",
            "storage_opt",
        ],
        "Use deploy.resources",
    ),
    (Error, &["device_cgroup_rules"], "List the devices under devices"),
    (Error, &["use_api_socket"], "The cluster runs no Docker"),
    (Error, &["models", "provider"], "Run it as an ordinary service"),
    (Error, &["credential_spec", "isolation"], "The nodes run Linux"),
    (Error, &["uts"], "Remove it, or edit the output of 'ironclad compose convert'"),
];

/// An entry of `depends_on`, or another field that names a service.
#[derive(Clone)]
pub(super) struct Link<'a> {
    pub(super) item: Item<'a>,
    pub(super) service: &'a str,
    pub(super) condition: Condition,
    pub(super) is_required: bool,
    /// The dependant is restarted with that service.
    pub(super) restart: bool,
    pub(super) alias: Option<&'a str>,
}

/// A service, before the others are known.
pub(super) struct ServiceModel<'a> {
    pub(super) item: Item<'a>,
    pub(super) compose_name: &'a str,
    /// The name of its objects.
    pub(super) name: String,
    pub(super) image: ImageSource,
    pub(super) clears_entrypoint: bool,

    /// The parts of the container and the pod's spec that depend on nothing else.
    pub(super) container: Value,
    pub(super) pod: Value,
    pub(super) annotations: BTreeMap<&'a str, String>,
    pub(super) health_check: Option<HealthCheck>,
    pub(super) deploy: Deploy<'a>,
    pub(super) mounts: Mounts,

    pub(super) ports: Ports<'a>,
    pub(super) networks: BTreeSet<Network>,
    pub(super) aliases: BTreeSet<&'a str>,
    pub(super) links: Vec<Link<'a>>,

    /// The service whose network it joins.
    pub(super) network_owner: Option<&'a str>,
    /// Another service joins its network.
    pub(super) shares_network: bool,

    /// Its own Secrets.
    pub(super) objects: Vec<Value>,
}

/// Returns where the image comes from. A service can use the image that an `earlier` one builds.
fn read_image(
    fields: &Fields<'_>,
    name: &str,
    scope: &Scope<'_>,
    earlier: &[ServiceModel<'_>],
) -> ImageSource {
    let image = fields.text("image");
    if image.is_none() && fields.get("build").is_none() {
        fields.item.error("expected image or build");
    }
    if let Some(image) = image.filter(|image| !oci::reference::is_valid_reference(image)) {
        fields.item.error(format_args!("{image:?} is not a valid image name"));
    }

    let mut builders = earlier.iter().filter(|other| image == Some(&other.image.name));
    let build = build::read(fields, name, scope)
        .or_else(|| builders.find_map(|builder| builder.image.build.clone()));
    let built_name = format!("{}/{}/{name}:latest", oci::registry::HOST, scope.options.namespace);
    let pull_policy = fields
        .get("pull_policy")
        .and_then(|item| item.text()?.parse().inspect_err(|error| item.error(error)).ok());
    ImageSource {
        name: image.map_or(built_name, str::to_owned),
        build,
        pull_policy: pull_policy.unwrap_or_default(),
    }
}

impl<'a> ServiceModel<'a> {
    pub(super) fn read(
        compose_name: &'a str,
        item: &Item<'a>,
        scope: &Scope<'a>,
        earlier: &[Self],
    ) -> Self {
        let fields = item.fields();
        let extension = fields.fields("x-ironclad");
        fields.accept(&["attach", "profiles"]);
        UNSUPPORTED
            .iter()
            .for_each(|(severity, keys, advice)| fields.unsupported(*severity, keys, advice));
        if fields.text("userns_mode").is_some_and(|mode| mode != "host") {
            fields.unsupported(Error, &["userns_mode"], "Set hostUsers in the converted manifest");
        }

        let name = Project::workload_name(compose_name);
        let owner = Owner { service: Some(&name), ..scope.definitions.owner() };
        let image = scope.image_of(compose_name);

        let mut environment = container::Environment::read(&fields, scope.project);
        let mut container = container::read(&fields, image, &mut environment);
        let health_check = HealthCheck::read(&fields, image, &mut environment);
        let secret = environment.add_to(&mut container, owner);

        let mut deploy = Deploy::read(&fields, extension.as_ref());
        deploy.replicas = scope.options.scale.get(compose_name).copied().unwrap_or(deploy.replicas);
        deploy.is_one_shot |= scope.is_awaited(compose_name);
        let mounts = Mounts::read(compose_name, &fields, owner, &deploy, scope);

        let mut model = Self {
            item: item.clone(),
            compose_name,
            image: read_image(&fields, &name, scope, earlier),
            clears_entrypoint: container::clears_entrypoint(&fields),
            pod: container::read_pod(&fields, image),
            annotations: read_annotations(&fields),
            ports: Ports::read(&fields, extension.as_ref(), compose_name, scope),
            networks: BTreeSet::new(),
            aliases: fields.text("container_name").collect_set(),
            links: read_links(&fields),
            network_owner: container::network_owner(&fields),
            shares_network: false,
            objects: secret.into_iter().chain(mounts.copies.iter().cloned()).collect(),
            name,
            container,
            health_check,
            deploy,
            mounts,
        };
        model.aliases.extend(container::host_name(&fields));
        model.read_networks(&fields, scope);
        let host_address = model.networks.iter().find_map(|network| network.host_address);
        for publication in model.ports.published.iter_mut().filter(|port| !port.names_address) {
            publication.address = host_address;
            publication.is_on_own_node &= host_address.is_none();
        }

        if model.deploy.schedule.is_some() && model.ports.are_declared() {
            item.error(
                "a service with a schedule cannot have ports. Give the schedule to another service",
            );
        }

        model.add_node_options(&fields, scope);
        if environment.has_secret_arguments() {
            model.annotations.insert(SECRET_ARGUMENTS.name, "true".to_owned());
        }
        model
    }

    /// Adds the annotations with which the node agent does what Docker does and Kubernetes does not.
    fn add_node_options(&mut self, fields: &Fields<'a>, scope: &Scope<'a>) {
        match scope.image_of(self.compose_name) {
            Some(image) => self.annotations.extend([(IMAGE_ID, image.id.clone())]),
            None => self
                .annotations
                .extend(container::user_name(fields).map(|name| (USER_NAME.name, name.to_owned()))),
        }

        if let Some(item) = fields.get("stop_signal") {
            let name = item.text().unwrap_or_default().to_uppercase();
            item.expect(
                name.starts_with(char::is_alphabetic).then_some(()),
                "a name such as SIGINT",
            );
            self.annotations
                .insert(STOP_SIGNAL.name, format!("SIG{}", name.trim_start_matches("SIG")));
        }

        // Servers such as Kafka bind to the address of their own name.
        let mut own_names = Vec::new();
        if !self.networks.is_empty() {
            own_names.extend(
                [self.compose_name]
                    .into_iter()
                    .chain(fields.text("container_name"))
                    .map(str::to_owned),
            );
        }
        let network_labels = self.network_owner.map(|owner| {
            vec![
                format!("{}={}", labels::PROJECT, scope.project.name),
                format!("{}={}", labels::SERVICE, Project::workload_name(owner)),
            ]
        });

        for (option, values) in [
            (DEVICES, self.mounts.device_targets.clone()),
            (FILL_FROM_IMAGE, self.mounts.filled_targets.clone()),
            (NETWORK_OF, network_labels.unwrap_or_default()),
            (NODE_NAMES, container::ExtraHosts::read(fields).node_names),
            (OWN_NAMES, own_names),
            (SELINUX_RELABEL, self.mounts.relabeled_targets.clone()),
            (ULIMITS, container::ulimits(fields)),
        ] {
            if !values.is_empty() {
                self.annotations.insert(option.name, values.join(","));
            }
        }
    }

    pub(super) fn owner<'s>(&'s self, scope: &'s Scope<'_>) -> Owner<'s> {
        Owner { service: Some(&self.name), ..scope.definitions.owner() }
    }

    /// Returns whether none of its networks leads to the outside.
    pub(super) fn is_confined(&self) -> bool {
        self.networks.iter().all(|network| network.is_internal)
    }

    pub(super) fn uses_host_network(&self) -> bool {
        self.pod["hostNetwork"] == true
    }

    fn read_networks(&mut self, fields: &Fields<'a>, scope: &Scope<'a>) {
        let mut entries = fields.entries("networks");
        if self.uses_host_network()
            || self.network_owner.is_some()
            || fields.text("network_mode") == Some("none")
        {
            entries.clear();
        } else if entries.is_empty() {
            self.networks.extend(scope.definitions.network("default", &self.item));
        }

        for (name, item) in entries {
            self.networks.extend(scope.definitions.network(name, &item));
            let settings = item.fields();
            self.aliases.extend(settings.texts("aliases"));

            let keys = [
                "ipv4_address",
                "ipv6_address",
                "link_local_ips",
                "mac_address",
                "driver_opts",
                "interface_name",
            ];
            settings.unsupported(
                Warning,
                &keys,
                "Pods get their addresses from the cluster. Connect by the service's name",
            );
            settings.accept(&["priority", "gw_priority"]);
        }
    }
}

fn read_links<'a>(fields: &Fields<'a>) -> Vec<Link<'a>> {
    let mut links = Vec::new();
    for (service, item) in fields.entries("depends_on") {
        let settings = item.fields();
        let condition = match settings.text("condition") {
            None | Some("service_started") => Some(Condition::Started),
            Some("service_healthy") => Some(Condition::Healthy),
            Some("service_completed_successfully") => Some(Condition::Completed),
            Some(_) => None,
        };
        let expected =
            "the condition service_started, service_healthy or service_completed_successfully";
        let condition = item.expect(condition, expected).unwrap_or(Condition::Started);

        let restart = settings.is_true("restart");
        let is_required =
            settings.get("required").is_none_or(|required| required.boolean() != Some(false));
        links.push(Link { item, service, condition, is_required, restart, alias: None });
    }

    for item in fields.list("links") {
        let Some(text) = item.text() else { continue };
        let (service, alias) =
            text.split_once(':').map_or((text, None), |(name, alias)| (name, Some(alias)));
        links.push(Link {
            item,
            service,
            condition: Condition::Started,
            is_required: true,
            restart: false,
            alias,
        });
    }

    let on_start = |item, service, restart| Link {
        item,
        service,
        condition: Condition::Started,
        is_required: true,
        restart,
        alias: None,
    };
    for item in fields.list("volumes_from") {
        let service = item.text().and_then(|text| text.split(':').next());
        links.extend(service.map(|service| on_start(item, service, false)));
    }
    if let Some((item, owner)) = fields.get("network_mode").zip(container::network_owner(fields)) {
        links.push(on_start(item, owner, true));
    }
    links
}

/// Docker's labels may have any value, so they become annotations. A variable's value could be a password.
fn read_annotations<'a>(fields: &Fields<'a>) -> BTreeMap<&'a str, String> {
    let mut annotations = BTreeMap::new();
    for (key, item) in fields.entries("labels").into_iter().chain(fields.entries("annotations")) {
        if key.starts_with("traefik.") || key.starts_with("caddy") {
            if !key.starts_with("traefik.") || key.ends_with(".rule") {
                item.warn(
                    "no proxy reads this. Give the service a host name with --host or \
                     x-ironclad.host",
                );
            }
        } else if !names::validate_qualified_name(key).is_empty() {
            item.warn("has no effect, because it is not a valid key of an annotation");
            continue;
        }

        if names::validate_qualified_name(key).is_empty() {
            let value = if item.has_variables() {
                "<hidden>"
            } else {
                item.short_form().unwrap_or_default()
            };
            annotations.insert(key, value.to_owned());
        }
    }
    annotations
}
