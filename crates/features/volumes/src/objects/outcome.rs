//! The lines in which a restore reports on its objects.

/// What a restore has done with the objects.
#[derive(Debug, Default)]
pub struct Outcome {
    /// A line for each object that exists now.
    pub notes: Vec<String>,
    /// The objects that existed, and were left alone.
    pub kept: Vec<String>,
    /// A line for each object that is left out on purpose, and that the user need not decide on.
    pub omissions: Vec<String>,
    /// A line for each other object that does not exist, or that lacks its data.
    pub failures: Vec<String>,
    /// Whether the workloads are left out, because something that they need is missing.
    pub is_blocked: bool,
}

impl Outcome {
    /// Returns all lines, starting with those that the user must act on.
    pub(crate) fn lines_by_urgency(&self) -> impl Iterator<Item = &String> {
        self.failures.iter().chain(&self.omissions).chain(&self.notes).chain(&self.kept)
    }
}
