//! Short-lived pods through which a user reaches images and volumes, with the rights that any pod of
//! the namespace has. They run the built-in pause image, and nothing of the project.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::Key;
use client::client::{DeleteOptions, Scope};
use collect_btree::CollectBTree as _;
use compose::{Service, labels};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kinds::condition::printable;
use serde_json::{Value, json};
use wire::apiserver::ContainerRef;

use crate::error::{Error, Result};
use crate::pods::{containers, is_active, waiting_reason};
use crate::project::{POLL_INTERVAL, ProjectClient, found};

/// The image of every helper pod, which each node has.
pub const PAUSE_IMAGE: &str = "ironclad/pause:0.1.0";
const NOBODY: u32 = 65534;

/// When a pod stops whose command was killed.
pub const MAX_LIFE_SECONDS: u32 = 7 * 24 * 3600;

/// The container of [`HelperPod::with_claims`].
pub const FILES_CONTAINER: &str = "files";

/// A pod that has been created, and that its user must delete.
pub struct HelperPod<'a> {
    project: &'a ProjectClient,
    /// As it was last seen.
    pub pod: Pod,
}

/// Returns a container that any Pod Security level accepts.
pub(crate) fn idle_container(name: &str, mounts: Value) -> Value {
    json!({
        "name": name, "image": PAUSE_IMAGE, "imagePullPolicy": "Never", "volumeMounts": mounts,
        "securityContext": {
            "runAsNonRoot": true, "runAsUser": NOBODY, "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
        },
    })
}

/// Returns where [`HelperPod::with_claims`] mounts a claim.
#[must_use]
pub fn claim_path(claim: &str) -> String {
    format!("/volumes/{claim}")
}

/// Returns a container of a pod, for the `Containers` service.
#[must_use]
pub fn container_of(pod: &Pod, container: &str) -> ContainerRef {
    let Key { namespace, name } = Key::from_meta(&pod.metadata);
    ContainerRef { namespace, pod: name, uid: String::new(), container: container.to_owned() }
}

/// Deletes the helper pods that a killed command has left.
///
/// # Errors
/// If a request fails.
pub async fn delete_all(project: &ProjectClient) -> Result<()> {
    let scope =
        Scope { labels: format!("{}={}", labels::HELPER_OF, project.name), ..project.scope() };
    for pod in project.client.list::<Pod>(&scope).await?.0 {
        HelperPod { project, pod }.delete().await?;
    }
    Ok(())
}

impl<'a> HelperPod<'a> {
    /// Creates a pod of [`idle_container`]s.
    pub(crate) async fn create(project: &'a ProjectClient, mut spec: Value) -> Result<Self> {
        spec["restartPolicy"] = "Never".into();
        spec["automountServiceAccountToken"] = false.into();
        spec["terminationGracePeriodSeconds"] = 0.into();
        spec["activeDeadlineSeconds"] = MAX_LIFE_SECONDS.into();
        let metadata =
            json!({"generateName": "compose-helper-", "labels": {labels::HELPER_OF: project.name}});
        let pod =
            |spec: &Value| client::json::from_value(json!({"metadata": metadata, "spec": spec}));

        // A ResourceQuota without a LimitRange demands limits, and a LimitRange may reject ours.
        match Self::from_pod(project, pod(&spec)?).await {
            Err(Error::Api(error)) if error.is_forbidden() => {
                for container in spec["containers"].as_array_mut().into_iter().flatten() {
                    container["resources"] = json!({"requests": {"cpu": "0", "memory": "0"}, "limits": {"cpu": "50m", "memory": "16Mi"}});
                }
                Self::from_pod(project, pod(&spec)?).await
            }
            created => created,
        }
    }

    /// Creates any pod.
    ///
    /// # Errors
    /// If the API server rejects it.
    pub async fn from_pod(project: &'a ProjectClient, mut pod: Pod) -> Result<Self> {
        pod.metadata.namespace = Some(project.namespace.clone());
        Ok(Self { project, pod: project.client.create(&pod).await? })
    }

