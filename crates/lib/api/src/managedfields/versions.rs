//! Cross-version field ownership. A manager's field paths use the API version that it wrote in.
//!
//! Built-in kinds are converted to that version for comparison. All versions of a custom resource
//! are assumed to have the same fields.

use std::sync::LazyLock;

use crate::catalog::Catalog;
use crate::resource::Resource;
use apimachinery::meta::split_api_version;

/// Returns the built-in resource for the same kind in `api_version`, or `None` if no conversion is
/// needed.
pub(crate) fn resource_in_version(
    resource: &Resource,
    api_version: &str,
) -> Option<&'static Resource> {
    static BUILTIN: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let (group, version) = split_api_version(api_version);
    if resource.custom || (resource.group == group && resource.version == version) {
        return None;
    }

    BUILTIN.find_kind(group, version, &resource.kind).map(|builtin| &**builtin)
}
