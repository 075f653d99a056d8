//! Runtime cost limits. Upstream: `k8s.io/apiserver/pkg/apis/cel/config.go`.

use crate::error::{EvalError, Result};

/// Maximum cost of one evaluation. Upstream: `PerCallLimit`.
pub const PER_CALL_COST_LIMIT: u64 = 1_000_000;

/// The work that counts as one unit of cost. One evaluation can process at most 128 MB.
const WORK_BYTES_PER_COST_UNIT: u64 = 128;

/// The work of visiting or copying one value, apart from the contents of a string.
pub(crate) const VALUE_BYTES: usize = 32;

/// Measures one evaluation.
///
/// `cost` follows upstream's model. That model does not bound memory or time: for example,
/// concatenating two dynamically typed strings costs 1, whatever their size. So the meter also
/// counts the bytes that an evaluation reads and allocates, and the larger measure applies.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    cost: u64,
    work_bytes: u64,
}

impl Meter {
    /// Adds cost units of upstream's model.
    pub(crate) fn charge(&mut self, cost: u64) -> Result<()> {
        self.cost = self.cost.saturating_add(cost);
        self.check()
    }

    /// Adds bytes that the evaluation is about to read or allocate.
    pub(crate) fn charge_work(&mut self, bytes: usize) -> Result<()> {
        self.work_bytes = self.work_bytes.saturating_add(bytes as u64);
        self.check()
    }

    /// Adds the work of visiting or copying `count` values.
    pub(crate) fn charge_values(&mut self, count: usize) -> Result<()> {
        self.charge_work(count.saturating_mul(VALUE_BYTES))
    }

    /// Returns the cost so far in upstream's model.
    pub(crate) fn model_cost(&self) -> u64 {
        self.cost
    }

    /// Returns the cost that counts against limits.
    pub(crate) fn total(&self) -> u64 {
        // Work that was denied is never done, so it must not use up the caller's budget.
        let work = (self.work_bytes / WORK_BYTES_PER_COST_UNIT).min(PER_CALL_COST_LIMIT + 1);
        self.cost.max(work)
    }

    fn check(&self) -> Result<()> {
        if self.total() > PER_CALL_COST_LIMIT { Err(EvalError::CostLimitExceeded) } else { Ok(()) }
    }
}

/// The remaining cost that a group of evaluations may use together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CostBudget(u64);

/// A [`CostBudget`] is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "validation failed due to running out of cost budget, no further validation rules will be run"
)]
pub struct BudgetExceeded;

impl CostBudget {
    /// The budget of one custom resource or policy binding. Upstream: `RuntimeCELCostBudget`.
    pub const VALIDATION: Self = Self(10_000_000);

    /// The budget of the match conditions of one webhook or policy binding.
    pub const MATCH_CONDITIONS: Self = Self(2_500_000);

    /// Deducts the cost of an evaluation.
    ///
    /// # Errors
    ///
    /// Fails, and leaves the budget empty, if less than `cost` remains.
    pub fn spend(&mut self, cost: u64) -> Result<(), BudgetExceeded> {
        let remaining = self.0.checked_sub(cost);
        self.0 = remaining.unwrap_or(0);
        remaining.map(drop).ok_or(BudgetExceeded)
    }
}