    /// Creates a pod that mounts `claims`. It runs where their `users` can, which binds new claims there.
    ///
    /// # Errors
    /// If the API server rejects it.
    pub async fn with_claims(
        project: &'a ProjectClient,
        claims: &BTreeSet<String>,
        users: &[&Service],
    ) -> Result<Self> {
        let shared_by_replicas =
            users.iter().filter(|own| own.workload.claim_templates().is_empty());
        let all = shared_by_replicas.flat_map(|own| own.claims()).chain(claims.iter().cloned());

        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        for (index, claim) in all.collect_set().iter().enumerate() {
            let name = format!("claim-{index}");
            volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
            if claims.contains(claim) {
                mounts.push(json!({"name": name, "mountPath": claim_path(claim)}));
            }
        }

        let affinity = users
            .iter()
            .filter_map(|own| own.workload.pod_spec()?.affinity.as_ref()?.node_affinity.as_ref())
            .max_by_key(|own| own.required_during_scheduling_ignored_during_execution.is_some());
        let spec = json!({
            "containers": [idle_container(FILES_CONTAINER, mounts.into())], "volumes": volumes,
            "affinity": {"nodeAffinity": affinity},
        });
        Self::create(project, spec).await
    }

    /// Creates a pod that reads some `paths` of a claim, each in its place below [`claim_path`]. A claim
    /// that is linked to a folder cannot be mounted as a whole.
    ///
    /// # Errors
    /// If the API server rejects it.
    pub async fn with_paths(
        project: &'a ProjectClient,
        claim: &str,
        paths: &[&PathBuf],
    ) -> Result<Self> {
        let mount = |path: &&PathBuf| {
            let target =
                PathBuf::from_iter(Path::new(&claim_path(claim)).iter().chain(path.iter()));
            json!({"name": "claim", "subPath": path, "mountPath": target, "readOnly": true})
        };
        let spec = json!({
            "containers": [idle_container(FILES_CONTAINER, paths.iter().map(mount).collect())],
            "volumes": [{"name": "claim", "persistentVolumeClaim": {"claimName": claim}}],
        });
        Self::create(project, spec).await
    }

    /// Returns its namespace and name.
    #[must_use]
    pub fn key(&self) -> Key {
        Key::from_meta(&self.pod.metadata)
    }

    /// Returns one of its containers.
    #[must_use]
    pub fn container(&self, name: &str) -> ContainerRef {
        container_of(&self.pod, name)
    }

    /// Waits until each container `has_settled`. An API server that restarts only delays that.
    ///
    /// # Errors
    /// If the pod fails, or takes longer than `timeout`.
    pub async fn wait(
        &mut self,
        timeout: Duration,
        has_settled: fn(&ContainerStatus) -> bool,
    ) -> Result<()> {
        let Key { namespace, name } = self.key();
        let deadline = tokio::time::Instant::now() + timeout;

        while containers(&self.pod).next().is_none() || !containers(&self.pod).all(has_settled) {
            let misconfigured = containers(&self.pod).find(|container| {
                !has_settled(container)
                    && waiting_reason(container) == Some("CreateContainerConfigError")
            });
            if let Some(state) = misconfigured.and_then(|own| own.state.as_ref()?.waiting.as_ref())
            {
                return Err(Error::HelperMisconfigured(printable(
                    state.message.as_deref().unwrap_or_default(),
                )));
            }
            if tokio::time::Instant::now() > deadline {
                return Err(Error::HelperTimedOut(name));
            }
            tokio::time::sleep(POLL_INTERVAL).await;

            match self.project.client.get(&namespace, &name).await {
                Err(error) if error.is_unavailable() => {}
                read => self.pod = read?,
            }
            if !is_active(&self.pod) {
                return Err(Error::HelperFailed(name));
            }
        }
        Ok(())
    }

    /// Deletes it.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn delete(self) -> Result<()> {
        let Key { namespace, name } = self.key();
        let options = DeleteOptions::default();
        found(self.project.client.delete::<Pod>(&namespace, &name, options).await).map(drop)
    }
}
