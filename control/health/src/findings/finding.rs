//! Defines `Finding`, the result of one check: its severity, what was found, and the remedy.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Ok,
    /// It works but could be improved, or it could not be checked.
    Hint,
    Warning,
    Problem,
}

impl Level {
    /// Returns the word with which `ubsctl status` and the dashboard describe a cluster at this level.
    pub const fn cluster_health(self) -> &'static str {
        match self {
            Self::Ok | Self::Hint => "ok",
            Self::Warning => "attention",
            Self::Problem => "critical",
        }
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Hint => "hint",
            Self::Warning => "warning",
            Self::Problem => "problem",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub level: Level,
    /// The name of the check. It is stable, for scripts.
    pub check: &'static str,
    /// What was found: a clause that names the thing and the value.
    pub found: String,
    /// What is required. May be empty.
    pub needed: String,
    /// What the operator should do. May be empty.
    pub remedy: String,
}

impl Finding {
    pub fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self {
            level: Level::Ok,
            check,
            found: found.into(),
            needed: String::new(),
            remedy: String::new(),
        }
    }

    pub fn new(
        level: Level,
        check: &'static str,
        found: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            level,
            remedy: remedy.into(),
            ..Self::ok(check, found)
        }
    }

    /// Builds a finding from an error message of the form "problem; remedy".
    pub fn of_error(level: Level, check: &'static str, error: &dyn std::fmt::Display) -> Self {
        let text = error.to_string();
        let (found, remedy) = text.split_once("; ").unwrap_or((&text, ""));
        Self::new(level, check, found, remedy)
    }

    pub fn needs(self, needed: impl Into<String>) -> Self {
        Self {
            needed: needed.into(),
            ..self
        }
    }
}
