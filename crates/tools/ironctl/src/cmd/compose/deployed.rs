//! A project in the cluster, as a command sees it: the `releases` crate's client, with progress lines.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::quantity::Quantity;
use client::{Client, Kind, Patch};
use compose::{Manifest, NETWORK_MEMBER_DOMAIN, Service};
use daemon::outln;
use futures::FutureExt as _;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaimSpec, Pod, ServiceAccount};
use kinds::compose_release::DEFAULT_TIMEOUT_SECONDS;
use releases::helper_pod::HelperPod;
use releases::history::History;
use releases::pods::is_running;
use releases::project::{ProjectClient, resource_of};
use serde_json::json;
use wire::apiserver::containers_client::ContainersClient;

use crate::context::Session;
use crate::findings;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A project in a namespace.
pub(super) struct Deployed {
    pub(super) session: Session,
    pub(super) api: ProjectClient,
    pub(super) project: String,
    /// How long to wait for one service, volume or image.
    pub(super) timeout: Duration,
    /// Standard output belongs to the command of a `run`.
    pub(super) keeps_stdout_free: bool,
}

fn claim_spec(claim: &Manifest) -> PersistentVolumeClaimSpec {
    let Manifest::PersistentVolumeClaim(claim) = claim else { return Default::default() };
    claim.spec.clone().unwrap_or_default()
}

fn claim_bytes(spec: &PersistentVolumeClaimSpec) -> Option<i64> {
    let size = spec.resources.as_ref()?.requests.as_ref()?.get("storage")?;
    Some(Quantity::parse(&size.0).ok()?.value())
}

impl Deployed {
    pub(super) fn new(session: Session, project: String) -> Self {
        let api = ProjectClient::new(session.channel(), &session.namespace, &project);
        let timeout = Duration::from_secs(DEFAULT_TIMEOUT_SECONDS.into());
        Self { session, api, project, timeout, keeps_stdout_free: false }
    }

    pub(super) fn client(&self) -> &Client {
        &self.api.client
    }

    pub(super) fn namespace(&self) -> &str {
        &self.api.namespace
    }

    pub(super) fn containers(&self) -> ContainersClient<daemon::Channel> {
        ContainersClient::new(self.session.channel())
    }

    pub(super) fn timeout_seconds(&self) -> Option<u32> {
        Some(self.timeout.as_secs().try_into().unwrap_or(u32::MAX))
    }

    /// Prints a line of progress.
    pub(super) fn say(&self, line: impl Display) {
        if self.keeps_stdout_free { eprintln!("{line}") } else { outln!("{line}") }
    }

    /// A user who may not read a namespace may still deploy to it.
    pub(super) async fn lacks_namespace(&self) -> bool {
        let read = self.client().get::<Namespace>("", self.namespace()).await;
        read.is_err_and(|error| error.is_not_found())
    }

    /// Returns whether `ironclad access grant` has set the namespace up for a deployer.
    pub(super) async fn is_confined(&self) -> anyhow::Result<bool> {
        match self.client().get::<Namespace>("", self.namespace()).await {
            Err(error) if error.is_not_found() => Ok(false),
            found => Ok(tenancy::is_confined(&found?.metadata)),
        }
    }

