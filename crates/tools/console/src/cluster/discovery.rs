//! The resources that the API server serves, including those of CRDs.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use client::Kind;
use wire::apiserver as pb;

use super::ClusterSession;
use super::feed::{Publisher, Subscriptions};
use super::query::Query;

pub(crate) const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// How often discovery repeats without a CRD event, for users who may not watch CRDs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// How long the API server gets to start serving a changed CRD.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// One version of a resource that can be listed.
#[derive(Clone, Debug)]
pub(crate) struct Resource {
    /// The plural name with the group, such as `deployments.apps`.
    pub(crate) id: String,
    pub(crate) kind: Kind,
    pub(crate) info: pb::ResourceKind,
}

impl Resource {
    fn new(info: &pb::ResourceKind) -> Self {
        let pb::Resource { group, version, resource } = info.resource.clone().unwrap_or_default();
        let kind = Kind { group, version, resource };
        Self { id: kind.to_string(), kind, info: info.clone() }
    }

    /// Returns the plural name with the capitalization of the kind, such as `NetworkPolicies`.
    pub(crate) fn title(&self) -> String {
        let mut kind = self.info.kind.chars();
        let capitalize = |letter| {
            kind.next().filter(|other| other.eq_ignore_ascii_case(&letter)).unwrap_or(letter)
        };
        self.kind.resource.chars().map(capitalize).collect()
    }

    /// Returns whether the group is one of Kubernetes' own. The Gateway API consists of CRDs.
    pub(crate) fn is_built_in(&self) -> bool {
        let group = &self.kind.group;
        !group.contains('.') || (group.ends_with(".k8s.io") && !group.starts_with("gateway."))
    }

    pub(crate) fn has_verb(&self, verb: &str) -> bool {
        self.info.verbs.iter().any(|served| served == verb)
    }

    pub(crate) fn has_subresource(&self, name: &str) -> bool {
        self.info.subresources.iter().any(|served| served == name)
    }

    /// Returns `namespace`, or an empty string if the resource is cluster-scoped.
    pub(crate) fn scope<'a>(&self, namespace: &'a str) -> &'a str {
        if self.info.namespaced { namespace } else { "" }
    }

    /// Selects the objects in a namespace, or in all namespaces if it is empty.
    pub(crate) fn query(&self, namespace: &str) -> Query {
        Query {
            kind: self.kind.clone(),
            namespace: self.scope(namespace).to_owned(),
            name: None,
            field_selector: String::new(),
            is_complete: false,
            is_watchable: self.has_verb("watch"),
        }
    }

    pub(crate) fn query_one(&self, namespace: &str, name: &str) -> Query {
        Query { name: Some(name.to_owned()), ..self.query(namespace).complete() }
    }
}

#[derive(Debug)]
pub(crate) struct Catalog {
    pub(crate) resources: Vec<Resource>,
}

impl Catalog {
    /// Keeps the first version of each resource in discovery order, as the CLI does.
    pub(crate) fn new(discovered: &[pb::ResourceKind]) -> Self {
        let mut seen = HashSet::new();
        let mut resources: Vec<Resource> = discovered.iter().map(Resource::new).collect();
        resources.retain(|resource| resource.has_verb("list") && seen.insert(resource.id.clone()));
        resources.sort_by(|a, b| a.id.cmp(&b.id));

        Self { resources }
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Resource> {
        self.resources.iter().find(|resource| resource.id == id)
    }

    pub(crate) fn by_kind(&self, group: &str, kind: &str) -> Option<&Resource> {
        self.resources
            .iter()
            .find(|resource| resource.kind.group == group && resource.info.kind == kind)
    }
}

/// Repeats discovery whenever a CRD changes.
pub(super) async fn run(cluster: Arc<ClusterSession>, publisher: Publisher<Catalog>) {
    let mut triggers = Subscriptions::default();
    if let Some(crds) = publisher.borrow().get(CRDS) {
        triggers.read(cluster.watch(crds.query("")));
    }

    loop {
        triggers.changed_within(RESYNC_INTERVAL).await;
        tokio::time::sleep(SETTLE_TIME).await;

        // The watches report an outage, and its end triggers another attempt.
        if let Ok(discovered) = cluster.client.resources().await {
            publisher.send_replace(Arc::new(Catalog::new(&discovered)));
        }
    }
}
