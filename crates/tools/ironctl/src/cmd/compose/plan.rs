//! Looks at the cluster, the images and this computer, and converts the project with what was seen.
//! No service is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::ensure;
use collect_btree::CollectBTree as _;
use compose::{
    Application, Host, Inputs, Manifest, Observed, Options, Placement, Project, VolumeOrigin,
    writable_mounts,
};
use kinds::compose_release::ComposeReleaseSpec;
use releases::history::History;
use releases::pods::{containers, is_running, service_of};
use well_known::annotations::RESTORED_FROM;

use super::deployed::Deployed;
use super::folder::{self, EarlierFiles, Whereabouts};
use super::images::{self, ImageOptions};
use super::state::ProjectState;
use super::{identity, legacy, print_problems, report};
use crate::printers::escape_terminal;

/// What the command line asks for.
#[derive(Default)]
pub(super) struct PlanRequest {
    /// Without `namespace` and `observed`.
    pub(super) options: Options,
    pub(super) images: ImageOptions,
    pub(super) skips_dependencies: bool,
    /// See [`folder::own_node`].
    pub(super) own_node: Option<String>,
    /// The project's folder has moved to where the command runs.
    pub(super) takes_over: bool,
    /// The user wants uploads, even on a node.
    pub(super) prefers_upload: bool,
    pub(super) allows_missing_variables: bool,
    /// An image name stands for what the running release has under it, and not for the last build.
    pub(super) keeps_running_images: bool,
    /// The namespace is missing, so no image can be read.
    pub(super) skips_images: bool,
}

pub(super) struct Plan {
    /// The selected services.
    pub(super) application: Application,
    /// The project's objects before any change.
    pub(super) existing: Vec<Manifest>,
    /// With the decisions of this plan. It is not saved yet.
    pub(super) state: ProjectState,
    pub(super) placement: Placement,
    earlier_files: EarlierFiles,
    /// The project's folder, without links.
    pub(super) dir: PathBuf,
    /// The record of the release, without its manifests.
    pub(super) spec: ComposeReleaseSpec,
}

/// Returns the variables and files whose absence would change a running project by accident.
fn lost_inputs(inputs: &Inputs, last: Option<&ComposeReleaseSpec>) -> Vec<String> {
    match last {
        None => Vec::new(),
        // 0.2.0 recorded nothing.
        Some(last) if last.origin.directory.is_empty() => inputs.blank.iter().cloned().collect(),
        Some(last) => {
            last.inputs.iter().filter(|name| inputs.missing.contains(*name)).cloned().collect()
        }
    }
}

/// Returns the host names of this run, and those of earlier runs for the other services.
fn merge_hosts(given: &[Host], last: Option<&ComposeReleaseSpec>) -> Vec<Host> {
    let remembered =
        last.iter().flat_map(|last| &last.hosts).filter_map(|text| text.parse::<Host>().ok());
    let kept = remembered.filter(|host| given.iter().all(|other| other.service != host.service));
    kept.chain(given.iter().cloned()).collect()
}

/// Converts the services that the request selects.
fn select(
    project: &Project,
    options: &Options,
    request: &PlanRequest,
) -> anyhow::Result<Application> {
    let mut application = compose::convert(project, options).map_err(report)?;
    let mut names = options.services.iter().map(|name| Project::workload_name(name)).collect_set();
    if !request.skips_dependencies {
        names = application.with_dependencies(names);
    }
    if !names.is_empty() {
        application.retain(&names);
    }
    Ok(application)
}

/// Returns the image that the running release has for each image name in the file.
fn running_images(
    project: &Project,
    options: &Options,
    history: &History,
) -> anyhow::Result<BTreeMap<String, String>> {
    let running = history.deployed()?;
    let services = compose::convert(project, options).map_err(report)?.services.into_iter();
    let images = services.filter_map(|service| {
        Some((
            service.image.name,
            running.service(&service.name)?.workload.container()?.image.clone()?,
        ))
    });
    Ok(images.collect_map())
}

