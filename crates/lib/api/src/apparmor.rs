//! The deprecated AppArmor annotations, and their conversion to `appArmorProfile` fields (KEP-24).

use apimachinery::value::Value;
use apimachinery::{json, meta};

/// The warning for an annotation, without its field path.
pub(crate) const DEPRECATION_WARNING: &str =
    "deprecated since v1.30; use the \"appArmorProfile\" field instead";

/// Maximum size of a profile's name (`PATH_MAX` without the terminator).
const MAX_PROFILE_NAME_BYTES: usize = 4095;

/// Returns the key of the annotation that applies to `container`.
pub(crate) fn annotation_key(container: &Value) -> String {
    format!("container.apparmor.security.beta.kubernetes.io/{}", container["name"].text())
}

/// Returns the annotation of `container` if it selects a profile that no field selects.
pub(crate) fn effective_annotation<'a>(pod: &'a Value, container: &Value) -> Option<&'a str> {
    let annotation = meta::annotation(pod, &annotation_key(container))?;
    let pod_profile = &pod["spec"]["securityContext"]["appArmorProfile"];
    let is_redundant = container["securityContext"].has("appArmorProfile")
        || profile_for_annotation(annotation).as_ref() == Some(pod_profile);

    (!is_redundant).then_some(annotation)
}

fn profile_for_annotation(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => {
            let name = annotation.strip_prefix("localhost/")?;
            let is_valid =
                (1..=MAX_PROFILE_NAME_BYTES).contains(&name.len()) && name.trim() == name;
            is_valid.then(|| json!({"type": "Localhost", "localhostProfile": name}))
        }
    }
}

/// Copies a new pod's annotations to its containers' fields, and returns the deprecation warnings.
///
/// Upstream: `applyAppArmorVersionSkew` in `pkg/registry/core/pod`.
pub(crate) fn copy_annotations_to_fields(pod: &mut Value) -> Vec<String> {
    if pod["metadata"]["annotations"].is_empty() || pod["spec"]["os"]["name"].text() == "windows" {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    let mut copied = std::collections::BTreeSet::new();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for index in 0..pod["spec"][list].items().len() {
            let container = &pod["spec"][list].items()[index];
            let Some(annotation) = effective_annotation(pod, container) else { continue };

            // Validation rejects duplicate names later. Until then they must not multiply a profile.
            let key = annotation_key(container);
            if !copied.insert(key.clone()) {
                continue;
            }

            warnings.push(format!("metadata.annotations[{key}]: {DEPRECATION_WARNING}"));
            if let Some(profile) = profile_for_annotation(annotation)
                && let Some(containers) = pod.at_mut(&["spec", list])
            {
                containers.items_mut()[index]
                    .set_at(&["securityContext", "appArmorProfile"], profile);
            }
        }
    }

    warnings
}
