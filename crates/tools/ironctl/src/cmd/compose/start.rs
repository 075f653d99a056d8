//! Applies each service once its dependencies are ready, and waits until it is ready too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::Key;
use collect_btree::CollectBTree as _;
use component_helpers::rollout::rollout_status;
use compose::{Application, Condition, Dependency, Service};
use daemon::Clock;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::{Value, json};
use shell::command;
use well_known::annotations::{RESTART, ROLLED_BACK};
use wire::apiserver::SocketsRequest;

use tokio::time::{Instant, sleep};

use super::deployed::{
    Applied, Deployed, LiveObject, POLL_INTERVAL, id, service_of, writable_mounts,
};
use crate::findings;

const DEPENDENCY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a new pod without a readiness probe must run, because it is ready even if it crashes.
const MIN_UPTIME: Duration = Duration::from_secs(3);

/// `service_started` also waits this long for readiness, so that the dependant need not crash first.
const STARTED_GRACE: Duration = Duration::from_secs(20);

/// How long a service that should listen may take for that, after its rollout has stopped waiting.
const LISTEN_GRACE: Duration = Duration::from_secs(60);

/// The annotation with which `kubectl rollout restart` replaces pods.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// The restarts that are tolerated before a service has failed. The third comes after 30 seconds.
const TOLERATED_RESTARTS: i32 = 2;

/// With `on-failure`, this many more come within the same time.
const FAST_RETRIES: i32 = 6;

/// How long a container's health may take to reach the API server, and to be seen.
const HEALTH_GRACE: Duration = Duration::from_secs(10);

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
    Ready,
    /// It has exited with 0, and is not restarted.
    Completed,
}

pub(super) struct Startup<'a> {
    deployed: &'a Deployed,
    application: &'a Application,
    /// The services that get new containers even if their manifests are the same.
    replaced: &'a BTreeSet<String>,
    progress: RefCell<BTreeMap<&'a str, Progress>>,
}

pub(super) fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod
        .status
        .iter()
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses));
    lists.flatten()
}

