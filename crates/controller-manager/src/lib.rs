//! All controllers, leader elected.
//!
//! A controller is two functions, `observe` and `reconcile`, and a list of what wakes it (`client::Controller`); the
//! list of them is [`CONTROLLERS`]. Two that work on all kinds run loops of their own: [`controllers::garbage`] and
//! [`controllers::namespace`]. [`pods`] is what several of them need to know of pods, [`revisions`] the history that
//! DaemonSets and StatefulSets keep.

use std::sync::Arc;

use anyhow::Context as _;
use client::controller::{self, Row};
use client::informer::{CacheBuilder, namespace_of, owner_uids, service_of};
use client::leader_election::{Election, lead};
use client::{Cache, Client, Executor, Recorder, Select};
use daemon::{Channel, Context, Running};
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

pub use config::{Config, Signing};
use pod_control::orphaned;

use controllers::admission_policy_status::PolicyStatus;
use controllers::clusterrole_aggregation::RoleAggregation;
use controllers::cronjob::CronJobs;
use controllers::csr::CertificateSigning;
use controllers::daemonset::DaemonSets;
use controllers::deployment::Deployments;
use controllers::device_taint_eviction::DeviceEviction;
use controllers::disruption::Disruptions;
use controllers::disruption::stale::StaleDisruptions;
use controllers::endpoints::{EndpointsLeft, EndpointsObjects};
use controllers::endpointslice::mirroring::EndpointsMirror;
use controllers::endpointslice::{EndpointSlices, hints};
use controllers::job::Jobs;
use controllers::job::orphans::StrayPods;
use controllers::node_ipam::{self, NodeRanges, range_of};
use controllers::node_lifecycle::{NodeLifecycle, Pulses};
use controllers::replicaset::{ReplicaSets, ReplicationControllers};
use controllers::resource_claim::{ClaimRelease, PodClaims};
use controllers::resource_quota::Dirty;
use controllers::service_lb::{Balancer, Pools};
use controllers::serviceaccount::{RootCas, ServiceAccounts};
use controllers::servicecidr::ServiceCidrs;
use controllers::statefulset::StatefulSets;
use controllers::taint_eviction::{PodEviction, troubled};
use controllers::ttl::NodeTtl;
use controllers::volume::attach_detach::VolumeAttachments;
use controllers::volume::ephemeral::EphemeralVolumes;
use controllers::volume::expand::VolumeExpander;
use controllers::volume::persistent_volume::{
    VolumeBinder, VolumeReclaim, claim_of, free_in, not_bound,
};
use controllers::volume::protection::{
    ClaimProtection, ClassProtection, VolumeProtection, claims_of,
};

const COMPONENT: &str = "kube-controller-manager";

/// Those that decide about one object at a time.
pub const CONTROLLERS: &[Row] = &[
    Row::of::<Deployments>(),
    Row::of::<ReplicaSets>(),
    Row::of::<ReplicationControllers>(),
    Row::of::<DaemonSets>(),
    Row::of::<StatefulSets>(),
    Row::of::<Jobs>(),
    Row::of::<CronJobs>(),
    Row::of::<Disruptions>(),
    Row::of::<StaleDisruptions>(),
    Row::of::<StrayPods>(),
    Row::of::<EndpointSlices>(),
    Row::of::<EndpointsObjects>(),
    Row::of::<EndpointsLeft>(),
    Row::of::<EndpointsMirror>(),
    Row::of::<Balancer>(),
    Row::of::<ServiceAccounts>(),
    Row::of::<RootCas>(),
    Row::of::<ServiceCidrs>(),
    Row::of::<NodeRanges>(),
    Row::of::<NodeLifecycle>(),
    Row::of::<NodeTtl>(),
    Row::of::<PodEviction>(),
    Row::of::<ClaimProtection>(),
    Row::of::<VolumeProtection>(),
    Row::of::<ClassProtection>(),
    Row::of::<RoleAggregation>(),
    Row::of::<CertificateSigning>(),
    Row::of::<VolumeBinder>(),
    Row::of::<VolumeReclaim>(),
    Row::of::<VolumeExpander>(),
    Row::of::<VolumeAttachments>(),
    Row::of::<EphemeralVolumes>(),
    Row::of::<PodClaims>(),
    Row::of::<ClaimRelease>(),
    Row::of::<DeviceEviction>(),
    Row::of::<PolicyStatus>(),
];

