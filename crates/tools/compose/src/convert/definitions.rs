//! The top-level `volumes`, `secrets`, `configs` and `networks`. Only those in use become objects.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use collect_btree::CollectBTree as _;
use serde_json::{Value, json};
use shell::command;
use well_known::annotations::COMPOSE_VOLUME;

use super::manifest::{MAX_DATA_BYTES, Owner, data_key, name_of};
use crate::application::{DEFAULT_VOLUME_SIZE, VolumeOrigin};
use crate::item::{Fields, Item};
use crate::load::{Project, dns_label};
use crate::observed::{Observed, Placement};
use crate::problem::Severity::{Error, Warning};

/// The option of a network that limits its published ports to one address of the host.
const HOST_ADDRESS_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

/// The built-in StorageClass whose volumes are plain directories.
const DIRECTORY_CLASS: &str = "local-path";

/// What has the files of a named volume.
pub(super) enum Backing<'a> {
    Claim(String),
    /// The `device` of a volume with the option `bind`.
    Bind(&'a str),
    /// Another source of a pod's volume.
    Inline(Value),
}

/// Which of the two kinds of files a service uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Secret,
    Config,
}

/// A network, as a service joins it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Network {
    pub(super) name: String,
    /// What another project's file calls it, as a DNS label.
    pub(super) docker_name: String,
    /// It is the project's own, and the file has chosen that name.
    pub(super) has_name: bool,
    /// It is not the project's own.
    pub(super) is_external: bool,
    pub(super) is_encrypted: bool,
    /// It gives no access to the outside.
    pub(super) is_internal: bool,
    /// The address on which its services publish the ports that name none.
    pub(super) host_address: Option<IpAddr>,
}

/// A secret or config, as a pod mounts it.
pub(super) struct MountedFile {
    pub(super) object_name: String,
    pub(super) key: String,
    /// It is in a ConfigMap that the user has created. All others are in Secrets.
    pub(super) is_external_config: bool,
}

pub(super) struct Definitions<'a> {
    project: &'a Project,
    observed: &'a Observed,
    sections: BTreeMap<&'static str, BTreeMap<&'a str, Item<'a>>>,
    /// By kind and name, each with the name or path that it has to Docker.
    used: RefCell<BTreeMap<(String, String), (String, Value)>>,
}

/// Returns whether a definition refers to something that exists, and the name of that.
fn external_name<'a>(fields: &Fields<'a>, key: &'a str) -> (bool, &'a str) {
    let legacy = fields.get("external").filter(Item::is_mapping);
    let legacy_name = legacy.as_ref().and_then(|legacy| legacy.fields().text("name"));
    let is_external = legacy.is_some() || fields.is_true("external");

    fields.unsupported(Warning, &["labels"], "Label the object with kubectl");

    // Except for a volume, a name only prevents Docker's prefix, which a namespace makes unnecessary.
    let name = legacy_name.or(fields.text("name")).filter(|_| is_external);
    (is_external, name.unwrap_or(key))
}

/// Converts the options of Docker's driver `local`, which are those of `mount`.
fn local_driver_backing<'a>(options: &Fields<'a>) -> Option<Backing<'a>> {
    let [file_system, flags, device] =
        ["type", "o", "device"].map(|key| options.text(key).unwrap_or_default());
    if flags.split(',').any(|flag| matches!(flag, "bind" | "rbind")) {
        return Some(Backing::Bind(device));
    }
    if !matches!(file_system, "nfs" | "nfs4") {
        return None;
    }

    let (server, path) = device.rsplit_once(':')?;
    let address = flags.split(',').find_map(|flag| flag.strip_prefix("addr="));
    let is_read_only = flags.split(',').any(|flag| flag == "ro");
    options.item.warn("of the options of NFS, only addr and ro have an effect");
    Some(Backing::Inline(
        json!({"nfs": {"server": address.unwrap_or(server), "path": path, "readOnly": is_read_only}}),
    ))
}

impl<'a> Definitions<'a> {
    pub(super) fn read(top: &Fields<'a>, project: &'a Project, observed: &'a Observed) -> Self {
        let section = |name| (name, top.entries(name).into_iter().collect_map());
        let sections = ["configs", "networks", "secrets", "volumes"].map(section).into();
        Self { project, observed, sections, used: RefCell::default() }
    }