pub(super) fn waiting_reason(container: &ContainerStatus) -> Option<&str> {
    container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

fn has_failed(container: &ContainerStatus) -> bool {
    waiting_reason(container)
        .is_some_and(|reason| reason == "CrashLoopBackOff" || FATAL_REASONS.contains(&reason))
}

/// Returns the exit code of a container that its restart policy leaves exited.
pub(super) fn has_exited_for_good(pod: &Pod, container: &ContainerStatus) -> Option<i32> {
    let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
    let is_restarted =
        RESTART.get(&pod.metadata)?.restarts(code, container.restart_count.unsigned_abs());
    (!is_restarted).then_some(code)
}

/// Returns whether an object sends traffic to a service.
fn is_routing(manifest: &Value) -> bool {
    manifest["kind"] == "Service" || manifest["kind"] == "Ingress"
}

pub(super) fn is_running(container: &ContainerStatus) -> bool {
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

/// Returns whether the containers of a DaemonSet have all exited with 0. No controller scales it down.
fn have_all_succeeded(workload: &LiveObject, pods: &[Pod]) -> bool {
    let has_succeeded =
        |pod: &Pod| containers(pod).any(|container| has_exited_for_good(pod, container) == Some(0));
    !pods.is_empty()
        && workload.json["status"]["desiredNumberScheduled"] == pods.len()
        && pods.iter().all(has_succeeded)
}

/// One service that has been applied.
struct Rollout {
    applied: Applied,
    /// The UIDs of the pods that are being replaced.
    old_pods: BTreeSet<String>,
    /// Visitors or its earlier version expect it to listen.
    must_listen: bool,
}

impl<'a> Startup<'a> {
    pub(super) fn new(
        deployed: &'a Deployed,
        application: &'a Application,
        replaced: &'a BTreeSet<String>,
    ) -> Self {
        let blocked =
            application.services.iter().map(|service| (service.name.as_str(), Progress::Blocked));
        Self { deployed, application, replaced, progress: RefCell::new(blocked.collect_map()) }
    }

    /// Applies the application. It stops at the first service that fails.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let existing = self.deployed.list().await?;

        // Every name must resolve before a container starts, because proxies resolve theirs only once.
        let own = self.application.services.iter().flat_map(|service| &service.objects);
        let new_services = own.filter(|manifest| {
            manifest["kind"] == "Service"
                && existing.iter().all(|object| id(&object.json) != id(manifest))
        });
        self.apply_all(self.application.shared.iter().chain(new_services)).await?;

        try_join_all(
            self.application
                .services
                .iter()
                .map(|service| Box::pin(self.start(service, &existing))),
        )
        .await
        .map(drop)
    }

    /// Returns the services of which anything may have been applied.
    pub(super) fn applied(&self) -> BTreeSet<String> {
        let progress = self.progress.borrow();
        progress
            .iter()
            .filter(|(_, progress)| **progress != Progress::Blocked)
            .map(|(name, _)| (*name).to_owned())
            .collect_set()
    }

    pub(super) fn has_completed(&self, service: &str) -> bool {
        self.progress.borrow().get(service) == Some(&Progress::Completed)
    }

    fn set(&self, service: &'a Service, progress: Progress) {
        self.progress.borrow_mut().insert(&service.name, progress);
    }

    async fn apply_all(&self, manifests: impl Iterator<Item = &Value>) -> anyhow::Result<()> {
        for manifest in manifests {
            self.deployed
                .apply(manifest)
                .await
                .with_context(|| format!("cannot apply {}", id(manifest)))?;
        }
        Ok(())
    }

    fn is_met(&self, dependency: &Dependency) -> bool {
        match self.progress.borrow().get(dependency.service.as_str()) {
            None | Some(Progress::Ready | Progress::Completed) => true,
            Some(Progress::Running { since }) => {
                // Docker does not wait for a health check here, which may need the dependant.
                let has_check = self
                    .application
                    .service(&dependency.service)
                    .is_some_and(|service| service.health_deadline_seconds.is_some());
                dependency.condition == Condition::Started
                    && (has_check || since.elapsed() > STARTED_GRACE)
            }
            Some(_) => false,
        }
    }

    async fn start(&self, service: &'a Service, existing: &[LiveObject]) -> anyhow::Result<()> {
        let name = &service.name;
        let timeout = self.deployed.timeout;
        while !service.dependencies.iter().all(|dependency| self.is_met(dependency)) {
            sleep(DEPENDENCY_POLL_INTERVAL).await;
        }

        let released = tokio::time::timeout(timeout, self.wait_for_volumes(service)).await;
        released.with_context(|| {
            format!("another service still uses a volume of {name}. Update that one first")
        })??;

        self.set(service, Progress::Starting);
        let rollout = self.apply(service, existing).await?;
        let waiting = async {
            let ready =
                tokio::time::timeout(timeout, self.wait_until_ready(service, &rollout)).await;
            ready.unwrap_or_else(|_| {
                bail!("it is not ready in time. If it is only slow, raise --wait-timeout")
            })
        };

        let key = findings::key_of(
            &rollout.applied.object.resource,
            &Key::new(self.deployed.namespace(), name),
        );
        findings::explain_stalls(&self.deployed.session, key, waiting)
            .await
            .with_context(|| format!("{name} has failed"))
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
            let spec = json!(pod.spec);
            writable_mounts(&spec)
                .keys()
                .any(|claim| own.contains_key(claim) && !kept.contains_key(claim))
        };

        while !own.is_empty() && self.deployed.pods().await?.iter().any(is_former_user) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn pods_of(&self, service: &Service) -> anyhow::Result<Vec<Pod>> {
        let mut pods = self.deployed.pods().await?;
        pods.retain(|pod| {
            service_of(pod) == service.name && pod.metadata.deletion_timestamp.is_none()
        });
        Ok(pods)
    }

    /// Returns whether a pod listens on a port for which its rollout waits, if it has any and that can be seen.
    async fn is_listening(&self, pod: Option<&Pod>) -> Option<bool> {
        let container = pod?.spec.as_ref()?.containers.first()?;
        container.startup_probe.as_ref()?.tcp_socket.as_ref()?;

        let Key { namespace, name } = Key::from_meta(&pod?.metadata);
        let request = SocketsRequest { namespace, pod: name, uid: String::new() };
        let addresses =
            self.deployed.session.node_client().sockets(request).await.ok()?.into_inner().addresses;
        let mut sockets =
            addresses.iter().filter_map(|address| address.parse::<std::net::SocketAddr>().ok());
        let ports = container.ports.as_ref()?;
        Some(sockets.any(|socket| {
            !socket.ip().is_loopback()
                && ports.iter().any(|port| port.container_port == i32::from(socket.port()))
        }))
    }

    async fn apply(&self, service: &Service, existing: &[LiveObject]) -> anyhow::Result<Rollout> {
        let deployed = self.deployed;
        let mut old_pods = self.pods_of(service).await?;
        let has_host_name = service.objects.iter().any(|manifest| manifest["kind"] == "Ingress");
        let must_listen = has_host_name || self.is_listening(old_pods.first()).await == Some(true);

        // The old pods may have another port, and keep their traffic until the new ones are ready.
        let overlaps =
            !old_pods.is_empty() && service.workload["spec"]["strategy"]["type"] == "RollingUpdate";
        self.apply_all(
            service.objects.iter().filter(|manifest| !overlaps || !is_routing(manifest)),
        )
        .await?;

        // A service changes its kind when it gains a volume, for example.
        let is_replaced = |object: &&LiveObject| {
            object.is_workload()
                && object.name() == service.name
                && object.json["kind"] != service.workload["kind"]
        };
        for workload in existing.iter().filter(is_replaced) {
            deployed.delete(workload).await?;
        }
        let applied = deployed
            .apply(&service.workload)
            .await
            .with_context(|| format!("cannot apply {}", id(&service.workload)))?;

        if applied.has_new_template {
            // All pods are replaced.
        } else if self.replaced.contains(&service.name) && !service.is_job() && !old_pods.is_empty()
        {
            let metadata =
                json!({"annotations": {RESTARTED_AT: Clock::system().now().to_string()}});
            deployed
                .merge(&applied.object, json!({"spec": {"template": {"metadata": metadata}}}))
                .await?;
        } else {
            // The cause of an earlier failure may be fixed, and a pod can back off for five minutes.
            old_pods.retain(|pod| {
                containers(pod).any(|container| {
                    has_failed(container) || has_exited_for_good(pod, container).is_some()
                })
            });
            for key in old_pods.iter().map(|pod| Key::from_meta(&pod.metadata)) {
                match deployed
                    .client()
                    .delete::<Pod>(&key.namespace, &key.name, Default::default())
                    .await
                {
                    Err(error) if !error.is_not_found() => return Err(error.into()),
                    _ => deployed.say(format_args!("pod/{} restarted", key.name)),
                }
            }
        }
        Ok(Rollout {
            applied,
            old_pods: old_pods.into_iter().filter_map(|pod| pod.metadata.uid).collect_set(),
            must_listen,
        })
    }

    async fn wait_until_ready(
        &self,
        service: &'a Service,
        rollout: &Rollout,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let mut unsettled_at = None;
        let mut tolerated_restarts = TOLERATED_RESTARTS;
        let mut is_routed = false;

        let outcome = loop {
            let workload = self.deployed.get(&service.workload).await?.context("it was deleted")?;
            let mut pods = self.pods_of(service).await?;
            pods.retain(|pod| {
                pod.metadata.uid.as_ref().is_some_and(|uid| !rollout.old_pods.contains(uid))
            });

            let is_done = is_done(&workload, &rollout.applied.object)?;
            if workload.has_finished()
                || (service.is_job() && is_done)
                || have_all_succeeded(&workload, &pods)
            {
                break Progress::Completed;
            }
            if !is_done {
                unsettled_at = Some(Instant::now());
                self.check_pods(service, &pods, &mut tolerated_restarts)?;
                sleep(POLL_INTERVAL).await;
                continue;
            }

            if !is_routed {
                self.apply_all(service.objects.iter().filter(|manifest| is_routing(manifest)))
                    .await?;
                is_routed = true;
            }
            if workload.json["status"]["desiredNumberScheduled"] == 0 {
                eprintln!(
                    "warning: {} runs nowhere, because no node meets its constraints",
                    service.name
                );
            }

            // Its dependants need not wait for the rest.
            self.set(service, Progress::Ready);
            let Some(ready_for) = unsettled_at.map(|time| time.elapsed()) else {
                break Progress::Ready;
            };
            if service.health_deadline_seconds.is_some()
                || (ready_for > MIN_UPTIME
                    && self.check_listening(service, rollout, &pods, ready_for).await?)
            {
                break Progress::Ready;
            }
            sleep(POLL_INTERVAL).await;
        };

        self.set(service, outcome);
        let state = match outcome {
            Progress::Completed => "has completed",
            _ if service.workload["spec"]["replicas"] == 0 => "has no containers",
            _ => "is ready",
        };
        match unsettled_at {
            Some(_) => self.deployed.say(format_args!(
                "{} {state} after {}s",
                service.name,
                started_at.elapsed().as_secs()
            )),
            None => self.deployed.say(format_args!("{} {state}", service.name)),
        }
        Ok(())
    }

    /// Returns `false` while a service that should listen may still begin to.
    async fn check_listening(
        &self,
        service: &Service,
        rollout: &Rollout,
        pods: &[Pod],
        ready_for: Duration,
    ) -> anyhow::Result<bool> {
        if self.is_listening(pods.first()).await != Some(false) {
            return Ok(true);
        }
        if !rollout.must_listen {
            eprintln!(
                "warning: {} listens on none of its ports, or only on its own localhost",
                service.name
            );
            return Ok(true);
        }
        ensure!(
            ready_for < LISTEN_GRACE,
            "it listens on none of its ports. If it is only slow, give it a healthcheck"
        );
        Ok(false)
    }

    /// Records the progress of a service's new pods. Fails if they will not become ready.
    fn check_pods(
        &self,
        service: &'a Service,
        pods: &[Pod],
        tolerated_restarts: &mut i32,
    ) -> anyhow::Result<()> {
        let logs = || command!("ironclad compose logs {}", service.name).in_sentence();
        let mut codes = pods.iter().flat_map(|pod| {
            containers(pod).filter_map(|container| has_exited_for_good(pod, container))
        });
        if let Some(code) = codes.find(|code| *code != 0) {
            bail!("it exited with code {code}. See {}", logs());
        }

        let containers = Vec::from_iter(pods.iter().flat_map(containers));
        let mut reasons = containers.iter().filter_map(|container| waiting_reason(container));
        if let Some(reason) = reasons.find(|reason| FATAL_REASONS.contains(reason)) {
            bail!("a container is in {reason}");
        }

        // It may crash only because another service is not ready yet, so then it gets another try.
        let backing_off = containers.iter().filter(|container| has_failed(container));
        let restarts = backing_off.map(|container| container.restart_count).max().unwrap_or(0);
        if self.is_another_starting(service) {
            *tolerated_restarts = restarts.max(*tolerated_restarts);
        }
        let has_fast_retries = pods.iter().any(|pod| RESTART.is_set(&pod.metadata));
        let allowance = if has_fast_retries { FAST_RETRIES } else { 0 };
        ensure!(restarts <= *tolerated_restarts + allowance, "it keeps exiting. See {}", logs());

        self.record(service, &containers);
        if let Some(Progress::Running { since }) = self.progress.borrow().get(service.name.as_str())
            && let Some(seconds) = service.health_deadline_seconds
            && !service.is_job()
            && !containers.iter().any(|container| container.ready)
        {
            ensure!(
                since.elapsed() < Duration::from_secs(seconds.into()) + HEALTH_GRACE,
                "it is unhealthy. See {}",
                logs()
            );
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