/// Runs the controllers over a socket to the API server.
///
/// # Errors
/// When the configuration cannot be used.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.tls.client()?.context("tls.ca: the API server's authority is needed")?;
    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
    let ca = tls.ca.clone();
    start(&config, channel, &ca, ctx).await
}

/// Runs the controllers over `channel`; `ca` is published to every namespace.
///
/// # Errors
/// When the configuration cannot be used.
pub fn start<'a>(config: &'a Config, channel: Channel, ca: &'a str, ctx: Context) -> Running<'a> {
    Box::pin(control(config, channel, ca, ctx))
}

async fn control(config: &Config, channel: Channel, ca: &str, ctx: Context) -> anyhow::Result<()> {
    node_ipam::publish(node_ipam::parse(&config.pod_cidr)?);
    Pools::parse(&config.load_balancer_pools)?.publish();
    controllers::serviceaccount::publish(ca);
    controllers::volume::persistent_volume::publish(&config.local_path);
    controllers::csr::publish(config.signing.authority()?);
    let client = Client::new(channel, COMPONENT);
    ctx.health.started();
    if !config.leader_elect {
        work(client, ctx.clone(), ctx.shutdown.clone()).await;
        return Ok(());
    }
    let election = Election::new("kube-system", "kube-controller-manager", &config.identity);
    let inner = ctx.clone();
    let leader = client.clone();
    lead(&client, &election, &ctx, move |leading| work(leader.clone(), inner.clone(), leading))
        .await;
    Ok(())
}

