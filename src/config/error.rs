//! Configuration errors: a list of problems, each with its key and line.

use std::fmt;

/// One problem in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The 1-based line number, if known.
    pub line: Option<usize>,
    /// The key, as `section.key` or `section[index].key`; empty for the file as a whole.
    pub key: String,
    /// The value found and the values allowed.
    pub detail: String,
}

/// An invalid configuration, with all of its problems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The name of the file or other source.
    pub origin: String,
    /// Every problem found, at least one.
    pub problems: Vec<Problem>,
}

impl ConfigError {
    /// An error with one problem and no line number.
    pub(super) fn single(origin: &str, key: &str, detail: String) -> Self {
        Self { origin: origin.to_owned(), problems: vec![Problem { line: None, key: key.to_owned(), detail }] }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            f.write_str(&self.origin)?;
            if let Some(line) = problem.line {
                write!(f, ":{line}")?;
            }
            if !problem.key.is_empty() {
                write!(f, ": {}", problem.key)?;
            }
            write!(f, ": {}", problem.detail)?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}
