//! Output of subcommands. Write errors are ignored, so that a closed pipe (`| head`) does not abort an operation.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write};

/// Whether a person reads the output. A script or a log gets every line, and no colour.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Prints a line of the result to standard output.
pub(crate) fn say(line: impl Display) {
    write(&mut io::stdout(), line);
}

/// Prints a line to standard error.
pub(crate) fn warn(line: impl Display) {
    write(&mut io::stderr(), line);
}

/// Aligns the columns; the first row is the header.
pub(crate) fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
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
