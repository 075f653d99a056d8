//! What is recorded about a write, and which writes are recorded.

use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::history::{has_tracked_change, is_replica_resource};
use apimachinery::meta;
use apimachinery::value::Value;
use auth::identity::MASTERS;
use history_journal::bounded;
use wire::apiserver::change::Operation;
use wire::apiserver::{Change, ObjectKey};

use crate::request::{Action, Request};

/// The field manager of the volume controller, which has the host agent's credentials.
const VOLUME_CONTROLLER: &str = "volume-controller";

/// The labels of the Endpoints and EndpointSlices that a controller maintains.
const MANAGED_BY_LABELS: [&str; 2] =
    ["endpoints.kubernetes.io/managed-by", "endpointslice.kubernetes.io/managed-by"];

/// A write that is about to be committed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mutation<'a> {
    Create(&'a Value),
    Update { old: &'a Value, new: &'a Value },
    Delete(&'a Value),
}

/// Describes a write, without its time and namespace UID. Returns `None` if it is not recorded.
pub(super) fn describe(request: &Request, mutation: Mutation<'_>) -> Option<Change> {
    let resource = &*request.resource;
    let automatic = is_automatic(request);
    let (operation, object) = match mutation {
        Mutation::Create(object) => (Operation::Create, object),
        Mutation::Update { new, .. } => (Operation::Update, new),
        Mutation::Delete(object) => (Operation::Delete, object),
    };

    // Most writes end here, before anything is compared.
    let is_report = matches!(request.subresource, Some(Subresource::Status | Subresource::Binding));
    if (automatic && is_report) || is_churn(resource, operation, object, automatic) {
        return None;
    }
    match mutation {
        Mutation::Update { old, new } if !has_tracked_change(old, new) => return None,
        Mutation::Delete(object) if meta::deletion_timestamp(object).is_some() => return None,
        _ => {}
    }

    let controller = meta::controller(object)
        .map(|owner| format!("{}/{}", owner["kind"].text(), owner["name"].text()));

    Some(Change {
        operation: operation.into(),
        object: Some(ObjectKey {
            group: resource.group.to_string(),
            resource: resource.plural.to_string(),
            namespace: if resource.namespaced { meta::namespace(object) } else { "" }.to_owned(),
            name: meta::name(object).to_owned(),
        }),
        kind: resource.kind.to_string(),
        uid: meta::uid(object).to_owned(),
        user: bounded(&request.user.name),
        field_manager: bounded(field_manager(request)),
        automatic,
        controller: bounded(&controller.unwrap_or_default()),
        ..Change::default()
    })
}

pub(crate) fn field_manager(request: &Request) -> &str {
    match &request.action {
        Action::Create { options, .. }
        | Action::Update { options, .. }
        | Action::Patch { options, .. } => &options.manager,
        _ => "",
    }
}

/// Returns whether a component of the cluster makes the request on its own.
pub(crate) fn is_automatic(request: &Request) -> bool {
    let mut components = auth::cert_dir::COMPONENTS.iter().filter(|(_, _, group)| group.is_none());
    request.is_internal()
        || request.user.node().is_some()
        || (request.user.in_group(MASTERS) && field_manager(request) == VOLUME_CONTROLLER)
        || components.any(|(_, user, _)| *user == request.user.name)
}

/// Returns whether a write only follows from other objects, or reports on them.
fn is_churn(resource: &Resource, operation: Operation, object: &Value, automatic: bool) -> bool {
    match (&*resource.group, &*resource.plural) {
        ("" | "events.k8s.io", "events") | ("coordination.k8s.io", _) => true,
        (kinds::GROUP, "problems" | "clusterproblems" | "notificationreports") => true,
        _ if !automatic => false,
        ("", "endpoints") | ("discovery.k8s.io", "endpointslices") => {
            operation != Operation::Delete
                || MANAGED_BY_LABELS.iter().any(|label| meta::label(object, label).is_some())
        }
        // The deletion of a pod is kept, because it leads to the pod's logs.
        (group, plural) => {
            operation != Operation::Delete
                && is_replica_resource(group, plural)
                && meta::controller(object).is_some()
        }
    }
}
