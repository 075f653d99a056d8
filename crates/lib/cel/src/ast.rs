//! The syntax tree. The parser builds it, and the checker fills in types and overloads.

use std::sync::Arc;

use crate::library::Overload;
use crate::type_system::Type;
use crate::value::Val;

/// The stack space that one step of a recursive pass may use, including library calls on the most
/// deeply nested value.
const STACK_RED_ZONE_BYTES: usize = 768 << 10;
const STACK_SEGMENT_BYTES: usize = 4 << 20;

/// Runs one level of a recursive pass, on a new stack segment if the current one is nearly full.
pub(crate) fn with_stack<T>(step: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(STACK_RED_ZONE_BYTES, STACK_SEGMENT_BYTES, step)
}

#[derive(Debug)]
pub(crate) struct Expr {
    pub(crate) kind: ExprKind,
    /// The byte offset that errors point at: the operator, or a call's opening parenthesis.
    pub(crate) offset: usize,
    pub(crate) ty: Type,
    /// The length of the longest chain of operators and member accesses from here to a leaf.
    pub(crate) chain_length: usize,
}

#[derive(Debug)]
pub(crate) enum ExprKind {
    Literal(Val),
    /// A variable of the environment. Before type checking, any identifier.
    Ident(Arc<str>),
    /// A variable that a macro binds, by its position in the stack of such variables.
    Local(usize),
    /// The name of a type, such as `int`.
    TypeName(Arc<str>),
    /// `a.b`, `a.?b` or `has(a.b)`.
    Select {
        operand: Box<Expr>,
        field: Arc<str>,
        access: Access,
    },
    /// `a[b]` or `a[?b]`.
    Index {
        operand: Box<Expr>,
        key: Box<Expr>,
        access: Access,
    },
    /// A call of a function, or of an operator such as `_+_`.
    Call(Box<Call>),
    /// A chain of `&&` or of `||`.
    Logical(LogicalOp, Vec<Expr>),
    /// The condition and the two branches of `a ? b : c`.
    Conditional(Box<[Expr; 3]>),
    List(Vec<Element>),
    Map(Vec<Entry>),
    /// An object literal, such as `JSONPatch{op: 'add'}`. The keys are string literals.
    Object {
        type_name: Arc<str>,
        fields: Vec<Entry>,
    },
    Comprehension(Box<Comprehension>),
    Bind(Box<Bind>),
}

/// What a field or index access yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The value, or an error if it is absent.
    Required,
    /// An optional value.
    Optional,
    /// Whether the value is present.
    Presence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogicalOp {
    And,
    Or,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) function: String,
    /// Whether the first argument is written as the receiver, as in `a.f(b)`.
    pub(crate) is_member: bool,
    pub(crate) args: Vec<Expr>,
    /// The overloads that the static types allow.
    pub(crate) overloads: Vec<&'static Overload>,
    /// Whether the call itself costs nothing at run time, because cel-go optimizes it away.
    pub(crate) is_free: bool,
}

/// An item of a list literal, or the value of an entry.
#[derive(Debug)]
pub(crate) struct Element {
    pub(crate) expr: Expr,
    /// Whether it is marked with `?`: the value is optional, and is left out if it is absent.
    pub(crate) is_optional: bool,
}

/// An entry of a map or object literal.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Expr,
    pub(crate) value: Element,
}

/// A macro that iterates over a list or a map.
#[derive(Debug)]
pub(crate) struct Comprehension {
    pub(crate) kind: ComprehensionKind,
    pub(crate) range: Expr,
    /// One variable gets a list's item or a map's key. Two get the index or key, and the value.
    pub(crate) variables: Vec<Arc<str>>,
    pub(crate) filter: Option<Expr>,
    /// The predicate of a quantifier, or the transform.
    pub(crate) body: Expr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ComprehensionKind {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    TransformList,
    TransformMap,
    TransformMapEntry,
}

impl ComprehensionKind {
    /// Returns the cost of the loop condition that cel-go's expansion of the macro has.
    pub(crate) fn condition_cost(self) -> u64 {
        match self {
            Self::All => 2,
            Self::Exists => 3,
            _ => 0,
        }
    }

    /// Returns the cost of adding one result to the accumulator in cel-go's expansion.
    pub(crate) fn accumulation_cost(self) -> u64 {
        match self {
            Self::All | Self::Exists => 1,
            Self::ExistsOne | Self::TransformMapEntry => 2,
            Self::TransformMap => 3,
            Self::TransformList => 12,
        }
    }

