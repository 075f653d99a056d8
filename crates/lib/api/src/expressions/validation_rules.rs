//! Compiles the `x-kubernetes-validations` of a CRD's schema (KEP-2876).
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel`.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::value::Value;
use cel::schema::DeclType;
use cel::{CompileError, Env, Program, Type};
use collect_btree::CollectBTree as _;

pub(crate) const VALIDATIONS: &str = "x-kubernetes-validations";

/// The name of the type of `self` in error messages.
const SELF_TYPE_NAME: &str = "selfType";

/// A node of a structural schema, with the type of `self` at that node.
pub(crate) struct TypedSchema<'a> {
    pub(crate) schema: &'a Value,
    /// `None` if the node has no type, or if neither it nor an ancestor has rules.
    pub(crate) declaration: Option<Arc<DeclType>>,
}

impl<'a> TypedSchema<'a> {
    pub(crate) fn resource_root(schema: &'a Value) -> Self {
        let declare = || DeclType::from_resource_schema(SELF_TYPE_NAME, schema).map(Arc::new);
        Self { schema, declaration: schema.get(VALIDATIONS).and_then(|_| declare()) }
    }

    /// Wraps a node below the root. `inherited` is its part of an ancestor's declaration.
    pub(crate) fn nested(schema: &'a Value, inherited: Option<&Arc<DeclType>>) -> Self {
        let declare = |_| DeclType::from_schema(SELF_TYPE_NAME, schema).map(Arc::new);
        let declaration = inherited.cloned().or_else(|| schema.get(VALIDATIONS).and_then(declare));
        Self { schema, declaration }
    }

    pub(crate) fn rules(&self) -> &'a [Value] {
        self.schema[VALIDATIONS].items()
    }

    pub(crate) fn properties(&self) -> impl Iterator<Item = (&'a str, Self)> {
        self.schema["properties"].members().map(|(name, schema)| {
            let inherited = self.declaration.as_ref().and_then(|object| object.property(name));
            (name, Self::nested(schema, inherited))
        })
    }

    /// Returns the keyword that has the schema of a list's items or of a map's values.
    pub(crate) fn element_keyword(&self) -> &'static str {
        if self.schema.has("items") { "items" } else { "additionalProperties" }
    }

    pub(crate) fn element(&self) -> Option<Self> {
        let schema = self.schema.get(self.element_keyword())?;
        let inherited = self.declaration.as_ref().and_then(|parent| parent.shared_element());
        Some(Self::nested(schema, inherited))
    }
}

pub(crate) fn has_optional_old_self(rule: &Value) -> bool {
    rule["optionalOldSelf"].as_bool() == Some(true)
}

/// Returns the environment of a rule and of its `messageExpression`.
pub(crate) fn rule_env(rule: &Value, declaration: &DeclType) -> Env {
    let ty = declaration.cel_type();
    let old_type =
        if has_optional_old_self(rule) { Type::optional(ty.clone()) } else { ty.clone() };
    Env::default().with_variable("self", ty).with_variable("oldSelf", old_type)
}

/// [`Env::compile`] for a new schema, or [`Env::compile_stored`].
type Compiler = fn(&Env, &str) -> Result<Program, CompileError>;

#[derive(Debug)]
pub(crate) struct CompiledRule {
    pub(crate) program: Result<Program, CompileError>,
    pub(crate) message: Option<Program>,
    /// Whether the rule uses `oldSelf`.
    pub(crate) is_transition_rule: bool,
}

impl CompiledRule {
    fn new(rule: &Value, declaration: &DeclType, compiler: Compiler) -> Self {
        let env = rule_env(rule, declaration);
        let program = compiler(&env, rule["rule"].text());

        Self {
            message: rule["messageExpression"].as_str().and_then(|m| compiler(&env, m).ok()),
            is_transition_rule: program.as_ref().is_ok_and(|p| p.references_variable("oldSelf")),
            program,
        }
    }
}

/// The compiled rules of a schema node, and of those descendants that have any.
#[derive(Debug)]
pub(crate) struct RuleTree {
    pub(crate) declaration: Arc<DeclType>,
    /// One entry for each of the node's `x-kubernetes-validations`.
    pub(crate) rules: Vec<CompiledRule>,
    pub(crate) properties: BTreeMap<String, Self>,
    pub(crate) element: Option<Box<Self>>,
}

impl RuleTree {
    /// Returns `None` if the schema has no rules.
    pub(crate) fn compile(node: &TypedSchema<'_>, compiler: Compiler) -> Option<Self> {
        let properties: BTreeMap<String, Self> = (node.properties())
            .filter_map(|(name, child)| {
                Self::compile(&child, compiler).map(|tree| (name.to_owned(), tree))
            })
            .collect_map();
        let element =
            node.element().and_then(|child| Self::compile(&child, compiler)).map(Box::new);
        if node.rules().is_empty() && properties.is_empty() && element.is_none() {
            return None;
        }

        let untyped = || Arc::new(DeclType::scalar(Type::Dyn, 0));
        let declaration = node.declaration.clone().unwrap_or_else(untyped);
        let rules = node
            .rules()
            .iter()
            .map(|rule| CompiledRule::new(rule, &declaration, compiler))
            .collect();
        Some(Self { declaration, rules, properties, element })
    }
}
