//! `volumes`, `tmpfs`, `secrets` and `configs` of a service.
//!
//! The project's folder is not on the nodes, so a bind mount of it becomes a read-only copy in a
//! ConfigMap, or a claim if it is an empty directory for data.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::{Value, json};

use super::Scope;
use super::build::BuildModel;
use super::definitions::FileKind;
use super::manifest::{MAX_DATA_BYTES, Owner, data_key, flag, name_of};
use crate::item::{Fields, Item, parse_size};
use crate::load::dns_label;
use crate::problem::Severity::{Error, Warning};

/// The most files and directories below one bind mount.
const MAX_FILES: usize = 500;

/// The mode of copied programs. Other files have Kubernetes' default, 0644.
const EXECUTABLE_MODE: u32 = 0o755;

/// Files that keep an otherwise empty directory in Git.
const PLACEHOLDERS: [&str; 3] = [".gitkeep", ".gitignore", ".keep"];

/// Directories in which databases keep their data. A copy of one would be read-only and stale.
const DATA_DIRS: [&str; 6] = [
    "/var/lib/postgresql",
    "/var/lib/mysql",
    "/var/lib/rabbitmq",
    "/data/db",
    "/bitnami",
    "/var/opt/mssql",
];

/// Directories in which an image usually has files of its own.
const PROGRAM_DIRS: [&str; 2] = ["/etc/", "/usr/"];

/// The endings of the names of files that belong in a Secret.
const SENSITIVE_SUFFIXES: [&str; 3] = [".env", ".key", ".pem"];

/// A claim that a service mounts, or the directory of a database on the node.
#[derive(Clone)]
pub(super) struct ClaimUse<'a> {
    pub(super) item: Item<'a>,
    /// The name of the claim, or the absolute path.
    pub(super) claim: String,
    pub(super) is_writable: bool,
    /// It is mounted where a database keeps its data.
    pub(super) is_database_dir: bool,
}

impl ClaimUse<'_> {
    pub(super) fn is_on_host(&self) -> bool {
        self.claim.starts_with('/')
    }
}

/// The storage of one service.
#[derive(Default)]
pub(super) struct Mounts<'a> {
    /// The pod's volumes, by name.
    pub(super) volumes: BTreeMap<String, Value>,
    pub(super) volume_mounts: Vec<Value>,
    pub(super) claims: Vec<ClaimUse<'a>>,
    /// It can write to a directory of the node.
    pub(super) writes_to_host: bool,
    /// The ConfigMaps and Secrets with files of the project.
    pub(super) copies: Vec<Value>,
    /// The contents of all mounted files.
    pub(super) contents: Vec<Vec<u8>>,
}

