//! Leaves out the parts of a kubeadm cluster that Ironclad has built in, and reports those that may
//! conflict with it.

use std::collections::BTreeSet;

use apimachinery::meta;
use apimachinery::value::Value;
use host::settings::{ClusterSection, Component};

use super::objects::Objects;
use super::report::{Report, Section};

const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const DNS_SERVICE: &str = "services/specs/kube-system/kube-dns";

/// Where the dependents of a Deployment or DaemonSet in `kube-system` are, owners first.
const DEPENDENT_PREFIXES: [&str; 3] =
    ["replicasets/kube-system/", "controllerrevisions/kube-system/", "pods/kube-system/"];

/// Removes the objects of the old control plane, and of add-ons whose built-in counterpart is
/// enabled.
pub(super) fn remove_replaced(
    objects: &mut Objects,
    cluster: &ClusterSection,
    report: &mut Report,
) {
    remove_control_plane(objects, report);

    if cluster.is_enabled(Component::Proxy) {
        let reason = "kube-proxy, which the built-in proxy replaces (--disable proxy keeps it)";
        remove_workload(objects, "daemonsets/kube-system/kube-proxy", reason, report);
    }
    if cluster.is_enabled(Component::Dns) {
        remove_core_dns(objects, report);
    }

    report_conflicts(objects, report);
}

/// Removes the objects below `prefix` that match, and returns their UIDs.
fn remove_where(
    objects: &mut Objects,
    prefix: &str,
    matches: impl Fn(&Value) -> bool,
    reason: &str,
    report: &mut Report,
) -> Vec<String> {
    let matching = objects.with_prefix(prefix).filter(|(_, object)| matches(object));
    let (paths, uids): (Vec<String>, Vec<String>) =
        matching.map(|(path, object)| (path.to_owned(), meta::uid(&object).to_owned())).unzip();

    paths.iter().for_each(|path| objects.remove(path, reason, report));
    uids
}

fn remove_control_plane(objects: &mut Objects, report: &mut Report) {
    let reason = "The pods and leases of the old control plane";
    let is_control_plane_pod = |pod: &Value| {
        meta::annotation(pod, MIRROR_ANNOTATION).is_some()
            && meta::label(pod, "tier") == Some("control-plane")
    };
    remove_where(objects, "pods/kube-system/", is_control_plane_pod, reason, report);

    let is_control_plane_lease = |lease: &Value| {
        meta::label(lease, "apiserver.kubernetes.io/identity").is_some()
            || matches!(meta::name(lease), "kube-scheduler" | "kube-controller-manager")
    };
    remove_where(objects, "leases/kube-system/", is_control_plane_lease, reason, report);

    // The API server registers the versions that it serves when it starts.
    let is_local_api = |service: &Value| {
        meta::label(service, "kube-aggregator.kubernetes.io/automanaged") == Some("onstart")
    };
    let reason = "The APIServices of built-in groups, which are created again";
    remove_where(objects, "apiregistration.k8s.io/apiservices/", is_local_api, reason, report);
}

/// Removes a workload in `kube-system` together with its dependents.
fn remove_workload(objects: &mut Objects, path: &str, reason: &str, report: &mut Report) {
    let workload = objects.get(path);
    if workload.is_null() {
        return;
    }
    objects.remove(path, reason, report);

    let mut removed = BTreeSet::from([meta::uid(&workload).to_owned()]);
    for prefix in DEPENDENT_PREFIXES {
        let is_dependent = |object: &Value| {
            meta::controller(object).is_some_and(|owner| removed.contains(owner["uid"].text()))
        };
        let uids = remove_where(objects, prefix, is_dependent, reason, report);
        removed.extend(uids);
    }
}

