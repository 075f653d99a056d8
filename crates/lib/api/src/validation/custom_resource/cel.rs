//! CEL validation rules for custom resources (`x-kubernetes-validations`, KEP-2876).
//!
//! `self` is the value at the rule's position in the schema and `oldSelf` is its previous value. A
//! rule that uses `oldSelf` is a transition rule and runs only on update.
//!
//! See
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#validation-rules>.

use std::collections::HashMap;

use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;
use cel::{BudgetExceeded, CostBudget, EvalError, Val};

use super::{NIL_PATH, ValueAndOld, child_path};
use crate::expressions::usable_message;
use crate::expressions::validation_rules::{
    CompiledRule, RuleTree, TypedSchema, VALIDATIONS, has_optional_old_self,
};
use crate::validation::schema_path::{PathSyntax, resolve_field};

/// Evaluates the rules on a custom resource. A rule that an unchanged value violates causes only a
/// warning (KEP-4008).
pub(super) fn validate_rules(
    tree: &RuleTree,
    schema: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
) {
    let ratcheting = old.map(|old| Correlation { value, old });
    let root = Node { path: "", schema, value, old, ratcheting };
    Validator::new(CostBudget::VALIDATION, errs).validate(tree, root);
}

/// Evaluates the rules of a schema node on its default value, both as an update that keeps the
/// default and as a create. `budget` is shared by the defaults of one schema.
pub(crate) fn validate_default(
    path: &str,
    schema: &Value,
    value: &Value,
    budget: &mut CostBudget,
    errs: &mut FieldErrors,
) {
    let Some(tree) = RuleTree::compile(&TypedSchema::nested(schema, None), cel::Env::compile)
    else {
        return;
    };
    let earlier_errors = errs.len();
    let initial_budget = *budget;

    for old in [Some(value), None] {
        let mut validator = Validator::new(initial_budget, errs);
        validator.validate(&tree, Node { path, schema, value, old, ratcheting: None });
        *budget = validator.budget.min(*budget);

        if errs.len() > earlier_errors {
            break;
        }
    }
}

/// A value and its previous version.
#[derive(Clone, Copy)]
struct Correlation<'a> {
    value: &'a Value,
    old: &'a Value,
}

/// A value in the object that is being validated.
#[derive(Clone, Copy)]
struct Node<'a> {
    path: &'a str,
    schema: &'a Value,
    value: &'a Value,
    /// `None` if the value is new, or is in a list whose items have no keys.
    old: Option<&'a Value>,
    /// This value or its nearest ancestor with an old version. `None` disables ratcheting.
    ratcheting: Option<Correlation<'a>>,
}

impl<'a> Node<'a> {
    fn child(self, path: &'a str, schema: &'a Value, (value, old): ValueAndOld<'a>) -> Self {
        // The old object was converted to the new one's version, so these always look unchanged.
        let inherited = self.ratcheting.filter(|_| !matches!(path, "apiVersion" | "kind"));
        let ratcheting =
            inherited.map(|parent| old.map_or(parent, |old| Correlation { value, old }));
        Self { path, schema, value, old: old.filter(|old| !old.is_null()), ratcheting }
    }

    fn field(&self) -> &str {
        if self.path.is_empty() { NIL_PATH } else { self.path }
    }
}

/// A cost limit that ends the validation.
#[derive(Debug, thiserror::Error)]
enum CostError {
    #[error(transparent)]
    Budget(#[from] BudgetExceeded),
    #[error(
        "'operation cancelled: actual cost limit exceeded': no further validation rules will be \
         run due to call cost exceeds limit for rule: {0}"
    )]
    Rule(String),
    #[error(
        "messageExpression evaluation failed due to running out of cost budget, no further \
         validation rules will be run"
    )]
    MessageBudget,
    #[error(
        "no further validation rules will be run due to call cost exceeds limit for \
         messageExpression: {0:?}"
    )]
    Message(String),
}

struct Validator<'a> {
    budget: CostBudget,
    /// Whether a value equals its old version, by the value's address.
    unchanged: HashMap<*const Value, bool>,
    errs: &'a mut FieldErrors,
}

impl<'a> Validator<'a> {
    fn new(budget: CostBudget, errs: &'a mut FieldErrors) -> Self {
        Self { budget, unchanged: HashMap::new(), errs }
    }

    /// Validates a value and its descendants. Returns whether the validation may continue.
    fn validate(&mut self, tree: &RuleTree, node: Node<'_>) -> bool {
        if node.value.is_null() {
            return true;
        }
        if let Err(error) = self.evaluate_rules(tree, node) {
            self.report_error(node, error.to_string());
            return false;
        }

        !self.errs.is_full() && self.validate_members(tree, node) && self.validate_items(tree, node)
    }

    fn validate_members(&mut self, tree: &RuleTree, node: Node<'_>) -> bool {
        node.value.members().all(|(key, value)| {
            let values = (value, node.old.and_then(|old| old.get(key)));
            if let Some(property) = tree.properties.get(key) {
                let path = child_path(node.path, key);
                return self.validate(
                    property,
                    node.child(&path, &node.schema["properties"][key], values),
                );
            }

            tree.element.as_ref().is_none_or(|element| {
                let path = format!("{}[{key}]", node.path);
                self.validate(
                    element,
                    node.child(&path, &node.schema["additionalProperties"], values),
                )
            })
        })
    }

