//! The inventory: a ConfigMap with one key per host, which lists the objects in that host's
//! manifests directory. An object is pruned when the last host stops listing it.
//!
//! Every write is conditional on the ConfigMap's revision. If two hosts drop an object at the same
//! time, one of them retries, sees that it is the last, and prunes the object.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::Context as _;
use client::Client;
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use serde::{Deserialize, Serialize};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "ironclad-manifests";

/// Identifies an object regardless of its API version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ObjectId {
    pub(super) group: String,
    pub(super) kind: String,
    /// Empty for a cluster-scoped object.
    pub(super) namespace: String,
    pub(super) name: String,
}

impl fmt::Display for ObjectId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind, client::Key::new(&self.namespace, &self.name))
    }
}

/// Returns the object that the events of the manifests directory refer to.
pub(super) fn event_subject() -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("ConfigMap".to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(NAME.to_owned()),
        ..ObjectReference::default()
    }
}

/// The inventory, as one host sees it.
pub(super) struct Inventory {
    config_map: ConfigMap,
    host: String,
    /// The objects that this host lists.
    pub(super) own: BTreeSet<ObjectId>,
    /// The objects that other hosts list.
    pub(super) others: BTreeSet<ObjectId>,
}

impl Inventory {
    /// Reads the inventory. It is empty if the ConfigMap does not exist.
    pub(super) async fn load(client: &Client, host: &str) -> anyhow::Result<Self> {
        let config_map = match client.get::<ConfigMap>(NAMESPACE, NAME).await {
            Err(error) if error.is_not_found() => ConfigMap::default(),
            result => result.context("cannot read the inventory")?,
        };

        let mut own = BTreeSet::new();
        let mut others = BTreeSet::new();
        for (key, json) in config_map.data.iter().flatten() {
            let ids: Vec<ObjectId> = serde_json::from_str(json).with_context(|| {
                format!("the key {key} of the ConfigMap {NAMESPACE}/{NAME} is damaged. Remove it")
            })?;
            if key == host { own.extend(ids) } else { others.extend(ids) }
        }

        Ok(Self { config_map, host: host.to_owned(), own, others })
    }

    /// Replaces this host's list. Fails if another host has written since `load`.
    pub(super) async fn save(
        &mut self,
        client: &Client,
        own: BTreeSet<ObjectId>,
    ) -> anyhow::Result<()> {
        if own == self.own {
            return Ok(());
        }

        let mut config_map = self.config_map.clone();
        config_map.metadata.namespace = Some(NAMESPACE.to_owned());
        config_map.metadata.name = Some(NAME.to_owned());

        let data = config_map.data.get_or_insert_default();
        if own.is_empty() {
            data.remove(&self.host);
        } else {
            data.insert(self.host.clone(), serde_json::to_string(&own)?);
        }

        let saved = match config_map.metadata.resource_version {
            Some(_) => client.update(&config_map).await,
            None => client.create(&config_map).await,
        };
        self.config_map = saved.context("cannot update the inventory")?;
        self.own = own;
        Ok(())
    }
}
