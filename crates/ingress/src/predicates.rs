//! Which changes matter: most Secrets and EndpointSlices of a cluster are named by no Ingress.

use client::informer::service_of;
use client::{Cache, Key, Select};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::watch;

/// Indexes of Ingresses by what they name, as `namespace/name`.
const SECRET: &str = "secret";
const SERVICE: &str = "service";

/// All Ingresses, with the indexes that are needed here.
pub(crate) fn ingresses() -> Select<Ingress> {
    Select::<Ingress>::all().index(SECRET, secrets_of).index(SERVICE, services_of)
}

/// Tells `changed` when routes, certificates or our addresses may have to change. What an Ingress names only later is read when
/// that Ingress comes.
pub(crate) fn follow(cache: &Cache, changed: &watch::Sender<()>) {
    // Any Service, since an ExternalName may lead to it.
    for kind in ["Ingress", "IngressClass", "Service"] {
        let wake = changed.clone();
        cache.on_change_of(kind, move |_| wake.send_replace(()));
    }
    let (seen, wake) = (cache.clone(), changed.clone());
    cache.on_change::<Secret>(move |change| {
        if seen.count_at::<Ingress>(SECRET, &change.key.to_string()) > 0 {
            wake.send_replace(());
        }
    });
    let (seen, wake) = (cache.clone(), changed.clone());
    let api_servers = Key::new("default", "kubernetes");
    cache.on_change::<EndpointSlice>(move |change| {
        let both = [change.old_as::<EndpointSlice>(), change.new_as::<EndpointSlice>()];
        let mut services = both.into_iter().flatten().flat_map(service_of);
        let named = services.any(|service| seen.count_at::<Ingress>(SERVICE, &service) > 0);
        if named || *change.key == api_servers {
            wake.send_replace(());
        }
    });
}

fn secrets_of(ingress: &Ingress) -> Vec<String> {
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    let names = tls.filter_map(|tls| tls.secret_name.as_ref());
    names.map(|name| format!("{namespace}/{name}")).collect()
}

fn services_of(ingress: &Ingress) -> Vec<String> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let rules = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref());
    let backends = rules.flat_map(|http| &http.paths).map(|path| &path.backend);
    let services = backends.chain(&spec.default_backend).filter_map(|to| to.service.as_ref());
    services.map(|service| format!("{namespace}/{}", service.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ingress_is_found_by_all_that_it_names() {
        let ingress = serde_json::json!({"metadata": {"namespace": "ns"}, "spec": {
            "tls": [{"secretName": "cert"}, {}],
            "defaultBackend": {"service": {"name": "rest"}},
            "rules": [{}, {"http": {"paths": [{"pathType": "Prefix", "backend": {"service": {"name": "web"}}}]}}],
        }});
        let ingress: Ingress = serde_json::from_value(ingress).unwrap();
        assert_eq!(secrets_of(&ingress), ["ns/cert"]);
        assert_eq!(services_of(&ingress), ["ns/web", "ns/rest"]);
    }
}
