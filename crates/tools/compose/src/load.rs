//! Finds and reads the files of a project, and merges them into one document.

pub(crate) mod document;
mod merge;
pub(crate) mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use collect_btree::CollectBTree as _;

use crate::problem::{Location, Problems, Reference, Rejected, SourceFile};
use document::{Content, Node};
use merge::{merge, normalize_service};
use variables::Variables;

/// The names of a project's file, in the order of preference. Its override is `NAME.override.yaml`.
const FILE_STEMS: [&str; 2] = ["compose", "docker-compose"];
const EXTENSIONS: [&str; 2] = ["yaml", "yml"];

/// How deeply `include` and `extends` may nest. This also ends cycles.
const MAX_NESTING: usize = 10;

const MAX_LABEL_BYTES: usize = 63;
/// Leaves room for the suffixes of pods and of other objects.
const MAX_NAME_BYTES: usize = 50;
const HASH_CHARS: usize = 6;

/// What selects a project.
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The absolute directory that the other paths start from. Without `files`, the project is in it
    /// or above it.
    pub working_dir: PathBuf,
    /// The Compose files. Later ones override earlier ones.
    pub files: Vec<PathBuf>,
    /// The files with variables. The default is `.env` beside the first Compose file.
    pub env_files: Vec<PathBuf>,
    /// The project's name. The default is `name` in the file, or else the directory's name.
    pub name: Option<String>,
    /// The process's environment, which takes precedence over those files.
    pub environment: BTreeMap<String, String>,
}

/// A project that has been read.
#[derive(Debug)]
pub struct Project {
    /// The name, as a DNS label.
    pub name: String,
    /// The name that Docker gives it.
    pub docker_name: String,
    /// The absolute directory of the first Compose file.
    pub dir: PathBuf,
    /// The names that the process's environment has.
    environment_names: BTreeSet<String>,
    /// The links that the command line has named, and whose targets may therefore be read.
    trusted_files: Vec<PathBuf>,
    pub(crate) document: Node,
    pub(crate) variables: Variables,
    pub(crate) problems: Problems,
}

/// An entry of the top-level `volumes`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedVolume {
    /// The name that Docker gives it.
    pub docker_name: String,
    /// Something else has created it.
    pub is_external: bool,
}

/// The variables and optional env files of a project, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inputs {
    /// Those that are there, and that the next release should have too.
    pub present: BTreeSet<String>,
    /// Those that are missing, possibly by accident.
    pub missing: BTreeSet<String>,
    /// Those of `missing` that have no default.
    pub blank: BTreeSet<String>,
}

/// Turns any name into a DNS label, such as `My_App` into `my-app`.
pub(crate) fn dns_label(name: &str) -> String {
    let name = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    format!("{:.MAX_LABEL_BYTES$}", name.trim_matches('-')).trim_end_matches('-').to_owned()
}

/// Like [`dns_label`], but short, and different for different names.
pub(crate) fn unique_label(name: &str) -> String {
    const PREFIX_BYTES: usize = MAX_NAME_BYTES - HASH_CHARS - 1;
    let hash = oci::Digest::of(name.as_bytes());
    dns_label(&format!("{:.PREFIX_BYTES$}-{:.HASH_CHARS$}", dns_label(name), hash.hex()))
}

/// Resolves the links in the part of an absolute path that exists.
pub(crate) fn real_path(path: &Path) -> PathBuf {
    let resolve = |existing: &Path| {
        let mut real = existing.canonicalize().ok()?;
        real.extend(path.strip_prefix(existing).ok()?);
        Some(real)
    };
    path.ancestors().find_map(resolve).unwrap_or(path.to_owned())
}

/// Returns the message for a path that a link takes out of the directory that it shares with `dir`.
/// A folder from a stranger could otherwise upload any file of the user, and not show it.
fn escaping_link(dir: &Path, path: &Path) -> Option<String> {
    let shared = dir.ancestors().find(|ancestor| path.starts_with(ancestor))?;
    let real = real_path(path);
    (!real.starts_with(real_path(shared))).then(|| format!("a link leads out of the project, to {}. If that may be uploaded, name it by its own path", real.display()))
}

/// Joins paths, and resolves `.` and `..` without following symlinks.
pub(crate) fn join(base: &Path, path: impl AsRef<Path>) -> PathBuf {
    let mut joined = PathBuf::new();
    for component in base.join(path).components() {
        if component == Component::ParentDir {
            joined.pop();
        } else {
            joined.push(component);
        }
    }
    joined
}

