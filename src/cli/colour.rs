//! Colours for the reports of `status`, `check` and `why`.

use std::fmt::Display;

use crate::print;

const BOLD: u8 = 1;
const RED: u8 = 31;
const GREEN: u8 = 32;
const YELLOW: u8 = 33;

/// The labels that begin a line, and their colours.
const LABELS: [(&str, u8); 9] = [
    ("ok:", GREEN),
    ("problems: none", GREEN),
    ("problem:", RED),
    ("critical:", RED),
    ("warning:", YELLOW),
    ("unchecked:", YELLOW),
    ("in progress:", YELLOW),
    ("cause:", BOLD),
    ("next:", BOLD),
];
/// The verdicts that end a line.
const VERDICTS: [&str; 2] = [": ready", " is healthy."];
/// These stand anywhere in a line.
const MARKS: [(&str, u8); 4] = [
    ("✓", GREEN),
    ("✗", RED),
    ("not ready", RED),
    ("FAILED", RED),
];

/// Prints lines of a report: in colour on a terminal, unless `NO_COLOR` is set.
pub(crate) fn say(text: impl Display) {
    let variable = |name| std::env::var_os(name).unwrap_or_default();
    if print::is_terminal() && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb" {
        sampan_util::text::printable(&text.to_string())
            .split('\n')
            .map(highlight)
            .for_each(print::say_styled);
    } else {
        print::say(text);
    }
}

fn highlight(line: &str) -> String {
    let paint = |text: &str, colour: u8| format!("\x1b[{colour}m{text}\x1b[0m");
    if let Some((label, colour)) = LABELS
        .into_iter()
        .find(|(label, _)| line.trim_start().starts_with(label))
    {
        return line.replacen(label, &paint(label, colour), 1);
    }
    if !line.starts_with(' ') && VERDICTS.iter().any(|verdict| line.ends_with(verdict)) {
        return paint(line, GREEN);
    }
    MARKS
        .into_iter()
        .fold(line.to_owned(), |line, (mark, colour)| {
            line.replace(mark, &paint(mark, colour))
        })
}
