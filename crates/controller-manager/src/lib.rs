//! The controller manager: runs all built-in controllers under leader election.
//!
//! Most controllers implement `client::Controller` (`observe`, `reconcile` and a list of triggers)
//! and are registered in `CONTROLLERS`. The rest, such as the garbage collector and the namespace
//! controller, run their own loops, which `run_standalone_controllers` starts.
//!
//! `informers` configures the shared cache. `pod_control`, `history` and `creation_limits` hold
//! what the workload controllers have in common.
//!
//! Upstream: `cmd/kube-controller-manager`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::controller::{self, DynController};

use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::{Cache, Client, Controller, Executor, Recorder};
use daemon::metrics::track_certificates;
use daemon::{Channel, Context, DaemonFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use secure_serving::SecureServing;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

mod config;
pub mod controllers;
mod creation_limits;
pub mod history;
mod informers;
mod partial_object;
pub mod pod_control;
mod replacement_backoff;
mod selector_index;
mod settings;
mod shared_list;
pub mod slim_pod;
mod transform;

pub use config::{Config, SigningConfig};
use controllers::finished_workload::FinishedWorkloadController;
use controllers::volume::{attach_detach, ephemeral, expand, persistent_volume, protection};
use controllers::{
    admission_policy_status, bootstrap, clusterrole_aggregation, cronjob, csr, daemonset,
    deployment, device_taint_eviction, disruption, endpoints, endpointslice, garbage_collector,
    host_lifecycle, job, namespace, node_ipam, node_lifecycle, pod_autoscaler, podgc, reloader,
    replicaset, resource_claim, resource_quota, service_lb, serviceaccount, servicecidr,
    statefulset, storage_version_migrator, taint_eviction, ttl,
};
pub use informers::shared_informers;
pub use settings::ControllerSettings;

const COMPONENT: &str = "kube-controller-manager";

/// How long the garbage collector waits for the other controllers to list the pods.
const GC_DELAY_MAX: Duration = Duration::from_secs(30);

/// A controller that reconciles one object at a time. Upstream: `ControllerDescriptor`.
#[derive(Debug, Clone, Copy)]
pub struct ControllerDescriptor {
    /// The controller's triggers and reconcile function.
    pub controller: DynController,
    /// The `source.component` of the controller's events.
    pub event_source: &'static str,
}

const fn register<C: Controller>(event_source: &'static str) -> ControllerDescriptor {
    ControllerDescriptor { controller: DynController::new::<C>(), event_source }
}

/// The controllers that reconcile one object at a time, each with upstream's event source.
pub const CONTROLLERS: &[ControllerDescriptor] = &[
    // Workloads.
    register::<deployment::DeploymentController>("deployment-controller"),
    register::<deployment::auto_rollback::AutoRollbackController>("deployment-controller"),
    register::<FinishedWorkloadController<Deployment>>("deployment-controller"),
    register::<FinishedWorkloadController<StatefulSet>>("statefulset-controller"),
    register::<replicaset::ReplicaSetController>("replicaset-controller"),
    register::<replicaset::ReplicationManager>("replication-controller"),
    register::<daemonset::DaemonSetController>("daemonset-controller"),
    register::<statefulset::StatefulSetController>("statefulset-controller"),
    register::<job::JobController>("job-controller"),
    register::<cronjob::CronJobController>("cronjob-controller"),
    register::<disruption::DisruptionController>("controllermanager"),
    register::<disruption::stale::StalePodDisruptionController>(COMPONENT),
    register::<job::orphans::OrphanedJobPodController>(COMPONENT),
    // Services.
    register::<endpointslice::EndpointSliceController>("endpoint-slice-controller"),
    register::<endpoints::EndpointController>("endpoint-controller"),
    register::<endpoints::EndpointsCleanupController>(COMPONENT),
    register::<endpointslice::mirroring::EndpointSliceMirroringController>(COMPONENT),
    register::<service_lb::ServiceLbController>("service-controller"),
    register::<servicecidr::ServiceCidrController>(COMPONENT),
    // Nodes.
    register::<node_ipam::NodeIpamController>("cidrAllocator"),
    register::<node_lifecycle::NodeLifecycleController>("node-controller"),
    register::<ttl::TtlController>(COMPONENT),
    register::<taint_eviction::TaintEvictionController>("taint-eviction-controller"),
    // Identity and policy.
    register::<serviceaccount::ServiceAccountController>(COMPONENT),
    register::<serviceaccount::RootCaPublisher>(COMPONENT),
    register::<clusterrole_aggregation::ClusterRoleAggregationController>(COMPONENT),
    register::<csr::CsrSigningController>(COMPONENT),
    register::<controllers::certificates::TrustBundlePublisher>(COMPONENT),
    register::<controllers::certificates::PodCertificateRequestCleaner>(COMPONENT),
    // Storage.
    register::<protection::PvcProtectionController>(COMPONENT),
    register::<protection::PvProtectionController>("persistentvolume-controller"),
    register::<protection::VacProtectionController>(COMPONENT),
    register::<persistent_volume::PersistentVolumeBinder>("persistentvolume-controller"),
    register::<persistent_volume::PersistentVolumeReclaimer>("persistentvolume-controller"),
    register::<expand::ExpandController>("volume_expand"),
    register::<attach_detach::AttachDetachController>("attachdetach-controller"),
    register::<ephemeral::EphemeralVolumeController>("ephemeral_volume"),
    // Dynamic Resource Allocation.
    register::<resource_claim::ResourceClaimController>("resource_claim"),
    register::<resource_claim::ResourceClaimReleaseController>(COMPONENT),
    register::<device_taint_eviction::DeviceTaintEvictionController>(COMPONENT),
    register::<controllers::device_taint_rule::DeviceTaintRuleController>(COMPONENT),
];

/// The `main` function of `ironclad-controller-manager`.
pub fn main() -> std::process::ExitCode {
    daemon::start("controller-manager", run)
}

/// Connects to the API server over TLS and runs the controllers until shutdown.
///
/// # Errors
///
/// Fails if the configuration is invalid.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config
        .tls
        .client()?
        .context("tls.ca is required: set it to the API server's CA certificate")?;

    let channel = config.server.connect(Some(&tls)).context("server")?;
    let ca = tls.ca.clone();
    start(&config, channel, &ca, ctx).await
}

