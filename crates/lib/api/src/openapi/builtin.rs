//! The published schemas of the built-in types.

use std::collections::BTreeMap;

use super::{Dialect, META, capitalize, describe, gvk};
use crate::descriptions::{field_description, list_field_description, type_description};
use apimachinery::json;
use apimachinery::schema::{self, Field, GroupVersionKind, ListType, Shape, Type};
use apimachinery::value::Value;

/// The types and fields that publish their zero value as a default, although they are optional.
const ZERO_DEFAULTS: [(&str, &str); 13] = [
    ("AzureDiskVolumeSource", "readOnly"),
    ("ConfigMapEnvSource", "name"),
    ("ConfigMapKeySelector", "name"),
    ("ConfigMapProjection", "name"),
    ("ConfigMapVolumeSource", "name"),
    ("FileKeySelector", "optional"),
    ("GRPCAction", "service"),
    ("LocalObjectReference", "name"),
    ("SecretEnvSource", "name"),
    ("SecretKeySelector", "name"),
    ("SecretProjection", "name"),
    ("ReplicationControllerSpec", "minReadySeconds"),
    ("ScaleSpec", "replicas"),
];

/// The named schemas of one document.
pub(super) struct Definitions {
    pub dialect: Dialect,
    pub schemas: BTreeMap<String, Value>,
}

impl Definitions {
    /// Adds a built-in type and every type that it references.
    pub(super) fn add_type(&mut self, name: &str) {
        if self.schemas.contains_key(name) {
            return;
        }

        // Insert a placeholder first, to stop the recursion on self-referential types.
        self.schemas.insert(name.to_owned(), Value::Null);
        let mut schema = match schema::find_type(name) {
            Some(ty) => self.type_schema(ty),
            None => special_schema(name, self.dialect),
        };

        describe(&mut schema, type_description(name));
        self.schemas.insert(name.to_owned(), schema);
    }

    fn reference(&mut self, name: &str) -> Value {
        self.add_type(name);
        self.dialect.reference(name)
    }

    fn type_schema(&mut self, ty: &Type) -> Value {
        let mut out = json!({"type": "object"});
        let mut required: Vec<&Field> = ty.fields.iter().filter(|f| f.required).collect();
        required.sort_by(|a, b| a.numbers.cmp(&b.numbers));
        if !required.is_empty() {
            let names: Vec<Value> = required.iter().map(|f| Value::from(f.name.as_ref())).collect();
            out.set("required", names);
        }

        for field in ty.fields.iter() {
            let mut schema = self.field_schema(ty, field);
            describe(&mut schema, field_description(&ty.name, &field.name));
            out.set_at(&["properties", &field.name], self.dialect.isolate_reference(schema));
        }

        if let Some(union) = union_extension(ty) {
            out.set("x-kubernetes-unions", vec![union]);
        }
        if ty.atomic {
            out.set("x-kubernetes-map-type", "atomic");
        }
        if let Some(GroupVersionKind { group, version, kind }) = &ty.gvk {
            out.set("x-kubernetes-group-version-kind", vec![gvk(group, version, kind)]);
            if let Some(item_kind) =
                kind.strip_suffix("List").filter(|_| ty.field("items").is_some())
            {
                describe_list(&mut out, item_kind);
            }
        }

        out
    }

    fn field_schema(&mut self, ty: &Type, field: &Field) -> Value {
        let mut schema = self.shape_schema(&field.shape, &field.name);
        if let Some(default) = published_default(ty, field).filter(|_| self.dialect == Dialect::V3)
        {
            schema.set("default", default);
        }
        if !field.values.is_empty() {
            let values: Vec<Value> = field.values.iter().map(|s| Value::from(s.as_ref())).collect();
            match field.shape {
                Shape::List(_) => schema.set_at(&["items", "enum"], values),
                Shape::Map(_) => schema.set_at(&["additionalProperties", "enum"], values),
                _ => schema.set("enum", values),
            }
        }

        add_merge_extensions(&mut schema, field);
        schema
    }

    fn shape_schema(&mut self, shape: &Shape, name: &str) -> Value {
        match shape {
            Shape::String | Shape::Duration => json!({"type": "string"}),
            Shape::Bool => json!({"type": "boolean"}),
            Shape::Int32 => json!({"type": "integer", "format": "int32"}),
            Shape::Int64 => json!({"type": "integer", "format": "int64"}),
            Shape::Float | Shape::Number => json!({"type": "number", "format": "double"}),
            Shape::Bytes => json!({"type": "string", "format": "byte"}),
            Shape::Time => self.reference(&format!("{META}.Time")),
            Shape::MicroTime => self.reference(&format!("{META}.MicroTime")),
            Shape::Quantity => self.reference("io.k8s.apimachinery.pkg.api.resource.Quantity"),
            Shape::IntOrString => self.reference("io.k8s.apimachinery.pkg.util.intstr.IntOrString"),
            Shape::RawObject if name == "fieldsV1" => self.reference(&format!("{META}.FieldsV1")),
            Shape::RawObject => self.reference("io.k8s.apimachinery.pkg.runtime.RawExtension"),
            Shape::Json => {
                self.reference("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON")
            }
            Shape::SchemaOr(or) => self.reference(&or.type_name()),
            Shape::Object(ty) => self.reference(&ty.name),
            Shape::List(item) => {
                let mut v = json!({"type": "array"});
                v.set("items", self.shape_schema(&item.shape, ""));
                v
            }
            Shape::Map(item) => {
                let mut v = json!({"type": "object"});
                v.set("additionalProperties", self.shape_schema(&item.shape, ""));
                v
            }
        }
    }
}

