//! Validation that the authentication, authorization and admission configuration files share.

use std::collections::HashSet;

use cel::admission::{object_type, user_info_type};
use cel::{Env, Program, Type, Val};
use config_file::{ConfigFile, ConfigFileError};

/// A mistake in a configuration file, before its line is known. Upstream: `field.Error`.
#[derive(Debug)]
pub(crate) struct InvalidField {
    /// The path of the field, such as `jwt[0].issuer.url`.
    pub(crate) field: String,
    reason: String,
}

impl InvalidField {
    pub(crate) fn new(field: impl Into<String>, reason: impl ToString) -> Self {
        Self { field: field.into(), reason: reason.to_string() }
    }

    /// Prefixes the path with that of the enclosing object.
    pub(crate) fn within(self, parent: &str) -> Self {
        Self { field: format!("{parent}.{}", self.field), ..self }
    }

    /// Adds the file and line.
    pub(crate) fn locate(self, file: &ConfigFile) -> ConfigFileError {
        file.invalid(&self.field, self.reason)
    }
}

/// Checks a file's `apiVersion` and `kind`.
pub(crate) fn check_type(
    api_version: &str,
    kind: &str,
    known_versions: &[&str],
    expected_kind: &str,
) -> Result<(), InvalidField> {
    if kind != expected_kind {
        return Err(InvalidField::new("kind", format!("must be {expected_kind}")));
    }
    if !known_versions.contains(&api_version) {
        let reason = format!("must be one of {}", known_versions.join(", "));
        return Err(InvalidField::new("apiVersion", reason));
    }
    Ok(())
}

/// Checks that no two items of `list` have the same non-empty value at the path `suffix`.
pub(crate) fn check_unique<'a>(
    list: &str,
    suffix: &str,
    values: impl IntoIterator<Item = &'a String>,
) -> Result<(), InvalidField> {
    let mut seen = HashSet::new();
    for (i, value) in values.into_iter().enumerate() {
        if !value.is_empty() && !seen.insert(value) {
            let reason = format!("duplicate value {value:?}");
            return Err(InvalidField::new(format!("{list}[{i}]{suffix}"), reason));
        }
    }

    Ok(())
}

/// What an expression must evaluate to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ResultType {
    Bool,
    String,
    /// A string, a list of strings or null.
    Strings,
}

/// The variable that an expression reads.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Variable {
    /// The claims of a JWT.
    Claims,
    /// The user that the claims map to.
    User,
    /// The spec of a SubjectAccessReview.
    Request,
}

impl Variable {
    fn name(self) -> &'static str {
        match self {
            Self::Claims => "claims",
            Self::User => "user",
            Self::Request => "request",
        }
    }

    fn cel_type(self) -> Type {
        match self {
            Self::Claims => Type::map(Type::String, Type::Dyn),
            Self::User => user_info_type(),
            Self::Request => access_review_type(),
        }
    }
}

/// Upstream: `k8s.io/apiserver/pkg/authorization/cel`.
fn access_review_type() -> Type {
    let strings = || Type::list(Type::String);
    let selector = |name| {
        let requirement =
            object_type("SelectorRequirement", &["key", "operator"], [("values", strings())]);
        object_type(name, &["rawSelector"], [("requirements", Type::list(requirement))])
    };

    let resource = object_type(
        "ResourceAttributes",
        &["verb", "group", "version", "resource", "subresource", "namespace", "name"],
        [
            ("fieldSelector", selector("FieldSelectorAttributes")),
            ("labelSelector", selector("LabelSelectorAttributes")),
        ],
    );
    let fields = [
        ("resourceAttributes", resource),
        ("nonResourceAttributes", object_type("NonResourceAttributes", &["verb", "path"], [])),
        ("groups", strings()),
        ("extra", Type::map(Type::String, strings())),
    ];
    object_type("SubjectAccessReviewSpec", &["user", "uid"], fields)
}

/// A compiled CEL expression with one variable.
#[derive(Debug)]
pub(crate) struct Expression {
    pub(crate) source: String,
    pub(crate) program: Program,
    variable: Variable,
}

impl Expression {
    /// Compiles the expression at `field`, and checks its type as far as that is known.
    pub(crate) fn compile(
        field: &str,
        source: String,
        variable: Variable,
        result: ResultType,
    ) -> Result<Self, InvalidField> {
        let env = Env::default().with_variable(variable.name(), variable.cel_type());
        let program = env.compile(&source).map_err(|error| InvalidField::new(field, error))?;

        let actual = program.result_type().clone();
        let expected = match (result, &actual) {
            (_, Type::Dyn)
            | (ResultType::Bool, Type::Bool)
            | (ResultType::String | ResultType::Strings, Type::String)
            | (ResultType::Strings, Type::List(_) | Type::Null) => {
                return Ok(Self { source, program, variable });
            }
            (ResultType::Bool, _) => "bool",
            (ResultType::String, _) => "a string",
            (ResultType::Strings, _) => "a string or a list of strings",
        };
        Err(InvalidField::new(field, format!("must evaluate to {expected}, not {actual}")))
    }

    /// Evaluates the expression with this value of its variable.
    pub(crate) fn evaluate(&self, value: &Val) -> Result<Val, cel::EvalError> {
        self.program.evaluate(&[(self.variable.name(), value.clone())]).result
    }
}