fn parent(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

/// Returns the Compose file in or above `dir`, and its override.
fn find_files(dir: &Path) -> Vec<PathBuf> {
    let existing = |dir: &Path, stem: &str| {
        EXTENSIONS
            .iter()
            .map(|extension| dir.join(format!("{stem}.{extension}")))
            .find(|path| path.is_file())
    };
    let in_dir = |dir: &Path| {
        let file = FILE_STEMS.iter().find_map(|stem| existing(dir, stem))?;
        let overrides =
            FILE_STEMS.iter().find_map(|stem| existing(dir, &format!("{stem}.override")));
        Some([file].into_iter().chain(overrides).collect())
    };
    dir.ancestors().find_map(in_dir).unwrap_or_default()
}

struct Loader<'a> {
    working_dir: &'a Path,
    problems: &'a Problems,
}

impl Project {
    /// Returns whether [`Self::load`] would find a file without being given one.
    #[must_use]
    pub fn is_in_reach(options: &LoadOptions) -> bool {
        options.environment.contains_key("COMPOSE_FILE")
            || !find_files(&options.working_dir).is_empty()
    }

    /// Reads a project.
    ///
    /// # Errors
    /// If there is no Compose file, or one cannot be read or parsed, or a required variable is missing.
    pub fn load(options: &LoadOptions) -> Result<Self, Rejected> {
        let problems = Problems::default();
        let loader = Loader { working_dir: &options.working_dir, problems: &problems };
        let absolute = |paths: &[PathBuf]| {
            Vec::from_iter(paths.iter().map(|path| join(&options.working_dir, path)))
        };
        let environment = Variables(options.environment.clone());

        let mut files = absolute(&options.files);
        if files.is_empty() {
            // `COMPOSE_FILE` may be in `.env`, whose problems are reported below.
            let quiet = Loader { problems: &Problems::default(), ..loader };
            let variables =
                quiet.variables(&environment, &absolute(&options.env_files), &options.working_dir);
            let listed = variables
                .get("COMPOSE_FILE")
                .map(|list| Vec::from_iter(std::env::split_paths(list)));
            files =
                listed.map_or_else(|| find_files(&options.working_dir), |files| absolute(&files));
        }
        let Some(dir) = files.first().map(|file| parent(file).to_owned()) else {
            let message = "there is none in this directory or above it. Name one with --file";
            problems.error(&loader.whole_file(&options.working_dir.join("compose.yaml")), message);
            return Err(Rejected(
                problems.check().err().map(|rejected| rejected.0).unwrap_or_default(),
            ));
        };

        let mut variables = loader.variables(&environment, &absolute(&options.env_files), &dir);
        let chosen =
            options.name.clone().or(variables.get("COMPOSE_PROJECT_NAME").map(str::to_owned));
        let name = chosen.or_else(|| {
            let quiet = Loader { problems: &Problems::default(), ..loader };
            Some(quiet.read_all(&files, &dir, &variables, 0).get("name")?.text()?.to_owned())
        });
        let name =
            name.unwrap_or(dir.file_name().unwrap_or_default().to_string_lossy().into_owned());
        variables.0.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());

