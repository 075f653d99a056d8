//! `volumes`, `volumes_from`, `tmpfs`, `devices`, `secrets` and `configs` of a service, and the `VOLUME`s of its image.

mod bind;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use collect_btree::CollectBTree as _;
use serde_json::{Value, json};

use super::Scope;
use super::definitions::{Backing, FileKind};
use super::deploy::Deploy;
use super::manifest::{Owner, flag};
use crate::application::{Bind, VolumeOrigin};
use crate::item::{Fields, Item, parse_size};
use crate::load::{Project, dns_label, real_path, unique_label};
use crate::problem::Severity::Warning;

/// How deeply `volumes_from` may nest. This also ends cycles.
const MAX_INHERITANCE: usize = 4;
/// The most replicas whose claims are created in advance. The StatefulSet creates the others.
const MAX_REPLICAS_WITH_CLAIMS: u32 = 100;

/// The storage of one service.
#[derive(Default)]
pub(super) struct Mounts {
    /// The pod's volumes, by name.
    pub(super) volumes: BTreeMap<String, Value>,
    pub(super) volume_mounts: Vec<Value>,
    /// The anonymous volumes of a service with several replicas.
    pub(super) claim_templates: Vec<Value>,
    /// The targets at which an empty volume gets the image's files.
    pub(super) filled_targets: Vec<String>,
    pub(super) device_targets: Vec<String>,
    /// The items of `ironclad.io/selinux-relabel`.
    pub(super) relabeled_targets: Vec<String>,
    pub(super) binds: Vec<Bind>,
    /// The Secrets with files of the project.
    pub(super) copies: Vec<Value>,

    pub(super) has_claims: bool,
    pub(super) has_anonymous_volumes: bool,
    pub(super) writes_to_volumes: bool,
    pub(super) reads_from_node: bool,
    pub(super) writes_to_node: bool,
}

