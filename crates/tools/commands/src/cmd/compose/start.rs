//! Applies each service once its dependencies are ready, and waits until it is ready too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::Key;
use component_helpers::rollout::rollout_status;
use compose::{Application, Condition, Dependency, Service};
use daemon::outln;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use shell::command;
use well_known::annotations::ROLLED_BACK;

use tokio::time::{Instant, sleep};

use super::deployed::{Applied, Deployed, LiveObject, id, service_of, writable_mounts};
use crate::findings;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a new pod without a readiness probe must run, because it is ready even if it crashes.
const MIN_UPTIME: Duration = Duration::from_secs(3);

/// `service_started` also waits this long for readiness, so that the dependant need not crash first.
const STARTED_GRACE: Duration = Duration::from_secs(20);

/// The restarts that are tolerated before a service has failed. The third comes after 30 seconds.
const TOLERATED_RESTARTS: i32 = 2;

/// The reasons of a waiting container that waiting does not help with.
const FATAL_REASONS: [&str; 4] =
    ["ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "CreateContainerConfigError"];

/// How far a service has come.
#[derive(Clone, Copy, PartialEq)]
enum Progress {
    /// Its dependencies are not ready.
    Blocked,
    /// No new container runs yet.
    Starting,
    Running {
        since: Instant,
    },
    /// A new container has exited.
    Crashing,
    /// It is ready, or has completed.
    Ready,
}

struct Startup<'a> {
    deployed: &'a Deployed,
    application: &'a Application,
    existing: &'a [LiveObject],
    timeout: Duration,
    progress: RefCell<BTreeMap<&'a str, Progress>>,
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod
        .status
        .iter()
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses));
    lists.flatten()
}

