//! Short-lived pods through which a command reaches images and volumes, with the rights that any pod
//! of the namespace has. They run the built-in pause image, and nothing of the project.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Scope};
use client::local_volumes::HOSTNAME_LABEL;
use client::{Key, Kind};
use collect_btree::CollectBTree as _;
use compose::{Service, labels};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::{Value, json};
use wire::apiserver::ContainerRef;

use super::deployed::Deployed;
use super::start::{containers, is_running};
use crate::cmd::restore::poll;
use crate::findings;

pub(super) const PAUSE_IMAGE: &str = "ironclad/pause:0.1.0";
const NOBODY: u32 = 65534;

/// When a pod stops whose command was killed.
pub(super) const MAX_LIFE_SECONDS: u32 = 7 * 24 * 3600;

/// The container of [`HelperPod::with_claims`].
pub(super) const FILES_CONTAINER: &str = "files";

pub(super) struct HelperPod<'a> {
    deployed: &'a Deployed,
    pub(super) pod: Pod,
}

/// Returns a container that any Pod Security level accepts.
pub(super) fn idle_container(name: &str, mounts: Value) -> Value {
    json!({
        "name": name, "image": PAUSE_IMAGE, "imagePullPolicy": "Never", "volumeMounts": mounts,
        "securityContext": {
            "runAsNonRoot": true, "runAsUser": NOBODY, "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
        },
    })
}

/// Returns the `affinity` of a pod that should run on `node`.
pub(super) fn preferring(node: &str) -> Value {
    let preference =
        json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [node]}]});
    json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": preference}]}})
}

/// Returns where [`HelperPod::with_claims`] mounts a claim.
pub(super) fn claim_path(claim: &str) -> String {
    format!("/volumes/{claim}")
}

pub(super) async fn delete_all(deployed: &Deployed) -> anyhow::Result<()> {
    let scope = Scope {
        labels: format!("{}={}", labels::HELPER_OF, deployed.project),
        ..deployed.pod_scope()
    };
    for pod in deployed.client().list::<Pod>(&scope).await?.0 {
        HelperPod { deployed, pod }.delete().await?;
    }
    Ok(())
}

impl<'a> HelperPod<'a> {
    /// Creates a pod of [`idle_container`]s. The end of the project's lock deletes it at the latest.
    pub(super) async fn create(deployed: &'a Deployed, mut spec: Value) -> anyhow::Result<Self> {
        spec["restartPolicy"] = "Never".into();
        spec["automountServiceAccountToken"] = false.into();
        spec["terminationGracePeriodSeconds"] = 0.into();
        spec["activeDeadlineSeconds"] = MAX_LIFE_SECONDS.into();
        let metadata = json!({"generateName": "compose-helper-", "labels": {labels::HELPER_OF: deployed.project}});

        // A ResourceQuota without a LimitRange demands limits, and a LimitRange may reject ours.
        match Self::from_manifest(deployed, json!({"metadata": metadata, "spec": spec})).await {
            Err(error) if error.downcast_ref().is_some_and(client::Error::is_forbidden) => {
                for container in spec["containers"].as_array_mut().into_iter().flatten() {
                    container["resources"] = json!({"requests": {"cpu": "0", "memory": "0"}, "limits": {"cpu": "50m", "memory": "16Mi"}});
                }
                Self::from_manifest(deployed, json!({"metadata": metadata, "spec": spec})).await
            }
            created => created,
        }
    }

    pub(super) async fn from_manifest(
        deployed: &'a Deployed,
        mut manifest: Value,
    ) -> anyhow::Result<Self> {
        manifest["metadata"]["namespace"] = deployed.namespace().into();
        let pod: Pod = client::json::from_value(manifest)?;
        Ok(Self { deployed, pod: deployed.client().create(&pod).await? })
    }

    /// Starts a pod that mounts `claims`. It runs where their `users` can, which binds new claims there.
    pub(super) async fn with_claims(
        deployed: &'a Deployed,
        claims: &BTreeSet<String>,
        users: &[&Service],
    ) -> anyhow::Result<Self> {
        let shared_by_replicas = users
            .iter()
            .filter(|service| service.workload["spec"]["volumeClaimTemplates"].is_null());
        let all = shared_by_replicas
            .flat_map(|service| service.claims())
            .chain(claims.iter().cloned())
            .collect_set();

        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        for (index, claim) in all.iter().enumerate() {
            let name = format!("claim-{index}");
            volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
            if claims.contains(claim) {
                mounts.push(json!({"name": name, "mountPath": claim_path(claim)}));
            }
        }

        let affinities =
            users.iter().map(|service| &service.pod_spec()["affinity"]["nodeAffinity"]);
        let affinity = affinities.max_by_key(|affinity| {
            affinity["requiredDuringSchedulingIgnoredDuringExecution"].is_object()
        });
        let spec = json!({
            "containers": [idle_container(FILES_CONTAINER, mounts.into())], "volumes": volumes,
            "affinity": {"nodeAffinity": affinity},
        });
        let mut helper = Self::create(deployed, spec).await?;
        helper.wait(deployed.timeout, is_running).await.context("cannot mount the volumes")?;
        Ok(helper)
    }

    fn key(&self) -> Key {
        Key::from_meta(&self.pod.metadata)
    }

    pub(super) fn node(&self) -> Option<String> {
        self.pod.spec.as_ref()?.node_name.clone()
    }

    pub(super) fn container(&self, name: &str) -> ContainerRef {
        super::files::container_of(&self.pod, name)
    }

    /// Waits until each container `has_settled`, and prints what delays that.
    pub(super) async fn wait(
        &mut self,
        timeout: Duration,
        has_settled: fn(&ContainerStatus) -> bool,
    ) -> anyhow::Result<()> {
        let deployed = self.deployed;
        let key = self.key();
        let settling = async {
            while containers(&self.pod).next().is_none() || !containers(&self.pod).all(has_settled)
            {
                self.pod =
                    poll(async || deployed.client().get(&key.namespace, &key.name).await).await?;
                let phase = self.pod.status.as_ref().and_then(|status| status.phase.as_deref());
                ensure!(phase != Some("Failed"), "pod {} has failed", key.name);
            }
            Ok(())
        };

        let in_time = async {
            tokio::time::timeout(timeout, settling)
                .await
                .ok()
                .context("it takes too long. If it is only slow, raise --wait-timeout")?
        };
        findings::explain_stalls(
            &deployed.session,
            findings::key_of(&Kind::of::<Pod>(), &key),
            in_time,
        )
        .await
    }

    pub(super) async fn delete(self) -> anyhow::Result<()> {
        let key = self.key();
        match self
            .deployed
            .client()
            .delete::<Pod>(&key.namespace, &key.name, DeleteOptions::default())
            .await
        {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