enum Source<'a> {
    Named(&'a str),
    Anonymous,
    /// An anonymous volume of the service with this name.
    Inherited(&'a str),
    Bind(&'a str),
    Device(&'a str),
    Memory {
        size: Option<String>,
    },
    Image(&'a str),
    File {
        kind: FileKind,
        name: &'a str,
        mode: Option<u32>,
    },
}

/// An entry of any of these fields.
struct Mount<'a> {
    item: Item<'a>,
    source: Source<'a>,
    target: String,
    is_read_only: bool,
    sub_path: Option<&'a str>,
    /// An empty volume gets the image's files.
    is_filled: bool,
    /// It is a `VOLUME` that the file does not mention.
    is_from_image: bool,
    /// A missing source of a bind mount becomes an empty directory.
    creates_source: bool,
    /// The mode as Docker names it, such as `rslave`.
    propagation: Option<&'a str>,
    /// `z` or `Z`.
    selinux: Option<&'a str>,
}

impl<'a> Mount<'a> {
    fn new(item: &Item<'a>, source: Source<'a>, target: &str) -> Self {
        let target = crate::load::join(Path::new("/"), target).display().to_string();
        Self {
            item: item.clone(),
            source,
            target,
            is_read_only: false,
            sub_path: None,
            is_filled: true,
            is_from_image: false,
            creates_source: true,
            propagation: None,
            selinux: None,
        }
    }

    /// Parses `[SOURCE:]TARGET[:OPTIONS]`.
    fn from_short_volume(item: &Item<'a>, text: &'a str) -> Option<Self> {
        let (source, target, options) = match Vec::from_iter(text.split(':'))[..] {
            [target] => (None, target, ""),
            [source, target] => (Some(source), target, ""),
            [source, target, options] => (Some(source), target, options),
            _ => (None, "", ""),
        };
        item.expect(
            (!target.is_empty() && source != Some("")).then_some(()),
            "SOURCE:TARGET[:ro]",
        )?;

        let is_read_only = options.split(',').any(|option| option == "ro");
        let is_filled = !options.split(',').any(|option| option == "nocopy");
        let propagation = options
            .split(',')
            .find(|option| option.ends_with("slave") || option.ends_with("shared"));
        let is_known = |option| {
            matches!(
                option,
                "" | "ro"
                    | "rw"
                    | "z"
                    | "Z"
                    | "nocopy"
                    | "cached"
                    | "delegated"
                    | "consistent"
                    | "private"
                    | "rprivate"
            ) || propagation == Some(option)
        };
        if let Some(option) = options.split(',').find(|option| !is_known(option)) {
            item.warn(format_args!("the option {option} has no effect"));
        }

        let source = match source {
            Some(path) if path.starts_with(['.', '/', '~']) => Source::Bind(path),
            Some(name) => Source::Named(name),
            None => Source::Anonymous,
        };
        let selinux = options.split(',').find(|option| matches!(*option, "z" | "Z"));
        Some(Self {
            is_read_only,
            is_filled,
            propagation,
            selinux,
            ..Self::new(item, source, target)
        })
    }

    fn from_volume(item: &Item<'a>) -> Option<Self> {
        if let Some(text) = item.short_form() {
            return Self::from_short_volume(item, text);
        }

        let fields = item.fields();
        let is_read_only = fields.is_true("read_only");
        fields.accept(&["consistency"]);
        let mut creates_source = true;
        let mut propagation = None;
        let mut selinux = None;
        if let Some(bind) = fields.fields("bind") {
            selinux = bind.text("selinux");
            bind.unsupported(
                Warning,
                &["recursive"],
                "Set recursiveReadOnly in the converted manifest",
            );
            creates_source =
                bind.get("create_host_path").and_then(|item| item.boolean()) != Some(false);
            propagation = bind.text("propagation");
        }

        let mut is_filled = true;
        let size = fields.fields("tmpfs").and_then(|tmpfs| {
            tmpfs.unsupported(Warning, &["mode"], "Every user can write to it");
            tmpfs.get("size")?.size()
        });
        let [volume_path, image_path] = ["volume", "image"].map(|key| {
            let settings = fields.fields(key)?;
            is_filled &= !settings.is_true("nocopy");
            settings.text("subpath")
        });

        let target = fields.required("target");
        let source = match (fields.required("type"), fields.text("source")) {
            (Some("volume"), name) => Some(name.map_or(Source::Anonymous, Source::Named)),
            (Some("bind"), Some(path)) => Some(Source::Bind(path)),
            (Some("tmpfs"), None) => Some(Source::Memory { size }),
            (Some("image"), Some(image)) => Some(Source::Image(image)),
            _ => None,
        };
        let source =
            item.expect(source, "the type volume, bind, tmpfs or image, with its source")?;
        Some(Self {
            is_read_only,
            is_filled,
            creates_source,
            propagation,
            selinux,
            sub_path: volume_path.or(image_path),
            ..Self::new(item, source, target?)
        })
    }

    /// Parses `TARGET[:OPTIONS]`.
    fn from_tmpfs(item: &Item<'a>) -> Option<Self> {
        let (target, options) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
        if options
            .split(',')
            .any(|option| !matches!(option, "" | "rw") && !option.starts_with("size="))
        {
            item.warn(format_args!("of the options {options}, only size has an effect"));
        }

        let size = options.split(',').find_map(|option| parse_size(option.strip_prefix("size=")?));
        Some(Self::new(item, Source::Memory { size }, target))
    }

    fn from_file(item: &Item<'a>, kind: FileKind) -> Option<Self> {
        let fields = item.is_mapping().then(|| item.fields());
        let target = fields.as_ref().and_then(|fields| fields.text("target"));
        let mode = fields.as_ref().and_then(|fields| fields.get("mode")).and_then(|mode| {
            let text = mode.text()?;
            let radix = if text.starts_with('0') { 8 } else { 10 };
            let number = u32::from_str_radix(text.trim_start_matches("0o"), radix).ok();
            mode.expect(number.filter(|mode| *mode <= 0o777), "a mode such as 0440")
        });
        fields.iter().for_each(|fields| {
            fields.unsupported(
                Warning,
                &["uid", "gid"],
                "The file belongs to root, so let others read it",
            )
        });

        let name =
            fields.as_ref().map_or_else(|| item.text(), |fields| fields.required("source"))?;
        let dir = Path::new(if kind == FileKind::Secret { "/run/secrets" } else { "/" });
        let target = dir.join(target.unwrap_or(name)).display().to_string();
        Some(Self {
            is_read_only: true,
            ..Self::new(item, Source::File { kind, name, mode }, &target)
        })
    }

    /// Parses `SOURCE[:TARGET][:PERMISSIONS]`, or the long form.
    fn from_device(item: &Item<'a>) -> Option<Self> {
        let parts = match item.short_form() {
            Some(text) => Vec::from_iter(text.split(':')),
            None => {
                let fields = item.fields();
                ["source", "target", "permissions"]
                    .into_iter()
                    .filter_map(|key| fields.text(key))
                    .collect()
            }
        };

        let source = item.expect(
            parts.first().filter(|source| source.starts_with("/dev/")),
            "a path below /dev",
        )?;
        let target = parts.iter().rfind(|part| part.starts_with('/'))?;
        let is_read_only = parts.last().is_some_and(|last| !last.contains(['/', 'w']));
        Some(Self { is_read_only, ..Self::new(item, Source::Device(source), target) })
    }
}

/// Returns the volumes of a service, from the least to the most specific.
fn volumes_of<'a>(name: &str, scope: &Scope<'a>, depth: usize) -> Vec<Mount<'a>> {
    let Some(service) = scope.services.get(name) else { return Vec::new() };
    let list = |key| service.peek(key).map(|field| field.list()).unwrap_or_default();

    let image = scope.image_of(name);
    let targets = image.into_iter().flat_map(|image| image.volumes());
    let mut mounts = Vec::from_iter(targets.map(|target| Mount {
        is_from_image: true,
        ..Mount::new(service, Source::Anonymous, target)
    }));

    if depth < MAX_INHERITANCE {
        for text in list("volumes_from").iter().filter_map(Item::text) {
            let (other, mode) = text.split_once(':').unwrap_or((text, ""));
            for mut mount in volumes_of(other, scope, depth + 1) {
                mount.is_read_only |= mode == "ro";
                if matches!(mount.source, Source::Anonymous) {
                    mount.source = Source::Inherited(other);
                }
                mounts.push(mount);
            }
        }
    }

    mounts.extend(list("volumes").iter().filter_map(Mount::from_volume));
    mounts
}

/// Returns the sources of the bind mounts that any service can write to.
pub(super) fn writable_paths(scope: &Scope<'_>) -> Vec<PathBuf> {
    let mounts = scope.services.keys().flat_map(|name| volumes_of(name, scope, 0));
    let source_of = |mount: Mount<'_>| match mount.source {
        Source::Bind(source) if !mount.is_read_only => {
            Some(real_path(&bind::local_path(source, &mount.item, scope)))
        }
        _ => None,
    };
    mounts.filter_map(source_of).collect()
}

