//! Output of subcommands. Write errors are ignored, so that a closed pipe (`| head`) does not abort an operation.
//!
//! Any line may contain names and messages that others have chosen, so none reaches the terminal with control characters.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write};

use sampan_util::text::{bounded, printable};

/// As long as the longest path.
const MAX_CELL_BYTES: usize = 4096;

/// Whether a person reads the output. A script or a log gets every line, and no colour.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Prints a line of the result to standard output.
pub(crate) fn say(line: impl Display) {
    say_styled(printable(&line.to_string()));
}

/// Like [`say`], for a line with our own escape sequences. The caller has made the rest of it [`printable`].
pub(crate) fn say_styled(line: impl Display) {
    write(&mut io::stdout(), line);
}

/// Prints a line to standard error.
pub(crate) fn warn(line: impl Display) {
    write(&mut io::stderr(), printable(&line.to_string()));
}

/// Aligns the columns; the first row is the header.
pub(crate) fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let clean = |row: &[String; N]| row.each_ref().map(|cell| bounded(cell, MAX_CELL_BYTES));
    let rows = Vec::from_iter(rows.iter().map(clean));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0) + 3;
    let line = |row: &[String; N]| {
        let cells = row.iter().enumerate();
        let cells = cells.map(|(column, cell)| format!("{cell:<0$}", width(column)));
        cells.collect::<String>().trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

fn write(output: &mut dyn Write, line: impl Display) {
    // One write, so that the output of other processes does not split the line.
    if output.write_all(format!("{line}\n").as_bytes()).is_err() {
        // There is nowhere to report this.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_forges_no_row_and_has_a_limit() {
        let lines = table(&[["a\nb\x1b[2J".to_owned(), "c".repeat(70_000)]]);
        assert!(lines[0].starts_with("a b [2J   ccc"));
        assert!(lines[0].len() < 2 * MAX_CELL_BYTES);
    }
}
