//! Serves the API group `ironclad.io`.
//!
//! Its kinds behave like custom resources, but have no CRD. So they are served from the first
//! request on, and deleting a CRD cannot delete their objects. See ADR 46.

use api::resource::Resource;
use apimachinery::value::Value;

use crate::controllers::own_objects::parse_manifest;

fn crd_of(definition: &kinds::Definition) -> anyhow::Result<Value> {
    parse_manifest(&definition.to_crd().to_string())
}

/// Returns the catalog's entries for the group.
pub(crate) fn resources() -> anyhow::Result<Vec<Resource>> {
    let resource = |definition| Ok(api::apiextensions::packaged_resource(&crd_of(definition)?));
    kinds::DEFINITIONS.iter().map(resource).collect()
}

#[cfg(test)]
mod tests {
    use api::Catalog;

    use super::*;

    /// Returns the paths of the fields that `kubectl explain` could not describe.
    fn undocumented_fields(schema: &serde_json::Value, path: &str) -> Vec<String> {
        let mut paths = Vec::new();
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            if field["description"].as_str().is_none_or(str::is_empty) {
                paths.push(path.clone());
            }
            paths.extend(undocumented_fields(field.get("items").unwrap_or(field), &path));
        }
        paths
    }

    #[test]
    fn each_kind_would_be_a_valid_and_documented_crd() {
        let catalog = Catalog::builtin();
        let crds = catalog.find("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();

        for definition in kinds::DEFINITIONS {
            let mut crd = crd_of(definition).unwrap();
            crd.set_at(&["status", "storedVersions"], vec![Value::from(kinds::VERSION)]);
            let errors = api::validation::validate_create(crds, &crd);
            assert!(errors.is_empty(), "{}: {errors:?}", definition.kind);

            let schema = &definition.to_crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
            assert_eq!(undocumented_fields(schema, definition.kind), [""; 0]);
        }
    }

    #[test]
    fn crd_of_the_same_name_does_not_replace_a_kind() {
        let catalog = Catalog::builtin().with_packaged(resources().unwrap());
        let mut from_crd = resources().unwrap().remove(0);
        from_crd.packaged = false;
        assert!(catalog.shadows(&from_crd));

        let catalog = catalog.with_custom(vec![from_crd]);
        let served = Vec::from_iter(catalog.resources_in_version(kinds::GROUP, kinds::VERSION));
        assert_eq!(served.len(), kinds::DEFINITIONS.len());
        assert!(served.iter().all(|resource| resource.packaged));
    }
}
