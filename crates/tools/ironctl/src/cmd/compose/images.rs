//! Builds, pushes, pulls, pins and reads the images of a project, before anything is changed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use client::Kind;
use client::client::Scope;
use collect_btree::CollectBTree as _;
use compose::{Application, Build, Image, ImageSource, PullPolicy};
use daemon::{Clock, outln};
use k8s_openapi::api::core::v1::{Node, Pod};
use oci::registry::{PushedImage, Repository, Version};
use releases::images::{ImagePull, PullRequest};

use super::deployed::Deployed;
use super::identity::host_name;
use super::state::{Pin, ProjectState};
use crate::cmd::image::engine::{Engine, EngineFlag, LocalImage};
use crate::cmd::image::push::push_image;
use crate::cmd::image::registry::{Pushed, RepositoryClient};

/// When an image with `build` is built.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum BuildPolicy {
    #[default]
    Always,
    /// Only if the project has never had it.
    Missing,
    Never,
    /// Nothing is built or pushed, and an image that would be stays unread.
    DryRun,
}

/// What a command asks of the images.
#[derive(Debug, Clone, Default)]
pub(super) struct ImageOptions {
    pub(super) build: BuildPolicy,
    /// Further flags for the builder.
    pub(super) build_flags: Vec<String>,
    /// Replaces each `pull_policy`.
    pub(super) pull: Option<PullPolicy>,
    pub(super) engine: EngineFlag,
    /// The ID of the image that Docker runs for a service that is being adopted.
    pub(super) adopted: BTreeMap<String, String>,
    /// The images that some names must stand for.
    pub(super) fixed: BTreeMap<String, String>,
    /// The images of the running release, which the nodes need not pull before it is repeated.
    pub(super) running: BTreeSet<String>,
}

/// Decides whether a registry is asked what a name stands for. As with Docker, a tag that has moved is
/// deployed only after a pull.
fn pull_request(
    name: &str,
    policy: PullPolicy,
    pin: Option<&Pin>,
    now_seconds: i64,
) -> PullRequest {
    let by_name = |policy| PullRequest { reference: name.to_owned(), policy };
    let is_due = match policy {
        PullPolicy::Always => true,
        PullPolicy::After(seconds) => {
            pin.is_none_or(|pin| now_seconds.abs_diff(pin.pinned_seconds) >= seconds)
        }
        PullPolicy::Missing | PullPolicy::Never => false,
    };

    // The cluster's registry takes the place of Docker's own image store.
    match pin {
        _ if is_due || PushedImage::has_host(name) => by_name("Always"),
        Some(pin) => PullRequest::if_missing(&pin.reference),
        None if policy == PullPolicy::Never => by_name("Never"),
        None => by_name("IfNotPresent"),
    }
}

struct Resolver<'a> {
    deployed: &'a Deployed,
    state: &'a mut ProjectState,
    options: &'a ImageOptions,
    engine: Option<Engine>,
    built: Vec<(Build, Pushed)>,
    /// The names that must stand for one of Docker's images, with its ID.
    dockers_ids: BTreeMap<String, String>,
    now_seconds: i64,
}

/// Returns the image of each service, and updates the pins in `state`.
pub(super) async fn resolve(
    deployed: &Deployed,
    state: &mut ProjectState,
    application: &Application,
    options: &ImageOptions,
) -> anyhow::Result<BTreeMap<String, Image>> {
    let now_seconds = Clock::system().now().as_second();
    let mut resolver = Resolver {
        deployed,
        state,
        options,
        engine: options.engine.select().ok(),
        built: Vec::new(),
        dockers_ids: BTreeMap::new(),
        now_seconds,
    };

    let mut requests = BTreeMap::new();
    for service in &application.services {
        let source = &service.image;
        let has_own_wish = source.pull_policy != PullPolicy::Missing
            && source.build.is_none()
            && options.adopted.is_empty();
        if (has_own_wish || !requests.contains_key(&source.name))
            && let Some(request) = resolver.request_for(&service.name, source).await?
        {
            requests.insert(source.name.clone(), request);
        }
    }

    let images = resolver.pull_all(&requests).await?;
    let of_services = application.services.iter().filter_map(|service| {
        Some((service.name.clone(), images.get(&service.image.name)?.clone()))
    });
    Ok(of_services.collect_map())
}

