//! Types the commands of a page of the manual on a terminal, and compares the output with the page's.

use std::io::Write as _;
use std::process::Stdio;

use super::machine::Machine;

/// Takes the place of the pages' `/home/pi`.
pub const HOME: &str = "/srv";

/// Runs a line in the project's directory on a pseudo-terminal, with `keys` typed. Returns whether it succeeded, and the screen.
pub fn on_terminal(machine: &Machine, line: &str, keys: &str) -> (bool, String) {
    let line = format!("[ ! -d ~/notes ] || cd ~/notes; {line}");
    let mut command = machine.command("script");
    command.args(["-qec", &line, "/dev/null"]).envs([
        ("HOME", HOME),
        ("SHELL", "/bin/sh"),
        ("TERM", "xterm"),
        ("NO_COLOR", "1"),
    ]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    keyboard.write_all(keys.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let screen = String::from_utf8_lossy(&output.stdout).replace("\r\x1b[K", "\n");
    (output.status.success(), screen)
}

/// The words of a text, without those that differ from run to run: IDs, addresses, sizes and times.
fn steady_words(text: &str) -> String {
    let is_steady = |word: &&str| {
        !word.contains(|c: char| c.is_ascii_digit())
            && !word.starts_with("second")
            && !word.starts_with("minute")
    };
    Vec::from_iter(text.split_whitespace().filter(is_steady)).join(" ")
}

/// Follows a `console` block, and returns the screens of its commands.
pub fn follow(machine: &Machine, block: &str) -> String {
    let steps = block["$ ".len()..].split("\n$ ");
    steps.map(|step| follow_step(machine, step)).collect()
}

/// `step` is a command, followed by the lines that the page shows of its output.
fn follow_step(machine: &Machine, step: &str) -> String {
    let (line, shown) = step.split_once('\n').unwrap_or((step, ""));
    let keys = if shown.contains("[y/N] y") { "y\n" } else { "" };
    let (has_succeeded, screen) = on_terminal(machine, line, keys);
    println!("$ {line}\n{screen}");
    assert!(has_succeeded, "{line}: {screen}");

    let words = steady_words(&screen.replace(HOME, "/home/pi"));
    let mut rest = words.as_str();
    for part in shown.replace("[y/N] y", "[y/N]").split(['\n', '…']) {
        let found = rest.split_once(&steady_words(part));
        rest = found
            .unwrap_or_else(|| panic!("`{line}` does not print {part:?}:\n{screen}"))
            .1;
    }
    screen
}