    fn validate_items(&mut self, tree: &RuleTree, node: Node<'_>) -> bool {
        let Some(element) = &tree.element else { return true };

        // Only the items of a `map` list have old versions.
        let keys = node.schema["x-kubernetes-list-map-keys"].items();
        let identity = |item: &Value| keys.iter().map(|key| item[key.text()].to_string()).collect();
        let old_items = node.old.filter(|_| !keys.is_empty()).into_iter().flat_map(Value::items);
        let old_items: HashMap<Vec<String>, &Value> =
            old_items.rev().map(|item| (identity(item), item)).collect();

        node.value.items().iter().enumerate().all(|(index, item)| {
            let path = format!("{}[{index}]", node.path);
            let old = old_items.get(&identity(item)).copied();
            self.validate(element, node.child(&path, &node.schema["items"], (item, old)))
        })
    }

    fn evaluate_rules(&mut self, tree: &RuleTree, node: Node<'_>) -> Result<(), CostError> {
        if tree.rules.is_empty() {
            return Ok(());
        }

        let value = tree.declaration.to_value(node.value);
        let needs_old = tree.rules.iter().any(|rule| rule.is_transition_rule);
        let old = node.old.filter(|_| needs_old).map(|old| tree.declaration.to_value(old));

        for (compiled, rule) in tree.rules.iter().zip(node.schema[VALIDATIONS].items()) {
            let old_self = match old.clone() {
                old if has_optional_old_self(rule) => Val::optional(old),
                None if compiled.is_transition_rule => continue,
                old => old.unwrap_or(Val::Null),
            };

            let variables = [("self", value.clone()), ("oldSelf", old_self)];
            if self.is_violated(compiled, rule, node, &variables)? {
                let message = self.failure_message(compiled, rule, &value, old.as_ref())?;
                self.report_violation(compiled, rule, node, message);
            }
        }
        Ok(())
    }

    /// Returns whether a rule evaluates to false. A rule that fails to evaluate is reported here.
    fn is_violated(
        &mut self,
        compiled: &CompiledRule,
        rule: &Value,
        node: Node<'_>,
        variables: &dyn cel::Activation,
    ) -> Result<bool, CostError> {
        let evaluation = match &compiled.program {
            Ok(program) => program.evaluate(variables),
            Err(error) => {
                self.report_error(node, format!("rule compile error: {error}"));
                return Ok(false);
            }
        };
        self.budget.spend(evaluation.cost)?;

        let name = static_message(rule).unwrap_or(rule["rule"].text().trim());
        let detail = match evaluation.result {
            Ok(result) => return Ok(!matches!(result, Val::Bool(true))),
            Err(EvalError::CostLimitExceeded) => return Err(CostError::Rule(name.to_owned())),
            Err(error @ EvalError::Failed(_)) => format!("{error} evaluating rule: {name}"),
            Err(error) => format!(
                "'{error}': call arguments did not match a supported operator, function or macro \
                 signature for rule: {name}"
            ),
        };
        self.report_error(node, detail);
        Ok(false)
    }

    /// Returns the result of `messageExpression`, or else `message`, or else a default.
    fn failure_message(
        &mut self,
        compiled: &CompiledRule,
        rule: &Value,
        value: &Val,
        old: Option<&Val>,
    ) -> Result<String, CostError> {
        if let Some(program) = &compiled.message {
            // As upstream, `oldSelf` is never optional here, and is unbound without an old value.
            let evaluation = match old {
                Some(old) => program.evaluate(&[("self", value.clone()), ("oldSelf", old.clone())]),
                None => program.evaluate(&[("self", value.clone())]),
            };
            self.budget.spend(evaluation.cost).or(Err(CostError::MessageBudget))?;

            match evaluation.result.as_ref().map(usable_message) {
                Ok(Some(message)) => return Ok(message),
                Err(EvalError::CostLimitExceeded) => {
                    return Err(CostError::Message(rule["messageExpression"].text().to_owned()));
                }
                _ => {}
            }
        }

        let default = || format!("failed rule: {}", rule["rule"].text().trim());
        Ok(static_message(rule).map_or_else(default, str::to_owned))
    }

    fn report_violation(
        &mut self,
        compiled: &CompiledRule,
        rule: &Value,
        node: Node<'_>,
        message: String,
    ) {
        let field =
            match resolve_field(node.schema, rule["fieldPath"].text(), PathSyntax::DotsAndBrackets)
            {
                Ok(field) if !field.path.is_empty() => child_path(node.path, &field.path),
                _ => node.field().to_owned(),
            };

        // Only scalar values appear in the error.
        let is_scalar = !matches!(node.schema["type"].text(), "object" | "array");
        let reason = match rule["reason"].text() {
            "FieldValueRequired" => FieldReason::Required(message),
            "FieldValueForbidden" => FieldReason::Forbidden(message),
            "FieldValueDuplicate" if is_scalar => {
                FieldReason::Duplicate(node.value.clone(), String::new())
            }
            "FieldValueDuplicate" => FieldReason::DuplicateWithoutValue,
            _ if is_scalar => FieldReason::Invalid(node.value.clone(), message),
            _ => FieldReason::InvalidAs(String::new(), message),
        };

        if !compiled.is_transition_rule && self.is_unchanged(node) {
            self.errs.push_ratcheted(&field, reason);
        } else {
            self.errs.push(field, reason);
        }
    }

