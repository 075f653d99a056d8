//! Checks the literals of a well-typed expression: durations, timestamps, regular expressions,
//! format strings, and that lists and maps have one element type.
//!
//! Upstream: the `ASTValidators` of the Kubernetes base environment.

use apimachinery::time::parse_duration;

use super::type_mismatch;
use crate::ast::{Call, Element, Expr, ExprKind, with_stack};
use crate::error::Diagnostic;
use crate::library::formatting::{Clause, Segment, parse_template};
use crate::re2;
use crate::type_system::Type;
use crate::value::Val;
use crate::value::timestamp::Timestamp;

pub(super) fn validate(root: &Expr) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::new();
    for expr in root.descendants() {
        if let ExprKind::Call(call) = &expr.kind {
            diagnostics.extend(invalid_literal_argument(call));
            diagnostics.extend(invalid_format_call(expr.offset, call));
        }
    }

    check_homogeneous(root, &mut diagnostics);
    diagnostics
}

fn invalid_literal_argument(call: &Call) -> Option<Diagnostic> {
    let argument = call.args.get(usize::from(call.is_member))?;
    let is_valid = match (call.function.as_str(), argument.as_literal()?) {
        ("duration", Val::String(text)) => parse_duration(text).is_some(),
        ("timestamp", Val::String(text)) => Timestamp::parse(text).is_ok(),
        ("timestamp", Val::Int(seconds)) => {
            Timestamp::from_unix(jiff::SignedDuration::from_secs(*seconds)).is_ok()
        }
        ("matches", Val::String(pattern)) => re2::compile(pattern).is_ok(),
        _ => true,
    };

    (!is_valid)
        .then(|| Diagnostic::at(argument.offset, format!("invalid {} argument", call.function)))
}

/// Checks a call of `format` whose template and argument list are both literals.
fn invalid_format_call(offset: usize, call: &Call) -> Option<Diagnostic> {
    let ("format", [template, list]) = (call.function.as_str(), call.args.as_slice()) else {
        return None;
    };
    let (Val::String(template), ExprKind::List(args)) = (template.as_literal()?, &list.kind) else {
        return None;
    };

    let mut used = 0;
    for segment in parse_template(template) {
        let clause = match segment {
            Ok(Segment::Text(_)) => continue,
            Ok(Segment::Clause(clause)) => clause,
            Err(error) => return Some(Diagnostic::at(offset, error)),
        };

        let Some(argument) = args.get(used) else {
            return Some(Diagnostic::at(offset, format!("index {used} out of range")));
        };
        if let Some(invalid) = find_unformattable(&argument.expr, clause) {
            let error = clause.type_error(invalid.ty.runtime_name());
            return Some(Diagnostic::at(invalid.offset, error));
        }
        used += 1;
    }

    let supplied = args.len();
    let message =
        format!("too many arguments supplied to string.format (expected {used}, got {supplied})");
    (supplied > used).then(|| Diagnostic::at(offset, message))
}

/// Returns the argument, or the part of a list or map literal, that `clause` cannot format.
fn find_unformattable(argument: &Expr, clause: Clause) -> Option<&Expr> {
    if argument.ty != Type::Dyn && !clause.accepts(argument.ty.runtime_name()) {
        return Some(argument);
    }
    if !matches!(argument.kind, ExprKind::List(_) | ExprKind::Map(_)) {
        return None;
    }
    argument.children().into_iter().find_map(|part| find_unformattable(part, clause))
}

fn check_homogeneous(expr: &Expr, diagnostics: &mut Vec<Diagnostic>) {
    match &expr.kind {
        // The arguments of `format` may mix types.
        ExprKind::Call(call) if call.function == "format" => return,
        ExprKind::List(items) => diagnostics.extend(mismatches(items.iter().map(typed)).take(1)),
        ExprKind::Map(entries) => {
            let keys = entries.iter().map(|e| Typed { offset: e.key.offset, ty: &e.key.ty });
            diagnostics.extend(mismatches(keys));
            diagnostics.extend(mismatches(entries.iter().map(|entry| typed(&entry.value))));
        }
        _ => {}
    }

    for child in expr.children() {
        with_stack(|| check_homogeneous(child, diagnostics));
    }
}

/// The position and type of a key or an element.
struct Typed<'a> {
    offset: usize,
    ty: &'a Type,
}

fn typed(element: &Element) -> Typed<'_> {
    let ty = match &element.expr.ty {
        Type::Optional(inner) if element.is_optional => inner,
        ty => ty,
    };
    Typed { offset: element.expr.offset, ty }
}

/// Reports the elements whose type differs from that of the first.
fn mismatches<'a>(
    mut elements: impl Iterator<Item = Typed<'a>>,
) -> impl Iterator<Item = Diagnostic> {
    let expected = elements.next().map_or(&Type::Dyn, |first| first.ty);
    elements
        .filter(move |element| element.ty != expected)
        .map(move |element| type_mismatch(element.offset, expected, element.ty))
}
