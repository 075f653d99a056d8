//! The informers and indexes that all controllers share.

use client::informer::{CacheBuilder, namespace_index, owner_uids, service_key_index};
use client::{Cache, Client, InformerSpec};
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest,
};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim,
    ReplicationController, ResourceQuota, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::{
    DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice,
};
use k8s_openapi::api::storage::v1::{
    CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use crate::controllers::certificates::SERVING_SIGNER;
use crate::controllers::endpointslice::hints;
use crate::controllers::volume::{attach_detach, persistent_volume, protection};
use crate::controllers::{
    device_taint_eviction, node_ipam, podgc, reloader, resource_claim, taint_eviction,
};
use crate::pod_control::{self, index_orphans};
use crate::slim_pod::Pod;
use crate::{selector_index, transform};

/// Configures the informers and indexes that the controllers share.
#[must_use]
pub fn shared_informers(client: &Client) -> CacheBuilder {
    Cache::builder(client.clone())
        .kind::<Deployment>(reloader::informer().index("namespace", namespace_index))
        .kind::<ReplicaSet>(
            InformerSpec::all()
                .index("owner", owner_uids)
                .index("namespace", namespace_index)
                .index("orphans", index_orphans),
        )
        .kind::<ReplicationController>(InformerSpec::all().index("namespace", namespace_index))
        .kind::<DaemonSet>(reloader::informer().index("namespace", namespace_index))
        .kind::<StatefulSet>(reloader::informer().index("namespace", namespace_index))
        .kind::<PodDisruptionBudget>(selector_index::informer().index("namespace", namespace_index))
        .kind::<CronJob>(InformerSpec::all())
        .kind::<Job>(
            InformerSpec::all().index("owner", owner_uids).index("namespace", namespace_index),
        )
        .kind::<ControllerRevision>(
            InformerSpec::all().index("owner", owner_uids).index("namespace", namespace_index),
        )
        .kind::<Pod>(pod_informer())
        .kind::<Service>(
            selector_index::informer().index("auto-topology", hints::index_auto_topology),
        )
        .kind::<EndpointSlice>(InformerSpec::compact().index("service", service_key_index))
        .kind::<Endpoints>(InformerSpec::compact())
        .kind::<Namespace>(InformerSpec::all())
        .kind::<ServiceAccount>(InformerSpec::all())
        .kind::<ConfigMap>(
            InformerSpec::all().fields("metadata.name=kube-root-ca.crt").skip_undecodable(),
        )
        .kind::<Node>(
            InformerSpec::compact()
                .project(&transform::NODE_FIELDS)
                .index("pod-cidr", node_ipam::index_by_pod_cidr)
                .index("unhealthy", taint_eviction::index_unhealthy_nodes)
                .index("zone-cpu", hints::index_by_zone_cpu),
        )
        .kind::<PersistentVolumeClaim>(
            InformerSpec::all()
                .trim(transform::normalize_claim)
                .index("unbound", persistent_volume::index_unbound_claims)
                .index("namespace", namespace_index),
        )
        .kind::<PersistentVolume>(
            InformerSpec::all()
                .trim(transform::normalize_volume)
                .index("claim", persistent_volume::index_by_claim)
                .index("available-by-class", persistent_volume::index_free_by_class),
        )
        .kind::<ServiceCIDR>(InformerSpec::all())
        .kind::<IPAddress>(InformerSpec::all())
        .kind::<StorageClass>(InformerSpec::all())
        .kind::<VolumeAttributesClass>(InformerSpec::all())
        .kind::<VolumeAttachment>(
            InformerSpec::all()
                .index("node", attach_detach::index_by_node)
                .index("volume", attach_detach::index_by_volume),
        )
        .kind::<CSIDriver>(InformerSpec::all())
        .kind::<ResourceClaim>(InformerSpec::all().index("owner", owner_uids))
        .kind::<ResourceClaimTemplate>(InformerSpec::all())
        .kind::<ResourceSlice>(
            InformerSpec::all().index("pool", device_taint_eviction::index_by_pool),
        )
        .kind::<ValidatingAdmissionPolicy>(InformerSpec::all())
        .kind::<ClusterRole>(InformerSpec::all())
        .kind::<ResourceQuota>(InformerSpec::all())
        .kind::<HorizontalPodAutoscaler>(InformerSpec::all())
        .kind::<APIService>(InformerSpec::all())
        .kind::<CertificateSigningRequest>(InformerSpec::all())
        .kind::<ClusterTrustBundle>(
            InformerSpec::all().fields(&format!("spec.signerName={SERVING_SIGNER}")),
        )
        .kind::<PodCertificateRequest>(InformerSpec::all().project(&["metadata.creationTimestamp"]))
        .kind::<DeviceTaintRule>(InformerSpec::all())
        .kind::<Lease>(
            InformerSpec::compact()
                .namespace("kube-node-lease")
                .project(&["metadata.annotations", "spec.renewTime"]),
        )
}

/// Configures the pod informer and its indexes.
fn pod_informer() -> InformerSpec<Pod> {
    let node = |pod: &Pod| -> Vec<String> {
        pod.spec.iter().filter_map(|s| s.node_name.clone()).collect()
    };

    InformerSpec::all()
        .project(&crate::slim_pod::POD_FIELDS)
        .trim(crate::slim_pod::trim)
        .index("owner", owner_uids)
        .index("namespace", namespace_index)
        .index("orphans", index_orphans)
        .index("label", pod_control::index_by_label)
        .index("node", node)
        .index("gc-stage", podgc::index_by_gc_stage)
        .index("claim", protection::pod_pvc_keys)
        .index("node-with-claims", attach_detach::index_pvc_pods_by_node)
        .index("resource-claim", resource_claim::index_by_resource_claim)
}
