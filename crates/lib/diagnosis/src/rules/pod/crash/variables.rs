//! Crashes that are caused by a variable that is missing, or has an unexpected value.

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use serde_json::json;

use super::{ContainerContext, Line};
use crate::finding::Finding;
use crate::object::{Labels, ObjectRef};
use crate::text;

/// Returns the names of the variables that the spec defines, or `None` if some cannot be read.
fn defined_names(container: &ContainerContext) -> Option<Vec<String>> {
    let pod = container.pod;
    let this = &pod.object.reference;
    let mut names = Vec::from_iter(container.spec.env.iter().flatten().map(|it| it.name.clone()));

    for source in container.spec.env_from.iter().flatten() {
        let secret = source.secret_ref.as_ref().map(|it| this.sibling::<Secret>(&it.name));
        let config_map =
            source.config_map_ref.as_ref().map(|it| this.sibling::<ConfigMap>(&it.name));
        let data: Labels = pod.cluster.get(&secret.or(config_map)?).found()?.field(&["data"]);

        let prefix = source.prefix.as_deref().unwrap_or_default();
        names.extend(data.keys().map(|key| format!("{prefix}{key}")));
    }
    Some(names)
}

pub(super) fn missing(container: &ContainerContext, line: Line) -> Option<Finding> {
    if !line.has_any(&[
        "keyerror",
        "not set",
        "unset",
        "unbound",
        "undefined",
        "missing",
        "required",
        "must be set",
    ]) {
        return None;
    }

    let defined = defined_names(container)?;
    let is_variable = |word: &&str| {
        word.contains('_')
            && word.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
    };
    let wanted =
        line.words().filter(is_variable).find(|word| defined.iter().all(|it| it != word))?;

    let fix = match text::near_miss(wanted, defined.iter().map(String::as_str)) {
        Some(similar) => format!("Did you mean {similar}? If so, rename it to {wanted}"),
        None => format!("Set {wanted}"),
    };
    let cause = format!("{container} needs the variable {wanted}, which is not set.");
    let finding = container
        .pod
        .finding("VariableMissing", cause)
        .spec(format!("Its variables: {}", text::list(&defined)));
    Some(finding.fixes([container.pod.owner.edit(fix)]))
}

/// Kubernetes sets `NAME_PORT=tcp://ADDRESS:PORT` for each Service, where applications expect a number.
pub(super) fn service_link(container: &ContainerContext, line: Line) -> Option<Finding> {
    let pod = container.pod;
    let address = text::between(line.text, "tcp://", ":")
        .filter(|_| line.has_any(&["invalid", "parse", "number", "convert"]))?;
    let services = pod.cluster.list::<Service>(pod.object.namespace())?;
    let service =
        services.iter().find(|it| it.field::<String>(&["spec", "clusterIP"]) == address)?;

    let variable = format!("{}_PORT", service.name().to_uppercase().replace('-', "_"));
    let cause = format!(
        "{container} cannot parse {variable}, which Kubernetes sets to a URL because of {}.",
        service.reference
    );
    let fix = pod.owner.patch("Turn enableServiceLinks off", &json!({"enableServiceLinks": false}));
    Some(pod.finding("ServiceLinkConflict", cause).fixes([fix]))
}

pub(super) fn unexpanded(container: &ContainerContext, line: Line) -> Option<Finding> {
    let name = text::between(line.text, "${", "}")?;
    let reference = format!("${{{name}}}");
    let mut variables = container.spec.env.iter().flatten();
    let variable =
        variables.find(|it| it.value.as_ref().is_some_and(|value| value.contains(&reference)))?;

    let cause = format!(
        "{container} gets the literal text {reference} in {}, because Kubernetes expands only $({name}).",
        variable.name
    );
    let fix = container
        .pod
        .owner
        .edit(format!("Write $({name}), and define {name} before {}", variable.name));
    Some(container.pod.finding("VariableNotExpanded", cause).fixes([fix]))
}

/// Finds a password that was encoded with `echo` and `base64`.
pub(super) fn trailing_newline(container: &ContainerContext, line: Line) -> Option<Finding> {
    if !line.has_any(&["password", "authentication", "access denied", "unauthorized"]) {
        return None;
    }

    let pod = container.pod;
    let mut selectors = container
        .spec
        .env
        .iter()
        .flatten()
        .filter_map(|it| it.value_from.as_ref()?.secret_key_ref.as_ref());
    selectors.find_map(|selector| {
        let reference: ObjectRef = pod.object.reference.sibling::<Secret>(&selector.name);
        let value: k8s_openapi::ByteString =
            pod.cluster.get(&reference).found()?.field(&["data", &selector.key]);
        let is_one_line = value.0.strip_suffix(b"\n").is_some_and(|rest| !rest.contains(&b'\n'));

        let cause = format!(
            "{container} cannot log in, and the key {:?} of {reference} ends with a newline.",
            selector.key
        );
        is_one_line.then(|| {
            Finding::new("SecretEndsWithNewline", &reference, cause)
                .advice("Encode the value with 'echo -n', or use stringData")
        })
    })
}
