//! The controller manager: runs all built-in controllers under leader election.
//!
//! Most controllers implement `client::Controller` (`observe`, `reconcile` and a list of triggers)
//! and are registered in `CONTROLLERS`. The rest, such as the garbage collector and the namespace
//! controller, run their own loops.
//!
//! Upstream: `cmd/kube-controller-manager`.

use std::sync::Arc;

use anyhow::Context as _;
use client::controller::{self, DynController};
use client::informer::{CacheBuilder, namespace_index, owner_uids, service_key_index};
use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::{Cache, Client, Executor, InformerSpec, Recorder};
use daemon::{Channel, Context, DaemonFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
    ReplicationController, ResourceQuota, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use tokio_util::sync::CancellationToken;

mod config;
pub mod controllers;
mod creation_limits;
pub mod history;
pub mod pod_control;
mod transform;

pub use config::{Config, SigningConfig};
use pod_control::index_orphans;

use controllers::admission_policy_status::ValidatingAdmissionPolicyStatusController;
use controllers::clusterrole_aggregation::ClusterRoleAggregationController;
use controllers::cronjob::CronJobController;
use controllers::csr::CsrSigningController;
use controllers::daemonset::DaemonSetController;
use controllers::deployment::DeploymentController;
use controllers::device_taint_eviction::DeviceTaintEvictionController;
use controllers::disruption::DisruptionController;
use controllers::disruption::stale::StalePodDisruptionController;
use controllers::endpoints::{EndpointController, EndpointsCleanupController};
use controllers::endpointslice::mirroring::EndpointSliceMirroringController;
use controllers::endpointslice::{EndpointSliceController, hints};
use controllers::job::JobController;
use controllers::job::orphans::OrphanedJobPodController;
use controllers::node_ipam::{self, NodeIpamController, index_by_pod_cidr};
use controllers::node_lifecycle::{NodeHealthTracker, NodeLifecycleController};
use controllers::replicaset::{ReplicaSetController, ReplicationManager};
use controllers::resource_claim::{ResourceClaimController, ResourceClaimReleaseController};
use controllers::resource_quota::DirtyQuotas;
use controllers::service_lb::{AddressPools, ServiceLbController};
use controllers::serviceaccount::{RootCaPublisher, ServiceAccountController};
use controllers::servicecidr::ServiceCidrController;
use controllers::statefulset::StatefulSetController;
use controllers::taint_eviction::{TaintEvictionController, index_unhealthy_nodes};
use controllers::ttl::TtlController;
use controllers::volume::attach_detach::AttachDetachController;
use controllers::volume::ephemeral::EphemeralVolumeController;
use controllers::volume::expand::ExpandController;
use controllers::volume::persistent_volume::{
    PersistentVolumeBinder, PersistentVolumeReclaimer, index_by_claim, index_free_by_class,
    index_unbound_claims,
};
use controllers::volume::protection::{
    PvProtectionController, PvcProtectionController, VacProtectionController, pod_pvc_keys,
};

const COMPONENT: &str = "kube-controller-manager";

/// The controllers that reconcile one object at a time.
pub const CONTROLLERS: &[DynController] = &[
    DynController::new::<DeploymentController>(),
    DynController::new::<ReplicaSetController>(),
    DynController::new::<ReplicationManager>(),
    DynController::new::<DaemonSetController>(),
    DynController::new::<StatefulSetController>(),
    DynController::new::<JobController>(),
    DynController::new::<CronJobController>(),
    DynController::new::<DisruptionController>(),
    DynController::new::<StalePodDisruptionController>(),
    DynController::new::<OrphanedJobPodController>(),
    DynController::new::<EndpointSliceController>(),
    DynController::new::<EndpointController>(),
    DynController::new::<EndpointsCleanupController>(),
    DynController::new::<EndpointSliceMirroringController>(),
    DynController::new::<ServiceLbController>(),
    DynController::new::<ServiceAccountController>(),
    DynController::new::<RootCaPublisher>(),
    DynController::new::<ServiceCidrController>(),
    DynController::new::<NodeIpamController>(),
    DynController::new::<NodeLifecycleController>(),
    DynController::new::<TtlController>(),
    DynController::new::<TaintEvictionController>(),
    DynController::new::<PvcProtectionController>(),
    DynController::new::<PvProtectionController>(),
    DynController::new::<VacProtectionController>(),
    DynController::new::<ClusterRoleAggregationController>(),
    DynController::new::<CsrSigningController>(),
    DynController::new::<PersistentVolumeBinder>(),
    DynController::new::<PersistentVolumeReclaimer>(),
    DynController::new::<ExpandController>(),
    DynController::new::<AttachDetachController>(),
    DynController::new::<EphemeralVolumeController>(),
    DynController::new::<ResourceClaimController>(),
    DynController::new::<ResourceClaimReleaseController>(),
    DynController::new::<DeviceTaintEvictionController>(),
    DynController::new::<ValidatingAdmissionPolicyStatusController>(),
];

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

    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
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

async fn run_with_leader_election(
    config: &Config,
    channel: Channel,
    ca: &str,
    ctx: Context,
) -> anyhow::Result<()> {
    node_ipam::set_cluster_cidrs(node_ipam::parse(&config.pod_cidr)?);
    AddressPools::parse(&config.load_balancer_pools)?.install();
    controllers::serviceaccount::set_root_ca(ca);
    controllers::volume::persistent_volume::set_local_path_root(&config.local_path);
    controllers::csr::set_signing_ca(config.signing.load_ca()?);

    let client = Client::new(channel, COMPONENT);
    ctx.health.started();

    if !config.leader_elect {
        run_controllers(client, ctx.clone(), ctx.shutdown.clone()).await;
        return Ok(());
    }

    let election =
        LeaderElectionConfig::new("kube-system", "kube-controller-manager", &config.identity);
    let leader_ctx = ctx.clone();
    let leader = client.clone();

    run_as_leader(&client, &election, &ctx, move |leading| {
        run_controllers(leader.clone(), leader_ctx.clone(), leading)
    })
    .await;

    Ok(())
}

/// Returns the event source component that upstream uses for this controller.
fn event_source(controller: &str) -> String {
    match controller {
        "replicationcontroller" => "replication-controller",
        "disruption" => "controllermanager",
        "endpointslice" => "endpoint-slice-controller",
        "endpoints" => "endpoint-controller",
        "node-lifecycle" => "node-controller",
        "node-ipam" => "cidrAllocator",
        "taint-eviction" => "taint-eviction-controller",
        "service-lb" => "service-controller",
        "ephemeral-volume" => "ephemeral_volume",
        "resourceclaim" => "resource_claim",
        "persistentvolume-attach-detach" => "attachdetach-controller",
        "persistentvolume-expander" => "volume_expand",
        name if name.starts_with("persistentvolume-") => "persistentvolume-controller",
        "deployment" | "replicaset" | "statefulset" | "daemonset" | "job" | "cronjob" => {
            return format!("{controller}-controller");
        }
        _ => COMPONENT,
    }
    .to_owned()
}

/// Runs all controllers until `leading` is cancelled.
async fn run_controllers(client: Client, ctx: Context, leading: CancellationToken) {
    // Stop the informers when leadership is lost.
    let leader_ctx = ctx.scoped(leading.clone());
    let cache = shared_informers(&client).start(&leader_ctx);
    let executor =
        Executor::new(client.clone(), Recorder::start(client.clone(), COMPONENT, "", &leader_ctx));
    NodeHealthTracker::start(&cache, &leader_ctx.clock);
    controllers::daemonset::invalidate_node_eligibility();

    let controllers = CONTROLLERS.iter().map(|row| {
        let executor = executor.for_component(&event_source(row.name));
        controller::run(*row, cache.clone(), executor, leader_ctx.clone(), leading.clone()).boxed()
    });

    // Unlike `join!`, `FuturesUnordered` polls only the futures that were woken.
    let all = FuturesUnordered::from_iter(controllers);

    // Some loops wait for cache sync, which never completes once leadership is lost.
    let others = leading.run_until_cancelled(run_standalone_controllers(
        &client,
        &cache,
        &executor,
        &leader_ctx,
        &leading,
    ));
    all.push(others.map(drop).boxed());
    all.count().await;
}

/// Runs the controllers that have their own loops instead of a per-object work queue.
async fn run_standalone_controllers(
    client: &Client,
    cache: &Cache,
    executor: &Executor,
    ctx: &Context,
    leading: &CancellationToken,
) {
    use controllers::serviceaccount::tokens;
    use controllers::volume::persistent_volume;
    use controllers::{
        bootstrap, csr, disruption, garbage_collector, namespace, pod_autoscaler, podgc,
        resource_quota, storage_version_migrator,
    };

    let migrations: Arc<tokio::sync::Notify> = Arc::default();
    let dirty_quotas: Arc<DirtyQuotas> = Arc::default();
    let client = || client.clone();
    let cache = || cache.clone();
    let executor = || executor.clone();
    let ctx = || ctx.clone();
    let leading = || leading.clone();
    let scaler = executor().for_component("horizontal-pod-autoscaler");

    tokio::join!(
        resource_quota::run(client(), cache(), dirty_quotas.clone(), leading()),
        pod_autoscaler::run(client(), cache(), scaler, ctx(), leading()),
        csr::run_approver(client(), cache(), ctx(), leading()),
        persistent_volume::ensure_local_path_class(client(), cache()),
        podgc::run(client(), cache(), executor(), ctx(), leading()),
        disruption::scale::run(client(), leading()),
        bootstrap::run(client(), executor(), ctx(), leading()),
        tokens::run(client(), cache(), ctx(), leading()),
        storage_version_migrator::run(client(), executor(), ctx(), migrations.clone(), leading()),
        garbage_collector::run(client(), ctx(), dirty_quotas, migrations, leading()),
        namespace::run(client(), cache(), ctx(), leading()),
    );
}

/// Configures the informers and indexes that the controllers share.
#[must_use]
pub fn shared_informers(client: &Client) -> CacheBuilder {
    Cache::builder(client.clone())
        .kind::<Deployment>(InformerSpec::all().index("namespace", namespace_index))
        .kind::<ReplicaSet>(
            InformerSpec::all()
                .index("owner", owner_uids)
                .index("namespace", namespace_index)
                .index("orphans", index_orphans),
        )
        .kind::<ReplicationController>(InformerSpec::all().index("namespace", namespace_index))
        .kind::<DaemonSet>(InformerSpec::all().index("namespace", namespace_index))
        .kind::<StatefulSet>(InformerSpec::all().index("namespace", namespace_index))
        .kind::<PodDisruptionBudget>(InformerSpec::all().index("namespace", namespace_index))
        .kind::<CronJob>(InformerSpec::all())
        .kind::<Job>(
            InformerSpec::all().index("owner", owner_uids).index("namespace", namespace_index),
        )
        .kind::<ControllerRevision>(
            InformerSpec::all().index("owner", owner_uids).index("namespace", namespace_index),
        )
        .kind::<Pod>(pod_informer())
        .kind::<Service>(
            InformerSpec::all()
                .index("namespace", namespace_index)
                .index("shares", hints::index_auto_topology),
        )
        .kind::<EndpointSlice>(InformerSpec::all().index("service", service_key_index))
        .kind::<Endpoints>(InformerSpec::all())
        .kind::<Namespace>(InformerSpec::all())
        .kind::<ServiceAccount>(InformerSpec::all())
        .kind::<ConfigMap>(InformerSpec::all().fields("metadata.name=kube-root-ca.crt"))
        .kind::<Node>(
            InformerSpec::compact()
                .project(&transform::NODE_FIELDS)
                .index("range", index_by_pod_cidr)
                .index("troubled", index_unhealthy_nodes)
                .index("weight", hints::index_by_zone_cpu),
        )
        .kind::<PersistentVolumeClaim>(
            InformerSpec::all()
                .trim(transform::normalize_claim)
                .index("unbound", index_unbound_claims)
                .index("namespace", namespace_index),
        )
        .kind::<PersistentVolume>(
            InformerSpec::all()
                .trim(transform::normalize_volume)
                .index("claim", index_by_claim)
                .index("free", index_free_by_class),
        )
        .kind::<ServiceCIDR>(InformerSpec::all())
        .kind::<IPAddress>(InformerSpec::all())
        .kind::<StorageClass>(InformerSpec::all())
        .kind::<VolumeAttributesClass>(InformerSpec::all())
        .kind::<VolumeAttachment>(
            InformerSpec::all()
                .index("node", controllers::volume::attach_detach::index_by_node)
                .index("volume", controllers::volume::attach_detach::index_by_volume),
        )
        .kind::<CSIDriver>(InformerSpec::all())
        .kind::<ResourceClaim>(InformerSpec::all().index("owner", owner_uids))
        .kind::<ResourceClaimTemplate>(InformerSpec::all())
        .kind::<ResourceSlice>(
            InformerSpec::all().index("pool", controllers::device_taint_eviction::index_by_pool),
        )
        .kind::<ValidatingAdmissionPolicy>(InformerSpec::all())
        .kind::<ClusterRole>(InformerSpec::all())
        .kind::<ResourceQuota>(InformerSpec::all())
        .kind::<HorizontalPodAutoscaler>(InformerSpec::all())
        .kind::<APIService>(InformerSpec::all())
        .kind::<CertificateSigningRequest>(InformerSpec::all())
        .kind::<Lease>(
            InformerSpec::compact().namespace("kube-node-lease").project(&["spec.renewTime"]),
        )
}

/// Configures the pod informer and its indexes.
fn pod_informer() -> InformerSpec<Pod> {
    let node = |pod: &Pod| -> Vec<String> {
        pod.spec.iter().filter_map(|s| s.node_name.clone()).collect()
    };

    InformerSpec::compact()
        .project(&transform::POD_FIELDS)
        .trim(transform::trim_pod)
        .index("owner", owner_uids)
        .index("namespace", namespace_index)
        .index("orphans", index_orphans)
        .index("label", pod_control::index_by_label)
        .index("node", node)
        .index("stage", controllers::podgc::index_by_gc_stage)
        .index("claim", pod_pvc_keys)
        .index("claims-on", controllers::volume::attach_detach::index_pvc_pods_by_node)
        .index("resource-claim", controllers::resource_claim::index_by_resource_claim)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn controllers_stop_on_leadership_loss_before_cache_sync() {
        let unreachable_server = daemon::net::channel::connect("http://127.0.0.1:1", None).unwrap();
        let ctx = Context::new(CancellationToken::new());
        let leading = CancellationToken::new();

        let mut all = Box::pin(run_controllers(
            Client::new(unreachable_server, COMPONENT),
            ctx,
            leading.clone(),
        ));
        assert!(all.as_mut().now_or_never().is_none());
        leading.cancel();
        tokio::time::timeout(Duration::from_secs(20), all).await.unwrap();
    }
}
