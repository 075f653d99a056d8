//! Owners that wrote in another version of a kind name their fields as that version does.
//!
//! Built-in kinds are converted to be compared there. Versions of a custom kind are taken to have the same fields.

use std::sync::LazyLock;

use crate::catalog::{Catalog, Resource};
use apimachinery::meta::split_api_version;

/// The row of the same objects in `api_version`, if that is another one.
pub(crate) fn other(resource: &Resource, api_version: &str) -> Option<&'static Resource> {
    static BUILTIN: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let (group, version) = split_api_version(api_version);
    if resource.custom || (resource.group == group && resource.version == version) {
        return None;
    }
    BUILTIN.find_kind(group, version, &resource.kind).map(|row| &**row)
}