/// Returns the schema of a type with custom JSON marshalling.
fn special_schema(name: &str, dialect: Dialect) -> Value {
    match (name.rsplit('.').next().unwrap_or(name), dialect) {
        ("Quantity", Dialect::V2) => json!({"type": "string"}),
        ("Quantity", Dialect::V3) => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
        ("IntOrString", Dialect::V2) => json!({"format": "int-or-string", "type": "string"}),
        ("IntOrString", Dialect::V3) => {
            json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
        }
        ("Time" | "MicroTime", _) => json!({"type": "string", "format": "date-time"}),
        ("RawExtension" | "FieldsV1", _) => json!({"type": "object"}),
        _ => Value::object(),
    }
}

/// Describes a type that is declared as a union: at most one of its optional fields is set, and its
/// required field says which.
fn union_extension(ty: &Type) -> Option<Value> {
    const UNIONS: [&str; 6] = [
        "core.v1.AppArmorProfile",
        "core.v1.PodSchedulingGroup",
        "core.v1.SeccompProfile",
        "flowcontrol.v1.LimitResponse",
        "flowcontrol.v1.PriorityLevelConfigurationSpec",
        "flowcontrol.v1.Subject",
    ];
    if !UNIONS.contains(&ty.name.strip_prefix("io.k8s.api.")?) {
        return None;
    }

    let mut union = Value::object();
    for field in ty.fields.iter() {
        if field.required {
            union.set("discriminator", field.name.as_ref());
        } else {
            union.set_at(&["fields-to-discriminateBy", &field.name], capitalize(&field.name));
        }
    }
    Some(union)
}

/// Describes a list kind. `k8s-openapi` has one generic type for all of them.
fn describe_list(schema: &mut Value, item_kind: &str) {
    schema.set("description", format!("{item_kind}List is a list of {item_kind} objects."));
    schema.set_at(&["properties", "items", "description"], format!("The {item_kind} objects."));
    for name in ["apiVersion", "kind", "metadata"] {
        if let Some(property) = schema.at_mut(&["properties", name]) {
            describe(property, list_field_description(name));
        }
    }
}

/// Returns a field's declared default, or the zero value of a field that is always serialized.
fn published_default(ty: &Type, field: &Field) -> Option<Value> {
    if !field.default.is_empty() {
        return apimachinery::codec::json::parse(field.default.as_bytes()).ok();
    }

    let is_declared_zero = ZERO_DEFAULTS.contains(&(ty.short_name(), &field.name));
    match field.shape {
        _ if !is_declared_zero && (!field.keep || field.pointer) => None,
        Shape::Object(_) => Some(Value::object()),
        Shape::String => Some(Value::from("")),
        Shape::Bool => Some(Value::Bool(false)),
        Shape::Int32 | Shape::Int64 => Some(Value::Int(0)),
        _ => None,
    }
}

/// Adds the extensions that control server-side apply and strategic merge patch.
fn add_merge_extensions(schema: &mut Value, field: &Field) {
    match &field.list {
        ListType::Map(keys) => {
            schema.set("x-kubernetes-list-type", "map");
            let keys: Vec<Value> = keys.iter().map(|k| Value::from(k.as_ref())).collect();
            schema.set("x-kubernetes-list-map-keys", keys);
        }
        ListType::Set => schema.set("x-kubernetes-list-type", "set"),
        ListType::Atomic if field.declared_atomic => schema.set("x-kubernetes-list-type", "atomic"),
        ListType::Atomic => {}
    }

    if field.atomic {
        schema.set("x-kubernetes-map-type", "atomic");
    } else if field.granular {
        schema.set("x-kubernetes-map-type", "granular");
    }

    let strategy = match (field.patch_merge, field.patch_retain_keys) {
        (true, true) => "merge,retainKeys",
        (true, false) => "merge",
        (false, true) => "retainKeys",
        (false, false) if field.patch_replace => "replace",
        (false, false) => "",
    };

    if !strategy.is_empty() {
        schema.set("x-kubernetes-patch-strategy", strategy);
    }
    if !field.merge_key.is_empty() {
        schema.set("x-kubernetes-patch-merge-key", field.merge_key.as_ref());
    }
}