/// Converts the mounts of one service.
struct Converter<'a, 's> {
    mounts: Mounts,
    owner: Owner<'s>,
    deploy: &'s Deploy<'a>,
    is_privileged: bool,
    scope: &'s Scope<'a>,
    /// All mounts of the service, by target.
    all: &'s BTreeMap<String, Mount<'a>>,
}

impl Mounts {
    pub(super) fn read<'a>(
        name: &str,
        fields: &Fields<'a>,
        owner: Owner<'_>,
        deploy: &Deploy<'a>,
        scope: &Scope<'a>,
    ) -> Self {
        fields.accept(&["volumes", "volumes_from"]);
        let mut all = volumes_of(name, scope, 0);
        all.extend(fields.list("tmpfs").iter().filter_map(Mount::from_tmpfs));
        all.extend(fields.list("devices").iter().filter_map(Mount::from_device));
        all.extend(
            fields
                .get("shm_size")
                .map(|item| Mount::new(&item, Source::Memory { size: item.size() }, "/dev/shm")),
        );
        for (key, kind) in [("secrets", FileKind::Secret), ("configs", FileKind::Config)] {
            all.extend(fields.list(key).iter().filter_map(|file| Mount::from_file(file, kind)));
        }

        // An override replaces the mount at the same path. A directory precedes what is inside it.
        let by_target = all.into_iter().map(|mount| (mount.target.clone(), mount)).collect_map();
        let is_privileged = fields.is_true("privileged");
        let mut converter = Converter {
            mounts: Self::default(),
            owner,
            deploy,
            is_privileged,
            scope,
            all: &by_target,
        };
        by_target.values().for_each(|mount| converter.add(mount).unwrap_or_default());
        converter.mounts
    }

    /// Returns whether the service can write anything that outlives its containers.
    pub(super) fn has_data(&self) -> bool {
        self.writes_to_volumes || self.writes_to_node
    }
}

