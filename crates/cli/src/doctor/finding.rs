//! The result of one check, and its severity.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Severity {
    Ok,
    /// A finding of medium severity: some feature does not work, or will soon stop working.
    Warning,
    /// A finding of the highest severity: containers cannot run or cannot be reached over the network.
    Problem,
}

impl Severity {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Problem => "problem",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) level: Severity,
    pub(super) subject: String,
    pub(super) found: String,
    /// The text that tells the user what the problem breaks. Empty if the check passed.
    pub(super) cost: String,
    /// The text that tells the user how to fix the problem. Empty if there is no fix to suggest.
    pub(super) remedy: String,
}

impl Finding {
    pub(super) fn ok(subject: &str, found: impl Into<String>) -> Self {
        Self {
            level: Severity::Ok,
            subject: subject.into(),
            found: found.into(),
            cost: String::new(),
            remedy: String::new(),
        }
    }

    pub(super) fn failed(
        level: Severity,
        subject: &str,
        found: impl Into<String>,
        cost: &str,
        remedy: impl Into<String>,
    ) -> Self {
        Self { level, subject: subject.into(), found: found.into(), cost: cost.into(), remedy: remedy.into() }
    }
}