    /// Returns whether ratcheting applies. The result is cached, because all the items of a
    /// list can refer to the same ancestor.
    fn is_unchanged(&mut self, node: Node<'_>) -> bool {
        let Some(Correlation { value, old }) = node.ratcheting else { return false };
        *self.unchanged.entry(std::ptr::from_ref(value)).or_insert_with(|| value == old)
    }

    fn report_error(&mut self, node: Node<'_>, detail: String) {
        self.errs.invalid(node.field(), node.schema["type"].text(), detail);
    }
}

fn static_message(rule: &Value) -> Option<&str> {
    Some(rule["message"].text().trim()).filter(|message| !message.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    /// Validates an object whose `spec` has this schema, value and old value.
    fn validate(schema: &Value, value: Value, old: Option<Value>) -> FieldErrors {
        let root = json!({"type": "object", "properties": {"spec": (schema.clone())}});
        let tree =
            RuleTree::compile(&TypedSchema::resource_root(&root), cel::Env::compile).unwrap();
        let old = old.map(|old| json!({"spec": old}));

        let mut errs = FieldErrors::new();
        validate_rules(&tree, &root, (&json!({"spec": value}), old.as_ref()), &mut errs);
        errs
    }

    fn object_with_rule(rule: Value) -> Value {
        json!({"type": "object", VALIDATIONS: [rule], "properties": {
            "x": {"type": "integer"},
            "y": {"type": "integer"},
            "a-b": {"type": "object", "additionalProperties": {"type": "string"}},
        }})
    }

    #[test]
    fn failed_rule_reports_the_authors_message_and_field() {
        for (rule, expected) in [
            (json!({"rule": "self.x > 5"}), "spec: Invalid value: failed rule: self.x > 5"),
            (
                json!({"rule": "self.x >= oldSelf.x", "message": "grow", "fieldPath": ".x"}),
                "spec.x: Invalid value: grow",
            ),
            (
                json!({"rule": "has(self.a__dash__b)", "message": "m", "fieldPath": "['a-b'].k"}),
                "spec.a-b[k]: Invalid value: m",
            ),
            (
                json!({"rule": "false", "messageExpression": "'x is %d'.format([self.x])"}),
                "spec: Invalid value: x is 1",
            ),
            (
                json!({"rule": "false", "messageExpression": "string(self.y)", "message": "m"}),
                "spec: Invalid value: m",
            ),
            (
                json!({"rule": "self.y > 0", "message": "set y"}),
                r#"spec: Invalid value: "object": no such key: y evaluating rule: set y"#,
            ),
            (json!({"rule": "false", "reason": "FieldValueDuplicate"}), "spec: Duplicate value"),
        ] {
            let errs = validate(&object_with_rule(rule), json!({"x": 1}), Some(json!({"x": 2})));
            assert_eq!(errs.summary().unwrap(), expected);
        }
    }

    #[test]
    fn violation_by_an_unchanged_value_is_a_warning() {
        let item = json!({"type": "integer", VALIDATIONS: [{"rule": "self > 0", "message": "m"}]});
        let schema = json!({"type": "array", "items": item});

        let unchanged = validate(&schema, json!([0]), Some(json!([0])));
        assert!(unchanged.is_empty());
        assert_eq!(unchanged.ratcheted(), ["spec[0]: Invalid value: 0: m"]);
        assert_eq!(validate(&schema, json!([0, 1]), Some(json!([0]))).len(), 1);
    }

    #[test]
    fn equality_includes_preserved_unknown_fields() {
        for embedded in [false, true] {
            let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "x-kubernetes-embedded-resource": embedded, VALIDATIONS: [{"rule": "self == oldSelf"}]});
            let object = |n: i64| json!({"apiVersion": "v1", "kind": "K", "a": {"b": [n]}});

            assert_eq!(validate(&schema, object(1), Some(object(1))).len(), 0);
            assert_eq!(validate(&schema, object(2), Some(object(1))).len(), 1);
        }
    }

    #[test]
    fn rules_of_one_object_share_a_cost_budget() {
        // One evaluation costs about 810,000.
        let item = json!({"type": "string", VALIDATIONS: [{"rule": "self.contains(self)"}]});
        let schema = json!({"type": "array", "items": item});
        let errors = |count: usize, length: usize| {
            let items = Value::Array(vec!["a".repeat(length).into(); count]);
            validate(&schema, items, None).summary().unwrap_or_default()
        };

        assert_eq!(errors(12, 9000), "");
        assert!(
            errors(20, 9000).starts_with("spec[12]: Invalid value: \"string\": validation failed")
        );
        assert!(errors(1, 11_000).contains("call cost exceeds limit for rule"));
    }
}
