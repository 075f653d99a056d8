//! The cost of function calls. One unit stands for one simple operation.
//!
//! Each function has a [`CostModel`]. This module applies it to actual arguments, and `estimator`
//! applies it to size limits. The numbers, and their inconsistencies, are part of the Kubernetes
//! API: they decide which CRDs and objects are accepted.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/library/cost.go` and cel-go's `interpreter/runtimecost.go`.

use crate::value::Val;

pub(crate) const LIST_CREATION_COST: u64 = 10;
pub(crate) const MAP_CREATION_COST: u64 = 30;
pub(crate) const OBJECT_CREATION_COST: u64 = 40;

/// The cost of an authorization check, which allows two in one expression.
pub(crate) const AUTHORIZATION_CHECK_COST: u64 = 350_000;

/// The cost of reading one character.
pub(crate) const CHARACTER_COST: f64 = 0.1;

/// How the cost of a call depends on its arguments. "The input" is the first argument, or the
/// receiver of a member function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CostModel {
    /// Constant time.
    Unit,
    /// `==`, which costs as `Comparison` except for library types.
    Equality,
    /// Reads the shorter of two values.
    Comparison,
    StringConcatenation,
    ListConcatenation,
    /// `in` on a list.
    ListMembership,
    /// `startsWith` and `endsWith`.
    Affix,
    /// `contains` on a string.
    Substring,
    StringToBytes,
    BytesToString,
    Quote,
    /// Reads the input. The size of the result is unknown.
    Scan,
    /// Reads the input twice.
    DoubleScan,
    /// Reads the input. The result is no larger.
    Transform,
    Replace,
    Split,
    Join,
    RegexMatch,
    RegexFind,
    /// Reads the input with all its items.
    Traversal,
    /// Compares each item of one list with each item of another, this many times.
    SetOperation(u64),
    Slice,
    Range,
    Reverse,
    Flatten,
    Distinct,
    /// Sorts by the last argument.
    Sort,
    ContainsIp,
    ContainsCidr,
    FormatValidation,
    /// Parses a label or field selector.
    Selector,
    AuthorizationCheck,
}

impl CostModel {
    /// Returns whether the model also applies if the overload is selected at run time. Upstream
    /// charges one unit for the other dynamically dispatched calls.
    pub(crate) fn applies_to_dynamic_dispatch(self) -> bool {
        matches!(
            self,
            Self::Traversal | Self::ContainsIp | Self::ContainsCidr | Self::AuthorizationCheck
        )
    }

    /// Returns the cost of a call. `result` is `None` if the call failed.
    pub(crate) fn actual(self, args: &[Val], result: Option<&Val>) -> u64 {
        let size = |index: usize| args.get(index).map_or(1, actual_size);
        let result_size = || result.map_or(1, actual_size);
        let parsing = || if matches!(args, [_, Val::String(_)]) { scan(size(1)) } else { 0 };

        match self {
            Self::Unit | Self::ListConcatenation => 1,
            Self::Equality if matches!(args, [Val::Ip(_) | Val::Cidr(_), _]) => 1,
            Self::Equality | Self::Comparison => scan(size(0).min(size(1))),
            Self::StringConcatenation => scan(size(0) + size(1)),
            Self::ListMembership => size(1),
            Self::Substring => scan(size(0)) * scan(size(1)),
            Self::Affix
            | Self::StringToBytes
            | Self::BytesToString
            | Self::Quote
            | Self::Scan
            | Self::Transform => scan(size(0)),
            Self::DoubleScan | Self::Replace | Self::Split => scan(2 * size(0)),
            Self::Join => scan(2 * result_size()),
            Self::RegexMatch | Self::RegexFind => regex(size(0), size(1)),
            Self::Traversal if result.is_some() => args.first().map_or(0, traversal),
            Self::Traversal => 0,
            Self::SetOperation(passes) => 1 + passes * size(0) * size(1),
            Self::Slice | Self::Range | Self::Reverse => list_call(result_size()),
            Self::Flatten => match args {
                [_, Val::Int(depth)] => list_call(size(0).saturating_mul((*depth).max(0) as u64)),
                _ => list_call(size(0)),
            },
            Self::Distinct | Self::Sort => match args.last() {
                Some(Val::List(keys)) => {
                    let is_text = matches!(keys.first(), Some(Val::String(_) | Val::Bytes(_)));
                    let per_pair = if is_text { 2.0 + CHARACTER_COST } else { 2.0 };
                    list_call(((keys.len() as f64).powi(2) * per_pair) as u64)
                }
                _ => 1,
            },
            Self::ContainsIp => scan(2 * size(0)) + parsing(),
            Self::ContainsCidr => scan(2 * size(0)) + scan(size(0)) + 1 + parsing(),
            Self::FormatValidation => match args {
                [Val::Format(format), _] => regex(size(1), format.regex_length),
                _ => 1,
            },
            Self::Selector => selector(size(1)),
            Self::AuthorizationCheck => AUTHORIZATION_CHECK_COST,
        }
    }
}

/// Multiplies in floating point and rounds up, as upstream does. Saturates on overflow.
pub(crate) fn scale(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

/// Returns the cost of reading a string of this length.
pub(crate) fn scan(length: u64) -> u64 {
    scale(length, CHARACTER_COST)
}

/// Returns the cost of matching a regular expression.
pub(crate) fn regex(text_length: u64, pattern_length: u64) -> u64 {
    scan(text_length.saturating_add(1)).saturating_mul(scale(pattern_length, 0.25))
}

/// Returns the cost of a call that does `work` and returns a new list.
pub(crate) fn list_call(work: u64) -> u64 {
    work.saturating_add(1 + LIST_CREATION_COST)
}

/// Returns the cost of parsing a selector, which has at most one requirement per two characters.
pub(crate) fn selector(length: u64) -> u64 {
    let requirements = length.div_ceil(2).saturating_mul(LIST_CREATION_COST + OBJECT_CREATION_COST);
    requirements.saturating_add(LIST_CREATION_COST + scan(length))
}

fn actual_size(value: &Val) -> u64 {
    match value {
        Val::Optional(Some(inner)) => actual_size(inner),
        Val::Ip(ip) if ip.is_ipv4() => 4,
        Val::Ip(_) => 16,
        Val::Cidr(cidr) => cidr.prefix_len().div_ceil(8).into(),
        _ => value.size().unwrap_or(1) as u64,
    }
}

fn traversal(value: &Val) -> u64 {
    match value {
        Val::String(_) | Val::Bytes(_) => (value.scalar_bytes() as f64 * CHARACTER_COST) as u64,
        Val::List(items) => items.iter().map(traversal).sum(),
        Val::Map(map) => map.iter().map(|(key, value)| traversal(key) + traversal(value)).sum(),
        _ => 1,
    }
}
