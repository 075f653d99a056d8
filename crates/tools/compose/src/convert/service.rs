//! Reads one service.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::names;
use serde_json::{Value, json};
use well_known::annotations::USER_NAME;

use super::build::BuildModel;
use super::definitions::Network;
use super::deploy::Deploy;
use super::manifest::Owner;
use super::mounts::Mounts;
use super::ports::Ports;
use super::{Scope, container};
use crate::application::Condition;
use crate::item::{Fields, Item};
use crate::load::dns_label;
use crate::problem::Severity::{self, Error, Warning};

/// Leaves room for the suffixes of pods and of other objects.
const MAX_NAME_BYTES: usize = 50;

/// The fields that a cluster cannot honour, with the reason or an alternative.
const UNSUPPORTED: &[(Severity, &[&str], &str)] = &[
    (
        Warning,
        &["logging"],
        "The node keeps and rotates the logs. Read them with 'ironclad compose logs'",
    ),
    (Warning, &["ulimits"], "Containers get the limits of containerd's service"),
    (Warning, &["develop"], "Run 'ironclad compose up' after a change"),
    (Warning, &["stop_signal"], "Set STOPSIGNAL in the image"),
    (Warning, &["external_links"], "Connect to SERVICE.PROJECT through an external network"),
    (Warning, &["domainname", "mac_address"], "The cluster assigns it"),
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
    (
        Error,
        &["devices", "device_cgroup_rules"],
        "Mount the device under volumes, and set privileged: true",
    ),
    (Error, &["volumes_from"], "List the named volumes in both services"),
    (Error, &["use_api_socket"], "The cluster runs no Docker"),
    (Error, &["models", "provider"], "Run it as an ordinary service"),
    (Error, &["credential_spec", "isolation"], "The nodes run Linux"),
    (Error, &["userns_mode", "uts"], "Remove it, or edit the output of 'ironclad compose convert'"),
];

/// An entry of `depends_on` or `links`.
#[derive(Clone)]
pub(super) struct Link<'a> {
    pub(super) item: Item<'a>,
    pub(super) service: &'a str,
    pub(super) condition: Condition,
    pub(super) is_required: bool,
    pub(super) alias: Option<&'a str>,
}

/// A service, before the others are known.
pub(super) struct ServiceModel<'a> {
    pub(super) item: Item<'a>,
    pub(super) compose_name: &'a str,
    /// The name of its objects.
    pub(super) name: String,
    pub(super) image: Option<&'a str>,
    pub(super) build: Option<BuildModel>,

    /// The parts of the container and the pod's spec that depend on nothing else.
    pub(super) container: Value,
    pub(super) pod: Value,
    pub(super) annotations: BTreeMap<&'a str, &'a str>,
    pub(super) has_health_check: bool,
    pub(super) deploy: Deploy<'a>,
    pub(super) mounts: Mounts<'a>,

    pub(super) ports: Ports<'a>,
    pub(super) networks: BTreeSet<Network>,
    pub(super) aliases: BTreeSet<&'a str>,
    pub(super) links: Vec<Link<'a>>,

    /// Its own Secret and ConfigMaps.
    pub(super) objects: Vec<Value>,
    /// Its variables, arguments and files, which may name other services.
    pub(super) configuration: Vec<Vec<u8>>,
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

        let name = dns_label(compose_name);
        if !name.starts_with(char::is_alphabetic) || name.len() > MAX_NAME_BYTES {
            item.error(format_args!(
                "a name must begin with a letter, and have at most {MAX_NAME_BYTES} characters"
            ));
        }
        let owner = Owner { project: &scope.project.name, service: Some(&name) };

        let image = fields.text("image");
        let mut builders = earlier.iter().filter(|other| image.is_some() && other.image == image);
        let build = BuildModel::read(&fields, &name, scope)
            .or_else(|| builders.find_map(|builder| builder.build.clone()));
        if image.is_none() && fields.get("build").is_none() {
            item.error("expected image or build");
        }
        if let Some(image) = image.filter(|image| !oci::reference::is_valid_reference(image)) {
            item.error(format_args!("{image:?} is not a valid image name"));
        }

        let environment = container::Environment::read(&fields, scope.project);
        let mut container = container::read(&fields);
        let secret = environment.add_to(&mut container, owner);
        let mounts = Mounts::read(&fields, owner, build.as_ref(), scope);
        let has_health_check = container["readinessProbe"].is_object();
        if !has_health_check && build.as_ref().is_some_and(|build| build.has_health_check) {
            item.warn(
                "the Dockerfile's HEALTHCHECK does not run. Copy it to healthcheck in this file",
            );
        }

        let mut configuration =
            Vec::from_iter(environment.values().chain(mounts.contents.iter().cloned()));
        configuration
            .push(json!([container["command"], container["args"]]).to_string().into_bytes());

        let mut model = Self {
            item: item.clone(),
            compose_name,
            image,
            pod: container::read_pod(&fields),
            annotations: read_annotations(&fields),
            has_health_check,
            deploy: Deploy::read(&fields, extension.as_ref()),
            ports: Ports::read(&fields, extension.as_ref(), compose_name, scope),
            networks: BTreeSet::new(),
            aliases: BTreeSet::from_iter(fields.text("container_name")),
            links: read_links(&fields),
            objects: secret.into_iter().chain(mounts.copies.iter().cloned()).collect(),
            name,
            build,
            container,
            mounts,
            configuration,
        };
        model.annotations.extend(container::user_name(&fields).map(|name| (USER_NAME.name, name)));
        model.aliases.extend(container::host_name(&fields));

        // A Service leads to no pod until the health check passes, but the pod's host name does.
        let test = model.container["readinessProbe"]["exec"].to_string();
        let names_itself = [format!("//{compose_name}"), format!(" {compose_name}:")]
            .iter()
            .any(|pattern| test.contains(pattern));
        if names_itself && model.pod["hostname"].is_null() && !model.is_stateful() {
            model.pod["hostname"] = model.name.as_str().into();
        }

        model.read_networks(&fields, scope);
        model
    }

    pub(super) fn owner<'s>(&'s self, scope: &'s Scope<'_>) -> Owner<'s> {
        Owner { project: &scope.project.name, service: Some(&self.name) }
    }

    pub(super) fn uses_host_network(&self) -> bool {
        self.pod["hostNetwork"] == true
    }

    fn read_networks(&mut self, fields: &Fields<'a>, scope: &Scope<'a>) {
        let mut entries = fields.entries("networks");
        if self.uses_host_network() || fields.text("network_mode") == Some("none") {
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

        if settings.is_true("restart") {
            settings.unsupported(Warning, &["restart"], "The service must reconnect by itself");
        }
        let is_required =
            settings.get("required").is_none_or(|required| required.boolean() != Some(false));
        links.push(Link { item, service, condition, is_required, alias: None });
    }

    for item in fields.list("links") {
        let Some(text) = item.text() else { continue };
        let (service, alias) =
            text.split_once(':').map_or((text, None), |(name, alias)| (name, Some(alias)));
        links.push(Link { item, service, condition: Condition::Started, is_required: true, alias });
    }
    links
}

/// Docker's labels may have any value, so they become annotations.
fn read_annotations<'a>(fields: &Fields<'a>) -> BTreeMap<&'a str, &'a str> {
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
            annotations
                .insert(key, if item.is_null() { "" } else { item.text().unwrap_or_default() });
        }
    }
    annotations
}
