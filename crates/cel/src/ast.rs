//! The abstract syntax tree of a CEL expression.

use crate::Val;

/// A node of the syntax tree. Chains (`a && b && c`, `a + b - c`, `a.b[c].d()`) are flat lists, so
/// that a long chain does not make a deep tree.
#[derive(Debug)]
pub(crate) enum Expr {
    Literal(Box<Val>),
    Ident(Box<str>),
    /// An operand followed by a chain of selections, indexes and calls.
    Member(Box<Expr>, Vec<Member>),
    /// `has(operand.name)`.
    Has {
        operand: Box<Expr>,
        name: Box<str>,
        offset: usize,
    },
    Call {
        name: Box<str>,
        args: Vec<Expr>,
    },
    /// `!operand` or `-operand`.
    Unary(char, Box<Expr>),
    /// `a || b || c` if the flag is `true`, otherwise `a && b && c`.
    Logical(bool, Vec<Expr>),
    /// Left-associative binary operations: the first operand, then (operator offset, operator,
    /// right operand).
    BinaryChain(Box<Expr>, Vec<(usize, Op, Expr)>),
    /// Chained conditionals: the `[condition, result]` pairs, then the final else branch.
    Conditional(Vec<[Expr; 2]>, Box<Expr>),
    List(Vec<Expr>),
    Map(Vec<(Expr, Expr)>),
    /// `cel.bind(name, value, body)`.
    Bind {
        name: Box<str>,
        value: Box<Expr>,
        body: Box<Expr>,
    },
}

/// A postfix operation.
#[derive(Debug)]
pub(crate) enum Member {
    /// `.name` or `.?name`, with its source offset.
    Field { name: Box<str>, optional: bool, offset: usize },
    /// `[key]`, or `[?key]`.
    Index { key: Expr, optional: bool },
    /// `.name(args)`, with the source offset of the opening parenthesis.
    Call { name: Box<str>, args: Vec<Expr>, offset: usize },
    /// A comprehension macro, such as `.all(name, …)`.
    Comprehension(Comprehension),
}

/// A binary operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Or,
    And,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Equal,
    NotEqual,
    In,
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
}

/// A comprehension macro: `.kind(name, …)`.
#[derive(Debug)]
pub(crate) struct Comprehension {
    pub(crate) kind: ComprehensionKind,
    /// The first iteration variable.
    pub(crate) name: Box<str>,
    /// The second iteration variable. If it is present, the first holds the index or key and this
    /// one the value.
    pub(crate) value_var: Option<Box<str>>,
    /// The filter predicate. `None` selects every item.
    pub(crate) predicate: Option<Expr>,
    /// The transformation applied to each item, as in `map`.
    pub(crate) transform: Option<Expr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ComprehensionKind {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    TransformList,
    /// `transformMap`: transforms the values and keeps the keys.
    TransformMap,
    /// `transformMapEntry`: merges the resulting maps.
    TransformMapEntry,
    /// `sortBy`: sorts the items by the transformed value.
    SortBy,
    /// `optMap`, or `optFlatMap` if `true`.
    OptMap(bool),
}
