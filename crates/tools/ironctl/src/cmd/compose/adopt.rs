//! Takes over a project that Docker runs on this node. Docker's volumes are only read.
//!
//! rsync copies the volumes while the containers run, and what has changed once they have stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use client::local_volumes;
use collect_btree::CollectBTree as _;
use compose::{Manifest, Placement, Project, VolumeOrigin, labels};
use daemon::{Clock, outln};
use releases::helper_pod;
use serde::{Deserialize, Serialize};
use serde_json::json;
use walkdir::WalkDir;
use well_known::annotations::COMPOSE_VOLUME;
use wire::apiserver::ListCopiesRequest;
use wire::apiserver::volumes_client::VolumesClient;

use super::deployed::Deployed;
use super::plan::Plan;
use super::state::ProjectState;
use super::{folder, requests};

const LABEL_PREFIX: &str = "com.docker.compose";
const RSYNC_FLAGS: [&str; 9] = [
    "--archive",
    "--hard-links",
    "--acls",
    "--xattrs",
    "--filter=-x security.selinux",
    "--filter=-x system.*",
    "--sparse",
    "--numeric-ids",
    "--modify-window=-1",
];
/// rsync's exit codes if files changed or were deleted while it ran.
const RSYNC_CHANGED_CODES: [i32; 2] = [23, 24];
/// A file that was written this shortly before a copy may change again without a new time.
const SETTLE_SECONDS: i64 = 2;

