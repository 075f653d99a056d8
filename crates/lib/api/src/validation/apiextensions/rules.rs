//! Checks the CEL rules of a new CRD schema: their types, their use of `oldSelf` and their
//! estimated cost.
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation`.

use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::json;
use apimachinery::value::Value;
use cel::schema::{DeclType, limit};
use cel::{CompileError, Program, SizeLimits, Type};

use crate::expressions::validation_rules::{TypedSchema, VALIDATIONS, rule_env};
use crate::go_format::format_json_in_order;

/// Maximum estimated cost of one expression, over all the values to which it applies.
const EXPRESSION_COST_LIMIT: u64 = 10_000_000;

/// Maximum estimated cost of all the expressions in a schema.
const SCHEMA_COST_LIMIT: u64 = 100_000_000;

/// How many of the most expensive expressions an error about the whole schema names.
const REPORTED_CONTRIBUTORS: usize = 4;

/// Checks all rules of a structural schema. `errs` has the schema's other errors so far.
pub(super) fn validate_rules(path: &str, root: &Value, errs: &mut FieldErrors) {
    let invalid_fields = errs.iter().map(|error| error.field.clone()).collect();
    let mut checker = RuleChecker { invalid_fields, costs: Vec::new(), errs };

    let position = Position { path, max_occurrences: Some(1), uncorrelatable_list: None };
    checker.check_node(&TypedSchema::resource_root(root), position);
    checker.check_total_cost(path);
}

/// The position of a node in the schema.
#[derive(Clone, Copy)]
struct Position<'a> {
    path: &'a str,
    /// How many values one object can have here. `None` below a list or map without a limit.
    max_occurrences: Option<u64>,
    /// The outermost enclosing list whose items cannot be matched with their old versions.
    uncorrelatable_list: Option<&'a str>,
}

struct ExpressionCost {
    path: String,
    cost: u64,
}

struct RuleChecker<'a> {
    invalid_fields: Vec<String>,
    costs: Vec<ExpressionCost>,
    errs: &'a mut FieldErrors,
}

impl RuleChecker<'_> {
    fn check_node(&mut self, node: &TypedSchema<'_>, position: Position<'_>) {
        self.check_children(node, position);

        // Type errors would be misleading in a part of the schema that is itself invalid.
        let is_invalid = || self.invalid_fields.iter().any(|f| f.starts_with(position.path));
        if node.rules().is_empty() || self.errs.is_full() || is_invalid() {
            return;
        }

        let rules_path = format!("{}.{VALIDATIONS}", position.path);
        let Some(declaration) = &node.declaration else {
            let detail = "internal error: failed to construct type information for \
                          x-kubernetes-validations rules: unable to convert structural schema to \
                          CEL declarations";
            return self.errs.push(rules_path, FieldReason::Internal(detail.to_owned()));
        };

        for (index, rule) in node.rules().iter().enumerate() {
            let path = &format!("{rules_path}[{index}]");
            self.check_rule(rule, declaration, Position { path, ..position });
        }
    }

    fn check_children(&mut self, node: &TypedSchema<'_>, parent: Position<'_>) {
        let schema = node.schema;
        let max_children = match schema["type"].text() {
            "array" => limit(schema, "maxItems"),
            "object" if schema.has("additionalProperties") => limit(schema, "maxProperties"),
            _ => Some(1),
        };
        let is_uncorrelatable =
            schema.has("items") && schema["x-kubernetes-list-type"].text() != "map";

        let position = Position {
            max_occurrences: parent
                .max_occurrences
                .zip(max_children)
                .map(|(a, b)| a.saturating_mul(b)),
            uncorrelatable_list: parent
                .uncorrelatable_list
                .or(is_uncorrelatable.then_some(parent.path)),
            ..parent
        };

        for (name, property) in node.properties() {
            let path = &format!("{}.properties[{name}]", parent.path);
            self.check_node(&property, Position { path, ..position });
        }
        if let Some(element) = node.element() {
            let path = &format!("{}.{}", parent.path, node.element_keyword());
            self.check_node(&element, Position { path, ..position });
        }
    }

    fn check_rule(&mut self, rule: &Value, declaration: &DeclType, position: Position<'_>) {
        let path = position.path;
        let occurrences = position.max_occurrences.unwrap_or(declaration.max_occurrences());

        let program = self.check_expression(path, rule, Field::Rule, declaration, occurrences);
        if program.is_some() && !rule["messageExpression"].text().is_empty() {
            self.check_expression(path, rule, Field::MessageExpression, declaration, 1);
        }

        if program.is_some_and(|program| program.references_variable("oldSelf")) {
            if let Some(list) = position.uncorrelatable_list {
                let detail = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {list}"
                );
                self.errs.invalid(format!("{path}.rule"), rule["rule"].text(), detail);
            }
        } else if let Some(is_optional) = rule["optionalOldSelf"].as_bool() {
            let detail = "may not be set if oldSelf is not used in rule";
            self.errs.invalid(format!("{path}.optionalOldSelf"), is_optional, detail);
        }
    }

    /// Compiles one expression of a rule, and checks the cost of evaluating it `occurrences` times.
    fn check_expression(
        &mut self,
        rule_path: &str,
        rule: &Value,
        field: Field,
        declaration: &DeclType,
        occurrences: u64,
    ) -> Option<Program> {
        let path = format!("{rule_path}.{}", field.name());
        let mut reject =
            |detail| self.errs.push(&path, FieldReason::InvalidAs(describe(rule), detail));

        let checked = rule_env(rule, declaration).check(rule[field.name()].text());
        let checked = checked.map_err(|error| reject(field.compile_error(&error))).ok()?;
        if let Some(detail) = field.result_type_error(checked.result_type()) {
            reject(detail.to_owned());
            return None;
        }

        let cost = checked.estimate_cost(SizeLimits::ValidationRule(declaration));
        let program =
            checked.into_program().map_err(|error| reject(field.compile_error(&error))).ok()?;

        let cost = cost.saturating_mul(occurrences);
        if cost > EXPRESSION_COST_LIMIT {
            let subject = format!("estimated {} cost", field.name());
            self.errs.forbidden(&path, over_budget(&subject, cost, EXPRESSION_COST_LIMIT));
        }

        self.costs.push(ExpressionCost { path, cost });
        Some(program)
    }

    fn check_total_cost(mut self, schema_path: &str) {
        let total = self.costs.iter().map(|entry| entry.cost).fold(0, u64::saturating_add);
        if total <= SCHEMA_COST_LIMIT {
            return;
        }

        self.costs.retain(|entry| entry.cost >= SCHEMA_COST_LIMIT / 100);
        self.costs.sort_by_key(|entry| std::cmp::Reverse(entry.cost));
        for contributor in self.costs.iter().take(REPORTED_CONTRIBUTORS) {
            let detail = "contributed to estimated rule cost total exceeding cost limit for entire \
                          OpenAPIv3 schema";
            self.errs.forbidden(&contributor.path, detail);
        }

        let subject =
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        self.errs.forbidden(schema_path, over_budget(subject, total, SCHEMA_COST_LIMIT));
    }
}

/// The fields of a rule that hold an expression.
#[derive(Clone, Copy)]
enum Field {
    Rule,
    MessageExpression,
}

impl Field {
    fn name(self) -> &'static str {
        match self {
            Self::Rule => "rule",
            Self::MessageExpression => "messageExpression",
        }
    }

    fn result_type_error(self, actual: &Type) -> Option<&'static str> {
        match (self, actual) {
            (Self::Rule, Type::Bool) | (Self::MessageExpression, Type::String) => None,
            (Self::Rule, _) => Some("cel expression must evaluate to a bool"),
            (Self::MessageExpression, _) => Some("messageExpression must evaluate to a string"),
        }
    }

    fn compile_error(self, error: &CompileError) -> String {
        match (self, error) {
            (Self::Rule, _) => error.to_string(),
            (_, CompileError::Invalid(_)) => format!("messageExpression {error}"),
            (_, CompileError::Instantiation(cause)) => {
                format!("messageExpression instantiation failed: {cause}")
            }
        }
    }
}

/// Formats a rule as upstream prints its internal struct.
fn describe(rule: &Value) -> String {
    let fields = json!({
        "Rule": rule["rule"].text(),
        "Message": rule["message"].text(),
        "MessageExpression": rule["messageExpression"].text(),
        "Reason": (rule["reason"].clone()),
        "FieldPath": rule["fieldPath"].text(),
        "OptionalOldSelf": (rule["optionalOldSelf"].clone()),
    });
    format_json_in_order(&fields, &["Rule", "Message", "MessageExpression", "Reason", "FieldPath"])
}

fn over_budget(subject: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };

    format!(
        "{subject} exceeds budget by factor of {factor}x (try simplifying the rule, or adding \
         maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validation::apiextensions::structural::validate_crd_schema;

    /// Returns the errors of a schema whose `spec` has this schema.
    fn errors_for(spec: Value) -> String {
        let root = json!({"type": "object", "properties": {"spec": spec}});
        let mut errs = FieldErrors::new();
        validate_crd_schema(format_args!("schema"), &root, false, &mut errs);
        errs.summary().unwrap_or_else(|| "accepted".to_owned())
    }

    #[test]
    fn crd_rules_are_type_checked() {
        for (rule, expected) in [
            (json!({"rule": "self >= oldSelf", "messageExpression": "string(self)"}), "accepted"),
            (json!({"rule": "oldSelf.orValue(0) <= self", "optionalOldSelf": true}), "accepted"),
            (json!({"rule": "self == 'a'"}), "no matching overload for '_==_'"),
            (json!({"rule": "self + 1"}), "cel expression must evaluate to a bool"),
            (json!({"rule": "self > int('x')"}), "program instantiation failed"),
            (json!({"rule": "true", "messageExpression": "self"}), "must evaluate to a string"),
            (json!({"rule": "true", "messageExpression": "("}), "messageExpression compilation"),
            (
                json!({"rule": "true", "optionalOldSelf": true}),
                "may not be set if oldSelf is not used",
            ),
        ] {
            let errors = errors_for(json!({"type": "integer", VALIDATIONS: [rule]}));
            assert!(errors.contains(expected), "expected {expected}, got {errors}");
        }
    }

    #[test]
    fn default_must_satisfy_the_rules() {
        for (rule, expected) in [
            ("self == 7", "accepted"),
            ("self > 7", "default: Invalid value: 7: failed rule: self > 7"),
            ("self == 'a'", "rule compile error: compilation failed"),
        ] {
            let errors =
                errors_for(json!({"type": "integer", "default": 7, VALIDATIONS: [{"rule": rule}]}));
            assert!(errors.contains(expected), "{rule}: {errors}");
        }
    }

    #[test]
    fn transition_rule_is_rejected_below_an_atomic_list() {
        let item = json!({"type": "integer", VALIDATIONS: [{"rule": "self == oldSelf"}]});
        let errors = errors_for(json!({"type": "array", "items": item}));
        assert!(errors.ends_with("of the schema within schema.properties[spec]"), "{errors}");
    }

    #[test]
    fn estimated_cost_is_limited_per_rule_and_per_schema() {
        // Each rule costs 1 for `self`, and 1 for the comparison.
        let list = |max_items: i64, rule_count: usize| {
            let rules = Value::Array(vec![json!({"rule": "self > 0"}); rule_count]);
            let item = json!({"type": "integer", VALIDATIONS: rules});
            errors_for(json!({"type": "array", "maxItems": max_items, "items": item}))
        };

        assert_eq!(list(5_000_000, 10), "accepted");
        assert!(list(5_000_005, 1).contains("rule cost exceeds budget by factor of 1.000001x"));
        assert!(list(5_000_000, 20).contains("OpenAPIv3 schema exceeds budget by factor of 2.0x"));
    }
}
