//! The variables, type names and optional features that an expression may use.

use crate::type_system::Type;

/// What an environment declares in addition to the libraries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Declarations {
    /// A name may be qualified, as in `authorizer.requestResource`. Later entries take precedence.
    pub(crate) variables: Vec<(&'static str, Type)>,
    /// Whether `Object`, `JSONPatch` and `jsonpatch.escapeKey` exist.
    pub(crate) has_patch_types: bool,
    /// Whether the `cel.bind` macro exists.
    pub(crate) has_bind_macro: bool,
}

impl Declarations {
    pub(crate) fn variable(&self, name: &str) -> Option<&Type> {
        self.variables.iter().rev().find(|(declared, _)| *declared == name).map(|(_, ty)| ty)
    }

    /// Returns the type that an identifier such as `int` or `net.IP` denotes.
    pub(crate) fn named_type(&self, name: &str) -> Option<Type> {
        Some(match name {
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "null_type" => Type::Null,
            "list" => Type::list(Type::Dyn),
            "map" => Type::map(Type::Dyn, Type::Dyn),
            "type" => Type::Opaque("type"),
            "optional_type" => Type::Opaque("optional_type"),
            "google.protobuf.Duration" => Type::Duration,
            "google.protobuf.Timestamp" => Type::Timestamp,
            "net.IP" => Type::IP,
            "net.CIDR" => Type::CIDR,
            _ if !self.has_patch_types => return None,
            "JSONPatch" => Type::json_patch(),
            _ if name == "Object" || name.starts_with("Object.") => Type::dynamic_object(name),
            _ => return None,
        })
    }
}