        let document = loader.read_all(&files, &dir, &variables, 0);
        let docker_name = name
            .to_ascii_lowercase()
            .replace(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c), "");
        let name = dns_label(&name);
        if name.is_empty() {
            problems.error(
                &document.location,
                "the project's name needs a letter. Pass --project-name",
            );
        }

        problems.check()?;
        let environment_names = options.environment.keys().cloned().collect_set();
        let trusted_files =
            absolute(&options.env_files).iter().map(|file| real_path(file)).collect();
        Ok(Self {
            name,
            docker_name,
            dir,
            environment_names,
            trusted_files,
            document,
            variables,
            problems,
        })
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.document.get("services").into_iter().flat_map(Node::entries)
    }

    /// Returns the names of the workloads of all services, including those of other profiles.
    #[must_use]
    pub fn service_names(&self) -> BTreeSet<String> {
        self.services().map(|(name, _)| Self::workload_name(name)).collect_set()
    }

    /// Returns the top-level `volumes`, by the names of their claims.
    #[must_use]
    pub fn volume_claims(&self) -> BTreeMap<String, NamedVolume> {
        let volumes = self.document.get("volumes").into_iter().flat_map(Node::entries);
        volumes.filter_map(|(key, _)| self.volume_claim(key)).collect_map()
    }

    pub(crate) fn volume_claim(&self, key: &str) -> Option<(String, NamedVolume)> {
        let volume = self.document.get("volumes")?.get(key)?;
        let external = volume.get("external");
        let is_external = external.is_some_and(|external| external.text() != Some("false"));
        let name = external
            .and_then(|legacy| legacy.get("name"))
            .or(volume.get("name"))
            .and_then(Node::text);
        let default_name =
            if is_external { key.to_owned() } else { format!("{}_{key}", self.docker_name) };

        // Naming a volume as Docker does by default changes nothing.
        let is_default = |name: &&str| {
            !is_external && dns_label(name) == dns_label(&format!("{}_{key}", self.name))
        };
        let claim = dns_label(name.filter(|name| !is_default(name)).unwrap_or(key));
        Some((
            claim,
            NamedVolume { docker_name: name.map_or(default_name, str::to_owned), is_external },
        ))
    }

    /// Returns the name of the claim with a project's bind mounts.
    #[must_use]
    pub fn files_claim(project: &str) -> String {
        kinds::compose_release::files_claim(project)
    }

    /// Returns the name of a service's workload, such as `my-db` for `my_db`.
    #[must_use]
    pub fn workload_name(service: &str) -> String {
        let name = dns_label(service);
        match name.starts_with(char::is_alphabetic) {
            true if name.len() <= MAX_NAME_BYTES => name,
            true => unique_label(&name),
            false => unique_label(&format!("service-{name}")),
        }
    }

    /// Returns the repository in the cluster's registry for an image of the local engine.
    #[must_use]
    pub fn repository_name(image: &str) -> String {
        unique_label(image)
    }

    /// Returns the name of a project as a DNS label.
    #[must_use]
    pub fn normalized_name(name: &str) -> String {
        dns_label(name)
    }

    /// Returns why `path` may not be read, if a link takes it out of the project.
    pub(crate) fn link_problem(&self, path: &Path) -> Option<String> {
        if self.trusted_files.contains(&real_path(path)) {
            return None;
        }
        escaping_link(&self.dir, path)
    }

    /// Returns which variables and optional env files are there.
    #[must_use]
    pub fn inputs(&self) -> Inputs {
        let mut inputs = Inputs::default();
        let mut references = self.problems.references.borrow().clone();

        for (_, service) in self.services() {
            let variables = service.get("environment").into_iter().flat_map(Node::entries);
            let passed_on = variables.filter(|(_, value)| value.text().is_none());
            references.extend(passed_on.map(|(name, _)| Reference {
                name: name.to_owned(),
                is_set: self.variables.get(name).is_some(),
                has_default: true,
            }));

            for file in service.get("env_file").into_iter().flat_map(Node::as_items) {
                let Some(path) = file.get("path").and_then(Node::text) else { continue };
                let exists = join(&file.location.file.base_dir, path).exists();
                let names = if exists { &mut inputs.present } else { &mut inputs.missing };
                names.insert(path.to_owned());
            }
        }

        // A default applies on purpose if a variable was removed from a file that still has others, or
        // was only set for one command.
        let is_from_file = |name: &String| {
            !self.environment_names.contains(name) && name != "COMPOSE_PROJECT_NAME"
        };
        let has_env_file = self.variables.0.keys().any(is_from_file);
        for Reference { name, is_set, has_default } in references {
            if is_set && (!has_default || is_from_file(&name)) {
                inputs.present.insert(name);
            } else if !is_set && !has_default {
                inputs.missing.insert(name.clone());
                inputs.blank.insert(name);
            } else if !is_set && !has_env_file {
                inputs.missing.insert(name);
            }
        }
        inputs
    }
}

