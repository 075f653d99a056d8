//! Type inference by unification, with CEL's gradual typing: `dyn` matches every type.

use std::mem::discriminant;

use crate::type_system::Type;

/// Maximum number of type nodes that checking one expression may visit. Types can double in size
/// with each macro, so the length of the expression does not bound this.
const MAX_STEPS: usize = 2_000_000;

/// Maximum nesting of a type.
const MAX_TYPE_DEPTH: usize = 600;

/// The inference variables of one expression.
#[derive(Default)]
pub(super) struct Inference {
    /// What each `Type::Variable` stands for, if that is known.
    bindings: Vec<Option<Type>>,
    /// The previous bindings of the variables that the current attempt has changed.
    undo_log: Vec<(usize, Option<Type>)>,
    steps: usize,
    depth: usize,
}

impl Inference {
    /// Returns whether a limit was exceeded. All later results are meaningless.
    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > MAX_STEPS
    }

    pub(super) fn new_variable(&mut self) -> Type {
        self.bindings.push(None);
        Type::Variable(self.bindings.len() - 1)
    }

    /// Matches arguments against a signature, whose type parameters are the variables 0 and 1.
    /// Returns the result type if they match.
    pub(super) fn apply(&mut self, params: &[Type], result: &Type, args: &[Type]) -> Option<Type> {
        if params.len() != args.len() {
            return None;
        }

        let first_variable = self.bindings.len();
        self.bindings.extend([None, None]);

        let is_match = self.attempt(|inference| {
            let mut pairs = args.iter().zip(params);
            pairs.all(|(arg, param)| inference.unify(arg, &instantiate(param, first_variable)))
        });
        if !is_match {
            self.bindings.truncate(first_variable);
            return None;
        }
        Some(self.resolve(&instantiate(result, first_variable)))
    }

    /// Returns whether two types are compatible, and binds variables to make them so.
    pub(super) fn matches(&mut self, a: &Type, b: &Type) -> bool {
        self.attempt(|inference| inference.unify(a, b))
    }

    /// Returns a type for the values of both types, which is `dyn` if they are incompatible.
    pub(super) fn join(&mut self, a: Type, b: Type) -> Type {
        match self.matches(&a, &b) {
            true if is_at_least_as_general(&a, &b) => a,
            true => b,
            false => Type::Dyn,
        }
    }

    /// Replaces the bound variables in a type.
    pub(super) fn resolve(&mut self, ty: &Type) -> Type {
        self.substitute(ty, None)
    }

    /// Replaces the bound variables in a type, and the unbound ones with `dyn`.
    pub(super) fn finalize(&mut self, ty: &Type) -> Type {
        self.substitute(ty, Some(&Type::Dyn))
    }

    fn substitute(&mut self, ty: &Type, unbound: Option<&Type>) -> Type {
        self.descend(Type::Error, |inference| match ty {
            Type::Variable(variable) => match inference.bindings[*variable].clone() {
                Some(bound) => inference.substitute(&bound, unbound),
                None => unbound.unwrap_or(ty).clone(),
            },
            _ => ty.map_parameters(|parameter| inference.substitute(parameter, unbound)),
        })
    }

    /// Runs one level of a recursion over a type, or returns `fallback` if a limit is exceeded.
    fn descend<T>(&mut self, fallback: T, step: impl FnOnce(&mut Self) -> T) -> T {
        self.steps = if self.depth > MAX_TYPE_DEPTH { MAX_STEPS + 1 } else { self.steps + 1 };
        if self.is_exhausted() {
            return fallback;
        }

        self.depth += 1;
        let result = step(self);
        self.depth -= 1;
        result
    }

    /// Runs a unification, and reverts its bindings if it fails.
    fn attempt(&mut self, unify: impl FnOnce(&mut Self) -> bool) -> bool {
        self.undo_log.clear();
        if unify(self) {
            return true;
        }

        while let Some((variable, previous)) = self.undo_log.pop() {
            self.bindings[variable] = previous;
        }
        false
    }

    fn unify(&mut self, a: &Type, b: &Type) -> bool {
        self.descend(true, |inference| match (a, b) {
            (Type::Variable(x), Type::Variable(y)) if x == y => true,
            (Type::Variable(x), Type::Variable(y)) if inference.bindings[*y].is_none() => {
                inference.constrain(*y, a) || inference.constrain(*x, b)
            }
            (other, Type::Variable(variable)) | (Type::Variable(variable), other) => {
                inference.constrain(*variable, other)
            }
            (Type::Dyn | Type::Any | Type::Error, _) | (_, Type::Dyn | Type::Any | Type::Error) => {
                true
            }
            (Type::Null, other) | (other, Type::Null) => is_nullable(other),
            (Type::Meta(_), Type::Meta(_)) => true,
            (Type::List(_) | Type::Map(..) | Type::Optional(_), _) => {
                discriminant(a) == discriminant(b)
                    && a.parameters().zip(b.parameters()).all(|(a, b)| inference.unify(a, b))
            }
            _ => a == b,
        })
    }

    /// Makes a variable compatible with `ty`. A bound variable widens to the more general type.
    fn constrain(&mut self, variable: usize, ty: &Type) -> bool {
        let Some(bound) = self.bindings[variable].clone() else { return self.bind(variable, ty) };

        let is_compatible = self.unify(ty, &bound);
        if is_compatible && is_at_least_as_general(ty, &bound) {
            self.bind(variable, ty);
        }
        is_compatible
    }

    /// Binds a variable, unless that would make a type contain itself.
    fn bind(&mut self, variable: usize, ty: &Type) -> bool {
        if self.occurs_in(variable, ty) {
            return false;
        }

        let previous = self.bindings[variable].replace(ty.clone());
        self.undo_log.push((variable, previous));
        true
    }

    fn occurs_in(&mut self, variable: usize, ty: &Type) -> bool {
        self.descend(true, |inference| match ty {
            Type::Variable(other) if *other == variable => true,
            Type::Variable(other) => {
                let bound = inference.bindings[*other].clone();
                bound.is_some_and(|bound| inference.occurs_in(variable, &bound))
            }
            _ => ty.parameters().any(|parameter| inference.occurs_in(variable, parameter)),
        })
    }
}

/// Renumbers the type parameters of a signature into inference variables.
fn instantiate(ty: &Type, first_variable: usize) -> Type {
    match ty {
        Type::Variable(parameter) => Type::Variable(first_variable + parameter),
        _ => ty.map_parameters(|parameter| instantiate(parameter, first_variable)),
    }
}

/// Returns whether a value of the type may be compared with `null`.
fn is_nullable(ty: &Type) -> bool {
    matches!(
        ty,
        Type::Null
            | Type::Object(_)
            | Type::Opaque(_)
            | Type::Optional(_)
            | Type::Duration
            | Type::Timestamp
    )
}

fn is_at_least_as_general(a: &Type, b: &Type) -> bool {
    match (a, b) {
        (Type::Dyn | Type::Any | Type::Variable(_), _) | (Type::Meta(_), Type::Meta(_)) => true,
        (Type::List(_) | Type::Map(..) | Type::Optional(_), _) => {
            discriminant(a) == discriminant(b)
                && a.parameters().zip(b.parameters()).all(|(a, b)| is_at_least_as_general(a, b))
        }
        _ => a == b,
    }
}
