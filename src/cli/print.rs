//! What subcommands print. Whoever reads it may stop (`| head`): that ends nothing that is being done, and the exit code still tells.

use std::fmt::Display;
use std::io::{self, Write};

/// A line of what was asked for.
pub(crate) fn say(line: impl Display) {
    write(&mut io::stdout(), line);
}

/// A line for who runs the command, whatever becomes of its output.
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
    // At one stroke, so that lines of others do not get between.
    if output.write_all(format!("{line}\n").as_bytes()).is_err() {
        // Nobody is left to be told.
    }
}