impl Resolver<'_> {
    /// Builds or pushes an image if that is needed. Returns `None` if a dry run would have to.
    async fn request_for(
        &mut self,
        service: &str,
        source: &ImageSource,
    ) -> anyhow::Result<Option<PullRequest>> {
        let name = &source.name;
        let pin = self.state.pins.get(name).cloned();
        if let Some(reference) = self.options.fixed.get(name) {
            return Ok(Some(PullRequest::if_missing(reference)));
        }
        if let Some(id) = self.options.adopted.get(service) {
            return self.request_dockers_image(name, id).await;
        }

        if let Some(build) = &source.build {
            match (self.options.build, &pin) {
                (BuildPolicy::Always, _) | (BuildPolicy::Missing, None) => {
                    return self.build(name, build).await.map(Some);
                }
                (BuildPolicy::DryRun, pin) => {
                    outln!("{service} would be built, which may change its image");
                    return Ok(pin.as_ref().map(|pin| PullRequest::if_missing(&pin.reference)));
                }
                _ => {}
            }
        }

        let policy = self.options.pull.unwrap_or(source.pull_policy);
        let request = pull_request(name, policy, pin.as_ref(), self.now_seconds);
        if request.policy != "Always"
            && source.build.is_none()
            && let Some((engine, local)) = self.local_image(name)
        {
            let was_pushed = pin.as_ref().is_some_and(|pin| pin.pushed_by == Some(host_name()));
            if local.digests.is_empty() || was_pushed {
                return self.push_local(name, engine, &local.id).await;
            }

            // The registry may have another image of that name.
            if pin.is_none() && engine == Engine::Docker && local.has_unproven_digest() {
                return self.request_dockers_image(name, &local.id).await;
            }
        }

        if request.reference == *name && !PushedImage::has_host(name) {
            eprintln!("Pulling {name}");
        }
        Ok(Some(request))
    }

    /// Asks for exactly the image `id` of Docker: from a registry that has it, and otherwise from Docker.
    async fn request_dockers_image(
        &mut self,
        name: &str,
        id: &str,
    ) -> anyhow::Result<Option<PullRequest>> {
        self.dockers_ids.insert(name.to_owned(), id.to_owned());

        // A pushed copy would count against the quota, and go into every backup.
        if let Some(digest) = Engine::Docker.inspect(id).and_then(|local| local.digest_in(name)) {
            eprintln!("Pulling {name}");
            return Ok(Some(self.pin(name, &digest, None)));
        }
        self.push_local(name, Engine::Docker, id).await
    }

    fn local_image(&self, name: &str) -> Option<(Engine, LocalImage)> {
        Some((self.engine?, self.engine?.inspect(name)?))
    }

    /// Has the project's node pull and read images. The first pull chooses that node.
    async fn inspect(
        &mut self,
        requests: &BTreeMap<String, PullRequest>,
    ) -> anyhow::Result<BTreeMap<String, Result<Image, releases::Error>>> {
        let deployed = self.deployed;
        let mut results = BTreeMap::new();
        let mut unknown = BTreeMap::new();
        for (name, request) in requests {
            match self.state.images.get(&request.reference) {
                Some(image) if self.options.running.contains(&request.reference) => {
                    results.insert(name.clone(), Ok(image.clone()));
                }
                _ => drop(unknown.insert(name.clone(), request.clone())),
            }
        }
        if unknown.is_empty() {
            return Ok(results);
        }

        let mut pull =
            ImagePull::start(&deployed.api, &unknown, self.state.home_node.as_deref()).await?;
        let name = pull.helper.key().name;
        let waiting = async { Ok(pull.wait(deployed.timeout).await?) };
        let waited = deployed.explain_stalls(&Kind::of::<Pod>(), &name, waiting).await;

        let node = pull.helper.pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        self.state.home_node = self.state.home_node.take().or(node);
        results.extend(pull.finish().await?);
        waited.context("cannot pull the images")?;
        Ok(results)
    }

    async fn pull_all(
        &mut self,
        requests: &BTreeMap<String, PullRequest>,
    ) -> anyhow::Result<BTreeMap<String, Image>> {
        let mut results = self.inspect(requests).await?;

        // The engine may have credentials that the cluster lacks, or may have built the image.
        let mut pushed = BTreeMap::new();
        for (name, request) in requests.iter().filter(|(name, _)| results[*name].is_err()) {
            if let Some(id) = self.dockers_ids.get(name).cloned() {
                pushed.extend(
                    self.push_local(name, Engine::Docker, &id)
                        .await?
                        .map(|request| (name.clone(), request)),
                );
                continue;
            }

            let is_settled = self.state.pins.get(name).is_some_and(|pin| pin.pushed_by.is_none());
            if let Some((engine, local)) = self.local_image(name)
                && !is_settled
                && (request.policy != "Always" || local.digests.is_empty())
                && let Some(request) = self.push_local(name, engine, &local.id).await?
            {
                pushed.insert(name.clone(), request);
            }
        }
        results.extend(self.inspect(&pushed).await?);

        let mut images = BTreeMap::new();
        for (name, result) in results {
            let mut image = result.context("no service was changed")?;
            let requested = &pushed.get(&name).unwrap_or(&requests[&name]).reference;

            if image.reference.is_empty() {
                // It was loaded onto the nodes, which know it only by its name.
                self.state.pins.remove(&name);
                image.reference.clone_from(&name);
            } else if *requested == name {
                self.pin(&name, &image.reference, None);
            } else {
                image.reference.clone_from(requested);
            }
            images.insert(name, image);
        }

        // Only a digest stands for the same contents the next time.
        self.state.images.retain(|reference, _| self.options.running.contains(reference));
        let pinned = images.values().filter(|image| image.reference.contains('@'));
        self.state.images.extend(pinned.map(|image| (image.reference.clone(), image.clone())));
        Ok(images)
    }

    fn pin(&mut self, name: &str, reference: &str, pushed_by: Option<String>) -> PullRequest {
        let pin =
            Pin { reference: reference.to_owned(), pinned_seconds: self.now_seconds, pushed_by };
        self.state.pins.insert(name.to_owned(), pin);
        PullRequest::if_missing(reference)
    }

    fn in_registry(&self, repository: String) -> (PushedImage, RepositoryClient) {
        let repository =
            Repository { namespace: self.deployed.namespace().to_owned(), name: repository };
        let client = RepositoryClient::new(self.deployed.session.channel(), repository.clone());
        (PushedImage { repository, version: Version::Tag("latest".to_owned()) }, client)
    }

    /// Pushes the engine's image `id`, which the project calls `name`.
    async fn push_local(
        &mut self,
        name: &str,
        engine: Engine,
        id: &str,
    ) -> anyhow::Result<Option<PullRequest>> {
        let (image, client) = self.in_registry(compose::Project::repository_name(name));
        let pushed = match client.find(&image.version, &id.parse()?).await? {
            Some(pushed) => pushed,
            None if self.options.build == BuildPolicy::DryRun => {
                outln!("{name} would be pushed");
                return Ok(None);
            }
            None => {
                engine.tag(id, &image.to_string())?;
                let pushed =
                    push_image(&self.deployed.session, engine, &image.to_string(), &image).await?;
                eprintln!("Pushed {name}: {pushed}");
                pushed
            }
        };
        Ok(Some(self.pin(name, &pushed.image.to_string(), Some(host_name()))))
    }

    /// Builds and pushes an image, unless the same was just built for another service.
    async fn build(&mut self, name: &str, build: &Build) -> anyhow::Result<PullRequest> {
        let (image, client) = self.in_registry(build.repository.clone());
        let is_same = |other: &Build| {
            other.arguments == build.arguments && other.dockerfile == build.dockerfile
        };
        if let Some((_, pushed)) = self.built.iter().find(|(other, _)| is_same(other)) {
            let copy = client.copy(pushed, &image.version).await?;
            return Ok(self.pin(name, &copy.to_string(), None));
        }

        let engine = self.options.engine.select()?;
        let platform = foreign_platform(self.deployed).await;
        let mut command = build.clone();
        let context = command.arguments.pop();
        command.arguments.extend(self.options.build_flags.iter().cloned().chain(context));

        self.deployed.say(format_args!("Building {}", build.repository));
        let tag = image.to_string();
        let id = engine.build(&command, &tag, platform.as_deref());
        let found = match id.with_context(|| format!("cannot build {}", build.repository))? {
            Some(id) => client.find(&image.version, &id).await?,
            None => None,
        };
        let pushed = match found {
            Some(pushed) => pushed,
            None => push_image(&self.deployed.session, engine, &tag, &image).await?,
        };

        self.deployed.say(format_args!("Pushed {}: {pushed}", build.repository));
        let request = self.pin(name, &pushed.image.to_string(), None);
        self.built.push((build.clone(), pushed));
        Ok(request)
    }
}

