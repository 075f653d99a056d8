//! The runtime cost budget that bounds the evaluation of an expression.

use crate::{Result, Val, fail};
use std::cmp::Ordering;
use std::sync::Arc;

/// The runtime cost limit. Each node costs 1, and so does every `ELEMENTS_PER_COST_UNIT` bytes or
/// items processed.
pub(crate) const COST_LIMIT: usize = 200_000;

/// Bytes or items processed per unit of cost.
const ELEMENTS_PER_COST_UNIT: usize = 10;

/// The cost of compiling a regular expression.
const REGEX_COMPILE_COST: usize = 1000;

/// Number of recently used regular expressions that are not charged for again.
const RECENT_REGEX_COUNT: usize = 8;

/// The remaining cost budget, and the regular expressions whose compilation was already charged.
pub(crate) struct CostBudget {
    remaining: usize,
    /// Recently compiled regular expressions, which are charged only once.
    recent_regexes: Vec<Arc<str>>,
}

impl CostBudget {
    /// Creates a budget of `limit` cost units.
    pub(crate) fn new(limit: usize) -> Self {
        Self { remaining: limit, recent_regexes: Vec::new() }
    }

    /// Charges for compiling `pattern`, unless it was used recently.
    pub(crate) fn charge_regex(&mut self, pattern: &Arc<str>) -> Result<()> {
        if self.recent_regexes.contains(pattern) {
            return Ok(());
        }

        self.recent_regexes.insert(0, pattern.clone());
        self.recent_regexes.truncate(RECENT_REGEX_COUNT);
        self.charge(REGEX_COMPILE_COST)
    }

    /// Deducts `cost` from the budget. Fails once the budget is exhausted.
    pub(crate) fn charge(&mut self, cost: usize) -> Result<()> {
        self.remaining = self.remaining.saturating_sub(cost);
        if self.remaining == 0 {
            return fail("operation cancelled: actual cost limit exceeded");
        }
        Ok(())
    }

    /// Charges for processing `size` bytes or items.
    pub(crate) fn charge_size(&mut self, size: usize) -> Result<()> {
        self.charge(size / ELEMENTS_PER_COST_UNIT)
    }

    /// Tests two values for equality. This is metered because values with shared subtrees can be
    /// exponentially large.
    pub(crate) fn equal(&mut self, a: &Val, b: &Val) -> Result<bool> {
        self.charge(1)?;
        self.charge_size(a.size().min(b.size()))?;

        match (a, b) {
            (Val::List(a), Val::List(b)) if a.unordered && a.len() == b.len() => {
                // Sets are usually in the same order, so try the item at the same index before
                // searching.
                for (item, other) in a.iter().zip(b.iter()) {
                    if !self.equal(item, other)? && self.position(b, item)?.is_none() {
                        return Ok(false);
                    }
                }

                Ok(true)
            }
            (Val::List(a), Val::List(b)) if a.len() == b.len() => {
                self.all_equal(a.iter().zip(b.iter()))
            }
            (Val::Map(a), Val::Map(b)) if a.entries.keys().eq(b.entries.keys()) => {
                self.all_equal(a.entries.values().zip(b.entries.values()))
            }
            (Val::Optional(Some(a)), Val::Optional(Some(b))) => self.equal(a, b),
            (Val::Null, Val::Null) | (Val::Optional(None), Val::Optional(None)) => Ok(true),
            _ => Ok(a.compare(b) == Some(Ordering::Equal)),
        }
    }

    fn all_equal<'a>(&mut self, pairs: impl Iterator<Item = (&'a Val, &'a Val)>) -> Result<bool> {
        for (a, b) in pairs {
            if !self.equal(a, b)? {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Returns the index of the first occurrence of `val` in `list`.
    pub(crate) fn position(&mut self, list: &[Val], val: &Val) -> Result<Option<usize>> {
        self.find_index(list.iter().enumerate(), val)
    }

    /// Returns the index of the last occurrence of `val` in `list`.
    pub(crate) fn last_position(&mut self, list: &[Val], val: &Val) -> Result<Option<usize>> {
        self.find_index(list.iter().enumerate().rev(), val)
    }

    fn find_index<'v>(
        &mut self,
        items: impl Iterator<Item = (usize, &'v Val)>,
        val: &Val,
    ) -> Result<Option<usize>> {
        for (index, item) in items {
            if self.equal(item, val)? {
                return Ok(Some(index));
            }
        }

        Ok(None)
    }
}