impl<'a> Converter<'a, '_> {
    fn add(&mut self, mount: &Mount<'a>) -> Option<()> {
        let Mount { item, target, .. } = mount;
        let definitions = &self.scope.definitions;

        if let Some(option) = mount.selinux {
            let label = if option == "Z" { "private" } else { "shared" };
            self.mounts.relabeled_targets.push(format!("{target}={label}"));
        }

        match &mount.source {
            Source::Named(name) => match definitions.volume(name, item)? {
                Backing::Claim(claim) => self.add_volume(mount, &claim),
                Backing::Bind(path) => {
                    let path = Path::new(path).join(mount.sub_path.unwrap_or_default());
                    let bind = Mount {
                        is_read_only: mount.is_read_only,
                        ..Mount::new(item, Source::Anonymous, target)
                    };
                    self.add_bind(&bind, path.to_str()?)?;
                }
                Backing::Inline(volume) => {
                    self.mounts.writes_to_volumes |= !mount.is_read_only;
                    self.attach(mount, name, volume, mount.sub_path);
                }
            },
            Source::Anonymous if self.deploy.is_global => {
                item.warn(format_args!("an update of a global service loses what is in {target}. Mount a path of the nodes there"));
                self.mounts.filled_targets.push(target.clone());
                self.attach(mount, target, json!({"emptyDir": {}}), None);
            }
            Source::Anonymous => {
                let replicas = if self.deploy.is_one_shot { 1 } else { self.deploy.replicas };
                self.add_anonymous(mount, self.owner.service?, replicas);
            }
            Source::Inherited(service) => {
                self.add_anonymous(mount, &Project::workload_name(service), 1)
            }
            Source::Bind(path) => self.add_bind(mount, path)?,
            Source::Device(path) => {
                self.mounts.reads_from_node = true;
                self.mounts.device_targets.push(target.clone());
                self.attach(mount, path, json!({"hostPath": {"path": path}}), None);
            }
            Source::Memory { size } => self.attach(
                mount,
                target,
                json!({"emptyDir": {"medium": "Memory", "sizeLimit": size}}),
                None,
            ),
            Source::Image(image) => {
                self.attach(mount, target, json!({"image": {"reference": image}}), mount.sub_path)
            }
            Source::File { kind, name, mode } => {
                let file = definitions.file(*kind, name, item)?;

                // Without `items`, a missing key would be mounted as an empty directory.
                let items = json!([{"key": file.key, "path": file.key, "mode": mode}]);
                let volume = match file.is_external_config {
                    true => json!({"configMap": {"name": file.object_name, "items": items}}),
                    false => json!({"secret": {"secretName": file.object_name, "items": items}}),
                };
                self.attach(mount, name, volume, Some(&file.key));
            }
        }
        Some(())
    }

    /// Each replica gets a claim, named as a StatefulSet would, so that the first keeps its data when
    /// the service is scaled.
    fn add_anonymous(&mut self, mount: &Mount<'a>, service: &str, replicas: u32) {
        let Scope { project, options, definitions, .. } = self.scope;
        let Mount { item, target, .. } = mount;

        self.mounts.has_anonymous_volumes = true;

        let legacy_name = dns_label(&format!("{service}{target}"));
        if options.observed.legacy_claims.contains(&legacy_name)
            && !mount.is_from_image
            && !project.volume_claims().contains_key(&legacy_name)
        {
            definitions.keep_legacy_claim(&legacy_name, target, item);
            return self.add_volume(mount, &legacy_name);
        }

        let template = unique_label(target);
        let origin =
            VolumeOrigin::Anonymous { service: service.to_owned(), target: target.clone() };
        let name_of = |ordinal: u32| format!("{template}-{service}-{ordinal}");
        let mut claim = definitions.add_claim(&name_of(0), &origin, item);
        if replicas <= 1 {
            return self.add_volume(mount, &name_of(0));
        }

        for ordinal in 1..replicas.min(MAX_REPLICAS_WITH_CLAIMS) {
            definitions.add_claim(&name_of(ordinal), &origin, item);
        }
        claim["metadata"]["name"] = template.as_str().into();
        self.mounts.claim_templates.push(claim);
        self.mounts.writes_to_volumes = true;
        self.mounts.filled_targets.extend(mount.is_filled.then(|| target.clone()));
        self.mounts.volume_mounts.push(
            json!({"name": template, "mountPath": target, "readOnly": flag(mount.is_read_only)}),
        );
    }

    /// Mounts a claim that starts with the image's files. Those of 0.2.0 stay as they are.
    fn add_volume(&mut self, mount: &Mount<'a>, claim: &str) {
        if mount.is_filled && !self.scope.options.observed.legacy_claims.contains(claim) {
            self.mounts.filled_targets.push(mount.target.clone());
        }
        self.add_claim(mount, claim, mount.sub_path);
    }

    fn add_claim(&mut self, mount: &Mount<'a>, claim: &str, sub_path: Option<&str>) {
        self.mounts.has_claims = true;
        self.mounts.writes_to_volumes |= !mount.is_read_only;
        self.attach(mount, claim, json!({"persistentVolumeClaim": {"claimName": claim}}), sub_path);
    }

    /// Mounts a volume, which gets a name like `name` unless the pod has it already.
    fn attach(&mut self, mount: &Mount<'_>, name: &str, volume: Value, sub_path: Option<&str>) {
        let volumes = &mut self.mounts.volumes;
        let mut name = dns_label(name);
        let is_taken = |other: &Value| *other != volume || volume["emptyDir"].is_object();
        if name.is_empty() || volumes.get(&name).is_some_and(is_taken) {
            name = dns_label(&format!("v{}-{name}", volumes.len()));
        }
        volumes.insert(name.clone(), volume);

        let propagation = match mount.propagation {
            Some("shared" | "rshared") if self.is_privileged => Some("Bidirectional"),
            Some("shared" | "rshared") => {
                mount.item.warn("only a privileged service shares its mounts with the node");
                Some("HostToContainer")
            }
            Some("slave" | "rslave") => Some("HostToContainer"),
            _ => None,
        };
        self.mounts.volume_mounts.push(json!({
            "name": name, "mountPath": mount.target, "subPath": sub_path.filter(|path| !path.is_empty()),
            "readOnly": flag(mount.is_read_only), "mountPropagation": propagation,
}));
    }
}
