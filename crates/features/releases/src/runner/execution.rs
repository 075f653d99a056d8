//! Performs the steps of a request. All that changes the project is done as its author.

use std::time::Duration;

use client::client::DeleteOptions;
use client::impersonation::impersonating;
use client::{Kind, Patch};
use compose::{Application, Manifest};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::cluster_config::{self, PodEncryption};
use kinds::compose_release::{ComposeReleaseSpec, ComposeReleaseStatus, FailurePolicy};
use kinds::condition::printable;
use kinds::restore::{Requester, RestoreOptions, RestoreReason};
use kinds::{ClusterConfig, ComposeCommand, ComposeRelease, RecoveryPoint, VolumeRestore};
use serde_json::json;
use wire::apiserver as pb;
use wire::apiserver::diagnosis_client::DiagnosisClient;

use crate::action::{Action, Step, Writes};
use crate::data::{DataReturn, Files};
use crate::drift::RESTARTED_AT;
use crate::error::{Error, Result};
use crate::observed::Observed;
use crate::preflight::{self, Changes};
use crate::project::{POLL_INTERVAL, ProjectClient, found, resource_of};
use crate::request::{Purpose, Request};
use crate::{begin, hostnames, images, legacy_variables, outcome, ports, retired_secrets};

/// How long the diagnosis of a failure may delay the return to the previous release.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_EVIDENCE_LINES: usize = 30;

/// How many finished commands are kept, for clients that have yet to read their outcomes.
const KEPT_COMMANDS: usize = 5;

pub(super) struct Execution<'a> {
    /// The project with the runner's own rights.
    runner: ProjectClient,
    author: ProjectClient,
    observed: &'a Observed,
}

/// Fails with a conflict if the request has changed since it was read, so a former leader writes nothing.
pub(super) async fn write_status(
    runner: &ProjectClient,
    request: &Request,
    status: ComposeReleaseStatus,
) -> Result<()> {
    let patch = Patch::Json(json!([
        {"op": "add", "path": "/metadata/resourceVersion", "value": request.metadata.resource_version},
        {"op": "add", "path": "/status", "value": status},
    ]));
    let ProjectClient { client, namespace, .. } = runner;
    if request.is_command() {
        client.patch_status::<ComposeCommand>(namespace, request.name(), patch).await?;
    } else {
        client.patch_status::<ComposeRelease>(namespace, request.name(), patch).await?;
    }
    Ok(())
}

impl<'a> Execution<'a> {
    pub(super) fn new(runner: ProjectClient, observed: &'a Observed) -> Result<Self> {
        let Requester { username, groups, extra } =
            observed.request.spec.requester.clone().unwrap_or_default();
        let channel = impersonating(runner.channel.clone(), &username, &groups, &extra)?;
        let author = ProjectClient::new(channel, &runner.namespace, &runner.name);
        Ok(Self { runner, author, observed })
    }

    /// An error that will not pass fails the request. The caller repeats the step after any other.
    pub(super) async fn perform(&self, step: Step) -> Result<()> {
        let writes = match step {
            Step::CopyTarget(spec) => return self.replace_spec(*spec).await,
            Step::Check => Box::pin(self.check_with_retired_secrets()).await,
            Step::Write(writes) => self.act(*writes).await,
        };
        let writes = match writes {
            Err(error) if !error.is_transient() => {
                self.act(outcome::fail(self.observed, &error)).await?
            }
            writes => writes?,
        };

        if writes.status.phase.is_finished() {
            self.delete_expired().await?;
        }
        write_status(&self.runner, &self.observed.request, writes.status).await
    }

    async fn replace_spec(&self, spec: ComposeReleaseSpec) -> Result<()> {
        let metadata = self.observed.request.metadata.clone();
        self.runner
            .client
            .update(&ComposeRelease { metadata, spec, ..ComposeRelease::default() })
            .await?;
        Ok(())
    }

    /// Brings back the Secrets that a grant has moved away, unless the request is then rejected.
    async fn check_with_retired_secrets(&self) -> Result<Writes> {
        if self.observed.request.is_command() {
            return self.check().await;
        }
        let application = begin::whole_application(self.observed)?;
        let returned =
            retired_secrets::bring_back(&self.runner, &self.author, &application).await?;

        let checked = self.check().await;
        if checked.is_err() {
            for secret in &returned {
                self.runner.delete(secret).await?;
            }
        }
        checked
    }

