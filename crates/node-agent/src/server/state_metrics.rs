//! The kubelet metrics that describe the node at the time of a scrape: its pods, containers and
//! volumes.

use std::sync::Arc;

use collect_btree::CollectBTree as _;
use daemon::Metrics;
use daemon::metrics::{GaugeVec, Sample, SampledGauge};
use k8s_openapi::api::core::v1::Pod;
use prometheus_client::metrics::gauge::ConstGauge;
use serde_json::Value;

use crate::pod::RuntimeState;
use crate::pod::admission::is_active;
use crate::volumes::plugin_name::plugin_name;

/// Registers the number of running pods, and of the volumes that active pods need and have.
pub(super) fn register_pods(registry: &Metrics, pods: &[Arc<Pod>]) {
    let phases = pods.iter().filter_map(|pod| pod.status.as_ref()?.phase.as_deref());
    let running = phases.filter(|phase| *phase == "Running").count();
    registry.register("kubelet_running_pods", "Number of running pods", ConstGauge::new(running));

    let volumes = GaugeVec::<2>::default();
    for pod in pods.iter().filter(|pod| is_active(pod)) {
        // A pod's volumes are set up before its sandbox.
        let mut conditions =
            pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_set_up =
            conditions.any(|c| c.type_ == "PodReadyToStartContainers" && c.status == "True");

        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let labels = |state: &'static str| {
                [("plugin_name", plugin_name(volume).into()), ("state", state.into())]
            };
            volumes.get_or_create(&labels("desired_state_of_world")).inc();
            volumes.get_or_create(&labels("actual_state_of_world")).inc_by(is_set_up.into());
        }
    }

    let help = "Number of volumes that pods need (desired) and that are set up (actual)";
    registry.register("volume_manager_total_volumes", help, volumes);
}

/// Registers the number of containers in each state.
pub(super) fn register_containers(registry: &Metrics, states: &[RuntimeState]) {
    let containers = GaugeVec::<1>::default();
    for state in states {
        let name = match state {
            RuntimeState::Created => "created",
            RuntimeState::Running => "running",
            RuntimeState::Exited => "exited",
            RuntimeState::Unknown => "unknown",
        };
        containers.get_or_create(&[("container_state", name.into())]).inc();
    }

    registry.register("kubelet_running_containers", "Number of containers, by state", containers);
}

/// Registers the usage of PVCs. `claims` has pod UIDs and volume statistics of the Summary API.
pub(super) fn register_claims(registry: &Metrics, claims: &[(String, Value)]) {
    let gauge = |field: &str| {
        // Report each PVC once, even if several pods mount it.
        let values = claims
            .iter()
            .filter_map(|(_, stats)| {
                let claim = &stats["pvcRef"];
                Some((
                    (claim["namespace"].as_str()?, claim["name"].as_str()?),
                    stats[field].as_f64()?,
                ))
            })
            .collect_map();

        let samples = Vec::from_iter(values.into_iter().map(|((namespace, name), value)| {
            Sample::new(value).label("namespace", namespace).label("persistentvolumeclaim", name)
        }));
        SampledGauge::new(move || samples.clone())
    };

    let help = "Available bytes in a PVC's volume";
    registry.register("kubelet_volume_stats_available_bytes", help, gauge("availableBytes"));

    let help = "Capacity of a PVC's volume in bytes";
    registry.register("kubelet_volume_stats_capacity_bytes", help, gauge("capacityBytes"));

    let help = "Used bytes in a PVC's volume";
    registry.register("kubelet_volume_stats_used_bytes", help, gauge("usedBytes"));

    let help = "Maximum number of inodes in a PVC's volume";
    registry.register("kubelet_volume_stats_inodes", help, gauge("inodes"));

    let help = "Free inodes in a PVC's volume";
    registry.register("kubelet_volume_stats_inodes_free", help, gauge("inodesFree"));

    let help = "Used inodes in a PVC's volume";
    registry.register("kubelet_volume_stats_inodes_used", help, gauge("inodesUsed"));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shared_pvc_is_reported_once() {
        let stats = json!({"pvcRef": {"namespace": "n", "name": "c"}, "usedBytes": 7});
        let registry = Metrics::default();
        register_claims(&registry, &["a", "b"].map(|uid| (uid.to_owned(), stats.clone())));

        let output = registry.render();
        let row = r#"kubelet_volume_stats_used_bytes{namespace="n",persistentvolumeclaim="c"} 7"#;
        assert_eq!(output.matches(row).count(), 1, "{output}");
    }
}
