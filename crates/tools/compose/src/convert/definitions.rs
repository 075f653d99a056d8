//! The top-level `volumes`, `secrets`, `configs` and `networks`. Only those in use become objects.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde_json::{Value, json};
use shell::command;

use super::manifest::{MAX_DATA_BYTES, Owner, data_key, name_of};
use crate::item::{Fields, Item};
use crate::load::{Project, dns_label};
use crate::problem::Severity::{Error, Warning};

/// What a claim requests by default. The default StorageClass does not enforce it.
const DEFAULT_VOLUME_SIZE: &str = "10Gi";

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
    /// Other projects can join it.
    pub(super) is_external: bool,
    /// It gives no access to the outside.
    pub(super) is_internal: bool,
}

/// A secret or config, as a pod mounts it.
pub(super) struct MountedFile {
    pub(super) object_name: String,
    pub(super) key: String,
    /// Empty for an external one.
    pub(super) content: Vec<u8>,
}

pub(super) struct Definitions<'a> {
    project: &'a Project,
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

impl<'a> Definitions<'a> {
    pub(super) fn read(top: &Fields<'a>, project: &'a Project) -> Self {
        let section = |name| (name, top.entries(name).into_iter().collect());
        let sections = ["configs", "networks", "secrets", "volumes"].map(section).into();
        Self { project, sections, used: RefCell::default() }
    }

    fn owner(&self) -> Owner<'a> {
        Owner { project: &self.project.name, service: None }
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

    /// Adds a claim with the default settings for the folder or anonymous volume `origin`.
    pub(super) fn add_claim(&self, name: &str, origin: &str, user: &Item<'_>) -> String {
        self.mark_used(self.claim_object(name, None, None), origin, user);
        dns_label(name)
    }

    fn claim_object(&self, name: &str, size: Option<String>, class: Option<&str>) -> Value {
        let spec = json!({
            "accessModes": ["ReadWriteOnce"], "storageClassName": class,
            "resources": {"requests": {"storage": size.as_deref().unwrap_or(DEFAULT_VOLUME_SIZE)}},
        });
        self.owner().object("v1", "PersistentVolumeClaim", &dns_label(name), json!({"spec": spec}))
    }

    /// Returns the claim of a named volume.
    pub(super) fn claim(&self, volume: &str, user: &Item<'_>) -> Option<String> {
        let (key, fields) = self.find("volumes", volume, user)?;
        let (is_external, name) = external_name(&fields, key);

        // Naming a volume as Docker does by default changes nothing.
        let default_name = dns_label(&format!("{}_{key}", self.project.name));
        let name =
            fields.text("name").filter(|name| dns_label(name) != default_name).unwrap_or(name);

        let advice =
            "Name a StorageClass with x-ironclad.storage_class, or create a claim and set external";
        fields.unsupported(Error, &["driver_opts"], advice);
        if fields.text("driver").is_some_and(|driver| driver != "local") {
            fields.unsupported(Error, &["driver"], advice);
        }

        let extension = fields.fields("x-ironclad");
        let size = extension.as_ref().and_then(|extension| extension.get("size")?.size());
        let class = extension.as_ref().and_then(|extension| extension.text("storage_class"));
        if !is_external {
            self.mark_used(self.claim_object(name, size, class), name, user);
        }
        Some(dns_label(name))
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

        let mut file =
            MountedFile { object_name: dns_label(name), key: data_key(name), content: Vec::new() };
        if !is_external {
            file.content = self.content(&fields)?;
            let data = [(file.key.clone(), file.content.clone())].into();
            let object = match kind {
                FileKind::Secret => self.owner().secret(&file.object_name, &data),
                FileKind::Config => self.owner().config_map(&file.object_name, &data),
            };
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

    fn content(&self, fields: &Fields<'_>) -> Option<Vec<u8>> {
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

        let file =
            fields.text("file").map(|path| format!("src={}", fields.item.resolve(path).display()));
        let origin = file.or(fields.text("environment").map(|name| format!("env={name}")));
        user.expect(origin, "a secret from a file or a variable")
            .map(|origin| format!("--secret=id={id},{origin}"))
    }

    pub(super) fn network(&self, name: &str, user: &Item<'_>) -> Option<Network> {
        if name == "default" && !self.sections["networks"].contains_key(name) {
            return Some(Network { name: name.to_owned(), is_external: false, is_internal: false });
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
        fields.unsupported(Warning, &["driver_opts", "enable_ipv4", "enable_ipv6"], advice);
        if fields.get("ipam").is_some_and(|ipam| !ipam.entries().is_empty()) {
            fields.unsupported(Warning, &["ipam"], advice);
        }
        if fields.text("driver").is_some_and(|driver| !matches!(driver, "bridge" | "overlay")) {
            fields.unsupported(Error, &["driver"], "Use network_mode: host, or publish the ports");
        }
        Some(Network {
            name: dns_label(name),
            is_external,
            is_internal: fields.is_true("internal"),
        })
    }
}
