//! Finds and reads the files of a project, and merges them into one document.

pub(crate) mod document;
mod merge;
pub(crate) mod variables;

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use crate::problem::{Location, Problems, Rejected, SourceFile};
use document::{Content, Node};
use merge::{merge, normalize_service};
use variables::Variables;

/// The names of a project's file, in the order of preference. Its override is `NAME.override.yaml`.
const FILE_STEMS: [&str; 2] = ["compose", "docker-compose"];
const EXTENSIONS: [&str; 2] = ["yaml", "yml"];

/// How deeply `include` and `extends` may nest. This also ends cycles.
const MAX_NESTING: usize = 10;

const MAX_LABEL_BYTES: usize = 63;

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
    pub(crate) dir: PathBuf,
    pub(crate) document: Node,
    pub(crate) variables: Variables,
    pub(crate) problems: Problems,
}

/// Turns any name into a DNS label, such as `My_App` into `my-app`.
pub(crate) fn dns_label(name: &str) -> String {
    let name = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    format!("{:.MAX_LABEL_BYTES$}", name.trim_matches('-')).trim_end_matches('-').to_owned()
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
        let name = dns_label(&name);
        if name.is_empty() {
            problems.error(
                &document.location,
                "the project's name needs a letter. Pass --project-name",
            );
        }

        problems.check()?;
        Ok(Self { name, dir, document, variables, problems })
    }

    /// Returns the names of the workloads of all services, including those of other profiles.
    #[must_use]
    pub fn service_names(&self) -> Vec<String> {
        match self.document.get("services").map(|node| &node.content) {
            Some(Content::Map(services)) => {
                services.keys().map(|name| Self::workload_name(name)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the claims of the volumes that are `external`, by their key and by their `name`.
    #[must_use]
    pub fn external_claims(&self) -> Vec<String> {
        let Some(Content::Map(volumes)) = self.document.get("volumes").map(|node| &node.content)
        else {
            return Vec::new();
        };

        let external = volumes.iter().filter(|(_, volume)| {
            volume.get("external").is_some_and(|external| external.text() != Some("false"))
        });
        let names = external.flat_map(|(key, volume)| {
            volume.get("name").and_then(Node::text).into_iter().chain([key.as_str()])
        });
        names.map(dns_label).collect()
    }

    /// Returns the name of a service's workload, such as `my-db` for `my_db`.
    #[must_use]
    pub fn workload_name(service: &str) -> String {
        dns_label(service)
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
        let text = std::fs::read_to_string(path).unwrap_or_else(|error| {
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