/// Removes CoreDNS, and hands the `kube-dns` Service with its cluster IP to the built-in server.
fn remove_core_dns(objects: &mut Objects, report: &mut Report) {
    let reason = "CoreDNS, which the built-in DNS server replaces (--disable dns keeps it)";
    remove_workload(objects, "deployments/kube-system/coredns", reason, report);
    objects.remove("services/endpoints/kube-system/kube-dns", reason, report);

    let is_dns_slice =
        |slice: &Value| meta::label(slice, "kubernetes.io/service-name") == Some("kube-dns");
    remove_where(objects, "endpointslices/kube-system/", is_dns_slice, reason, report);

    let mut service = objects.get(DNS_SERVICE);
    service.remove_at(&["spec", "selector"]);
    objects.replace(DNS_SERVICE, &service);

    if !objects.get("configmaps/kube-system/coredns").is_null() {
        let finding = "The built-in DNS server does not read the Corefile. If you changed the \
                       ConfigMap kube-system/coredns, repeat those changes in the [dns] settings";
        report.add(Section::Warnings, finding);
    }
}

/// Reports objects that are copied but need attention.
fn report_conflicts(objects: &Objects, report: &mut Report) {
    let mut warn = |prefix: &str, matches: fn(&Value) -> bool, finding: &str| {
        for (path, _) in objects.with_prefix(prefix).filter(|(_, object)| matches(object)) {
            report.add_key(Section::Warnings, finding, &format!("/registry/{path}"));
        }
    };

    warn(
        "daemonsets/",
        |set| {
            let volumes = set["spec"]["template"]["spec"]["volumes"].items();
            volumes.iter().any(|v| v["hostPath"]["path"].text().starts_with("/etc/cni/net.d"))
        },
        "A CNI plugin. Ironclad has its own pod network: delete the plugin, or configure the nodes \
         to use it",
    );
    warn(
        "pods/",
        |pod| meta::annotation(pod, MIRROR_ANNOTATION).is_some(),
        "Static pods. Copy their manifests to node/static-pods in the data directory of their node",
    );
    warn(
        "apiextensions.k8s.io/customresourcedefinitions/",
        |crd| crd["spec"]["preserveUnknownFields"].as_bool() == Some(true),
        "CRDs with spec.preserveUnknownFields, which Ironclad ignores. It prunes the fields that \
         their schemas do not list",
    );
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn kubeadm_objects() -> Objects {
        let owned = |uid: &str, owner: &str| json!({"metadata": {"uid": uid, "ownerReferences": [{"uid": owner, "controller": true}]}});
        let mirror = |tier: &str| json!({"metadata": {"annotations": {MIRROR_ANNOTATION: "x"}, "labels": {"tier": tier}}});

        Objects::fake(&[
            ("deployments/kube-system/coredns", owned("deployment", "")),
            ("replicasets/kube-system/coredns-1", owned("set", "deployment")),
            ("pods/kube-system/coredns-1-a", owned("pod", "set")),
            ("pods/kube-system/etcd-a", mirror("control-plane")),
            ("pods/kube-system/mine-a", mirror("mine")),
            (DNS_SERVICE, json!({"spec": {"clusterIP": "10.96.0.10", "selector": {"a": "b"}}})),
        ])
    }

    fn paths(objects: &Objects) -> Vec<&str> {
        objects.with_prefix("").map(|(path, _)| path).collect()
    }

    #[test]
    fn built_in_components_replace_add_ons_with_their_dependents() {
        let mut objects = kubeadm_objects();
        let mut report = Report::default();

        remove_replaced(&mut objects, &ClusterSection::default(), &mut report);

        assert_eq!(paths(&objects), ["pods/kube-system/mine-a", DNS_SERVICE]);
        assert_eq!(objects.get(DNS_SERVICE)["spec"].to_string(), r#"{"clusterIP":"10.96.0.10"}"#);
        assert!(report.to_string().contains("Static pods"), "{report}");
    }

    #[test]
    fn add_on_is_kept_if_its_counterpart_is_disabled() {
        let mut objects = kubeadm_objects();
        let cluster = ClusterSection { disable: vec![Component::Dns], ..ClusterSection::default() };

        remove_replaced(&mut objects, &cluster, &mut Report::default());

        assert_eq!(paths(&objects).len(), 5);
        assert!(objects.get(DNS_SERVICE)["spec"].has("selector"));
    }
}
