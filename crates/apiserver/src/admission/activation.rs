//! Evaluates the expressions of one policy or webhook against a request.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/cel`.

use std::cell::RefCell;
use std::collections::HashMap;

use apimachinery::Subresource;
use apimachinery::value::Value;
use cel::admission::Role;
use cel::{AuthzCheck, BudgetExceeded, CompileError, CostBudget, EvalError, Program, Val};

use super::AdmissionAttributes;
use super::cel_authorizer::CelAuthorizer;
use super::matching::{VersionedAttributes, admission_request, object_name, request_namespace};
use super::programs::{Expression, Programs};

/// The size of an object from which evaluation may be slow enough to justify switching threads.
const LARGE_INPUT_BYTES: usize = 32 << 10;

/// Why an expression has no result. The `failurePolicy` decides what happens to the request.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExpressionError {
    #[error("compilation error: {0}")]
    Compilation(CompileError),
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluation { expression: String, error: EvalError },
    #[error(transparent)]
    Budget(#[from] BudgetExceeded),
    /// Several match conditions failed.
    #[error("[{}]", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Several(Vec<Self>),
}

/// The results of the policy's `variables` that expressions have used so far, by name.
type VariableResults<'a> = HashMap<&'a str, Result<Val, EvalError>>;

/// The values that a policy's expressions read, for one request and one parameter object.
pub(super) struct Activation<'a> {
    programs: &'a Programs,
    inputs: HashMap<&'static str, Val>,
    variables: VariableResults<'a>,
    authorizer: CelAuthorizer,
}

impl<'a> Activation<'a> {
    /// `params` is `Null` if the policy has none.
    pub(super) fn new(
        programs: &'a Programs,
        attrs: &AdmissionAttributes<'_>,
        versioned: &VersionedAttributes<'_>,
        params: &Value,
    ) -> Self {
        let request = attrs.request;
        let authorizer = CelAuthorizer::new(attrs.authorizer.clone(), request.user.clone());
        let check = AuthzCheck {
            group: request.resource.group.to_string(),
            resource: request.resource.plural.to_string(),
            subresource: Subresource::name_or_empty(request.subresource).to_owned(),
            namespace: request.namespace.clone(),
            name: object_name(attrs).to_owned(),
            ..AuthzCheck::default()
        };
        let request_resource = cel::Authorizer::for_resource(authorizer.callback(), check);

        let inputs = HashMap::from([
            ("object", Val::from(&*versioned.object)),
            ("oldObject", Val::from(&*versioned.old)),
            ("request", Val::from(&admission_request(attrs, versioned))),
            ("params", Val::from(params)),
            ("namespaceObject", request_namespace(attrs).as_deref().map_or(Val::Null, Val::from)),
            ("authorizer", cel::Authorizer::new(authorizer.callback()).into()),
            ("authorizer.requestResource", request_resource.into()),
        ]);
        Self { programs, inputs, variables: HashMap::new(), authorizer }
    }

    /// Replaces `object` after a mutation. Variables are evaluated again when they are next used.
    pub(super) fn set_object(&mut self, object: &Value) {
        self.inputs.insert("object", object.into());
        self.variables.clear();
    }

    /// Evaluates an expression. Its cost, and that of the variables it uses first, is deducted
    /// from `budget`.
    pub(super) async fn evaluate(
        &mut self,
        expression: &Expression,
        budget: &mut CostBudget,
    ) -> Result<Val, ExpressionError> {
        let program = expression.program.as_ref();
        let program = program.map_err(|error| ExpressionError::Compilation(error.clone()))?;

        let has_large_input =
            self.inputs.values().any(|input| input.total_bytes() > LARGE_INPUT_BYTES);

        // The authorizer may discard an attempt, so each one works on a copy of the state.
        let attempt = || {
            let state =
                RefCell::new(State { variables: self.variables.clone(), budget: Ok(*budget) });
            let scope = Scope { activation: self, role: expression.role, state };
            (scope.run(program), scope.state.into_inner())
        };
        let (result, state) =
            self.authorizer.run(|| crate::blocking::run(has_large_input, attempt)).await?;

        self.variables = state.variables;
        *budget = state.budget?;
        result.map_err(|error| ExpressionError::Evaluation {
            expression: expression.source.clone(),
            error,
        })
    }

    /// Evaluates `matchConditions`. A false condition takes precedence over errors in the others.
    pub(super) async fn matches_conditions(&mut self) -> Result<bool, ExpressionError> {
        let mut budget = CostBudget::MATCH_CONDITIONS;
        let mut errors = Vec::new();

        for condition in &self.programs.match_conditions {
            match self.evaluate(condition, &mut budget).await {
                Ok(Val::Bool(false)) => return Ok(false),
                Ok(_) => {}
                Err(error @ ExpressionError::Budget(_)) => return Err(error),
                Err(error) => errors.push(error),
            }
        }

        if errors.len() > 1 {
            return Err(ExpressionError::Several(errors));
        }
        errors.pop().map_or(Ok(true), Err)
    }
}

/// What evaluating an expression changes.
struct State<'a> {
    variables: VariableResults<'a>,
    budget: Result<CostBudget, BudgetExceeded>,
}

/// One attempt to evaluate an expression. It evaluates each variable at its first use.
struct Scope<'s, 'a> {
    activation: &'s Activation<'a>,
    role: Role,
    state: RefCell<State<'a>>,
}

impl Scope<'_, '_> {
    fn run(&self, program: &Program) -> Result<Val, EvalError> {
        if self.state.borrow().budget.is_err() {
            return Err(EvalError::CostLimitExceeded);
        }

        let evaluation = program.evaluate(self);
        let budget = &mut self.state.borrow_mut().budget;
        *budget = budget.and_then(|mut rest| rest.spend(evaluation.cost).map(|()| rest));
        evaluation.result
    }

    fn variable(&self, name: &str) -> Option<Result<Val, EvalError>> {
        let (name, expression) = self.activation.programs.variables.get_key_value(name)?;
        if let Some(result) = self.state.borrow().variables.get(name.as_str()) {
            return Some(result.clone());
        }

        // The variable sees this placeholder if it refers to itself.
        let failure =
            |reason: &str| EvalError::Failed(format!("composited variable {name:?} {reason}"));
        self.state.borrow_mut().variables.insert(name, Err(failure("depends on itself")));

        let result = match &expression.program {
            Ok(program) => {
                self.run(program).map_err(|e| failure(&format!("fails to evaluate: {e}")))
            }
            Err(error) => Err(failure(&format!("fails to compile: {error}"))),
        };
        self.state.borrow_mut().variables.insert(name, result.clone());
        Some(result)
    }
}

impl cel::Activation for Scope<'_, '_> {
    fn resolve(&self, name: &str) -> Option<Val> {
        match name {
            // Upstream declares this variable for match conditions, but never sets it.
            "namespaceObject" if self.role == Role::MatchCondition => Some(Val::Null),
            "variables" => {
                let names = self.activation.programs.variables.keys();
                Some(Val::map(names.filter_map(|name| Some((name, self.variable(name)?.ok()?)))))
            }
            _ => self.activation.inputs.get(name).cloned(),
        }
    }

    fn resolve_field(&self, variable: &str, field: &str) -> Option<Result<Val, EvalError>> {
        if variable == "variables" { self.variable(field) } else { None }
    }
}