    /// Rejects whatever can be rejected before anything changes.
    async fn check(&self) -> Result<Writes> {
        let observed = self.observed;
        let spec = &observed.request.spec;
        let application = begin::selection(observed)?;
        let changes = preflight::check(&self.author, &application).await?;
        hostnames::check(&self.runner.client, &self.runner.namespace, &changes).await?;

        // The client that takes over from Docker knows which ports Docker gives up, and has checked the rest.
        if spec.awaited_client.is_none() {
            ports::check(&self.author, &application, &Default::default()).await?;
        }
        if application.needs_encryption {
            self.check_encryption().await?;
        }
        if spec.on_failure == FailurePolicy::ReturnWithData {
            let restore = self.restore_named("rights".to_owned(), RestoreOptions::default());
            let allowed = self.author.client.dry_run().create(&restore).await;
            allowed.map_err(|cause| Error::Rejected {
                object: "rollback-with-data".to_owned(),
                cause,
            })?;
        }

        let mut restores = Vec::new();
        if let Purpose::RollBack(number) = observed.request.purpose {
            self.check_images(&changes).await?;
            if spec.with_data {
                restores = self.plan_restores(number, &begin::whole_application(observed)?).await?;
            }
        }
        begin::begin(observed, &application, &changes, restores)
    }

    async fn check_encryption(&self) -> Result<()> {
        let config =
            found(self.runner.client.get::<ClusterConfig>("", cluster_config::NAME).await)?;
        let current = config.and_then(|config| config.status.current);
        match current.map(|revision| revision.settings.pod_encryption) {
            Some(PodEncryption::Wireguard) => Ok(()),
            _ => Err(Error::NotEncrypted),
        }
    }

    /// An earlier release may name an image that is gone, or whose name now stands for another.
    async fn check_images(&self, changes: &Changes) -> Result<()> {
        let Observed { request, pods, .. } = self.observed;
        let is_in_use = |name: &String| {
            let mut containers =
                pods.iter().flat_map(|pod| &pod.spec).flat_map(|spec| &spec.containers);
            name.contains('@') && containers.any(|container| container.image.as_ref() == Some(name))
        };
        let replaced = changes.replaced.iter().filter_map(|name| request.spec.images.get(name));
        let needed = Vec::from_iter(replaced.filter(|own| !is_in_use(&own.image)));

        let node = pods.iter().find_map(|pod| pod.spec.as_ref()?.node_name.as_deref());
        images::check_available(&self.author, &needed, node, request.timeout()).await
    }

    /// Returns the restores of a rollback, after the volume controller has confirmed that each would start.
    async fn plan_restores(
        &self,
        number: u32,
        application: &Application,
    ) -> Result<Vec<RestoreOptions>> {
        let Observed { request, history, folder, .. } = self.observed;
        let name = history.recovery_point_after(number)?;
        let point = self.author.find::<RecoveryPoint>(name).await?;
        let point = point.ok_or_else(|| Error::SnapshotExpired(name.to_owned()))?;
        let files = if folder.is_some() { Files::Linked } else { Files::Uploaded };
        let data = DataReturn::plan(&request.spec.project, history, application, &point, files)?;

        for (index, options) in data.restores.iter().enumerate() {
            let name = format!("{}-check-{index}", request.restore_name());
            let options = RestoreOptions { dry_run: true, ..options.clone() };
            unless_it_exists(
                self.author.client.create(&self.restore_named(name.clone(), options)).await,
            )?;

            let outcome = tokio::time::timeout(request.timeout(), self.await_dry_run(&name)).await;
            outcome.map_err(|_| {
                Error::CannotRestore("the volume controller does not respond".to_owned())
            })??;
        }
        Ok(data.restores)
    }

