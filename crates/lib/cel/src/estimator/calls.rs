//! The worst-case cost and result size of one call, apart from evaluating its arguments.

use super::{Estimate, Origin, UNBOUNDED};
use crate::ast::Expr;
use crate::cost::{
    AUTHORIZATION_CHECK_COST, CHARACTER_COST, CostModel, list_call, regex, scale, scan, selector,
};
use crate::library::Overload;
use crate::type_system::Type;
use crate::value::Val;

/// The size of an IPv6 address.
const MAX_ADDRESS_BYTES: u64 = 16;

/// The assumed length of a format's name. Upstream: `MaxFormatSize`.
const MAX_FORMAT_NAME_LENGTH: u64 = 64;

/// The assumed length of a format's regular expression. Upstream: `MaxNameFormatRegexSize`.
const MAX_FORMAT_REGEX_LENGTH: u64 = 128;

/// A call with one of the overloads that match its arguments.
pub(super) struct CallSite<'a> {
    pub(super) overload: &'a Overload,
    pub(super) exprs: &'a [Expr],
    pub(super) args: &'a [Estimate<'a>],
}

impl CallSite<'_> {
    pub(super) fn cost(&self) -> u64 {
        let input = self.size(0);
        let other = self.size(1);
        let result = self.result_size().unwrap_or(UNBOUNDED);
        let last_param = self.overload.params.last();
        let parsing = if last_param == Some(&Type::String) { scan(other) } else { 0 };

        match self.overload.cost {
            CostModel::Unit | CostModel::ListConcatenation => 1,
            CostModel::Equality => self.library_type_equality().unwrap_or(scan(input.min(other))),
            CostModel::Comparison => scan(input.min(other)),
            CostModel::StringConcatenation | CostModel::Join => scan(result),
            CostModel::ListMembership => other,
            CostModel::Affix => scan(other),
            CostModel::Substring => scan(input).saturating_mul(scan(other)),
            CostModel::StringToBytes
            | CostModel::BytesToString
            | CostModel::Quote
            | CostModel::Scan
            | CostModel::Transform => scan(input),
            CostModel::DoubleScan | CostModel::Replace | CostModel::Split => {
                scale(input, 2.0 * CHARACTER_COST)
            }
            CostModel::RegexMatch | CostModel::RegexFind => regex(input, other),
            CostModel::Traversal => match &self.exprs[0].ty {
                list if has_text_items(list) => input.saturating_mul(1 + scan(self.item_size())),
                Type::List(_) => input,
                _ => scan(input),
            },
            CostModel::SetOperation(passes) => {
                input.saturating_mul(other).saturating_mul(passes).saturating_add(1)
            }
            CostModel::Slice | CostModel::Range | CostModel::Reverse => list_call(result),
            CostModel::Flatten if self.args.len() == 1 => list_call(input),
            CostModel::Flatten => {
                list_call(input.saturating_mul(self.count(1).unwrap_or(UNBOUNDED)))
            }
            CostModel::Sort if last_param.is_some_and(has_text_items) => {
                list_call(scale(result, 2.0 + CHARACTER_COST))
            }
            CostModel::Sort | CostModel::Distinct => list_call(scale(result, 2.0)),
            CostModel::ContainsIp => scan(2 * MAX_ADDRESS_BYTES) + parsing,
            CostModel::ContainsCidr => {
                scan(2 * MAX_ADDRESS_BYTES) + scan(MAX_ADDRESS_BYTES) + 1 + parsing
            }
            CostModel::FormatValidation => scan(other).saturating_mul(MAX_FORMAT_REGEX_LENGTH / 4),
            CostModel::Selector => selector(other),
            CostModel::AuthorizationCheck => AUTHORIZATION_CHECK_COST,
        }
    }

    /// Returns the maximum size of the result, if the function has a rule for it.
    pub(super) fn result_size(&self) -> Option<u64> {
        let input = self.size(0);

        // Upstream's arithmetic wraps around where this does.
        Some(match self.overload.cost {
            CostModel::StringConcatenation | CostModel::ListConcatenation => {
                input.saturating_add(self.size(1))
            }
            CostModel::BytesToString
            | CostModel::Transform
            | CostModel::RegexFind
            | CostModel::Reverse
            | CostModel::Flatten => input,
            CostModel::StringToBytes => input.wrapping_mul(4),
            CostModel::Quote => input.wrapping_mul(2).wrapping_add(2),
            CostModel::Replace => self.size_after_replacement(),
            CostModel::Split => self.int_literal(2).map_or(input, i64::cast_unsigned),
            CostModel::Join => {
                let separators = input.saturating_sub(1).saturating_mul(self.size(1));
                input.saturating_mul(self.item_size()).saturating_add(separators)
            }
            CostModel::Slice => {
                self.count(2).unwrap_or(input).wrapping_sub(self.count(1).unwrap_or(0))
            }
            CostModel::Range => self.count(0).unwrap_or(UNBOUNDED),
            // Upstream takes the number of comparisons as the size.
            CostModel::Distinct | CostModel::Sort => self.args.last()?.max_size().saturating_pow(2),
            _ => return None,
        })
    }

    /// Returns the maximum size of an argument, or 0 if the call does not have it.
    fn size(&self, index: usize) -> u64 {
        self.args.get(index).map_or(0, Estimate::max_size)
    }

    /// Returns the maximum size of the receiver's items, or 0 if it is not known to be a list.
    fn item_size(&self) -> u64 {
        match (&self.exprs[0].ty, self.args[0].origin) {
            (Type::List(_), Origin::Declared(list)) => {
                list.element().map_or(UNBOUNDED, |item| item.max_size)
            }
            (Type::List(_), _) => UNBOUNDED,
            _ => 0,
        }
    }

    fn int_literal(&self, index: usize) -> Option<i64> {
        match self.exprs.get(index)?.as_literal()? {
            Val::Int(n) => Some(*n),
            _ => None,
        }
    }

    /// Returns the value of a literal argument, with negative numbers as 0.
    fn count(&self, index: usize) -> Option<u64> {
        self.int_literal(index).map(|n| n.max(0).cast_unsigned())
    }

    fn size_after_replacement(&self) -> u64 {
        let input = self.size(0);
        let replacement = self.size(2);
        let shortest_match = if self.exprs[1].as_literal().is_some() { self.size(1) } else { 0 };

        match shortest_match {
            // The empty string matches before and after every character.
            0 => input.saturating_add(1).saturating_mul(replacement).saturating_add(input),
            _ if replacement <= shortest_match => input,
            _ => input.div_ceil(shortest_match).saturating_mul(replacement),
        }
    }

    /// Returns the cost of `==` if both sides have the same library type.
    fn library_type_equality(&self) -> Option<u64> {
        match &self.exprs[0].ty {
            ty if *ty != self.exprs[1].ty => None,
            ty if *ty == Type::NAMED_FORMAT => Some(scan(MAX_FORMAT_NAME_LENGTH)),
            ty if *ty == Type::URL => Some(scan(self.args[1].size.unwrap_or(1))),
            Type::Opaque(_) => Some(1),
            _ => None,
        }
    }
}

fn has_text_items(ty: &Type) -> bool {
    matches!(ty, Type::List(item) if matches!(**item, Type::String | Type::Bytes))
}
