//! Configuration errors and their messages.
//!
//! Every error names its origin (file, line and key; variable; or flag), the problem and what was
//! expected.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// The source of a value. Later variants take precedence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A configuration file; `line` counts from 1 and is absent for the file as a whole.
    File {
        /// The path as it was given.
        path: Arc<PathBuf>,
        /// The line of the key.
        line: Option<usize>,
    },
    /// An environment variable, by name.
    Env(String),
    /// A flag as it was typed: `--addr`, or `--peer 2=host:port` for one that may be repeated.
    Flag(String),
}

/// A problem with one key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// No key has this name.
    #[error("unknown key{}", did_you_mean(.suggestion.as_deref()))]
    UnknownKey {
        /// A key that the author may have meant.
        suggestion: Option<String>,
    },
    /// No section has this name.
    #[error("unknown section{}", did_you_mean(.suggestion.as_deref()))]
    UnknownSection {
        /// A section that the author may have meant.
        suggestion: Option<String>,
    },
    /// The value has the wrong type.
    #[error("expected {expected}, found {found}")]
    WrongType {
        /// The type of the key, with an example.
        expected: &'static str,
        /// The value, or its type where it is long.
        found: String,
    },
    /// The value has the right type, but is not valid for the key.
    #[error("{found} is not {expected}")]
    BadValue {
        /// The value.
        found: String,
        /// The valid values.
        expected: String,
    },
    /// The value is outside the key's range.
    #[error("{found} is out of range: expected {min} to {max}")]
    OutOfRange {
        /// The value.
        found: String,
        /// The smallest legal value.
        min: String,
        /// The largest legal value.
        max: String,
    },
    /// One source sets the same item twice.
    #[error("duplicate {what}{}", first_line_note(*.first_line))]
    Duplicate {
        /// `key`, `section`, `namespace` or `peer`.
        what: &'static str,
        /// The line of the first occurrence, in the same file.
        first_line: Option<usize>,
    },
    /// The file is not valid TOML.
    #[error("not valid TOML: {0}")]
    Syntax(String),
    /// The file is not valid UTF-8.
    #[error(
        "byte {position} of this line is 0x{byte:02x}, which is not UTF-8: save the file as UTF-8"
    )]
    NoText {
        /// The byte's position in its line, starting at 1.
        position: usize,
        /// The byte.
        byte: u8,
    },
    /// The file cannot be read.
    #[error("cannot read the configuration file: {0}")]
    Unreadable(String),
    /// Two individually valid values conflict.
    #[error("{0}")]
    Inconsistent(String),
}

/// A problem and its location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigError {
    /// The source that must be edited.
    pub origin: Origin,
    /// The dotted key, or empty if the error concerns the whole file.
    pub key: String,
    /// The problem.
    pub problem: Problem,
}

/// Every problem of a configuration, in the order file, environment, flags; never empty.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// `Err` with all of `errors` in reading order, `Ok` when there are none.
    ///
    /// # Errors
    /// When `errors` is not empty.
    pub(crate) fn check(mut errors: Vec<ConfigError>) -> Result<(), Self> {
        if errors.is_empty() {
            return Ok(());
        }
        // A stable sort keeps the errors of one origin in the order in which they were found.
        errors.sort_by(|a, b| a.origin.cmp(&b.origin));
        Err(Self(errors))
    }

    /// The individual errors.
    #[must_use]
    pub fn as_slice(&self) -> &[ConfigError] {
        &self.0
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line: None } => write!(f, "{}", path.display()),
            Self::File { path, line: Some(line) } => write!(f, "{}:{line}", path.display()),
            Self::Env(name) => f.write_str(name),
            Self::Flag(flag) => f.write_str(flag),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { origin, key, problem } = self;
        match origin {
            Origin::Default => write!(f, "{key}: {problem}"),
            Origin::File { .. } if !key.is_empty() => write!(f, "{origin}: {key}: {problem}"),
            // The name of a variable or flag already identifies its key.
            Origin::File { .. } | Origin::Env(_) | Origin::Flag(_) => {
                write!(f, "{origin}: {problem}")
            }
        }
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{error}")?;
        }
        Ok(())
    }
}

pub(crate) fn did_you_mean(suggestion: Option<&str>) -> String {
    suggestion.map(|name| format!(" (did you mean {name}?)")).unwrap_or_default()
}

fn first_line_note(line: Option<usize>) -> String {
    line.map(|line| format!(" (first on line {line})")).unwrap_or_default()
}