impl Plan {
    pub(super) async fn make(
        deployed: &Deployed,
        project: &Project,
        history: &History,
        request: &PlanRequest,
    ) -> anyhow::Result<Self> {
        let existing = deployed.api.list().await?;
        let last = history
            .current()
            .map(|release| release.spec.clone())
            .or_else(|| legacy::release_of(&existing));

        let inputs = project.inputs();
        let lost = lost_inputs(&inputs, last.as_ref());
        ensure!(
            lost.is_empty() || request.allows_missing_variables,
            "the running release may depend on {}, which this computer lacks, so nothing was changed. \
             Is .env missing? To deploy anyway, pass --allow-missing-variables",
            lost.join(", ")
        );

        let hosts = merge_hosts(&request.options.hosts, last.as_ref());
        let spec = ComposeReleaseSpec {
            origin: identity::origin_of(project),
            hosts: hosts.iter().filter(|host| !host.name.is_empty()).map(Host::to_string).collect(),
            inputs: inputs.present.into_iter().collect(),
            ..ComposeReleaseSpec::default()
        };
        let mut plan = Self {
            application: Application::default(),
            existing,
            state: ProjectState::load(deployed).await?,
            placement: Placement::default(),
            earlier_files: if request.takes_over {
                EarlierFiles::MoveToFolder
            } else {
                EarlierFiles::Reject
            },
            dir: project.dir.canonicalize()?,
            spec,
        };
        plan.locate_data(deployed, request).await?;

        let mut options = Options {
            namespace: deployed.namespace().to_owned(),
            observed: plan.observed(),
            ..request.options.clone()
        };
        let enabled = compose::enabled_services(project, &options);
        options.hosts = hosts;
        options.hosts.retain(|host| {
            enabled.contains(host.service.as_str()) || request.options.hosts.contains(host)
        });

        // The first conversion finds the errors and the images. The second knows what is in those.
        let unresolved = select(project, &options, request)?;
        if !request.skips_images {
            let running = history.working().map(|release| &release.spec.images);
            let mut images = request.images.clone();
            images.running =
                running.into_iter().flatten().map(|(_, own)| own.image.clone()).collect_set();
            if request.keeps_running_images {
                images.fixed = running_images(project, &options, history)?;
            }

            options.observed.images =
                images::resolve(deployed, &mut plan.state, &unresolved, &images).await?;
            options.observed.home_node.clone_from(&plan.state.home_node);
        }
        plan.application = select(project, &options, request)?;
        print_problems(&plan.application.warnings);
        if history.0.is_empty() {
            eprintln!("Unlike with Docker:");
            plan.application.notes.iter().for_each(|note| eprintln!("  {}", escape_terminal(note)));
        }

        plan.record_binds();
        Ok(plan)
    }

    /// Finds the nodes that have the project's data, and decides where that of bind mounts lives.
    async fn locate_data(
        &mut self,
        deployed: &Deployed,
        request: &PlanRequest,
    ) -> anyhow::Result<()> {
        let state = &mut self.state;
        let pods = deployed.api.pods().await?;
        legacy::pin_running_images(state, &pods);

        let mut writers = BTreeMap::<_, BTreeSet<_>>::new();
        for pod in pods.iter().filter(|pod| !service_of(pod).is_empty()) {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
            let mounts = pod.spec.as_ref().map(writable_mounts).unwrap_or_default();
            if node.is_some() && mounts.keys().any(|source| source.starts_with('/')) {
                writers.entry(service_of(pod).to_owned()).or_default().extend(node);
            }
        }
        state.service_nodes.extend(writers);

        let files = Project::files_claim(&deployed.project);
        let are_files_in_use = pods.iter().any(|pod| {
            containers(pod).any(is_running)
                && client::local_volumes::claim_names(pod).contains(&files)
        });

        // Once its claim is deleted, a folder can be uploaded in its place.
        let uses_folder = self
            .existing
            .iter()
            .any(|object| object.is_workload() || (object.is_claim() && object.name() == files));
        if request.prefers_upload
            && !uses_folder
            && state.folder.as_ref() == Some(&self.dir)
            && folder::own_node(deployed).await? == state.home_node
        {
            state.folder = None;
            state.binds.clear();
        }

        let mut is_restored_copy = false;
        if request.own_node.is_some()
            && state.folder.is_some()
            && let Some(claim) =
                self.existing.iter().find(|object| object.is_claim() && object.name() == files)
            && folder::linked_folder(deployed, claim).await?.is_none()
        {
            is_restored_copy = claim.annotation(RESTORED_FROM).is_some() || are_files_in_use;
        }
        if is_restored_copy && !request.takes_over {
            eprintln!(
                "note: the bind mounts are a restored copy in the cluster. To bring them here, run 'stop', move \
                 the old ones away, and pass --take-over"
            );
            self.placement = Placement::OtherFolder;
            return Ok(());
        }

        if request.takes_over {
            ensure!(request.own_node.is_some(), "--take-over needs an administrator on a node");
            let changes_folder =
                is_restored_copy || state.folder.as_ref().is_some_and(|folder| *folder != self.dir);
            ensure!(
                !changes_folder || !are_files_in_use,
                "the services still write to the old place. Run 'ironclad compose stop' before you move the files"
            );
            state.folder = state.folder.is_some().then(|| self.dir.clone());
            state.home_node.clone_from(&request.own_node);
            state.service_nodes.clear();
        }

        let mut data_nodes = BTreeSet::new();
        if request.own_node.is_some() {
            let claims = self.existing.iter().filter(|object| {
                object.is_claim() && (state.folder.is_none() || object.name() == files)
            });
            data_nodes = folder::volume_nodes(deployed, claims).await?;
        }
        if data_nodes.is_empty() && state.folder.is_some() {
            data_nodes.extend(state.home_node.clone());
        }

        let here = Whereabouts {
            dir: &self.dir,
            node: request.own_node.as_deref(),
            data_nodes: &data_nodes,
        };
        self.placement = folder::placement(state, &here);

        // A deployer controls the namespace's pods, so they get a copy of the folder.
        let links_new_folder = self.placement == Placement::ThisFolder && state.folder.is_none();
        if links_new_folder && request.images.adopted.is_empty() && deployed.is_confined().await? {
            eprintln!(
                "note: this namespace is set up for a deployer, so any bind mounts are uploaded"
            );
            self.placement = Placement::Uploaded;
        }
        match (self.placement, &state.folder) {
            (Placement::ThisFolder, _) => state.home_node.clone_from(&request.own_node),
            (Placement::OtherFolder, Some(folder)) => eprintln!(
                "note: the bind mounts are in {} on {}. If the project has moved here, pass --take-over",
                escape_terminal(&folder.display().to_string()),
                escape_terminal(state.home_node.as_deref().unwrap_or_default())
            ),
            _ => {}
        }
        Ok(())
    }

