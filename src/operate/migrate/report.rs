//! What carries over and what does not.

use std::fmt;

use sampan_util::text::is_unprintable;

/// Longer lists of names are cut.
const MAX_NAMES: usize = 8;

#[derive(Debug, Default)]
pub struct Report {
    pub(crate) carried: Vec<String>,
    /// Each with its remedy.
    pub(crate) warnings: Vec<String>,
    /// Each with its remedy. With one of these nothing is migrated.
    pub(crate) blockers: Vec<String>,
}

impl Report {
    pub fn is_blocked(&self) -> bool {
        !self.blockers.is_empty()
    }

    pub(crate) fn carry(&mut self, line: impl Into<String>) {
        self.carried.push(line.into());
    }

    pub(crate) fn warn(&mut self, line: impl Into<String>) {
        self.warnings.push(line.into());
    }

    pub(crate) fn block(&mut self, line: impl Into<String>) {
        self.blockers.push(line.into());
    }

    /// One warning for all of `names`, unless there are none.
    pub(crate) fn warn_of(&mut self, what: &str, names: &[String], remedy: &str) {
        if !names.is_empty() {
            self.warn(format!("{what} {}: {remedy}", listed(names)));
        }
    }
}

pub(crate) fn listed(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sections = [
            ("Carries over", &self.carried),
            ("Does not carry over, or changes", &self.warnings),
            ("Prevents the migration", &self.blockers),
        ];
        for (title, lines) in sections.iter().filter(|(_, lines)| !lines.is_empty()) {
            writeln!(f, "{title}:")?;
            for line in *lines {
                // Names and paths are other people's text, and may hold a terminal's escape sequences.
                writeln!(f, "  - {}", line.replace(is_unprintable, " "))?;
            }
        }
        Ok(())
    }
}
