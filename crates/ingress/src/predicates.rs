//! Event predicates that ignore the Secrets and EndpointSlices that no Ingress references.

use client::informer::service_key_index;
use client::{Cache, InformerSpec, Key, ingress_ports};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::watch;

/// Names of the indexes of Ingresses by referenced object, keyed as `namespace/name`.
const SECRET_INDEX: &str = "secret";
const SERVICE_INDEX: &str = "service";

/// Selects all Ingresses, indexed by their Secrets and Services.
pub(crate) fn indexed_ingresses() -> InformerSpec<Ingress> {
    InformerSpec::<Ingress>::all()
        .index(SECRET_INDEX, referenced_secrets)
        .index(SERVICE_INDEX, referenced_services)
}

/// Notifies `changed` when routes, certificates or status addresses may be affected. Objects that
/// become referenced later are read when their Ingress changes.
pub(crate) fn notify_on_change(cache: &Cache, changed: &watch::Sender<()>) {
    // Every Service matters, because an ExternalName can point to any of them.
    for kind in ["Ingress", "IngressClass", "Service"] {
        let wake = changed.clone();
        cache.on_change_by_kind(kind, move |_| wake.send_replace(()));
    }

    let cache_handle = cache.clone();
    let wake = changed.clone();
    cache.on_change::<Secret>(move |change| {
        if cache_handle.count_by_index::<Ingress>(SECRET_INDEX, &change.key.to_string()) > 0 {
            wake.send_replace(());
        }
    });

    let cache_handle = cache.clone();
    let wake = changed.clone();
    let api_servers = Key::new("default", "kubernetes");
    let port_claim = Key::new(ingress_ports::NAMESPACE, ingress_ports::NAME);

    cache.on_change::<EndpointSlice>(move |change| {
        let old_and_new = [change.old_as::<EndpointSlice>(), change.new_as::<EndpointSlice>()];
        let mut services = old_and_new.into_iter().flatten().flat_map(service_key_index);
        let is_referenced = services
            .any(|service| cache_handle.count_by_index::<Ingress>(SERVICE_INDEX, &service) > 0);

        if is_referenced || *change.key == api_servers || *change.key == port_claim {
            wake.send_replace(());
        }
    });
}

fn referenced_secrets(ingress: &Ingress) -> Vec<String> {
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    let names = tls.filter_map(|tls| tls.secret_name.as_ref());
    names.map(|name| format!("{namespace}/{name}")).collect()
}

fn referenced_services(ingress: &Ingress) -> Vec<String> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let rules = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref());
    let backends = rules.flat_map(|http| &http.paths).map(|path| &path.backend);
    let services =
        backends.chain(&spec.default_backend).filter_map(|backend| backend.service.as_ref());

    services.map(|service| format!("{namespace}/{}", service.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_is_indexed_by_all_references() {
        let ingress = serde_json::json!({"metadata": {"namespace": "ns"}, "spec": {
            "tls": [{"secretName": "cert"}, {}],
            "defaultBackend": {"service": {"name": "rest"}},
            "rules": [{}, {"http": {"paths": [{"pathType": "Prefix", "backend": {"service": {"name": "web"}}}]}}],
        }});

        let ingress: Ingress = serde_json::from_value(ingress).unwrap();
        assert_eq!(referenced_secrets(&ingress), ["ns/cert"]);
        assert_eq!(referenced_services(&ingress), ["ns/web", "ns/rest"]);
    }
}