    pub(super) fn owner(&self) -> Owner<'a> {
        Owner { project: &self.project.name, service: None, salt: self.observed.salt.as_deref() }
    }

    /// Opens a definition, or reports at `user` that it is missing.
    fn find(&self, section: &str, name: &str, user: &Item<'_>) -> Option<(&'a str, Fields<'a>)> {
        let found = self.sections[section].get_key_value(name);
        if found.is_none() {
            user.error(format_args!("{name:?} is not in the top-level {section}. Add it there"));
        }
        found.map(|(key, item)| (*key, item.fields()))
    }

    /// Different volumes must not end up in one claim, as `my_db` and `my-db` would.
    fn mark_used(&self, object: Value, origin: &str, user: &Item<'_>) {
        let name = object["metadata"]["name"].to_string();
        let mut used = self.used.borrow_mut();
        let (first, _) = used
            .entry((object["kind"].to_string(), name.clone()))
            .or_insert((origin.to_owned(), object));

        if first != origin {
            user.error(format_args!("{origin} and {first} would both be named {name}. Rename one"));
        }
    }

    pub(super) fn used_objects(&self) -> Vec<Value> {
        self.used.borrow().values().map(|(_, object)| object.clone()).collect()
    }

    /// Adds a claim of 0.2.0 for the folder or anonymous volume `description`.
    pub(super) fn keep_legacy_claim(&self, name: &str, description: &str, user: &Item<'_>) {
        self.mark_used(self.claim_object(name, None), description, user);
    }

    /// Adds the claim of an anonymous volume, and returns it.
    pub(super) fn add_claim(&self, name: &str, origin: &VolumeOrigin, user: &Item<'_>) -> Value {
        let claim = self.claim_object(name, Some(origin));
        self.mark_used(claim.clone(), "an anonymous volume", user);
        claim
    }

    /// Adds the claim with the bind mounts, and returns its name.
    pub(super) fn files_claim(&self, user: &Item<'_>) -> String {
        let name = Project::files_claim(&self.project.name);
        let mut claim = self.claim_object(&name, Some(&VolumeOrigin::Files));
        if self.observed.placement != Placement::Uploaded {
            claim["spec"]["storageClassName"] = DIRECTORY_CLASS.into();
        }
        self.mark_used(claim, "the bind mounts", user);
        name
    }

    fn claim_object(&self, name: &str, origin: Option<&VolumeOrigin>) -> Value {
        let body = json!({
        "metadata": {"annotations": {COMPOSE_VOLUME: origin.map(|origin| json!(origin).to_string())}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": DEFAULT_VOLUME_SIZE}}},
        });
        self.owner().object("v1", "PersistentVolumeClaim", name, body)
    }

    /// Returns what has the files of a named volume.
    pub(super) fn volume(&self, volume: &str, user: &Item<'_>) -> Option<Backing<'a>> {
        let (key, fields) = self.find("volumes", volume, user)?;
        let (name, named) = self.project.volume_claim(key)?;
        let (is_external, _) = external_name(&fields, key);

        let mut claim = self.claim_object(&name, Some(&VolumeOrigin::Named));
        if let Some(extension) = fields.fields("x-ironclad") {
            if let Some(size) = extension.get("size").and_then(|size| size.size()) {
                claim["spec"]["resources"]["requests"]["storage"] = size.into();
            }
            if let Some(class) = extension.text("storage_class") {
                claim["spec"]["storageClassName"] = class.into();
            }
        }

        let advice =
            "Name a StorageClass with x-ironclad.storage_class, or create a claim and set external";
        if fields.text("driver").is_some_and(|driver| driver != "local") {
            fields.unsupported(Error, &["driver"], advice);
        }
        if let Some(options) = fields.fields("driver_opts") {
            let backing = local_driver_backing(&options);
            if backing.is_none() {
                fields.unsupported(Error, &["driver_opts"], advice);
            }
            return backing;
        }

        if !is_external {
            self.mark_used(claim, &named.docker_name, user);
        }
        Some(Backing::Claim(name))
    }

    /// Returns a secret or a config.
    pub(super) fn file(
        &self,
        kind: FileKind,
        source: &str,
        user: &Item<'_>,
    ) -> Option<MountedFile> {
        let section = if kind == FileKind::Secret { "secrets" } else { "configs" };
        let (key, fields) = self.find(section, source, user)?;
        let (is_external, name) = external_name(&fields, key);
        fields.unsupported(
            Error,
            &["driver", "driver_opts", "template_driver"],
            "Use file or environment",
        );

        let mut file = MountedFile {
            object_name: dns_label(name),
            key: data_key(name),
            is_external_config: is_external && kind == FileKind::Config,
        };
        if !is_external {
            let data = [(file.key.clone(), self.content(&fields)?)].into();
            let suffix = if kind == FileKind::Config { ".config" } else { "" };
            let object = self.owner().secret(&format!("{}{suffix}", file.object_name), &data);
            file.object_name = name_of(&object).to_owned();
            self.mark_used(object, key, user);
        } else {
            let resource = if kind == FileKind::Secret {
                command!("secret generic")
            } else {
                command!("configmap")
            };
            fields.item.warn(format_args!(
                "must exist: {}",
                command!(
                    "kubectl create {} -n NAMESPACE {} --from-file {}=FILE",
                    resource,
                    file.object_name,
                    file.key
                )
            ));
        }
        Some(file)
    }

    fn check_file(&self, fields: &Fields<'_>) -> Option<()> {
        let Some(path) = fields.text("file") else { return Some(()) };
        self.project.check_links(&fields.item.resolve(path), &fields.item)
    }

    fn content(&self, fields: &Fields<'_>) -> Option<Vec<u8>> {
        self.check_file(fields)?;
        let content =
            match (fields.text("file"), fields.text("environment"), fields.text("content")) {
                (Some(path), None, None) => std::fs::read(fields.item.resolve(path))
                    .map_err(|error| format!("cannot read {path}: {error}")),
                (None, Some(name), None) => self
                    .project
                    .variables
                    .get(name)
                    .map(Vec::from)
                    .ok_or(format!("the variable {name} is not set")),
                (None, None, Some(text)) => Ok(text.into()),
                _ => Err("expected one of file, environment, content and external".to_owned()),
            };

        let content = content.inspect_err(|message| fields.item.error(message)).ok()?;
        fields.item.expect(
            Some(content).filter(|content| content.len() as u64 <= MAX_DATA_BYTES),
            "at most 1 MB",
        )
    }

    /// Returns the flag with which a build reads a secret.
    pub(super) fn build_secret(&self, source: &str, id: &str, user: &Item<'_>) -> Option<String> {
        let (key, fields) = self.find("secrets", source, user)?;
        external_name(&fields, key);
        self.check_file(&fields)?;

        let file =
            fields.text("file").map(|path| format!("src={}", fields.item.resolve(path).display()));
        let origin = file.or(fields.text("environment").map(|name| format!("env={name}")));
        user.expect(origin, "a secret from a file or a variable")
            .map(|origin| format!("--secret=id={id},{origin}"))
    }

    pub(super) fn network(&self, name: &str, user: &Item<'_>) -> Option<Network> {
        let prefixed_name = dns_label(&format!("{}_{name}", self.project.docker_name));
        if name == "default" && !self.sections["networks"].contains_key(name) {
            return Some(Network {
                name: name.to_owned(),
                docker_name: prefixed_name,
                has_name: false,
                is_encrypted: false,
                is_external: false,
                is_internal: false,
                host_address: None,
            });
        }

        let (key, fields) = self.find("networks", name, user)?;
        let (is_external, name) = external_name(&fields, key);
        if is_external {
            fields
                .item
                .warn("services of other projects on this network are named SERVICE.PROJECT");
        }

        fields.accept(&["attachable"]);
        let advice = "Pods get their addresses from the cluster. Connect by the service's name";
        fields.unsupported(Warning, &["enable_ipv4", "enable_ipv6"], advice);
        let mut host_address = None;
        let mut is_encrypted = false;
        for (option, item) in fields.entries("driver_opts") {
            if option == HOST_ADDRESS_OPTION {
                let address = item.text().and_then(|text| text.parse::<IpAddr>().ok());
                host_address = item.expect(address, "an IP address");
            } else if option == "encrypted" {
                is_encrypted = item.short_form() != Some("false");
            } else {
                item.warn(format_args!("has no effect. {advice}"));
            }
        }
        if fields.get("ipam").is_some_and(|ipam| !ipam.entries().is_empty()) {
            fields.unsupported(Warning, &["ipam"], advice);
        }
        if fields.text("driver").is_some_and(|driver| !matches!(driver, "bridge" | "overlay")) {
            fields.unsupported(Error, &["driver"], "Use network_mode: host, or publish the ports");
        }

        let docker_name = if is_external { Some(name) } else { fields.text("name") };
        let docker_name = docker_name.map_or(prefixed_name.clone(), dns_label);
        Some(Network {
            name: dns_label(name),
            has_name: !is_external && docker_name != prefixed_name,
            docker_name,
            is_encrypted,
            is_external,
            is_internal: fields.is_true("internal"),
            host_address: host_address.filter(|address| !address.is_unspecified()),
        })
    }
}
