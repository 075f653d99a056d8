//! Finds the objects that an object names, for the "Used by" card.

use k8s_openapi::api::core::v1::{Container, PodSpec};
use k8s_openapi::api::networking::v1::{IngressBackend, IngressSpec};
use k8s_openapi::api::rbac::v1::{RoleRef, Subject};

use crate::object::gateway::Target;
use crate::object::{Items as _, Object, Typed, containers};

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

/// Returns the objects that `object` names. One may occur several times.
pub(crate) fn references(object: &Object) -> Vec<Reference<'_>> {
    let mut found = Collector { namespace: &object.namespace, references: Vec::new() };

    match object.typed() {
        Typed::Ingress(ingress) => ingress.spec.iter().for_each(|spec| found.ingress(spec)),
        Typed::GatewayRoute(route) => {
            found.targets(&route.spec.parent_refs, "Gateway", "attached route");
            for rule in &route.spec.rules {
                found.targets(&rule.backend_refs, "Service", "backend");
            }
        }
        Typed::Gateway(gateway) => {
            for listener in &gateway.spec.listeners {
                found.targets(&listener.tls.certificate_refs, "Secret", "TLS certificate");
            }
            found.add("GatewayClass", [&gateway.spec.gateway_class_name], "class");
        }
        Typed::RoleBinding(binding) => found.binding(&binding.role_ref, binding.subjects.items()),
        Typed::ClusterRoleBinding(binding) => {
            found.binding(&binding.role_ref, binding.subjects.items());
        }
        Typed::HorizontalPodAutoscaler(autoscaler) => {
            let target = &autoscaler.spec.scale_target_ref;
            found.add(&target.kind, [&target.name], "scales it");
        }
        Typed::PersistentVolumeClaim(claim) => {
            if let Some(spec) = &claim.spec {
                found.add("PersistentVolume", &spec.volume_name, "bound");
                found.add("StorageClass", &spec.storage_class_name, "class");
            }
        }
        Typed::StatefulSet(set) => found.add("Service", &set.spec.service_name, "DNS names"),
        Typed::ServiceAccount(account) => {
            let names = account.image_pull_secrets.items().iter().map(|secret| &secret.name);
            found.add("Secret", names, "image pulls");
        }
        _ => {}
    }

    if let Some(spec) = object.pod_spec() {
        found.pod(spec);
    }
    found.references
}

/// Returns the backends of an Ingress's paths, and its default backend.
fn ingress_backends(spec: &IngressSpec) -> impl Iterator<Item = &IngressBackend> {
    let paths = spec.rules.items().iter().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    paths.map(|path| &path.backend).chain(&spec.default_backend)
}

struct Collector<'a> {
    /// That of the referring object.
    namespace: &'a str,
    references: Vec<Reference<'a>>,
}

impl<'a> Collector<'a> {
    fn add(
        &mut self,
        kind: &'a str,
        names: impl IntoIterator<Item = &'a String>,
        purpose: &'static str,
    ) {
        let namespace = self.namespace;
        let references = names.into_iter().map(|name| Reference { kind, namespace, name, purpose });
        self.references.extend(references);
    }

    fn targets(&mut self, targets: &'a [Target], default_kind: &'a str, purpose: &'static str) {
        for Target { kind, namespace, name, .. } in targets {
            let kind = kind.as_deref().unwrap_or(default_kind);
            let namespace = namespace.as_deref().unwrap_or(self.namespace);
            self.references.push(Reference { kind, namespace, name, purpose });
        }
    }

    fn ingress(&mut self, spec: &'a IngressSpec) {
        let services = ingress_backends(spec).flat_map(|backend| &backend.service);
        self.add("Service", services.map(|service| &service.name), "backend");

        let secrets = spec.tls.items().iter().flat_map(|tls| &tls.secret_name);
        self.add("Secret", secrets, "TLS certificate");
        self.add("IngressClass", &spec.ingress_class_name, "class");
    }

    fn binding(&mut self, role: &'a RoleRef, subjects: &'a [Subject]) {
        self.add(&role.kind, [&role.name], "grants it");
        for Subject { kind, namespace, name, .. } in subjects {
            let namespace = namespace.as_deref().unwrap_or(self.namespace);
            self.references.push(Reference { kind, namespace, name, purpose: "grants it a role" });
        }
    }

    fn pod(&mut self, spec: &'a PodSpec) {
        self.add("ServiceAccount", &spec.service_account_name, "identity");
        self.add("PriorityClass", &spec.priority_class_name, "priority");
        let pull_secrets = spec.image_pull_secrets.items().iter();
        self.add("Secret", pull_secrets.map(|secret| &secret.name), "image pulls");

        for volume in spec.volumes.items() {
            let claim = volume.persistent_volume_claim.iter().map(|claim| &claim.claim_name);
            self.add("PersistentVolumeClaim", claim, "volume");
            self.add("ConfigMap", volume.config_map.iter().map(|source| &source.name), "volume");
            self.add(
                "Secret",
                volume.secret.iter().flat_map(|source| &source.secret_name),
                "volume",
            );

            for part in volume.projected.iter().flat_map(|projected| projected.sources.items()) {
                self.add("ConfigMap", part.config_map.iter().map(|source| &source.name), "volume");
                self.add("Secret", part.secret.iter().map(|source| &source.name), "volume");
            }
        }
        containers(spec).for_each(|container| self.environment(container));
    }

    fn environment(&mut self, container: &'a Container) {
        let purpose = "environment";
        for source in container.env.items().iter().flat_map(|variable| &variable.value_from) {
            self.add("ConfigMap", source.config_map_key_ref.iter().map(|key| &key.name), purpose);
            self.add("Secret", source.secret_key_ref.iter().map(|key| &key.name), purpose);
        }
        for source in container.env_from.items() {
            self.add("ConfigMap", source.config_map_ref.iter().map(|all| &all.name), purpose);
            self.add("Secret", source.secret_ref.iter().map(|all| &all.name), purpose);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_found_in_templates_lists_and_other_namespaces() {
        for (yaml, expected) in [
            (
                "apiVersion: batch/v1, kind: CronJob, spec: {jobTemplate: {spec: {template: {spec: {
                   volumes: [{projected: {sources: [{secret: {name: a}}]}}, {emptyDir: {}}],
                   initContainers: [{envFrom: [{configMapRef: {name: b}}]}]}}}}}",
                "Secret shop/a, ConfigMap shop/b",
            ),
            (
                "apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, spec: {parentRefs: [{name: a, namespace: edge}],
                   rules: [{backendRefs: [{name: b}, {name: c, kind: Bucket}]}]}",
                "Gateway edge/a, Service shop/b, Bucket shop/c",
            ),
        ] {
            let object = Object::from_yaml(&format!("{{metadata: {{namespace: shop}}, {yaml}}}"));
            let found = references(&object).into_iter();
            let found = found.map(|reference| {
                format!("{} {}/{}", reference.kind, reference.namespace, reference.name)
            });

            assert_eq!(found.collect::<Vec<_>>().join(", "), expected);
        }
    }
}