    pub(super) async fn ensure_namespace(&self) -> anyhow::Result<()> {
        let name = self.namespace();
        if self.lacks_namespace().await {
            let mut namespace = Namespace::default();
            namespace.metadata.name = Some(name.to_owned());
            match self.client().create(&namespace).await {
                Err(error) if !error.is_already_exists() => return Err(error.into()),
                _ => self.say(format_args!("namespace/{name} created")),
            }
        }

        // No pod is admitted before a controller has created this.
        let deadline = tokio::time::Instant::now() + self.timeout;
        while matches!(self.api.find::<ServiceAccount>("default").await, Ok(None)) {
            ensure!(
                tokio::time::Instant::now() < deadline,
                "namespace {name} gets no ServiceAccount. See 'ironclad status'"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Gives the namespace the labels with which its pods reach the projects that own these networks.
    pub(super) async fn join_networks(&self, networks: &BTreeSet<String>) -> anyhow::Result<()> {
        let name = self.namespace();
        for network in networks {
            let key = format!("{NETWORK_MEMBER_DOMAIN}/{network}");
            let read = self.client().get::<Namespace>("", name).await;
            if read.is_ok_and(|own| own.metadata.labels.unwrap_or_default().contains_key(&key)) {
                continue;
            }

            let patch = Patch::Merge(json!({"metadata": {"labels": {&key: "true"}}}));
            match self.client().patch::<Namespace>("", name, patch).await {
                Err(error) if error.is_forbidden() => eprintln!(
                    "warning: the project that has created the network {network} admits this one only after an \
                     administrator has run {}",
                    shell::command!("kubectl label namespace {} {}=true", name, key).in_sentence()
                ),
                patched => drop(patched?),
            }
        }
        Ok(())
    }

    pub(super) async fn history(&self) -> anyhow::Result<History> {
        match self.api.history().await {
            Err(releases::Error::Api(error)) if error.is_forbidden() => bail!(
                "{error}. A project and its namespace are named after the folder. For another name, pass -p"
            ),
            history => Ok(history?),
        }
    }

    /// Creates or updates an object, and prints what has changed.
    pub(super) async fn apply(&self, manifest: &Manifest) -> anyhow::Result<()> {
        if manifest.is_claim()
            && let Some(claim) = self.api.get(manifest).await?
        {
            return self.grow_claim(&claim, manifest).await;
        }

        let change = self.api.apply(manifest).await?;
        if change.has_effect() {
            self.say(format_args!("{} {}", manifest.id(), change.verb()));
        }
        Ok(())
    }

    /// A claim can only grow, and a user may have grown it beyond the file's size.
    async fn grow_claim(&self, claim: &Manifest, manifest: &Manifest) -> anyhow::Result<()> {
        // It would be lost as soon as its pods stop.
        if claim.is_terminating() {
            return Err(releases::Error::VolumeTerminating(claim.name().to_owned()).into());
        }

        let [live, wanted] = [claim, manifest].map(claim_spec);
        if wanted.storage_class_name.is_some()
            && wanted.storage_class_name != live.storage_class_name
        {
            eprintln!(
                "warning: the volume {} exists, so its storage class does not change",
                claim.name()
            );
        }
        if claim_bytes(&wanted) > claim_bytes(&live) {
            self.api.merge(claim, json!({"spec": {"resources": wanted.resources}})).await?;
            self.say(format_args!("{} resized", claim.id()));
        }
        Ok(())
    }

    /// Deletes an object, and waits until it and its pods are gone.
    async fn delete(&self, object: &Manifest) -> anyhow::Result<()> {
        self.api.delete(object).await?;
        let gone = async { Ok(self.api.wait_until_gone(object).await?) };
        self.explain_stalls(&resource_of(object.kind()), object.name(), gone).await?;
        self.say(format_args!("{} deleted", object.id()));
        Ok(())
    }

    /// Deletes objects. Workloads are first, so that no pod runs without its NetworkPolicies.
    pub(super) async fn delete_all(&self, objects: Vec<Manifest>) -> anyhow::Result<()> {
        let (workloads, others): (Vec<_>, Vec<_>) =
            objects.iter().partition(|object| object.is_workload());
        for group in [workloads, others] {
            try_join_all(group.into_iter().map(|object| self.delete(object))).await?;
        }
        Ok(())
    }

    /// Awaits `waiting`, and prints what is wrong with an object while that takes long.
    pub(super) async fn explain_stalls(
        &self,
        kind: &Kind,
        name: &str,
        waiting: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let key = findings::key_of(kind, &self.api.key(name));
        findings::explain_stalls(&self.session, key, waiting.boxed_local()).await
    }

    /// Waits until all containers of a pod run.
    pub(super) async fn wait_until_running(
        &self,
        helper: &mut HelperPod<'_>,
    ) -> anyhow::Result<()> {
        let name = helper.key().name;
        let running = async { Ok(helper.wait(self.timeout, is_running).await?) };
        self.explain_stalls(&Kind::of::<Pod>(), &name, running).await
    }

    /// Starts a pod that mounts `claims`. The end of the project's lock deletes it at the latest.
    pub(super) async fn mount(
        &self,
        claims: &BTreeSet<String>,
        users: &[&Service],
    ) -> anyhow::Result<HelperPod<'_>> {
        let mut helper = HelperPod::with_claims(&self.api, claims, users).await?;
        self.wait_until_running(&mut helper).await.context("cannot mount the volumes")?;
        Ok(helper)
    }
}