/// The parts of `docker inspect` that matter here.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerContainer {
    id: String,
    image: String,
    /// Only the containerd image store has it, since Docker 28.
    image_manifest_descriptor: Option<Descriptor>,
    config: ContainerConfig,
    host_config: HostConfig,
    state: ContainerState,
    mounts: Vec<DockerMount>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Descriptor {
    digest: String,
    #[serde(default)]
    platform: Platform,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerConfig {
    /// The name of the image.
    #[serde(default)]
    image: String,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    restart_policy: RestartPolicy,
    port_bindings: Option<BTreeMap<String, Option<Vec<PortBinding>>>>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PortBinding {
    host_port: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
    maximum_retry_count: u32,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerState {
    running: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerMount {
    /// Only a volume has one.
    name: Option<String>,
    destination: String,
}

impl DockerContainer {
    fn label(&self, name: &str) -> &str {
        self.config.labels.get(&format!("{LABEL_PREFIX}.{name}")).map_or("", String::as_str)
    }

    fn service(&self) -> String {
        Project::workload_name(self.label("service"))
    }

    /// Returns the ID under which Docker has the container's image now.
    ///
    /// In the containerd store, an ID names an index, which includes attestations and so is new after each build.
    /// Docker then drops the old index, although an unchanged container still runs the same manifest.
    fn image_id(&self) -> anyhow::Result<String> {
        let inspect =
            |arguments: &[&str]| docker(&[&["image", "inspect"], arguments].concat()).ok();
        if inspect(&["--", &self.image]).is_some() {
            return Ok(self.image.clone());
        }

        let name = &self.config.image;
        let same_manifest =
            self.image_manifest_descriptor.as_ref().and_then(|Descriptor { digest, platform }| {
                let id = inspect(&["--format={{.Id}}", "--", name])?;
                let platform = format!("--platform={}/{}", platform.os, platform.architecture);
                let manifest = inspect(&["--format={{.Descriptor.Digest}}", &platform, "--", &id])?;
                (manifest == *digest).then_some(id)
            });
        same_manifest.with_context(|| {
            format!(
                "Docker no longer has the image that {} runs, so nothing was changed. Run 'docker compose up -d \
                 --force-recreate' first",
                self.service()
            )
        })
    }

    fn restart_flag(&self) -> String {
        match &self.host_config.restart_policy {
            RestartPolicy { name, .. } if name.is_empty() => "no".to_owned(),
            RestartPolicy { name, maximum_retry_count: 0 } => name.clone(),
            RestartPolicy { name, maximum_retry_count } => format!("{name}:{maximum_retry_count}"),
        }
    }
}

fn docker(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("docker")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .context("cannot run docker")?;
    ensure!(
        output.status.success(),
        "docker {} failed: {}",
        arguments[0],
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the directory of one of Docker's volumes, unless it has none or is a mount of something else.
fn volume_directory(name: &str) -> Option<PathBuf> {
    let path = docker(&[
        "volume",
        "inspect",
        "--format",
        "{{if not .Options}}{{.Mountpoint}}{{end}}",
        "--",
        name,
    ])
    .ok()?;
    (!path.is_empty()).then(|| path.into())
}

/// One of Docker's volumes, and the directory of its claim.
struct VolumeCopy {
    source: PathBuf,
    destination: PathBuf,
}

impl VolumeCopy {
    fn rsync(&self, flags: &[&str], input: &[u8], accepted_codes: &[i32]) -> anyhow::Result<()> {
        let mut command = Command::new("rsync");
        command.args(RSYNC_FLAGS).args(flags).arg(self.source.join("")).arg(&self.destination);
        let mut child = command.stdin(Stdio::piped()).spawn().context("cannot run rsync")?;
        child.stdin.take().context("rsync has no input")?.write_all(input)?;

        let status = child.wait()?;
        ensure!(
            status.success() || status.code().is_some_and(|code| accepted_codes.contains(&code)),
            "cannot copy {}: rsync failed ({status})",
            self.source.display()
        );
        sync(&self.destination)
    }

    /// Completes the copy that began at `started_seconds`, now that nothing writes.
    fn finish(&self, started_seconds: i64) -> anyhow::Result<()> {
        // A write through a memory mapping can leave a file's size and time as the first pass saw them.
        let mut changed = Vec::new();
        for file in WalkDir::new(&self.source) {
            let file = file?;
            if file.file_type().is_file()
                && file.metadata()?.ctime() >= started_seconds - SETTLE_SECONDS
            {
                changed.extend(file.path().strip_prefix(&self.source)?.as_os_str().as_bytes());
                changed.push(0);
            }
        }

        self.rsync(&["--ignore-times", "--force", "--from0", "--files-from=-"], &changed, &[])?;
        self.rsync(&["--delete"], b"", &[])
    }
}

fn sync(path: &Path) -> anyhow::Result<()> {
    file_transfer::sync_file_system(&File::open(path)?)
        .with_context(|| format!("cannot flush {}", path.display()))
}

/// The containers that Docker has for a project's folder.
#[derive(Serialize, Deserialize)]
pub(super) struct DockerProject {
    containers: Vec<DockerContainer>,
}

/// An adoption in progress.
#[derive(Serialize, Deserialize)]
pub(super) struct Adoption {
    docker: DockerProject,
    /// Docker's volume for each claim.
    sources: BTreeMap<String, String>,
}

impl DockerProject {
    /// # Errors
    /// If there is no Docker, or it does not answer.
    pub(super) fn find(project: &Project) -> anyhow::Result<Self> {
        let filter = format!("label={LABEL_PREFIX}.project={}", project.docker_name);
        let ids = docker(&["ps", "--all", "--quiet", "--filter", &filter])?;
        if ids.is_empty() {
            return Ok(Self { containers: Vec::new() });
        }

        let json = docker(&Vec::from_iter(["inspect"].into_iter().chain(ids.lines())))?;
        let mut containers: Vec<DockerContainer> =
            serde_json::from_str(&json).context("cannot read Docker's containers")?;
        let dir = project.dir.canonicalize()?;
        containers.retain(|container| {
            let is_elsewhere = Path::new(container.label("project.working_dir"))
                .canonicalize()
                .is_ok_and(|own| own != dir);
            container.label("oneoff") != "True" && !is_elsewhere
        });
        containers.sort_by_key(|container| container.label("container-number").parse::<u32>().ok());
        Ok(Self { containers })
    }

    /// Fails if Docker runs the project, whose folder two databases would then write to.
    pub(super) fn check_not_running(&self, project: &Project) -> anyhow::Result<()> {
        let is_running = self.containers.iter().any(|container| container.state.running);
        ensure!(
            !is_running,
            "Docker runs {} on this host, so nothing was changed. To take it over with its data, pass \
             --adopt. Otherwise run 'docker compose stop' first",
            project.name
        );
        Ok(())
    }

    /// Returns whether Docker has a named or an anonymous volume of the project.
    pub(super) fn has_volumes(&self, project: &Project) -> bool {
        let mounts = self.containers.iter().flat_map(|container| &container.mounts);
        let named = project.volume_claims().into_values().map(|volume| volume.docker_name);
        mounts
            .filter_map(|mount| mount.name.clone())
            .chain(named)
            .any(|name| volume_directory(&name).is_some())
    }

    /// Returns the ID of the image of each service.
    ///
    /// # Errors
    /// If Docker no longer has an image.
    pub(super) fn images(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let of_container =
            |container: &DockerContainer| Ok((container.service(), container.image_id()?));
        self.containers.iter().map(of_container).collect()
    }
}

impl Adoption {
    /// Finds the claim for each of Docker's volumes, and adds those for external ones to `plan`.
    pub(super) fn plan(
        docker: DockerProject,
        project: &Project,
        plan: &mut Plan,
    ) -> anyhow::Result<Self> {
        ensure!(
            plan.placement == Placement::ThisFolder,
            "the project already has data in the cluster. Choose another --namespace"
        );
        let mut sources = BTreeMap::new();
        let mut ordinals = BTreeMap::<String, u64>::new();

        for container in &docker.containers {
            let name = container.service();
            let Some(service) = plan.application.service(&name) else {
                ensure!(
                    !container.state.running,
                    "Docker also runs {name}. Enable its profile, or stop it"
                );
                continue;
            };
            let ordinal =
                *ordinals.entry(name.clone()).and_modify(|ordinal| *ordinal += 1).or_default();

            for DockerMount { name: volume, destination } in &container.mounts {
                let Some(volume) =
                    volume.as_ref().filter(|volume| volume_directory(volume).is_some())
                else {
                    continue;
                };
                let claim = service.claim_at(destination, ordinal).filter(|claim| {
                    service.claims().contains(claim)
                        && *claim != Project::files_claim(&project.name)
                });
                let earlier = claim.clone().and_then(|claim| sources.insert(claim, volume.clone()));
                ensure!(
                    claim.is_some() && earlier.is_none_or(|other| other == *volume),
                    "the file has no volume for what Docker's {name} has at {destination}. Run 'docker compose up -d' first"
                );
            }
        }

        // These include the volumes of other profiles, and those that `docker compose down` has left.
        for (claim, volume) in project.volume_claims() {
            if volume_directory(&volume.docker_name).is_some() {
                sources.entry(claim).or_insert(volume.docker_name);
            }
        }
        ensure!(
            !sources.is_empty() || !docker.containers.is_empty(),
            "Docker has nothing of the project {} in this folder",
            project.docker_name
        );

        for claim in sources.keys() {
            ensure!(
                !plan.has_claim(claim) || plan.state.incomplete_claims.contains(claim),
                "the cluster already has the volume {claim}. To keep its data, leave out --adopt. To \
                 delete it, run 'ironclad compose down --volumes'"
            );
            if plan.application.claims().all(|manifest| manifest.name() != claim) {
                plan.application.shared.push(claim_manifest(&project.name, claim)?);
            }
        }

        let adoption = Self { docker, sources };
        adoption.check_sources()?;
        Ok(adoption)
    }

    fn check_sources(&self) -> anyhow::Result<()> {
        for volume in self.sources.values() {
            let directory = volume_directory(volume).unwrap_or_default();
            directory.read_dir().with_context(|| {
                format!("cannot read Docker's volume {volume}. Run the command with sudo")
            })?;

            let users =
                docker(&["ps", "--quiet", "--no-trunc", "--filter", &format!("volume={volume}")])?;
            if let Some(other) = users
                .lines()
                .find(|id| self.docker.containers.iter().all(|container| container.id != *id))
            {
                bail!(
                    "Docker's container {other:.12} also uses the volume {volume}. Stop it first"
                );
            }
        }
        Ok(())
    }

    pub(super) fn claims(&self) -> BTreeSet<String> {
        self.sources.keys().cloned().collect_set()
    }

    /// Returns the ports of this host that Docker's containers give up.
    pub(super) fn ports(&self) -> BTreeSet<u32> {
        let running = self.docker.containers.iter().filter(|container| container.state.running);
        let bindings = running.flat_map(|container| {
            container
                .host_config
                .port_bindings
                .iter()
                .flat_map(BTreeMap::values)
                .flatten()
                .flatten()
        });
        bindings
            .filter_map(|binding| binding.host_port.split('-').next()?.parse().ok())
            .collect_set()
    }

    pub(super) fn preview(&self) {
        for (claim, volume) in &self.sources {
            outln!("Docker's volume {volume} would be copied to {claim}");
        }
        outln!("Docker's containers would be stopped");
    }

    /// Has the node create the claims' directories, and finds those.
    async fn open_claims(
        &self,
        deployed: &Deployed,
        node: &str,
    ) -> anyhow::Result<Vec<VolumeCopy>> {
        let mut volumes = Vec::new();
        for claim in self.sources.keys() {
            volumes.push(
                local_volumes::describe(&folder::provision(deployed, claim, node).await?)
                    .unwrap_or_default(),
            );
        }
        deployed.mount(&self.claims(), &[]).await?.delete().await?;

        let request = ListCopiesRequest { node: node.to_owned(), ..ListCopiesRequest::default() };
        let listed = VolumesClient::new(deployed.session.channel())
            .list_copies(request)
            .await
            .map_err(client::Error::from)?
            .into_inner();

        let copy_of = |(source, volume): (&String, local_volumes::LocalVolume)| {
            let on_node = listed
                .copies
                .iter()
                .find(|copy| Path::new(&copy.path).ends_with(&volume.directory));
            let destination =
                PathBuf::from(&on_node.context("the node has not created a volume")?.path);
            ensure!(
                destination.read_dir()?.next().is_none(),
                "{} is not empty",
                destination.display()
            );
            Ok(VolumeCopy {
                source: volume_directory(source).context("a volume of Docker is gone")?,
                destination,
            })
        };
        self.sources.values().zip(volumes).map(copy_of).collect()
    }

    /// Copies the data, and stops Docker's containers. The claims must exist.
    pub(super) async fn move_data(
        &self,
        deployed: &Deployed,
        plan: &mut Plan,
    ) -> anyhow::Result<()> {
        let copies =
            self.open_claims(deployed, plan.state.home_node.as_deref().unwrap_or_default()).await?;
        let started_seconds = Clock::system().now().as_second();
        for (copy, volume) in copies.iter().zip(self.sources.values()) {
            outln!("Copying Docker's volume {volume} while the app runs");
            sync(&copy.source)?;
            copy.rsync(&[], b"", &RSYNC_CHANGED_CODES)?;
        }

        let running = Vec::from_iter(
            self.docker.containers.iter().filter(|container| container.state.running),
        );
        for container in &running {
            plan.state
                .stopped_containers
                .entry(container.id.clone())
                .or_insert(container.restart_flag());
        }
        plan.state.save(deployed).await?;

        // Otherwise Docker would start them at the next boot.
        for container in
            self.docker.containers.iter().filter(|container| container.restart_flag() != "no")
        {
            docker(&["update", "--restart=no", &container.id])?;
        }
        outln!("Stopping Docker's containers");
        for wave in plan.application.stop_order() {
            let ids = Vec::from_iter(
                running
                    .iter()
                    .filter(|container| wave.contains(&container.service()))
                    .map(|container| container.id.as_str()),
            );
            if !ids.is_empty() {
                docker(&[&["stop"], &ids[..]].concat())?;
            }
        }

        outln!("Copying what has changed meanwhile");
        copies.iter().try_for_each(|copy| copy.finish(started_seconds))?;
        plan.state.incomplete_claims.clear();
        plan.state.save(deployed).await
    }

    /// Waits for a `docker stop` that a killed command has left running, which would undo a start.
    pub(super) async fn await_stopped(&self, deployed: &Deployed) -> anyhow::Result<()> {
        let state = ProjectState::load(deployed).await?;
        for container in &self.docker.containers {
            if state.stopped_containers.contains_key(&container.id) {
                docker(&["stop", &container.id])?;
            }
        }
        Ok(())
    }

    /// Returns the app to Docker unless `result` is a success.
    pub(super) async fn end<T>(
        &self,
        deployed: &Deployed,
        result: anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        if result.is_ok() {
            let mut state = ProjectState::load(deployed).await?;
            state.stopped_containers.clear();
            state.save(deployed).await?;
            outln!("Docker's containers are stopped, and its volumes are as they were then.");
            return result;
        }

        match self.give_back(deployed).await {
            Ok(()) => result.context("the adoption has failed, and the app is back with Docker"),
            Err(error) => result.context(format!(
                "the adoption has failed, and so has the return to Docker ({error:#}). Run 'ironclad \
                 compose down', and then 'docker compose up -d --force-recreate'"
            )),
        }
    }

    /// Removes the project from the cluster, and starts Docker's containers again.
    async fn give_back(&self, deployed: &Deployed) -> anyhow::Result<()> {
        requests::cancel_all(deployed).await?;
        helper_pod::delete_all(&deployed.api).await?;
        let (claims, others): (Vec<_>, Vec<_>) =
            deployed.api.list().await?.into_iter().partition(|object| object.is_claim());
        deployed.delete_all(others).await?;

        // Docker lists the newest container first, and Compose has created dependencies first.
        let mut state = ProjectState::load(deployed).await?;
        for container in self.docker.containers.iter().rev() {
            if let Some(restart) = state.stopped_containers.remove(&container.id) {
                docker(&["update", &format!("--restart={restart}"), &container.id])?;
                start_container(&container.id).await?;
            }
        }

        deployed
            .delete_all(
                claims
                    .into_iter()
                    .filter(|claim| self.sources.contains_key(claim.name()))
                    .collect(),
            )
            .await?;
        state.incomplete_claims.clear();
        state.pins.clear();
        state.save(deployed).await
    }
}

/// The proxy takes a moment to give up the container's ports.
async fn start_container(id: &str) -> anyhow::Result<()> {
    const PATIENCE: std::time::Duration = std::time::Duration::from_secs(15);
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        match docker(&["start", id]) {
            Err(_) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(super::deployed::POLL_INTERVAL).await
            }
            result => return result.map(drop),
        }
    }
}

fn claim_manifest(project: &str, name: &str) -> serde_json::Result<Manifest> {
    Manifest::from_json(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {
            "name": name, "labels": {labels::PROJECT: project, labels::MANAGED_BY: labels::MANAGER},
            "annotations": {COMPOSE_VOLUME: json!(VolumeOrigin::Named).to_string()},
        },
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": compose::DEFAULT_VOLUME_SIZE}}},
    }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn second_pass_copies_a_change_that_keeps_size_and_time() {
        let [source, destination] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let copy = VolumeCopy {
            source: source.path().to_owned(),
            destination: destination.path().to_owned(),
        };
        let table = copy.source.join("table");
        fs::write(&table, "old").unwrap();
        fs::write(copy.source.join("pid"), "1").unwrap();

        let started_seconds = Clock::system().now().as_second();
        copy.rsync(&[], b"", &[]).unwrap();
        let modified = table.metadata().unwrap().modified().unwrap();
        fs::write(&table, "new").unwrap();
        fs::File::open(&table).unwrap().set_modified(modified).unwrap();
        fs::remove_file(copy.source.join("pid")).unwrap();

        copy.finish(started_seconds).unwrap();
        assert_eq!(fs::read_to_string(copy.destination.join("table")).unwrap(), "new");
        assert!(!copy.destination.join("pid").exists());
    }
}
