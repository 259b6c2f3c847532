//! Warnings and errors about a project, with the file and line that they concern.

use std::fmt::{self, Write};
use std::path::Path;
use std::sync::Arc;

/// A line of one of the project's files.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// Relative to the working directory, if the file is below it.
    pub file: Arc<Path>,
    /// Counted from 1.
    pub line: usize,
}

/// A warning or an error. Its message quotes no value that could be a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    pub location: Option<Location>,
    pub message: String,
}

/// The errors that stop a project, displayed one on each line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl Diagnostic {
    /// A diagnostic about no particular line.
    pub fn new(message: impl fmt::Display) -> Self {
        Self {
            location: None,
            message: message.to_string(),
        }
    }

    /// A diagnostic about one line.
    pub fn at(location: &Location, message: impl fmt::Display) -> Self {
        Self {
            location: Some(location.clone()),
            message: message.to_string(),
        }
    }
}

impl From<Diagnostic> for Diagnostics {
    fn from(diagnostic: Diagnostic) -> Self {
        Self(vec![diagnostic])
    }
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_printable(out, &self.file.to_string_lossy())?;
        write!(out, ":{}", self.line)
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(out, "{location}: ")?;
        }
        write_printable(out, &self.message)
    }
}

impl fmt::Display for Diagnostics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = Vec::from_iter(self.0.iter().map(Diagnostic::to_string));
        out.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for Diagnostic {}

impl std::error::Error for Diagnostics {}

/// Escapes control characters, so that a name from a file cannot drive the terminal.
fn write_printable(out: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    text.chars().try_for_each(|character| {
        if sampan_util::text::is_unprintable(character) {
            write!(out, "{}", character.escape_default())
        } else {
            out.write_char(character)
        }
    })
}