impl Loader<'_> {
    fn display_name(&self, path: &Path) -> String {
        path.strip_prefix(self.working_dir).unwrap_or(path).display().to_string()
    }

    fn whole_file(&self, path: &Path) -> Location {
        let file = SourceFile { name: self.display_name(path), base_dir: parent(path).to_owned() };
        Location { file: Arc::new(file), line: 0 }
    }

    /// Adds the variables of `files`, or else of `.env` in `dir`, to those of `environment`.
    fn variables(&self, environment: &Variables, files: &[PathBuf], dir: &Path) -> Variables {
        let default = Some(dir.join(".env")).filter(|path| files.is_empty() && path.is_file());
        let mut all = environment.clone();

        if let Some(path) = &default
            && let Some(message) = escaping_link(dir, path)
        {
            self.problems.error(&self.whole_file(path), format!("{message}, with --env-file"));
            return all;
        }

        for path in files.iter().chain(&default) {
            match all.read_file(path, self.display_name(path), self.problems) {
                Ok(read) => all.0.extend(read.0),
                Err(error) => {
                    self.problems.error(&self.whole_file(path), format!("cannot read it: {error}"))
                }
            }
            all.0.extend(environment.0.clone());
        }
        all
    }

    /// Reads files whose relative paths start from `base_dir`, and merges them.
    fn read_all(
        &self,
        files: &[PathBuf],
        base_dir: &Path,
        variables: &Variables,
        depth: usize,
    ) -> Node {
        let location = self.whole_file(files.first().map_or(base_dir, PathBuf::as_path));
        let mut merged = Node {
            content: Content::Map(BTreeMap::new()),
            location,
            tag: document::MergeTag::Merge,
            is_interpolated: false,
        };

        for mut document in files.iter().flat_map(|file| self.parse(file, base_dir, variables)) {
            self.resolve_extends(&mut document, variables, depth);
            for entry in document.remove("include").iter().flat_map(Node::as_items) {
                self.include(&mut merged, entry, variables, depth);
            }
            merge(&mut merged, "", document);
        }
        merged
    }

    fn parse(&self, path: &Path, base_dir: &Path, variables: &Variables) -> Vec<Node> {
        let file =
            Arc::new(SourceFile { name: self.display_name(path), base_dir: base_dir.to_owned() });
        let text = apimachinery::text::read_file(path).unwrap_or_else(|error| {
            self.problems.error(&self.whole_file(path), format!("cannot read it: {error}"));
            String::new()
        });

        let mut documents =
            document::parse(&text, file, variables, self.problems).unwrap_or_default();
        for services in
            documents.iter_mut().filter_map(|document| document.get_mut("services")?.map_mut())
        {
            services.values_mut().for_each(normalize_service);
        }
        documents
    }

    /// Merges another project into `merged`.
    fn include(&self, merged: &mut Node, entry: &Node, variables: &Variables, depth: usize) {
        let paths = |node: Option<&Node>| {
            let items = node.into_iter().flat_map(Node::as_items).filter_map(Node::text);
            Vec::from_iter(items.map(|path| join(&entry.location.file.base_dir, path)))
        };
        let files = paths(entry.get("path").or(Some(entry)));
        let Some(first) = files.first().filter(|_| depth < MAX_NESTING) else {
            return self
                .problems
                .error(&entry.location, "include needs a path, and must not form a cycle");
        };

        let dir = paths(entry.get("project_directory")).pop().unwrap_or(parent(first).to_owned());
        for path in files.iter().chain(&paths(entry.get("env_file"))).chain([&dir]) {
            if let Some(message) = escaping_link(&entry.location.file.base_dir, path) {
                return self.problems.error(&entry.location, message);
            }
        }
        let variables = self.variables(variables, &paths(entry.get("env_file")), &dir);
        let mut included = self.read_all(&files, &dir, &variables, depth + 1);
        included.remove("name");
        merge(merged, "", included);
    }

    fn resolve_extends(&self, document: &mut Node, variables: &Variables, depth: usize) {
        let original = document.clone();
        for service in document
            .get_mut("services")
            .and_then(Node::map_mut)
            .into_iter()
            .flat_map(BTreeMap::values_mut)
        {
            *service = self.extend(service.clone(), &original, variables, depth);
        }
    }

    /// Returns a service of `document` merged into the one that it extends.
    fn extend(
        &self,
        mut service: Node,
        document: &Node,
        variables: &Variables,
        depth: usize,
    ) -> Node {
        let Some(extends) = service.remove("extends") else { return service };
        let name = extends.get("service").unwrap_or(&extends).text().unwrap_or_default();

        let file = extends
            .get("file")
            .and_then(Node::text)
            .map(|file| join(&extends.location.file.base_dir, file));
        if let Some(message) =
            file.as_ref().and_then(|file| escaping_link(&extends.location.file.base_dir, file))
        {
            self.problems.error(&extends.location, message);
            return service;
        }
        let other = file.and_then(|file| self.parse(&file, parent(&file), variables).pop());
        let document = other.as_ref().unwrap_or(document);

        let base = document
            .get("services")
            .and_then(|services| services.get(name))
            .filter(|_| depth < MAX_NESTING);
        let Some(base) = base else {
            let message =
                format!("extends: the service {name:?} does not exist, or extends this one");
            self.problems.error(&extends.location, message);
            return service;
        };

        let mut extended = self.extend(base.clone(), document, variables, depth + 1);
        extended.location = service.location.clone();
        merge(&mut extended, "", service);
        extended
    }
}