    /// Returns the cost of reading the final result from the accumulator.
    pub(crate) fn result_cost(self) -> u64 {
        if self == Self::ExistsOne { 2 } else { 1 }
    }
}

/// A macro that evaluates `body` with one more variable.
#[derive(Debug)]
pub(crate) struct Bind {
    pub(crate) kind: BindKind,
    pub(crate) variable: Arc<str>,
    pub(crate) value: Expr,
    pub(crate) body: Expr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BindKind {
    /// `cel.bind`.
    Value,
    OptMap,
    OptFlatMap,
}

/// Lists the direct subexpressions of an `ExprKind`, by shared or by mutable reference.
macro_rules! children {
    ($kind:expr, $iter:ident $(, $mutable:tt)?) => {
        match & $($mutable)? $kind {
            ExprKind::Literal(_)
            | ExprKind::Ident(_)
            | ExprKind::Local(_)
            | ExprKind::TypeName(_) => Vec::new(),
            ExprKind::Select { operand, .. } => vec![operand],
            ExprKind::Index { operand, key, .. } => vec![operand, key],
            ExprKind::Call(call) => call.args.$iter().collect(),
            ExprKind::Logical(_, operands) => operands.$iter().collect(),
            ExprKind::Conditional(parts) => parts.$iter().collect(),
            ExprKind::List(items) => items.$iter().map(|Element { expr, .. }| expr).collect(),
            ExprKind::Map(entries) | ExprKind::Object { fields: entries, .. } => entries
                .$iter()
                .flat_map(|Entry { key, value: Element { expr, .. } }| [key, expr])
                .collect(),
            ExprKind::Comprehension(comprehension) => {
                let Comprehension { range, filter, body, .. } = & $($mutable)? **comprehension;
                [range].into_iter().chain(filter).chain([body]).collect()
            }
            ExprKind::Bind(bind) => {
                let Bind { value, body, .. } = & $($mutable)? **bind;
                vec![value, body]
            }
        }
    };
}

impl Expr {
    pub(crate) fn new(offset: usize, kind: ExprKind) -> Self {
        let mut expr = Self { kind, offset, ty: Type::Dyn, chain_length: 0 };
        expr.chain_length = expr.children().iter().map(|c| c.chain_length).max().unwrap_or(0);
        expr
    }

    pub(crate) fn children(&self) -> Vec<&Self> {
        children!(self.kind, iter)
    }

    pub(crate) fn children_mut(&mut self) -> Vec<&mut Self> {
        children!(self.kind, iter_mut, mut)
    }

    /// Iterates over this expression and all its subexpressions.
    pub(crate) fn descendants(&self) -> impl Iterator<Item = &Self> {
        let mut pending = vec![self];
        std::iter::from_fn(move || pending.pop().inspect(|expr| pending.extend(expr.children())))
    }

    pub(crate) fn as_literal(&self) -> Option<&Val> {
        match &self.kind {
            ExprKind::Literal(value) => Some(value),
            _ => None,
        }
    }

    pub(crate) fn is_ident(&self, name: &str) -> bool {
        matches!(&self.kind, ExprKind::Ident(ident) if **ident == *name)
    }

    /// Returns `a.b.c` if the expression consists only of identifiers and dots.
    pub(crate) fn qualified_name(&self) -> Option<String> {
        match &self.kind {
            ExprKind::Ident(name) => Some(name.to_string()),
            ExprKind::Select { operand, field, access: Access::Required } => {
                Some(operand.qualified_name()? + "." + field)
            }
            _ => None,
        }
    }
}

impl Call {
    pub(crate) fn global(function: &str, args: Vec<Expr>) -> Self {
        let function = function.to_owned();
        Self { function, is_member: false, args, overloads: Vec::new(), is_free: false }
    }

    pub(crate) fn member(function: &str, args: Vec<Expr>) -> Self {
        Self { is_member: true, ..Self::global(function, args) }
    }

    pub(crate) fn at(self, offset: usize) -> Expr {
        Expr::new(offset, ExprKind::Call(self.into()))
    }

    /// Returns the argument that is a regular expression, if the function has one.
    pub(crate) fn pattern_argument(&self) -> Option<&Expr> {
        self.args.get(1).filter(|_| matches!(&*self.function, "matches" | "find" | "findAll"))
    }
}