enum Source<'a> {
    Named(&'a str),
    Anonymous,
    Bind(&'a str),
    Memory { size: Option<String> },
    Image(&'a str),
    File { kind: FileKind, name: &'a str, mode: Option<u32> },
}

/// An entry of any of the four fields.
struct Mount<'a> {
    item: Item<'a>,
    source: Source<'a>,
    target: String,
    is_read_only: bool,
    sub_path: Option<&'a str>,
}

impl<'a> Mount<'a> {
    fn new(item: &Item<'a>, source: Source<'a>, target: &str) -> Self {
        let target = crate::load::join(Path::new("/"), target).display().to_string();
        Self { item: item.clone(), source, target, is_read_only: false, sub_path: None }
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
        let is_harmless = |option| {
            matches!(
                option,
                "" | "ro" | "rw" | "z" | "Z" | "nocopy" | "cached" | "delegated" | "consistent"
            )
        };
        if !options.split(',').all(is_harmless) {
            item.warn(format_args!("of the options {options}, only ro has an effect"));
        }

        let source = match source {
            Some(path) if path.starts_with(['.', '/', '~']) => Source::Bind(path),
            Some(name) => Source::Named(name),
            None => Source::Anonymous,
        };
        Some(Self { is_read_only, ..Self::new(item, source, target) })
    }

    fn from_volume(item: &Item<'a>) -> Option<Self> {
        if let Some(text) = item.short_form() {
            return Self::from_short_volume(item, text);
        }

        let fields = item.fields();
        let is_read_only = fields.is_true("read_only");
        fields.accept(&["consistency"]);
        if let Some(bind) = fields.fields("bind") {
            bind.accept(&["create_host_path", "selinux"]);
            bind.unsupported(
                Warning,
                &["propagation", "recursive"],
                "Set mountPropagation in the converted manifest",
            );
        }
        let size = fields.fields("tmpfs").and_then(|tmpfs| {
            tmpfs.unsupported(Warning, &["mode"], "Every user can write to it");
            tmpfs.get("size")?.size()
        });
        let [volume_path, image_path] = ["volume", "image"].map(|key| {
            let settings = fields.fields(key)?;
            settings.accept(&["nocopy"]);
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

    fn is_database_dir(&self) -> bool {
        DATA_DIRS.iter().any(|dir| self.target.starts_with(dir))
    }
}

/// A file of the project.
struct ProjectFile {
    /// Relative to the bind mount.
    path: String,
    content: Vec<u8>,
    is_executable: bool,
}

/// Reads a file or a directory. Returns `false` if it is too large for a ConfigMap.
fn read_tree(
    path: &Path,
    relative: &Path,
    files: &mut Vec<ProjectFile>,
    remaining: &mut usize,
) -> std::io::Result<bool> {
    let metadata = path.metadata()?;
    let used: u64 = files.iter().map(|file| file.content.len() as u64).sum();
    *remaining = remaining.saturating_sub(1);
    if *remaining == 0
        || (!metadata.is_dir() && (!metadata.is_file() || used + metadata.len() > MAX_DATA_BYTES))
    {
        return Ok(false);
    }

    if metadata.is_file() {
        let is_executable = metadata.permissions().mode() & 0o100 != 0;
        files.push(ProjectFile {
            path: relative.display().to_string(),
            content: std::fs::read(path)?,
            is_executable,
        });
        return Ok(true);
    }

    let mut names = std::fs::read_dir(path)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<std::io::Result<Vec<_>>>()?;
    names.sort();
    for name in names.iter().filter(|name| {
        *name != ".git" && !PLACEHOLDERS.iter().any(|placeholder| name == placeholder)
    }) {
        if !read_tree(&path.join(name), &relative.join(name), files, remaining)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the volume for a Secret or a ConfigMap.
fn file_volume(kind: FileKind, name: &str, items: Value) -> Value {
    match kind {
        FileKind::Secret => json!({"secret": {"secretName": name, "items": items}}),
        FileKind::Config => json!({"configMap": {"name": name, "items": items}}),
    }
}

/// Converts the mounts of one service.
struct Converter<'a, 's> {
    mounts: Mounts<'a>,
    owner: Owner<'s>,
    build: Option<&'s BuildModel>,
    scope: &'s Scope<'a>,
    /// All mounts of the service, by target.
    all: &'s BTreeMap<String, Mount<'a>>,
}

impl<'a> Mounts<'a> {
    pub(super) fn read(
        fields: &Fields<'a>,
        owner: Owner<'_>,
        build: Option<&BuildModel>,
        scope: &Scope<'a>,
    ) -> Self {
        let mut all = Vec::from_iter(fields.list("volumes").iter().filter_map(Mount::from_volume));
        all.extend(fields.list("tmpfs").iter().filter_map(Mount::from_tmpfs));
        all.extend(
            fields
                .get("shm_size")
                .map(|item| Mount::new(&item, Source::Memory { size: item.size() }, "/dev/shm")),
        );
        all.extend(
            fields
                .list("secrets")
                .iter()
                .filter_map(|secret| Mount::from_file(secret, FileKind::Secret)),
        );
        all.extend(
            fields
                .list("configs")
                .iter()
                .filter_map(|config| Mount::from_file(config, FileKind::Config)),
        );

        // An override replaces the mount at the same path. A directory precedes what is inside it.
        let by_target =
            BTreeMap::from_iter(all.into_iter().map(|mount| (mount.target.clone(), mount)));
        let mut converter =
            Converter { mounts: Self::default(), owner, build, scope, all: &by_target };
        by_target.values().for_each(|mount| converter.add(mount).unwrap_or_default());
        converter.mounts
    }
}

impl<'a> Converter<'a, '_> {
    fn add(&mut self, mount: &Mount<'a>) -> Option<()> {
        let Mount { item, target, .. } = mount;
        let definitions = &self.scope.definitions;

        match &mount.source {
            Source::Named(name) => {
                let may_have_files =
                    self.build.is_some() || PROGRAM_DIRS.iter().any(|dir| target.starts_with(dir));
                let claim = definitions.claim(name, item)?;
                let is_new = !self.scope.options.claims.contains(&claim);
                if is_new && may_have_files && !mount.is_read_only && !mount.is_database_dir() {
                    item.warn(format_args!(
                        "a new volume is empty. Unlike with Docker, it gets no files from the \
                         image's {target}"
                    ));
                }
                self.add_claim(mount, claim);
            }
            // It usually shields a directory such as node_modules from a bind mount.
            Source::Anonymous
                if (self.build.is_some() && !mount.is_database_dir())
                    || target.ends_with("/node_modules") =>
            {
                item.warn(format_args!(
                    "{target} has the image's files, and loses changes at a restart. Name the \
                     volume to keep them"
                ));
            }
            Source::Anonymous => {
                let name = format!("{}{target}", self.owner.service?);
                self.add_claim(mount, definitions.add_claim(&name, &name, item));
            }
            Source::Bind(path) => self.add_bind(mount, path)?,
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
                let items =
                    file.content.is_empty().then(|| json!([{"key": file.key, "path": file.key}]));
                let mut volume = file_volume(*kind, &file.object_name, json!(items));
                volume
                    .as_object_mut()?
                    .values_mut()
                    .for_each(|source| source["defaultMode"] = json!(mode));
                self.attach(mount, name, volume, Some(&file.key));
                self.mounts.contents.push(file.content);
            }
        }
        Some(())
    }

    /// Mounts a volume, which gets a name like `name` unless the pod has it already.
    fn attach(&mut self, mount: &Mount<'_>, name: &str, volume: Value, sub_path: Option<&str>) {
        let volumes = &mut self.mounts.volumes;
        let mut name = dns_label(name);
        if name.is_empty() || volumes.get(&name).is_some_and(|other| *other != volume) {
            name = dns_label(&format!("v{}-{name}", volumes.len()));
        }

        volumes.insert(name.clone(), volume);
        self.mounts.volume_mounts.push(json!({
            "name": name, "mountPath": mount.target, "subPath": sub_path, "readOnly": flag(mount.is_read_only),
        }));
    }

    fn add_claim(&mut self, mount: &Mount<'a>, claim: String) {
        self.attach(
            mount,
            &claim,
            json!({"persistentVolumeClaim": {"claimName": claim}}),
            mount.sub_path,
        );
        self.record_use(mount, claim);
    }

    fn record_use(&mut self, mount: &Mount<'a>, claim: String) {
        self.mounts.claims.push(ClaimUse {
            item: mount.item.clone(),
            claim,
            is_writable: !mount.is_read_only,
            is_database_dir: mount.is_database_dir(),
        });
    }

    fn add_bind(&mut self, mount: &Mount<'a>, source: &str) -> Option<()> {
        let Mount { item, target, .. } = mount;
        let home = self.scope.project.variables.get("HOME").unwrap_or_default();
        let in_home = source.strip_prefix('~').map(|rest| format!("{home}{rest}"));
        let path = item.resolve(in_home.as_deref().unwrap_or(source));

        if source.ends_with("docker.sock") {
            item.error(
                "the cluster runs no Docker. For a proxy, use --host. For a dashboard, use \
                 'ironclad ui'",
            );
        } else if source.starts_with('/') && !path.starts_with(&self.scope.project.dir) {
            item.warn(format_args!(
                "{source} is the path on whichever node runs the service, and is in no backup. \
                 For data, use a named volume"
            ));
            self.mounts.writes_to_host |= !mount.is_read_only;
            self.attach(mount, source, json!({"hostPath": {"path": path}}), None);
            if mount.is_database_dir() {
                self.record_use(mount, path.display().to_string());
            }
        } else if self.build.is_some_and(|build| build.context.as_ref() == Some(&path)) {
            item.warn(format_args!(
                "{source} is not mounted, so the Dockerfile must copy it. What the service \
                 writes to {target} is lost at a restart"
            ));
        } else {
            self.add_project_path(mount, source, &path)?;
        }
        Some(())
    }

    fn add_project_path(&mut self, mount: &Mount<'a>, source: &str, path: &Path) -> Option<()> {
        let item = &mount.item;
        let mut files = Vec::new();
        let fits = match read_tree(path, Path::new(""), &mut files, &mut { MAX_FILES }) {
            Err(_) if !path.exists() && !mount.is_read_only && path.extension().is_none() => true,
            read => read
                .inspect_err(|error| item.error(format_args!("cannot read {source}: {error}")))
                .ok()?,
        };

        let name =
            path.strip_prefix(&self.scope.project.dir).ok().or(path.file_name().map(Path::new))?;
        let name = name.display().to_string();
        let claim = dns_label(if name.is_empty() { "project" } else { &name });
        let is_claim = self.scope.options.claims.contains(&claim) && !path.is_file();

        if (is_claim || (fits && files.is_empty())) && !mount.is_read_only {
            let reason =
                if is_claim { "the folder is not used" } else { "the folder has no files" };
            item.warn(format_args!("{source} is the volume {claim} in the cluster, and {reason}"));
            self.add_claim(
                mount,
                self.scope.definitions.add_claim(&claim, &path.display().to_string(), item),
            );
        } else if !fits || (mount.is_database_dir() && !mount.is_read_only && path.is_dir()) {
            let advice =
                "Copy it into the image, or use a named volume and fill that with 'kubectl cp'";
            item.report(
                Error,
                format_args!(
                    "{source} holds a database, or more than 1 MB or {MAX_FILES} files. {advice}"
                ),
            );
        } else {
            if !mount.is_read_only {
                item.warn(format_args!(
                    "the service gets a read-only copy of {source}. Add :ro, or use a named \
                     volume for data"
                ));
            }
            self.add_copy(mount, &name, path, files)?;
        }
        Some(())
    }

    /// A copy is read-only, so it must already have the mount points of the mounts inside it.
    fn add_mount_points(&self, copy: &Mount<'_>, files: &mut Vec<ProjectFile>) {
        for inner in self.all.values() {
            let Some(path) = inner.target.strip_prefix(&format!("{}/", copy.target)) else {
                continue;
            };
            let is_file = match inner.source {
                Source::Bind(source) => inner.item.resolve(source).is_file(),
                ref source => matches!(source, Source::File { .. }),
            };

            if !files.iter().any(|file| Path::new(&file.path).starts_with(path)) {
                let path = if is_file { path.to_owned() } else { format!("{path}/.keep") };
                files.push(ProjectFile { path, content: Vec::new(), is_executable: false });
            }
        }
    }

    fn add_copy(
        &mut self,
        mount: &Mount<'a>,
        name: &str,
        path: &Path,
        mut files: Vec<ProjectFile>,
    ) -> Option<()> {
        let mut sub_path = None;
        if path.is_file() {
            files[0].path = path.file_name()?.to_string_lossy().into_owned();
            sub_path = Some(files[0].path.clone());
        }

        self.add_mount_points(mount, &mut files);
        let is_secret = files
            .iter()
            .any(|file| SENSITIVE_SUFFIXES.iter().any(|suffix| file.path.ends_with(suffix)));

        let mut data = BTreeMap::new();
        let mut items = Vec::new();
        for (index, file) in files.into_iter().enumerate() {
            let key = Some(data_key(&file.path)).filter(|key| !data.contains_key(key));
            let key = key.unwrap_or(format!("{index}_{}", data_key(&file.path)));
            items.push(json!({"key": key, "path": file.path, "mode": file.is_executable.then_some(EXECUTABLE_MODE)}));
            data.insert(key, file.content);
        }
        if items.iter().all(|item| item["key"] == item["path"] && item["mode"].is_null()) {
            items.clear();
        }

        let object_name = dns_label(&format!("{}-{name}", self.owner.service?));
        let (kind, object) = match is_secret {
            true => (FileKind::Secret, self.owner.secret(&object_name, &data)),
            false => (FileKind::Config, self.owner.config_map(&object_name, &data)),
        };
        let volume = file_volume(kind, name_of(&object), items.into());
        if !self.mounts.copies.contains(&object) {
            self.mounts.copies.push(object);
        }

        self.attach(mount, name, volume, sub_path.as_deref());
        self.mounts.contents.extend(data.into_values());
        Some(())
    }
}