fn waiting_reason(container: &ContainerStatus) -> Option<&str> {
    container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

fn has_failed(container: &ContainerStatus) -> bool {
    waiting_reason(container)
        .is_some_and(|reason| reason == "CrashLoopBackOff" || FATAL_REASONS.contains(&reason))
}

fn has_completed_before(container: &ContainerStatus) -> bool {
    container
        .last_state
        .as_ref()
        .and_then(|state| state.terminated.as_ref())
        .is_some_and(|terminated| terminated.exit_code == 0)
}

fn is_running(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Returns whether a workload has rolled out or completed. Fails if it never will.
fn is_done(workload: &LiveObject, applied: &LiveObject) -> anyhow::Result<bool> {
    if workload.json["kind"] == "Job" {
        ensure!(!workload.has_condition("Failed"), "it exited with an error");
        return Ok(workload.has_condition("Complete"));
    }

    let has_other_template = workload.json["spec"]["template"] != applied.json["spec"]["template"];
    if let Some(reason) = workload.json["metadata"]["annotations"][ROLLED_BACK]
        .as_str()
        .filter(|_| has_other_template)
    {
        bail!("{reason}");
    }

    // A missed progress deadline may be from an earlier run, and `--timeout` may be longer.
    Ok(rollout_status(&workload.json.clone().into()).is_ok_and(|status| status.done))
}

/// Applies the application. `existing` is what the project had before. `timeout` is per service.
pub(super) async fn start_all(
    deployed: &Deployed,
    application: &Application,
    existing: &[LiveObject],
    timeout: Duration,
) -> anyhow::Result<()> {
    // Every name must resolve before a container starts, because proxies resolve theirs only once.
    let services = application
        .services
        .iter()
        .flat_map(|service| &service.objects)
        .filter(|manifest| manifest["kind"] == "Service");
    let new_services =
        services.filter(|manifest| existing.iter().all(|object| id(&object.json) != id(manifest)));
    for manifest in application.shared.iter().chain(new_services) {
        deployed.apply(manifest).await.with_context(|| format!("cannot apply {}", id(manifest)))?;
    }

    let blocked =
        application.services.iter().map(|service| (service.name.as_str(), Progress::Blocked));
    let startup = Startup {
        deployed,
        application,
        existing,
        timeout,
        progress: RefCell::new(blocked.collect()),
    };
    try_join_all(application.services.iter().map(|service| startup.start(service))).await.map(drop)
}

impl<'a> Startup<'a> {
    fn is_met(&self, dependency: &Dependency) -> bool {
        match self.progress.borrow().get(dependency.service.as_str()) {
            None | Some(Progress::Ready) => true,
            Some(Progress::Running { since }) => {
                dependency.condition == Condition::Started && since.elapsed() > STARTED_GRACE
            }
            Some(_) => false,
        }
    }

    async fn start(&self, service: &'a Service) -> anyhow::Result<()> {
        let name = &service.name;
        while !service.dependencies.iter().all(|dependency| self.is_met(dependency)) {
            sleep(POLL_INTERVAL).await;
        }

        let released = tokio::time::timeout(self.timeout, self.wait_for_volumes(service)).await;
        released.with_context(|| {
            format!("another service still uses a volume of {name}. Update that one first")
        })??;

        let mut old_pods = self.deployed.pods().await?;
        old_pods.retain(|pod| service_of(pod) == name);
        let applied = self.apply(service).await?;

        // The cause of an earlier failure may be fixed, and a pod can back off for five minutes.
        if !applied.has_new_spec && service.workload["kind"] != "Job" {
            for pod in old_pods.iter().filter(|pod| containers(pod).any(has_failed)) {
                let key = Key::from_meta(&pod.metadata);
                self.deployed
                    .session
                    .client
                    .delete::<Pod>(&key.namespace, &key.name, Default::default())
                    .await?;
                outln!("pod/{} restarted", key.name);
            }
        }
        let replaced = old_pods.into_iter().filter(|_| applied.has_new_spec);
        let old_pods = replaced.filter_map(|pod| pod.metadata.uid).collect();

        let waiting = async {
            let ready = tokio::time::timeout(
                self.timeout,
                self.wait_until_ready(service, &applied, &old_pods),
            )
            .await;
            ready.unwrap_or_else(|_| {
                bail!("it is not ready in time. If it is only slow, raise --timeout")
            })
        };
        let key = findings::key_of(
            &applied.object.resource,
            &Key::new(&self.deployed.session.namespace, name),
        );
        let result = findings::explain_stalls(&self.deployed.session, key, waiting).await;
        if result.is_err() {
            eprintln!(
                "Make any change in the project and run 'ironclad compose up' again, which would \
                 undo a change by kubectl."
            );
        }
        result.with_context(|| format!("{name} has failed"))
    }

    /// Waits while a service that gives up one of this service's volumes still has a pod with it.
    async fn wait_for_volumes(&self, service: &Service) -> anyhow::Result<()> {
        let own = writable_mounts(&service.workload["spec"]["template"]["spec"]);
        let is_former_user = |pod: &Pod| {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            let other =
                self.application.services.iter().find(|service| service.name == service_of(pod));
            let Some(other) = other.filter(|_| !matches!(phase, Some("Succeeded" | "Failed")))
            else {
                return false;
            };

            let kept = writable_mounts(&other.workload["spec"]["template"]["spec"]);
            let spec = serde_json::json!(pod.spec);
            writable_mounts(&spec)
                .keys()
                .any(|claim| own.contains_key(claim) && !kept.contains_key(claim))
        };

        while !own.is_empty() && self.deployed.pods().await?.iter().any(is_former_user) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn apply(&self, service: &Service) -> anyhow::Result<Applied> {
        let apply = async |manifest| {
            self.deployed
                .apply(manifest)
                .await
                .with_context(|| format!("cannot apply {}", id(manifest)))
        };
        for manifest in &service.objects {
            apply(manifest).await?;
        }

        // A service changes its kind when it gains a volume, for example.
        let is_replaced = |object: &&LiveObject| {
            object.is_workload()
                && object.name() == service.name
                && object.json["kind"] != service.workload["kind"]
        };
        for workload in self.existing.iter().filter(is_replaced) {
            self.deployed.delete(workload).await?;
        }
        apply(&service.workload).await
    }

    async fn wait_until_ready(
        &self,
        service: &'a Service,
        applied: &Applied,
        old_pods: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let is_job = service.workload["kind"] == "Job";
        let has_probe =
            service.workload["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]
                .is_object();
        let started_at = Instant::now();
        let mut unsettled_at = None;
        let mut tolerated_restarts = TOLERATED_RESTARTS;

        loop {
            let workload = self.deployed.get(&service.workload).await?.context("it was deleted")?;
            if !is_done(&workload, &applied.object)? {
                unsettled_at = Some(Instant::now());
            } else if workload.json["status"]["desiredNumberScheduled"] == 0 {
                eprintln!(
                    "warning: {} runs nowhere, because no node meets its constraints",
                    service.name
                );
                self.progress.borrow_mut().insert(&service.name, Progress::Ready);
                return Ok(());
            } else if is_job || has_probe || unsettled_at.is_none_or(|at| at.elapsed() > MIN_UPTIME)
            {
                break;
            }

            let mut pods = self.deployed.pods().await?;
            pods.retain(|pod| {
                service_of(pod) == service.name && pod.metadata.deletion_timestamp.is_none()
            });
            pods.retain(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| !old_pods.contains(uid)));
            let containers = Vec::from_iter(pods.iter().flat_map(containers));

            if let Some(reason) = containers
                .iter()
                .filter_map(|container| waiting_reason(container))
                .find(|reason| FATAL_REASONS.contains(reason))
            {
                bail!("a container is in {reason}");
            }

            ensure!(
                !containers
                    .iter()
                    .any(|container| !container.ready && has_completed_before(container)),
                "it has finished, and was restarted. If it should run once, set \
                 x-ironclad.job: true"
            );

            // It may crash only because another service is not ready yet, so then it gets another try.
            let stopped =
                containers.iter().filter(|container| !container.ready && !is_running(container));
            let restarts = stopped.map(|container| container.restart_count).max().unwrap_or(0);
            if self.is_another_starting(service) {
                tolerated_restarts = tolerated_restarts.max(restarts);
            }
            ensure!(
                restarts <= tolerated_restarts,
                "it keeps exiting. See {}",
                command!("ironclad compose logs {}", service.name).in_sentence()
            );

            self.record(service, &containers);
            sleep(POLL_INTERVAL).await;
        }

        self.progress.borrow_mut().insert(&service.name, Progress::Ready);
        let state = if is_job { "has completed" } else { "is ready" };
        match unsettled_at {
            Some(_) => outln!("{} {state} after {}s", service.name, started_at.elapsed().as_secs()),
            None => outln!("{} {state}", service.name),
        }
        Ok(())
    }

    fn is_another_starting(&self, service: &Service) -> bool {
        let is_starting =
            |progress: &Progress| matches!(progress, Progress::Starting | Progress::Running { .. });
        self.progress
            .borrow()
            .iter()
            .any(|(name, progress)| *name != service.name && is_starting(progress))
    }

    fn record(&self, service: &'a Service, containers: &[&ContainerStatus]) {
        let mut all = self.progress.borrow_mut();
        let progress = all.entry(&service.name).or_insert(Progress::Starting);

        *progress = match *progress {
            _ if containers
                .iter()
                .any(|container| container.restart_count > 0 && !container.ready) =>
            {
                Progress::Crashing
            }
            _ if !containers.iter().any(|container| is_running(container)) => Progress::Starting,
            Progress::Running { since } => Progress::Running { since },
            _ => Progress::Running { since: Instant::now() },
        };
    }
}