/// As whom upstream's controller of this name records events.
fn source(controller: &str) -> String {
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

/// All controllers, until `leading` ends.
async fn work(client: Client, ctx: Context, leading: CancellationToken) {
    // The watches end with leadership.
    let inner = ctx.until(leading.clone());
    let cache = kinds(&client).start(&inner);
    let executor =
        Executor::new(client.clone(), Recorder::start(client.clone(), COMPONENT, "", &inner));
    Pulses::listen(&cache, &inner.clock);
    controllers::daemonset::forget_nodes();
    let controllers = CONTROLLERS.iter().map(|row| {
        let executor = executor.named(&source(row.name));
        controller::run(*row, cache.clone(), executor, inner.clone(), leading.clone()).boxed()
    });
    // Unlike a join, this asks only those that were woken.
    let all = FuturesUnordered::from_iter(controllers);
    // Some wait for a cache that is not filled any more once leadership has ended.
    let others = leading.run_until_cancelled(loops(&client, &cache, &executor, &inner, &leading));
    all.push(others.map(drop).boxed());
    all.count().await;
}

/// The controllers whose work is no decision about one object.
async fn loops(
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
    let counted: Arc<Dirty> = Arc::default();
    let (client, cache, executor) = (|| client.clone(), || cache.clone(), || executor.clone());
    let (ctx, leading) = (|| ctx.clone(), || leading.clone());
    let scaler = executor().named("horizontal-pod-autoscaler");
    tokio::join!(
        resource_quota::run(client(), cache(), counted.clone(), leading()),
        pod_autoscaler::run(client(), cache(), scaler, ctx(), leading()),
        csr::approve(client(), cache(), ctx(), leading()),
        persistent_volume::create_class(client(), cache()),
        podgc::run(client(), cache(), executor(), ctx(), leading()),
        disruption::scale::run(client(), leading()),
        bootstrap::run(client(), executor(), ctx(), leading()),
        tokens::run(client(), cache(), ctx(), leading()),
        storage_version_migrator::run(client(), executor(), ctx(), migrations.clone(), leading()),
        garbage_collector::run(client(), ctx(), counted, migrations, leading()),
        namespace::run(client(), cache(), ctx(), leading()),
    );
}

/// The kinds that controllers read, and how they find them.
#[must_use]
pub fn kinds(client: &Client) -> CacheBuilder {
    Cache::builder(client.clone())
        .kind::<Deployment>(Select::all().index("namespace", namespace_of))
        .kind::<ReplicaSet>(
            Select::all()
                .index("owner", owner_uids)
                .index("namespace", namespace_of)
                .index("orphans", orphaned),
        )
        .kind::<ReplicationController>(Select::all().index("namespace", namespace_of))
        .kind::<DaemonSet>(Select::all().index("namespace", namespace_of))
        .kind::<StatefulSet>(Select::all().index("namespace", namespace_of))
        .kind::<PodDisruptionBudget>(Select::all().index("namespace", namespace_of))
        .kind::<CronJob>(Select::all())
        .kind::<Job>(Select::all().index("owner", owner_uids).index("namespace", namespace_of))
        .kind::<ControllerRevision>(
            Select::all().index("owner", owner_uids).index("namespace", namespace_of),
        )
        .kind::<Pod>(indexed_pods())
        .kind::<Service>(
            Select::all().index("namespace", namespace_of).index("shares", hints::by_shares),
        )
        .kind::<EndpointSlice>(Select::all().index("service", service_of))
        .kind::<Endpoints>(Select::all())
        .kind::<Namespace>(Select::all())
        .kind::<ServiceAccount>(Select::all())
        .kind::<ConfigMap>(Select::all().fields("metadata.name=kube-root-ca.crt"))
        .kind::<Node>(
            Select::many()
                .project(&transform::NODE)
                .index("range", range_of)
                .index("troubled", troubled)
                .index("weight", hints::weight_of),
        )
        .kind::<PersistentVolumeClaim>(
            Select::all()
                .trim(transform::claim)
                .index("unbound", not_bound)
                .index("namespace", namespace_of),
        )
        .kind::<PersistentVolume>(
            Select::all().trim(transform::volume).index("claim", claim_of).index("free", free_in),
        )
        .kind::<ServiceCIDR>(Select::all())
        .kind::<IPAddress>(Select::all())
        .kind::<StorageClass>(Select::all())
        .kind::<VolumeAttributesClass>(Select::all())
        .kind::<VolumeAttachment>(
            Select::all()
                .index("node", controllers::volume::attach_detach::node_of)
                .index("volume", controllers::volume::attach_detach::volume_of),
        )
        .kind::<CSIDriver>(Select::all())
        .kind::<ResourceClaim>(Select::all().index("owner", owner_uids))
        .kind::<ResourceClaimTemplate>(Select::all())
        .kind::<ResourceSlice>(
            Select::all().index("pool", controllers::device_taint_eviction::pool_of),
        )
        .kind::<ValidatingAdmissionPolicy>(Select::all())
        .kind::<ClusterRole>(Select::all())
        .kind::<ResourceQuota>(Select::all())
        .kind::<HorizontalPodAutoscaler>(Select::all())
        .kind::<APIService>(Select::all())
        .kind::<CertificateSigningRequest>(Select::all())
        .kind::<Lease>(Select::many().namespace("kube-node-lease").project(&["spec.renewTime"]))
}

/// Pods, and all the ways in which controllers look for them.
fn indexed_pods() -> Select<Pod> {
    let node = |pod: &Pod| -> Vec<String> {
        pod.spec.iter().filter_map(|s| s.node_name.clone()).collect()
    };
    Select::many()
        .project(&transform::POD)
        .trim(transform::trim)
        .index("owner", owner_uids)
        .index("namespace", namespace_of)
        .index("orphans", orphaned)
        .index("label", pod_control::labels_of)
        .index("node", node)
        .index("stage", controllers::podgc::stage_of)
        .index("claim", claims_of)
        .index("claims-on", controllers::volume::attach_detach::claims_on)
        .index("resource-claim", controllers::resource_claim::used_by)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn all_end_with_leadership_though_no_cache_was_ever_filled() {
        let nobody = daemon::net::channel::connect("http://127.0.0.1:1", None).unwrap();
        let (ctx, leading) = (Context::new(CancellationToken::new()), CancellationToken::new());
        let mut all = Box::pin(work(Client::new(nobody, COMPONENT), ctx, leading.clone()));
        assert!(all.as_mut().now_or_never().is_none());
        leading.cancel();
        tokio::time::timeout(Duration::from_secs(20), all).await.unwrap();
    }
}
