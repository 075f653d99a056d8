//! The health that the pages show for an object, a certificate or a backup.

/// Ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    /// Completed, terminating, suspended or unknown.
    Inactive,
    Healthy,
    Progressing,
    Degraded,
    Failing,
}

impl Health {
    pub(crate) const ALL: [Self; 5] =
        [Self::Healthy, Self::Progressing, Self::Degraded, Self::Failing, Self::Inactive];

    /// Returns the name used in text, URLs, CSS classes and icon IDs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Healthy => "healthy",
            Self::Progressing => "progressing",
            Self::Degraded => "degraded",
            Self::Failing => "failing",
        }
    }

    pub(crate) fn with(self, summary: impl Into<String>) -> Status {
        Status { health: self, summary: summary.into() }
    }
}

/// A health and its reason in a few words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) health: Health,
    pub(crate) summary: String,
}
