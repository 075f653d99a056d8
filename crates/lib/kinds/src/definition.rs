//! How a kind is served: its names, scope, printer columns and schema.

use schemars::{JsonSchema, Schema};
use serde_json::{Value, json};
use typed_objects::Object;

use crate::schema;

/// Whether the objects of a kind are in namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// They are.
    Namespaced,
    /// They are not.
    Cluster,
}

/// A column of `kubectl get`.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    name: &'static str,
    openapi_type: &'static str,
    json_path: &'static str,
    is_wide: bool,
}

impl Column {
    /// The time since the object was created.
    pub const AGE: Self = Self::date("Age", ".metadata.creationTimestamp");

    /// Returns a column that prints the value at `json_path`.
    #[must_use]
    pub const fn string(name: &'static str, json_path: &'static str) -> Self {
        Self { name, openapi_type: "string", json_path, is_wide: false }
    }

    /// Returns a column for a whole number.
    #[must_use]
    pub const fn integer(name: &'static str, json_path: &'static str) -> Self {
        Self { openapi_type: "integer", ..Self::string(name, json_path) }
    }

    /// Returns a column that prints the time since a timestamp.
    #[must_use]
    pub const fn date(name: &'static str, json_path: &'static str) -> Self {
        Self { openapi_type: "date", ..Self::string(name, json_path) }
    }

    /// Shows the column only with `-o wide`.
    #[must_use]
    pub const fn wide(self) -> Self {
        Self { is_wide: true, ..self }
    }
}

/// The table entry of a kind. If the kind has a field `status`, that is a subresource.
#[derive(Debug, Clone, Copy)]
pub struct Definition {
    api_version: &'static str,
    /// Such as `Image`.
    pub kind: &'static str,
    /// Such as `images`.
    pub plural: &'static str,
    scope: Scope,
    columns: &'static [Column],
    schema: fn() -> Schema,
}

impl Definition {
    /// Defines the kind `T`, whose field `metadata` must have `#[schemars(skip)]`.
    #[must_use]
    pub const fn of<T: Object + JsonSchema>(scope: Scope, columns: &'static [Column]) -> Self {
        Self {
            api_version: T::API_VERSION,
            kind: T::KIND,
            plural: T::URL_PATH_SEGMENT,
            scope,
            columns,
            schema: schema::generate::<T>,
        }
    }

    /// Returns the CRD that would define this kind.
    #[must_use]
    pub fn to_crd(&self) -> Value {
        let (group, version) = self.api_version.split_once('/').unwrap_or_default();
        let schema = schema::to_structural((self.schema)().to_value());
        let has_status = schema["properties"].get("status").is_some();

        let columns = self.columns.iter().map(|column| {
            json!({
                "name": column.name,
                "type": column.openapi_type,
                "jsonPath": column.json_path,
                "priority": u8::from(column.is_wide),
            })
        });
        let version = json!({
            "name": version,
            "served": true,
            "storage": true,
            "schema": {"openAPIV3Schema": schema},
            "subresources": if has_status { json!({"status": {}}) } else { json!({}) },
            "additionalPrinterColumns": Vec::from_iter(columns),
        });

        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{}.{group}", self.plural)},
            "spec": {
                "group": group,
                "scope": if self.scope == Scope::Cluster { "Cluster" } else { "Namespaced" },
                "names": {
                    "kind": self.kind,
                    "listKind": format!("{}List", self.kind),
                    "plural": self.plural,
                    "singular": self.kind.to_lowercase(),
                },
                "conversion": {"strategy": "None"},
                "versions": [version],
            },
        })
    }
}