/// Returns the platform to build for, if no node has this host's architecture.
async fn foreign_platform(deployed: &Deployed) -> Option<String> {
    let (nodes, _) = deployed.client().list::<Node>(&Scope::default()).await.ok()?;
    let architectures = nodes
        .into_iter()
        .filter_map(|node| Some(node.status?.node_info?.architecture))
        .collect_set();
    if architectures.contains(oci::manifest::host_architecture()) {
        return None;
    }
    architectures.first().map(|architecture| format!("linux/{architecture}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_tag_is_pulled_when_docker_would_pull_it() {
        let pin = Pin { reference: "db@old".into(), pinned_seconds: 0, pushed_by: None };

        for (name, policy, pin, expected) in [
            ("db", PullPolicy::Missing, None, ("db", "IfNotPresent")),
            ("db", PullPolicy::Missing, Some(&pin), ("db@old", "IfNotPresent")),
            ("db", PullPolicy::Always, Some(&pin), ("db", "Always")),
            ("db", PullPolicy::After(100), Some(&pin), ("db", "Always")),
            ("db", PullPolicy::After(101), Some(&pin), ("db@old", "IfNotPresent")),
            ("db", PullPolicy::Never, None, ("db", "Never")),
            (
                "ironclad.internal/a/b",
                PullPolicy::Missing,
                Some(&pin),
                ("ironclad.internal/a/b", "Always"),
            ),
        ] {
            let request = pull_request(name, policy, pin, 100);
            assert_eq!((request.reference.as_str(), request.policy), expected, "{policy:?}");
        }
    }
}
