//! The feature gates that Kubernetes turns on by default, and what Ironclad does about each. Ironclad has no gates.

/// Each line is `GATE | KIND | TEXT`, with the kinds of [`Support`].
const TABLE: &str = include_str!("../feature-gates.txt");

/// What Ironclad does about a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// `test`: it has the feature, and this test shows that.
    Tested(&'static str),
    /// `gap`: it lacks the feature, for this reason.
    Gap(&'static str),
    /// `internal`: the gate chooses between two ways in which upstream gets the same result.
    Internal(&'static str),
}

/// Returns the gates in the order of their names.
pub fn all() -> impl Iterator<Item = (&'static str, Support)> {
    TABLE.lines().filter_map(|line| {
        let (gate, rest) = line.split_once(" | ")?;
        let support = match rest.split_once(" | ")? {
            ("test", name) => Support::Tested(name),
            ("gap", reason) => Support::Gap(reason),
            ("internal", reason) => Support::Internal(reason),
            _ => return None,
        };
        Some((gate, support))
    })
}

/// Returns whether Ironclad behaves like Kubernetes with this gate on.
#[must_use]
pub fn is_enabled(gate: &str) -> bool {
    all().any(|(name, support)| name == gate && !matches!(support, Support::Gap(_)))
}
