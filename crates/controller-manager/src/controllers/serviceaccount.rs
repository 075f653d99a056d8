//! Ensures that every namespace has the `default` ServiceAccount and the `kube-root-ca.crt`
//! ConfigMap.
//!
//! Upstream: `pkg/controller/serviceaccount` and `pkg/controller/certificates/rootcacertpublisher`.

pub mod tokens;

use std::sync::Arc;

use client::{Action, Cache, Controller, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use serde_json::json;

/// Name of the default ServiceAccount.
const DEFAULT_SERVICE_ACCOUNT: &str = "default";

/// Name of the root CA ConfigMap.
const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

fn active_namespace(cache: &Cache, key: &Key) -> Option<Arc<Namespace>> {
    cache.get_by_key::<Namespace>(key).filter(|ns| ns.metadata.deletion_timestamp.is_none())
}

/// Creates the `default` ServiceAccount in each namespace.
#[derive(Debug)]
pub struct ServiceAccountController;

impl Controller for ServiceAccountController {
    const NAME: &'static str = "serviceaccount";
    type State = Key;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Namespace"),
        Trigger::keys("ServiceAccount", |_, changed| {
            vec![Key::new("", changed.key.namespace.clone())]
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Key> {
        active_namespace(cache, key)?;
        let exists = cache.get::<ServiceAccount>(&key.name, DEFAULT_SERVICE_ACCOUNT).is_some();
        (!exists).then(|| key.clone())
    }

    fn reconcile(namespace: &Key, _: Timestamp) -> Plan {
        let mut account = ServiceAccount::default();
        account.metadata.name = Some(DEFAULT_SERVICE_ACCOUNT.into());
        account.metadata.namespace = Some(namespace.name.clone());
        Plan::new().push(Action::create(&account))
    }
}

/// The cluster's root CA certificate, as PEM.
#[derive(Debug, Clone, Default)]
pub struct RootCa(pub String);

/// A namespace's root CA ConfigMap and the certificate that it must hold.
#[derive(Debug)]
pub struct RootCaState {
    namespace: Key,
    existing: Option<Arc<ConfigMap>>,
    root_ca: Arc<RootCa>,
}

/// Creates and repairs the root CA ConfigMap in each namespace.
#[derive(Debug)]
pub struct RootCaPublisher;

impl Controller for RootCaPublisher {
    const NAME: &'static str = "root-ca-certificate-publisher";
    type State = RootCaState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Namespace"),
        Trigger::keys("ConfigMap", |_, changed| {
            if changed.key.name == ROOT_CA_CONFIG_MAP {
                vec![Key::new("", changed.key.namespace.clone())]
            } else {
                Vec::new()
            }
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        active_namespace(cache, key)?;
        Some(RootCaState {
            namespace: key.clone(),
            existing: cache.get::<ConfigMap>(&key.name, ROOT_CA_CONFIG_MAP),
            root_ca: cache.extension()?,
        })
    }

    fn reconcile(state: &RootCaState, _: Timestamp) -> Plan {
        let RootCaState { namespace, existing, root_ca } = state;
        let mut data = json!({"ca.crt": root_ca.0});
        match existing {
            Some(config_map) if json!(config_map.data) == data => Plan::new(),
            Some(config_map) => {
                // A merge patch removes keys only if they are set to null.
                for (extra_key, _) in
                    config_map.data.iter().flatten().filter(|(name, _)| name.as_str() != "ca.crt")
                {
                    data[extra_key] = serde_json::Value::Null;
                }

                Plan::new().push(Action::merge(&**config_map, json!({ "data": data })))
            }
            None => {
                let mut config_map = ConfigMap::default();
                config_map.metadata.name = Some(ROOT_CA_CONFIG_MAP.into());
                config_map.metadata.namespace = Some(namespace.name.clone());
                config_map.data = Some([("ca.crt".to_owned(), root_ca.0.clone())].into());
                Plan::new().push(Action::create(&config_map))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actions(plan: Plan) -> Vec<String> {
        plan.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_namespace_gets_its_account() {
        let plan = ServiceAccountController::reconcile(&Key::new("", "ns"), Timestamp::UNIX_EPOCH);
        assert_eq!(actions(plan), ["create serviceaccounts ns/default"]);
    }

    #[test]
    fn root_ca_is_published_and_repaired() {
        let plan = |existing: Option<&str>| {
            let config_map = existing.map(|ca| json!({"metadata": {"namespace": "ns", "name": ROOT_CA_CONFIG_MAP}, "data": {"ca.crt": ca}}));
            let config_map = config_map.map(|config_map| {
                Arc::new(client::json::from_value::<ConfigMap>(config_map).unwrap())
            });
            actions(RootCaPublisher::reconcile(
                &RootCaState {
                    namespace: Key::new("", "ns"),
                    existing: config_map,
                    root_ca: Arc::new(RootCa("ours".to_owned())),
                },
                Timestamp::UNIX_EPOCH,
            ))
        };
        assert_eq!(plan(None), ["create configmaps ns/kube-root-ca.crt"]);
        assert_eq!(plan(Some("other")), ["patch configmaps ns/kube-root-ca.crt"]);
        assert!(plan(Some("ours")).is_empty());
    }
}
