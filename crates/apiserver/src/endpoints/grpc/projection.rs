//! Converts stored JSON to gRPC messages, keeping only the fields that the client asked for.

use std::sync::Arc;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::raw_json::{FieldFilter, members};
use apimachinery::value::Value;
use bytes::Bytes;
use storage_format::codec::metadata_brace;
use wire::apiserver as pb;

use super::json_struct;
use crate::storage::cacher::entry::Entry;

/// Maximum number of field paths in a projection.
const MAX_PROJECTION_FIELDS: usize = 100;

/// Maximum number of segments in a field path.
const MAX_FIELD_DEPTH: usize = 32;

/// Selects the fields of an object that are sent to the client.
#[derive(Debug, Clone, Default)]
pub(crate) struct Projection {
    pub(crate) filter: FieldFilter,
    /// If table cells are requested, the resource that defines the columns and the clock for ages.
    pub(crate) cells: Option<(Arc<Resource>, daemon::Clock)>,
    /// Sends objects as `google.protobuf.Struct` where possible.
    pub(crate) as_struct: bool,
    /// Whether `filter` drops `metadata.managedFields`.
    pub(crate) drops_managed_fields: bool,
}

impl Projection {
    pub(crate) fn all_fields() -> Self {
        let mut projection = Self::default();
        projection.filter.include(&[""; 0]);
        projection
    }

    /// Keeps only the given dotted paths and the identifying metadata. An empty list keeps
    /// everything. `metadata.managedFields` is dropped unless `keep_managed_fields` is set.
    pub(crate) fn from_fields(fields: &[String], keep_managed_fields: bool) -> Self {
        let mut projection = Self::all_fields();
        if !fields.is_empty() {
            projection.filter = FieldFilter::default();
            let identity_paths =
                ["name", "namespace", "uid", "resourceVersion"].map(|f| ["metadata", f]);
            identity_paths.iter().for_each(|path| projection.filter.include(path));

            for field in ["apiVersion", "kind"].into_iter().chain(fields.iter().map(String::as_str))
            {
                projection.filter.include(&field.split('.').collect::<Vec<_>>());
            }
        }

        if !keep_managed_fields {
            projection.filter.exclude(&["metadata", "managedFields"]);
            projection.drops_managed_fields = true;
        }

        projection
    }

    /// Returns the fields whose change the client would see, apart from the `resourceVersion`.
    pub(crate) fn relevant_fields(&self) -> FieldFilter {
        // A table cell can depend on any field.
        let mut fields =
            if self.cells.is_some() { Self::all_fields().filter } else { self.filter.clone() };
        fields.exclude(&["metadata", "resourceVersion"]);
        fields
    }

    /// Like [`Self::apply`], but does not scan the managed fields that it drops.
    pub(crate) fn apply_to_entry(&self, entry: &Entry) -> Result<pb::Object, ApiError> {
        let is_cut = self.drops_managed_fields && self.cells.is_none();
        self.apply(
            if is_cut { entry.json_without_managed_fields() } else { entry.json() },
            Vec::new(),
        )
    }

    /// Builds the gRPC object from stored JSON. Table cells are computed before any field is
    /// dropped.
    pub(crate) fn apply(&self, json: Bytes, warnings: Vec<String>) -> Result<pb::Object, ApiError> {
        let mut cells = Vec::new();
        if let Some((resource, clock)) = &self.cells {
            let value = apimachinery::codec::json::parse(&json)?;
            cells = api::printers::table_cells(resource, &value, clock.now())
                .iter()
                .map(cell_text)
                .collect();
        }

        let json =
            if self.filter.keeps_everything() { json } else { self.filter.project(&json).into() };
        let mut object = pb::Object { warnings, cells, ..pb::Object::default() };

        for (name, value) in metadata_members(&json) {
            let field = match name {
                b"namespace" => &mut object.namespace,
                b"name" => &mut object.name,
                b"uid" => &mut object.uid,
                b"resourceVersion" => {
                    object.revision = decode_string(value).parse().unwrap_or(0);
                    continue;
                }
                _ => continue,
            };
            *field = decode_string(value);
        }

        if self.as_struct
            && let Some(value) = json_struct::to_struct(&apimachinery::codec::json::parse(&json)?)
        {
            return Ok(pb::Object { value: Some(Box::new(value)), ..object });
        }

        Ok(pb::Object { json, ..object })
    }
}

/// Iterates over the members of an object's metadata without parsing the object.
fn metadata_members(json: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let metadata = metadata_brace(json).map_or(&[][..], |at| &json[at..]);
    members(metadata).map(|(name, at)| (name, &metadata[at]))
}

/// Builds the batch item reply that identifies a written object.
pub(crate) fn item_reply(json: &[u8]) -> pb::ItemReply {
    let mut reply = pb::ItemReply::default();
    for (name, value) in metadata_members(json) {
        match name {
            b"name" => reply.name = decode_string(value),
            b"uid" => reply.uid = decode_string(value),
            b"resourceVersion" => reply.revision = decode_string(value).parse().unwrap_or(0),
            _ => {}
        }
    }

    reply
}

fn decode_string(json: &[u8]) -> String {
    match json {
        [b'"', unescaped @ .., b'"'] if !unescaped.contains(&b'\\') => {
            String::from_utf8_lossy(unescaped).into()
        }
        _ => apimachinery::codec::json::parse(json)
            .map(|value| value.text().to_owned())
            .unwrap_or_default(),
    }
}

fn cell_text(cell: &Value) -> String {
    match cell {
        Value::Null => String::new(),
        cell => cell.as_str().map_or_else(|| cell.to_string(), str::to_owned),
    }
}

/// Rejects a projection that is too expensive, since every field is looked up in every object.
pub(crate) fn check_fields(fields: &[String]) -> Result<(), ApiError> {
    let is_too_deep = |field: &String| field.split('.').nth(MAX_FIELD_DEPTH).is_some();
    if fields.len() <= MAX_PROJECTION_FIELDS && !fields.iter().any(is_too_deep) {
        return Ok(());
    }

    Err(ApiError::bad_request(format!(
        "a projection has at most {MAX_PROJECTION_FIELDS} fields, each at most {MAX_FIELD_DEPTH} \
         names deep"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn projection_size_is_limited() {
        let is_too_deep = |names: usize| vec!["a"; names].join(".");
        let is_rejected = |fields: Vec<String>| check_fields(&fields).is_err();
        assert!(!is_rejected(vec!["spec".to_owned(); MAX_PROJECTION_FIELDS]));
        assert!(is_rejected(vec!["spec".to_owned(); MAX_PROJECTION_FIELDS + 1]));

        assert!(
            !is_rejected(vec![is_too_deep(MAX_FIELD_DEPTH)])
                && is_rejected(vec![is_too_deep(MAX_FIELD_DEPTH + 1)])
        );
    }
}