    async fn await_dry_run(&self, name: &str) -> Result<()> {
        loop {
            let restore =
                self.runner.client.get::<VolumeRestore>(&self.runner.namespace, name).await?;
            match restore.status.outcome() {
                Some(outcome) if outcome.reason == RestoreReason::DryRun => return Ok(()),
                Some(outcome) => return Err(Error::CannotRestore(outcome.message.clone())),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn metadata_named(&self, name: String) -> ObjectMeta {
        ObjectMeta {
            name: Some(name),
            namespace: Some(self.author.namespace.clone()),
            ..ObjectMeta::default()
        }
    }

    fn restore_named(&self, name: String, options: RestoreOptions) -> VolumeRestore {
        let mut restore =
            VolumeRestore { metadata: self.metadata_named(name), ..VolumeRestore::default() };
        restore.spec.options = options;
        restore
    }

    /// Performs the actions, and returns the status with what they have done.
    async fn act(&self, mut writes: Writes) -> Result<Writes> {
        let author = &self.author;
        let request = &self.observed.request;

        for action in std::mem::take(&mut writes.actions) {
            match action {
                Action::Apply(manifest) => {
                    let change = author.apply(&manifest).await?;
                    change.warnings.iter().for_each(|warning| writes.warn(warning));
                    if change.has_effect() {
                        writes.log(&format!("{} {}", manifest.id(), change.verb()));
                    }
                }
                Action::Delete(object) => self.delete(&object, &mut writes).await?,
                Action::DeletePod { name, uid } => {
                    let options = DeleteOptions { uid, ..DeleteOptions::default() };
                    found(author.client.delete::<Pod>(&author.namespace, &name, options).await)?;
                    writes.log(&format!("pod/{name} restarted"));
                }
                Action::Stop(workload) => author.stop(&workload).await?,
                Action::Recreate(workload, time) => {
                    let metadata = json!({"annotations": {RESTARTED_AT: time.to_string()}});
                    author
                        .merge(&workload, json!({"spec": {"template": {"metadata": metadata}}}))
                        .await?;
                }

                Action::TakeSnapshot(trigger) => {
                    let metadata = self.metadata_named(request.snapshot_name());
                    let mut point = RecoveryPoint { metadata, ..RecoveryPoint::default() };
                    point.spec.trigger = trigger;
                    unless_it_exists(author.client.create(&point).await)?;
                }
                Action::Restore(options) => {
                    let restore = self.restore_named(request.restore_name(), options);
                    unless_it_exists(author.client.create(&restore).await)?;
                }
                Action::Prune(application) => {
                    for object in author.prunable(&application).await? {
                        self.delete(&object, &mut writes).await?;
                    }
                    retired_secrets::prune(&self.runner, &self.observed.history).await?;
                    legacy_variables::conceal_history(&self.runner).await?;
                }
                Action::Explain(workload) => {
                    writes.status.evidence = self.explain(&workload).await.unwrap_or_default()
                }
            }
        }
        Ok(writes)
    }

    async fn delete(&self, object: &Manifest, writes: &mut Writes) -> Result<()> {
        self.author.delete(object).await?;
        writes.log(&format!("{} deleted", object.id()));
        Ok(())
    }

    /// Returns the causes and logs of a workload's failure. The role `view` may read both anyway.
    async fn explain(&self, workload: &Manifest) -> Option<Vec<String>> {
        let Kind { group, version, resource } = resource_of(workload.kind());
        let key = pb::Key {
            resource: Some(pb::Resource { group, version, resource }),
            namespace: self.author.namespace.clone(),
            name: workload.name().to_owned(),
        };
        let mut diagnosis = DiagnosisClient::new(self.author.channel.clone());
        let call = diagnosis.diagnose(pb::DiagnoseRequest { key: Some(key) });
        let reply = tokio::time::timeout(DIAGNOSIS_TIMEOUT, call).await.ok()?.ok()?.into_inner();

        let mut lines = Vec::new();
        for finding in
            reply.findings.iter().filter(|finding| finding.severity() >= pb::Health::Progressing)
        {
            lines.push(printable(&finding.cause));
            let logs = finding.evidence.iter().filter(|evidence| evidence.source == "log");
            lines.extend(
                logs.flat_map(|log| log.text.lines()).map(|line| format!("| {}", printable(line))),
            );
        }
        lines.truncate(MAX_EVIDENCE_LINES);
        Some(lines)
    }

    async fn delete_expired(&self) -> Result<()> {
        let ProjectClient { client, namespace, .. } = &self.runner;
        let name_of = |metadata: &ObjectMeta| metadata.name.clone().unwrap_or_default();

        let expired = Vec::from_iter(
            self.observed.history.expired().map(|release| name_of(&release.metadata)),
        );
        for name in expired {
            found(
                client.delete::<ComposeRelease>(namespace, &name, DeleteOptions::default()).await,
            )?;
        }

        let mut finished =
            Vec::from_iter(self.runner.commands().await?.into_iter().map(Request::from));
        finished.retain(|command| command.status.phase.is_finished());
        finished.truncate(finished.len().saturating_sub(KEPT_COMMANDS));
        for command in finished {
            found(
                client
                    .delete::<ComposeCommand>(namespace, command.name(), DeleteOptions::default())
                    .await,
            )?;
        }
        Ok(())
    }
}

fn unless_it_exists<T>(created: std::result::Result<T, client::Error>) -> Result<()> {
    match created {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(()),
    }
}
