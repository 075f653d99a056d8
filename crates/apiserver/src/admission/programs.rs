//! Compiles and caches the CEL expressions of admission policies and webhooks.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use apimachinery::value::Value;
use cel::admission::{PolicyScope, Role};
use cel::{CompileError, Program, Type};
use parking_lot::Mutex;

/// The fields of a policy's spec that affect its programs.
const SOURCE_FIELDS: [&str; 6] =
    ["paramKind", "variables", "matchConditions", "validations", "auditAnnotations", "mutations"];

/// Maximum total size of the cached policies' sources. The cache is cleared when it is full.
const MAX_CACHED_SOURCE_BYTES: usize = 4 << 20;

/// The key is the JSON of `SOURCE_FIELDS`, so an entry never becomes stale.
static CACHE: LazyLock<Mutex<HashMap<Vec<u8>, Arc<Programs>>>> = LazyLock::new(Mutex::default);

/// A compiled expression of a stored object.
pub(super) struct Expression {
    pub(super) role: Role,
    pub(super) source: String,
    pub(super) program: Result<Program, CompileError>,
}

impl Expression {
    fn compile(scope: &PolicyScope, role: Role, source: &Value) -> Self {
        let source = source.text().to_owned();
        Self { role, program: scope.env(role).compile_stored(&source), source }
    }
}

/// The expressions of one policy or webhook. Each list is in the order of the object's own.
pub(super) struct Programs {
    pub(super) variables: HashMap<String, Expression>,
    pub(super) match_conditions: Vec<Expression>,
    pub(super) validations: Vec<Expression>,
    /// One for each validation. The source is empty if it has no `messageExpression`.
    pub(super) messages: Vec<Expression>,
    pub(super) audit_annotations: Vec<Expression>,
    pub(super) mutations: Vec<Expression>,
}

impl Programs {
    /// Returns the programs of a policy's `spec` or of a webhook.
    pub(super) fn cached(spec: &Value) -> Arc<Self> {
        let mut key = Vec::new();
        SOURCE_FIELDS.iter().for_each(|field| spec[*field].write_to(&mut key));
        if let Some(programs) = CACHE.lock().get(&key) {
            return programs.clone();
        }

        let programs = Arc::new(Self::compile(spec));

        let mut cache = CACHE.lock();
        if cache.keys().map(Vec::len).sum::<usize>() > MAX_CACHED_SOURCE_BYTES {
            cache.clear();
        }
        cache.insert(key, programs.clone());
        programs
    }

    fn compile(spec: &Value) -> Self {
        let mut scope = PolicyScope::new(spec);
        let mut variables = HashMap::new();
        for variable in spec["variables"].items() {
            let name = variable["name"].text();
            let expression = Expression::compile(&scope, Role::Variable, &variable["expression"]);
            let ty = expression.program.as_ref().map_or(&Type::Dyn, Program::result_type);

            scope.declare_variable(name, ty);
            variables.insert(name.to_owned(), expression);
        }

        let compile = |role, source: &Value| Expression::compile(&scope, role, source);
        let compile_all = |role, list: &str, field: &str| {
            spec[list].items().iter().map(|item| compile(role, &item[field])).collect()
        };
        let compile_mutation = |mutation: &Value| match mutation["patchType"].text() {
            "JSONPatch" => compile(Role::JsonPatch, &mutation["jsonPatch"]["expression"]),
            _ => compile(Role::ApplyConfiguration, &mutation["applyConfiguration"]["expression"]),
        };

        Self {
            variables,
            match_conditions: compile_all(Role::MatchCondition, "matchConditions", "expression"),
            validations: compile_all(Role::Validation, "validations", "expression"),
            messages: compile_all(Role::Message, "validations", "messageExpression"),
            audit_annotations: compile_all(
                Role::AuditAnnotation,
                "auditAnnotations",
                "valueExpression",
            ),
            mutations: spec["mutations"].items().iter().map(compile_mutation).collect(),
        }
    }
}
