//! The question before a command does what cannot be undone.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use sampan_util::text::is_unprintable;

use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Whether there is a user to ask.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Lists what goes, and fails unless the user agrees.
pub(crate) fn ask(heading: &str, items: &[String]) -> anyhow::Result<()> {
    let item = |text: &String| format!("  {}\n", text.replace(is_unprintable, " "));
    let items = String::from_iter(items.iter().map(item));
    show(&format!("{heading}\n{items}Continue? [y/N] "))?;
    check_answer(&read_answer()?)
}

/// Like [`ask`], for a command that released versions ran without a question. It goes on if nobody answers, because a script
/// may have a terminal too.
pub(crate) fn ask_with_timeout(effect: &str) -> anyhow::Result<()> {
    // A job in the background would be stopped if it read the terminal.
    let is_in_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp());
    if !is_interactive() || is_in_background {
        return Ok(());
    }
    let seconds = TIMEOUT.as_secs();
    show(&format!(
        "{effect}\nWithout an answer, this goes on in {seconds} s. Continue? [y/N] "
    ))?;

    let (sender, answers) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // The end of the input is no answer: a script's terminal has it at once, and after Ctrl-D a person can still type.
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            match read_answer() {
                Ok(answer) if answer.is_empty() => std::thread::sleep(Duration::from_millis(100)),
                answer => return drop(sender.send(answer)),
            }
        }
    });
    match answers.recv_timeout(TIMEOUT) {
        Ok(answer) => check_answer(&answer?),
        Err(_) => Ok(show(
            "\nThere was no answer, so this goes on. --yes skips the wait.\n",
        )?),
    }
}

fn show(question: &str) -> io::Result<()> {
    let question = sampan_util::text::printable(question);
    // On the terminal itself: a question in a log file would look like a command that hangs.
    let terminal = io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let shown = terminal.and_then(|mut terminal| terminal.write_all(question.as_bytes()));
    if shown.is_err() {
        io::stderr().write_all(question.as_bytes())?;
    }

    Ok(())
}

fn read_answer() -> io::Result<String> {
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer)
}

pub(crate) fn check_answer(answer: &str) -> anyhow::Result<()> {
    if !answer.ends_with('\n') {
        crate::print::warn("");
    }
    let is_yes = ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str());
    anyhow::ensure!(is_yes, "nothing was changed; answer yes, or add --yes");
    Ok(())
}
