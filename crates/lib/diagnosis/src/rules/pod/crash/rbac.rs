//! Crashes after the API server has denied a request of the pod's ServiceAccount.

use serde_json::json;

use super::{ContainerContext, Line};
use crate::command;
use crate::finding::Finding;
use crate::text;

/// The verbs that a suggested Role may have. Others, such as `escalate`, lead to further rights.
const SUGGESTED_VERBS: [&str; 7] = ["get", "list", "watch", "create", "update", "patch", "delete"];

pub(super) fn denial(container: &ContainerContext, line: Line) -> Option<Finding> {
    let pod = container.pod;
    let namespace = pod.object.namespace();
    let account = pod.spec.service_account_name.as_deref().unwrap_or("default");

    // The message is often inside JSON.
    let message = line.text.replace('\\', "");
    let (_, denied) =
        message.split_once(&format!("\"system:serviceaccount:{namespace}:{account}\" cannot "))?;
    let (verb, _) = denied.split_once(' ')?;
    let resource = text::between(denied, "resource \"", "\"")?;
    let group = text::between(denied, "API group \"", "\"").unwrap_or_default();
    let scope = text::between(denied, "in the namespace \"", "\"");

    let place =
        scope.map_or("in the whole cluster".to_owned(), |it| format!("in namespace {it:?}"));
    let cause = format!(
        "{container} lacks a permission: no Role lets ServiceAccount {account:?} {verb} {resource} {place}."
    );
    let finding = pod.finding("PermissionDenied", cause);

    let is_name = |text: &str| {
        text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-./".contains(c))
    };
    let is_harmless = SUGGESTED_VERBS.contains(&verb)
        && is_name(resource)
        && is_name(group)
        && !group.starts_with("rbac");
    if scope != Some(namespace) || !is_harmless {
        return Some(finding.advice("Limit the application to its namespace, or install the ClusterRole or Role that it comes with"));
    }

    let verbs =
        if ["list", "watch"].contains(&verb) { vec!["get", "list", "watch"] } else { vec![verb] };
    let metadata = json!({"namespace": namespace, "name": format!("{account}-{verb}-{}", resource.replace('/', "-"))});
    let api_version = "rbac.authorization.k8s.io/v1";
    let role = json!({
        "apiVersion": api_version, "kind": "Role", "metadata": metadata,
        "rules": [{"apiGroups": [group], "resources": [resource], "verbs": verbs}],
    });
    let binding = json!({
        "apiVersion": api_version, "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"kind": "Role", "name": metadata["name"]},
        "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": namespace}],
    });

    let description =
        "Only if every pod of this ServiceAccount should have that right, grant it with a Role";
    Some(
        finding
            .fix(description, format!("{} && {}", command::apply(&role), command::apply(&binding))),
    )
}