/// Runs the controllers over `channel`. `ca` is the root CA that is published to every namespace.
///
/// # Errors
///
/// Fails if the configuration is invalid.
pub fn start<'a>(
    config: &'a Config,
    channel: Channel,
    ca: &'a str,
    ctx: Context,
) -> DaemonFuture<'a> {
    Box::pin(run_with_leader_election(config, channel, ca, ctx))
}

/// Runs only the garbage collector and the namespace controller, until shutdown.
pub async fn run_deletion_controllers(channel: Channel, ctx: Context) {
    let client = Client::new(channel, COMPONENT);
    let namespaces = client::InformerSpec::<k8s_openapi::api::core::v1::Namespace>::all();
    let cache = Cache::builder(client.clone()).kind(namespaces).start(&ctx);

    tokio::join!(
        garbage_collector::run(
            client.clone(),
            ctx.clone(),
            Arc::default(),
            Arc::default(),
            ctx.shutdown.clone()
        ),
        namespace::run(client, cache, ctx.clone(), ctx.shutdown.clone()),
    );
}

async fn run_with_leader_election(
    config: &Config,
    channel: Channel,
    ca: &str,
    ctx: Context,
) -> anyhow::Result<()> {
    let settings = ControllerSettings::load(config, ca)?;
    let client = Client::new(channel, COMPONENT).with_metrics(&ctx);

    track_certificates(&ctx.metrics, config.tls.certificates());
    let serving = SecureServing {
        setting: "controller-manager.metrics_listen",
        address: config.metrics_listen,
        files: &config.metrics_tls,
        cluster_ca: config.tls.ca.as_deref(),
    };
    serving.start(&client, &ctx)?;
    ctx.health.started();

    if !config.leader_elect {
        run_controllers(client, settings, ctx.clone(), ctx.shutdown.clone()).await;
        return Ok(());
    }

    let identity = config.identity.as_deref().unwrap_or_default();
    let election =
        LeaderElectionConfig::among_hosts("kube-controller-manager", identity, &client, &ctx)
            .with_lease_seconds(config.leader_elect_lease_duration_s);
    let leader_ctx = ctx.clone();
    let leader_client = client.clone();

    run_as_leader(&client, &election, &ctx, move |leading| {
        run_controllers(leader_client.clone(), settings.clone(), leader_ctx.clone(), leading)
    })
    .await;

    Ok(())
}

