//! The question before a command destroys something that scripts have always destroyed without one.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;

/// Whether there is a user to ask.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Lists what goes, and fails unless the user agrees.
pub(crate) fn ask(heading: &str, items: &[String]) -> anyhow::Result<()> {
    let item = |text: &String| format!("  {}\n", text.replace(char::is_control, " "));
    let items = String::from_iter(items.iter().map(item));
    let question = format!("{heading}\n{items}Continue? [y/N] ");
    // On the terminal itself: a question in a log file would look like a command that hangs.
    let terminal = io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let shown = terminal.and_then(|mut terminal| terminal.write_all(question.as_bytes()));
    if shown.is_err() {
        io::stderr().write_all(question.as_bytes())?;
    }

    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    check_answer(&answer)
}

pub(crate) fn check_answer(answer: &str) -> anyhow::Result<()> {
    if !answer.ends_with('\n') {
        crate::print::warn("");
    }
    let is_yes = ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str());
    anyhow::ensure!(is_yes, "nothing was changed; answer yes, or add --yes");
    Ok(())
}
