//! The environment of admission policies, and of the match conditions of admission webhooks.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/cel`.

use std::sync::LazyLock;

use apimachinery::schema::{self, Shape};
use apimachinery::value::Value;

use crate::escaping::escape_field_name;
use crate::{Env, Type};

static REQUEST_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let kind = object_type("GroupVersionKind", &["group", "version", "kind"], []);
    let resource = object_type("GroupVersionResource", &["group", "version", "resource"], []);

    let strings = ["subResource", "requestSubResource", "name", "namespace", "operation"];
    let others = [
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", user_info_type()),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    object_type("AdmissionRequest", &strings, others)
});

static NAMESPACE_TYPE: LazyLock<Type> = LazyLock::new(|| {
    // Upstream declares `UID` in capitals, although the object has `uid`.
    let metadata = object_type(
        "NamespaceMetadata",
        &["name", "generateName", "namespace", "UID", "resourceVersion"],
        [
            ("labels", Type::map(Type::String, Type::String)),
            ("annotations", Type::map(Type::String, Type::String)),
            ("finalizers", Type::list(Type::String)),
            ("generation", Type::Int),
            ("creationTimestamp", Type::Timestamp),
            ("deletionTimestamp", Type::Timestamp),
            ("deletionGracePeriodSeconds", Type::Int),
        ],
    );
    let condition = object_type(
        "NamespaceCondition",
        &["type", "status", "reason", "message"],
        [("lastTransitionTime", Type::Timestamp)],
    );

    let spec = object_type("NamespaceSpec", &[], [("finalizers", Type::list(Type::String))]);
    let status =
        object_type("NamespaceStatus", &["phase"], [("conditions", Type::list(condition))]);
    object_type("Namespace", &[], [("metadata", metadata), ("spec", spec), ("status", status)])
});

/// Declares the object type `kubernetes.NAME` with string fields and other fields.
pub fn object_type<const N: usize>(
    name: &str,
    strings: &[&str],
    others: [(&str, Type); N],
) -> Type {
    let strings = strings.iter().map(|field| (*field, Type::String));
    Type::object(&format!("kubernetes.{name}"), strings.chain(others))
}

/// Returns the type of `request.userInfo`.
pub fn user_info_type() -> Type {
    let strings = || Type::list(Type::String);
    let others = [("groups", strings()), ("extra", Type::map(Type::String, strings()))];
    object_type("UserInfo", &["username", "uid"], others)
}

/// The purpose of an expression, which determines its variables and its result type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// `matchConditions[].expression`.
    MatchCondition,
    /// `variables[].expression`.
    Variable,
    /// `validations[].expression`.
    Validation,
    /// `validations[].messageExpression`.
    Message,
    /// `auditAnnotations[].valueExpression`.
    AuditAnnotation,
    /// `mutations[].applyConfiguration.expression`.
    ApplyConfiguration,
    /// `mutations[].jsonPatch.expression`.
    JsonPatch,
}

impl Role {
    /// Returns the allowed result types. Empty if all are allowed.
    pub fn result_types(self) -> Vec<Type> {
        match self {
            Self::Variable => Vec::new(),
            Self::MatchCondition | Self::Validation => vec![Type::Bool],
            Self::Message => vec![Type::String],
            Self::AuditAnnotation => vec![Type::String, Type::Null],
            Self::ApplyConfiguration => vec![Type::dynamic_object("Object")],
            Self::JsonPatch => vec![Type::list(Type::json_patch())],
        }
    }
}

/// The declarations of one policy or webhook. Upstream: `CompositedCompiler`.
#[derive(Debug)]
pub struct PolicyScope {
    object: Type,
    params: Option<Type>,
    /// The policy's variables so far. `None` if it has none, so that `variables` is undeclared.
    variables: Option<Vec<(String, Type)>>,
}

impl PolicyScope {
    /// Creates the scope of a policy's `spec` or of a webhook. Objects are dynamically typed.
    pub fn new(spec: &Value) -> Self {
        Self {
            object: Type::Dyn,
            params: (!spec["paramKind"].is_null()).then_some(Type::Dyn),
            variables: (!spec["variables"].items().is_empty()).then(Vec::new),
        }
    }

    /// Creates a scope for type-checking a policy against one kind.
    pub fn with_types(object: Type, params: Type) -> Self {
        Self { object, params: Some(params), variables: Some(Vec::new()) }
    }

    /// Makes `variables.NAME` available to later expressions.
    pub fn declare_variable(&mut self, name: &str, ty: &Type) {
        self.variables.get_or_insert_default().push((name.to_owned(), variable_type(ty)));
    }

    /// Returns the environment in which to compile an expression.
    pub fn env(&self, role: Role) -> Env {
        let mut env = Env::default()
            .with_variable("object", self.object.clone())
            .with_variable("oldObject", self.object.clone())
            .with_variable("request", REQUEST_TYPE.clone())
            .with_variable("namespaceObject", NAMESPACE_TYPE.clone());

        if let Some(params) = &self.params {
            env = env.with_variable("params", params.clone());
        }
        if let Some(variables) = self.variables.clone().filter(|_| role != Role::MatchCondition) {
            env = env.with_variable("variables", Type::object("kubernetes.variables", variables));
        }
        if role != Role::Message {
            env = env
                .with_variable("authorizer", Type::AUTHORIZER)
                .with_variable("authorizer.requestResource", Type::RESOURCE_CHECK);
        }
        if matches!(role, Role::ApplyConfiguration | Role::JsonPatch) {
            env = env.with_patch_types();
        }
        env
    }
}

/// Returns the type that a variable keeps. As upstream, objects and library types become dynamic.
fn variable_type(ty: &Type) -> Type {
    match ty {
        Type::List(item) => Type::list(variable_type(item)),
        Type::Map(key, value) => Type::map(variable_type(key), variable_type(value)),
        Type::Object(_) | Type::Opaque(_) | Type::Optional(_) | Type::Meta(_) | Type::Error => {
            Type::Dyn
        }
        scalar => scalar.clone(),
    }
}

/// Returns the CEL type of a built-in kind, for type-checking policies.
pub fn builtin_object_type(ty: &schema::Type) -> Type {
    // The only recursive type.
    if ty.short_name() == "JSONSchemaProps" {
        return Type::Dyn;
    }

    let fields = ty.fields.iter();
    Type::object(
        ty.short_name(),
        fields.map(|f| (escape_field_name(&f.name), shape_type(&f.shape))),
    )
}

fn shape_type(shape: &Shape) -> Type {
    match shape {
        Shape::String | Shape::Duration => Type::String,
        Shape::Bool => Type::Bool,
        Shape::Int32 | Shape::Int64 => Type::Int,
        Shape::Float | Shape::Number => Type::Double,
        Shape::Bytes => Type::Bytes,
        Shape::Time | Shape::MicroTime => Type::Timestamp,
        Shape::Object(ty) => builtin_object_type(ty),
        Shape::List(item) => Type::list(shape_type(&item.shape)),
        Shape::Map(value) => Type::map(Type::String, shape_type(&value.shape)),
        Shape::Quantity
        | Shape::IntOrString
        | Shape::RawObject
        | Shape::Json
        | Shape::SchemaOr(_) => Type::Dyn,
    }
}