/// Runs all controllers until `leading` is cancelled.
async fn run_controllers(
    client: Client,
    settings: ControllerSettings,
    ctx: Context,
    leading: CancellationToken,
) {
    // Stop the informers when leadership is lost.
    let leader_ctx = ctx.scoped(leading.clone());
    let cache = shared_informers(&client).start(&leader_ctx);
    let executor =
        Executor::new(client.clone(), Recorder::start(client.clone(), COMPONENT, "", &leader_ctx));
    node_lifecycle::NodeHealthTracker::start(
        &cache,
        &leader_ctx.clock,
        settings.node_monitor_grace_period,
    );
    leader_ctx.tasks.spawn_loop(
        "node heartbeat monitor",
        node_lifecycle::NodeHealthTracker::monitor_contact(cache.clone(), client.clone()),
    );
    settings.attach_to(&cache);

    let enabled = CONTROLLERS
        .iter()
        .filter(|descriptor| !settings.disabled_controllers.contains(&descriptor.controller.name));
    let controllers = enabled.map(|&ControllerDescriptor { controller, event_source }| {
        let executor = executor.for_component(event_source);
        controller::run(controller, cache.clone(), executor, leader_ctx.clone(), leading.clone())
            .boxed()
    });

    // Unlike `join!`, `FuturesUnordered` polls only the futures that were woken.
    let running = FuturesUnordered::from_iter(controllers);

    // Some loops wait for cache sync, which never completes once leadership is lost.
    let standalone = leading.run_until_cancelled(run_standalone_controllers(
        &client,
        &cache,
        &executor,
        &leader_ctx,
        &leading,
    ));
    running.push(standalone.map(drop).boxed());
    running.count().await;
}

/// Runs the controllers that have their own loops instead of a per-object work queue. Each runs in
/// a `controller` span.
async fn run_standalone_controllers(
    client: &Client,
    cache: &Cache,
    executor: &Executor,
    ctx: &Context,
    leading: &CancellationToken,
) {
    // The garbage collector watches every resource, and reports changes to these two controllers.
    let migrations: Arc<tokio::sync::Notify> = Arc::default();
    let dirty_quotas: Arc<resource_quota::DirtyQuotas> = Arc::default();

    let client = || client.clone();
    let cache = || cache.clone();
    let executor = || executor.clone();
    let ctx = || ctx.clone();
    let leading = || leading.clone();
    let scaler = executor().for_component("horizontal-pod-autoscaler");
    let span = |controller: &str| tracing::info_span!("controller", controller);

    // The garbage collector lists every object again, and no new pod needs to wait for that.
    let collect_garbage = async {
        let _timed_out = tokio::time::timeout(GC_DELAY_MAX, cache().wait_for_kinds(&["Pod"])).await;
        let quotas = dirty_quotas.clone();
        garbage_collector::run(client(), ctx(), quotas, migrations.clone(), leading()).await;
    };

    tokio::join!(
        resource_quota::run(client(), cache(), dirty_quotas.clone(), leading())
            .instrument(span("resourcequota")),
        pod_autoscaler::run(client(), cache(), scaler, ctx(), leading())
            .instrument(span("horizontal-pod-autoscaler")),
        csr::run_approver(client(), cache(), ctx(), leading())
            .instrument(span("certificatesigningrequest-approving")),
        persistent_volume::ensure_local_classes(client(), cache())
            .instrument(span("local-storage-classes")),
        podgc::run(client(), cache(), executor(), ctx(), leading())
            .instrument(span("pod-garbage-collector")),
        disruption::scale::run(client(), cache(), leading()).instrument(span("disruption")),
        admission_policy_status::run(client(), cache(), executor(), leading())
            .instrument(span("validatingadmissionpolicy-status")),
        bootstrap::run(client(), executor(), ctx(), leading()).instrument(span("bootstrap")),
        serviceaccount::tokens::run(client(), cache(), ctx(), leading())
            .instrument(span("serviceaccount-token")),
        storage_version_migrator::run(client(), executor(), ctx(), migrations.clone(), leading())
            .instrument(span("storage-version-migrator")),
        collect_garbage.instrument(span("garbage-collector")),
        host_lifecycle::run(client(), cache(), ctx()).instrument(span("host-lifecycle")),
        reloader::run(client(), cache(), executor(), ctx()).instrument(span("reloader")),
        namespace::run(client(), cache(), ctx(), leading()).instrument(span("namespace")),
    );
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn controllers_stop_on_leadership_loss_before_cache_sync() {
        let unreachable_server = daemon::net::channel::connect("http://127.0.0.1:1", None).unwrap();
        let ctx = Context::new(CancellationToken::new());
        let leading = CancellationToken::new();

        let mut running = Box::pin(run_controllers(
            Client::new(unreachable_server, COMPONENT),
            ControllerSettings::default(),
            ctx,
            leading.clone(),
        ));
        assert!(running.as_mut().now_or_never().is_none());
        leading.cancel();
        tokio::time::timeout(Duration::from_secs(20), running).await.unwrap();
    }
}
