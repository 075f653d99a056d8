//! Finds the objects that an object names or selects, for the "Used by" card.

use apimachinery::meta;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;

use crate::object::Object;

/// An object that another one names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Reference<'a> {
    pub(crate) kind: &'a str,
    /// That of the referring object, unless the reference has its own.
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// What it is used for, such as `environment`.
    pub(crate) purpose: &'static str,
}

impl Reference<'_> {
    pub(crate) fn is(&self, object: &Object) -> bool {
        let is_in_scope = ["", self.namespace].contains(&object.namespace.as_str());
        self.kind == object.kind() && self.name == object.name && is_in_scope
    }
}

/// The path of a field that holds a name, the kind that it names, and the purpose. If the kind is a
/// default, then `kind` and `namespace` may stand beside the name.
type Field = (&'static str, &'static str, &'static str);

const POD_FIELDS: &[Field] = &[
    ("serviceAccountName", "ServiceAccount", "identity"),
    ("priorityClassName", "PriorityClass", "priority"),
    ("imagePullSecrets.name", "Secret", "image pulls"),
    ("volumes.configMap.name", "ConfigMap", "volume"),
    ("volumes.secret.secretName", "Secret", "volume"),
    ("volumes.persistentVolumeClaim.claimName", "PersistentVolumeClaim", "volume"),
    ("volumes.projected.sources.configMap.name", "ConfigMap", "volume"),
    ("volumes.projected.sources.secret.name", "Secret", "volume"),
];

const CONTAINER_FIELDS: &[Field] = &[
    ("env.valueFrom.configMapKeyRef.name", "ConfigMap", "environment"),
    ("env.valueFrom.secretKeyRef.name", "Secret", "environment"),
    ("envFrom.configMapRef.name", "ConfigMap", "environment"),
    ("envFrom.secretRef.name", "Secret", "environment"),
];

fn fields_of(kind: &str) -> &'static [Field] {
    match kind {
        "Ingress" => &[
            ("spec.defaultBackend.service.name", "Service", "backend"),
            ("spec.rules.http.paths.backend.service.name", "Service", "backend"),
            ("spec.tls.secretName", "Secret", "TLS certificate"),
            ("spec.ingressClassName", "IngressClass", "class"),
        ],
        "HTTPRoute" | "GRPCRoute" | "TLSRoute" | "TCPRoute" | "UDPRoute" => &[
            ("spec.parentRefs.name", "Gateway", "attached route"),
            ("spec.rules.backendRefs.name", "Service", "backend"),
        ],
        "Gateway" => &[
            ("spec.listeners.tls.certificateRefs.name", "Secret", "TLS certificate"),
            ("spec.gatewayClassName", "GatewayClass", "class"),
        ],
        "RoleBinding" | "ClusterRoleBinding" => {
            &[("roleRef.name", "Role", "grants it"), ("subjects.name", "User", "grants it a role")]
        }
        "HorizontalPodAutoscaler" => &[("spec.scaleTargetRef.name", "Deployment", "scales it")],
        "PersistentVolumeClaim" => &[
            ("spec.volumeName", "PersistentVolume", "bound"),
            ("spec.storageClassName", "StorageClass", "class"),
        ],
        "StatefulSet" => &[("spec.serviceName", "Service", "DNS names")],
        "ServiceAccount" => &[("imagePullSecrets.name", "Secret", "image pulls")],
        _ => &[],
    }
}

/// Returns a pod itself, or the pod template of a workload. Other objects are returned as they are.
pub(crate) fn pod_template(object: &Value) -> &Value {
    let fields = ["jobTemplate", "template"];
    fields.iter().fold(object, |owner, field| owner["spec"].get(field).unwrap_or(owner))
}

/// Returns the init containers and containers of a pod spec.
pub(crate) fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    spec["initContainers"].items().iter().chain(spec["containers"].items())
}

/// Returns the objects that `object` names. One may occur several times.
pub(crate) fn references(object: &Value) -> Vec<Reference<'_>> {
    let spec = &pod_template(object)["spec"];
    let roots = [(object, fields_of(object["kind"].text())), (spec, POD_FIELDS)];
    let roots =
        roots.into_iter().chain(containers(spec).map(|container| (container, CONTAINER_FIELDS)));

    let mut found = Vec::new();
    for (root, fields) in roots {
        for &(path, kind, purpose) in fields {
            let mut segments = path.split('.');
            let name_field = segments.next_back().unwrap_or_default();

            for holder in segments.fold(vec![root], descend) {
                let Some(name) = holder[name_field].as_str() else { continue };
                let kind = holder["kind"].as_str().unwrap_or(kind);
                let namespace = holder["namespace"].as_str().unwrap_or(meta::namespace(object));
                found.push(Reference { kind, namespace, name, purpose });
            }
        }
    }
    found
}

/// Returns a field of each value. A list stands for its items.
fn descend<'a>(values: Vec<&'a Value>, field: &str) -> Vec<&'a Value> {
    let children = values.into_iter().filter_map(|value| value.get(field));
    children.flat_map(|child| child.as_array().unwrap_or(std::slice::from_ref(child))).collect()
}

/// Returns the selector with which a workload, Service or policy chooses the pods of its namespace.
pub(crate) fn pod_selector(object: &Value) -> Option<LabelSelector> {
    let selector = &object["spec"]["selector"];
    match meta::type_meta(object) {
        ("networking.k8s.io/v1", "NetworkPolicy") => match object["spec"].get("podSelector") {
            Some(selector) => LabelSelector::from_object(selector).ok(),
            None => LabelSelector::parse("").ok(),
        },
        ("v1", "Service" | "ReplicationController") => {
            Some(LabelSelector::from_map(selector)).filter(|selector| !selector.is_empty())
        }
        ("apps/v1" | "batch/v1" | "policy/v1", _) if !selector.is_null() => {
            LabelSelector::from_object(selector).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_found_in_templates_lists_and_other_namespaces() {
        for (yaml, expected) in [
            (
                "kind: CronJob, spec: {jobTemplate: {spec: {template: {spec: {
                   volumes: [{projected: {sources: [{secret: {name: a}}]}}, {emptyDir: {}}],
                   initContainers: [{envFrom: [{configMapRef: {name: b}}]}]}}}}}",
                "Secret shop/a, ConfigMap shop/b",
            ),
            (
                "kind: HTTPRoute, spec: {parentRefs: [{name: a, namespace: edge}],
                   rules: [{backendRefs: [{name: b}, {name: c, kind: Bucket}]}]}",
                "Gateway edge/a, Service shop/b, Bucket shop/c",
            ),
        ] {
            let object = Object::from_yaml(&format!("{{metadata: {{namespace: shop}}, {yaml}}}"));
            let found = references(&object.value).into_iter();
            let found = found.map(|reference| {
                format!("{} {}/{}", reference.kind, reference.namespace, reference.name)
            });

            assert_eq!(found.collect::<Vec<_>>().join(", "), expected);
        }
    }
}