    fn observed(&self) -> Observed {
        let legacy_claims = self
            .existing
            .iter()
            .filter(|object| object.is_claim() && VolumeOrigin::of(object).is_none());
        Observed {
            images: BTreeMap::new(),
            legacy_claims: legacy_claims.map(|claim| claim.name().to_owned()).collect_set(),
            placement: self.placement,
            binds: self.state.binds.clone(),
            home_node: self.state.home_node.clone(),
            service_nodes: self.state.service_nodes.clone(),
            salt: Some(self.state.salt.clone()),
        }
    }

    fn record_binds(&mut self) {
        for bind in self.application.services.iter().flat_map(|service| &service.binds) {
            self.state.binds.insert(bind.name.clone(), bind.location.clone());
            if self.placement == Placement::ThisFolder {
                self.state.folder = Some(self.dir.clone());
            }
        }
    }

    pub(super) fn has_claim(&self, name: &str) -> bool {
        self.existing.iter().any(|object| object.is_claim() && object.name() == name)
    }

    pub(super) fn workloads(&self) -> impl Iterator<Item = &Manifest> {
        self.existing.iter().filter(|object| object.is_workload())
    }

    /// Creates what a release cannot: its Secrets, which no running pod uses yet, and its claims.
    pub(super) async fn create_prerequisites(&self, deployed: &Deployed) -> anyhow::Result<()> {
        for secret in self.application.objects().filter(|object| object.is_configuration()) {
            deployed.apply(secret).await?;
        }
        deployed.join_networks(&self.application.external_networks).await?;

        for claim in self.application.claims() {
            // It would be empty, in place of the folder.
            ensure!(
                self.placement != Placement::OtherFolder
                    || VolumeOrigin::of(claim) != Some(VolumeOrigin::Files)
                    || self.has_claim(&Project::files_claim(&deployed.project)),
                "the claim of the bind mounts is gone. Run 'ironclad compose up' in the project's folder on its node"
            );
            deployed.apply(claim).await?;
        }

        // The snapshot must have all that this release can write to.
        match (self.placement, &self.state.home_node) {
            (Placement::ThisFolder, Some(node)) => {
                folder::link(deployed, &self.application, &self.dir, node, self.earlier_files).await
            }
            _ => Ok(()),
        }
    }

    /// Deletes the partial copies that an interrupted command has made.
    pub(super) async fn discard_incomplete_claims(
        &mut self,
        deployed: &Deployed,
    ) -> anyhow::Result<()> {
        let names = std::mem::take(&mut self.state.incomplete_claims);
        let claims = self
            .existing
            .extract_if(.., |object| object.is_claim() && names.contains(object.name()));
        deployed.delete_all(claims.collect()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_input_that_the_running_release_had_is_lost() {
        let missing = BTreeSet::from(["PASSWORD".to_owned(), "UNUSED".to_owned()]);
        let inputs = Inputs { blank: missing.clone(), missing, ..Inputs::default() };
        assert!(lost_inputs(&inputs, None).is_empty());

        let mut last =
            ComposeReleaseSpec { inputs: vec!["PASSWORD".into()], ..ComposeReleaseSpec::default() };
        assert_eq!(lost_inputs(&inputs, Some(&last)), ["PASSWORD", "UNUSED"], "a release of 0.2.0");
        last.origin.directory = "/shop".into();
        assert_eq!(lost_inputs(&inputs, Some(&last)), ["PASSWORD"]);
    }
}
