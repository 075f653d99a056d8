//! The descriptions of the built-in types and fields, as `kubectl explain` shows them.
//!
//! `build.rs` extracts them from `k8s-openapi`. They are decompressed on first use. Upstream: the
//! generated `SwaggerDoc` methods.

use std::collections::HashMap;
use std::sync::LazyLock;

use flate2::read::DeflateDecoder;

const COMPRESSED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptions.deflate"));

/// Records of the form `TYPE/FIELD TEXT`, separated by NUL characters.
static RECORDS: LazyLock<Box<str>> = LazyLock::new(|| {
    let records = std::io::read_to_string(DeflateDecoder::new(COMPRESSED));
    records.expect("the build script compresses valid UTF-8").into()
});

static INDEX: LazyLock<HashMap<&str, &str>> =
    LazyLock::new(|| RECORDS.split('\0').filter_map(|record| record.split_once(' ')).collect());

/// Returns the description of a type, given its OpenAPI name such as `io.k8s.api.core.v1.Pod`.
pub(crate) fn type_description(type_name: &str) -> Option<&'static str> {
    field_description(type_name, "")
}

/// Returns the description of a type's field, given its JSON name.
pub(crate) fn field_description(type_name: &str, field: &str) -> Option<&'static str> {
    INDEX.get(format!("{type_name}/{field}").as_str()).copied()
}

/// Returns the description of `apiVersion`, `kind` or `metadata`, which all objects share.
pub(crate) fn object_field_description(field: &str) -> Option<&'static str> {
    field_description("io.k8s.api.core.v1.Pod", field)
}

/// Returns the description of `apiVersion`, `kind` or `metadata` in a list.
pub(crate) fn list_field_description(field: &str) -> Option<&'static str> {
    field_description("io.k8s.apimachinery.pkg.apis.meta.v1.Status", field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_of_the_pod_types_is_described() {
        for short_name in ["Pod", "PodSpec", "Container", "Volume"] {
            let name = format!("io.k8s.api.core.v1.{short_name}");
            assert!(type_description(&name).is_some(), "{name}");

            for field in apimachinery::schema::find_type(&name).unwrap().fields.iter() {
                assert!(field_description(&name, &field.name).is_some(), "{name}: {}", field.name);
            }
        }
    }

    #[test]
    fn field_named_description_does_not_replace_the_description_of_its_type() {
        let name = "io.k8s.api.scheduling.v1.PriorityClass";
        assert!(type_description(name).unwrap().starts_with("PriorityClass"));
        assert!(field_description(name, "description").unwrap().starts_with("description"));
    }
}
