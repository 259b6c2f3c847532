//! Types the commands of `docs/tutorial.md` on a terminal, and compares the output with the page's.

mod command_line;

use std::io::Write as _;
use std::process::Stdio;

use crate::support::machine::Machine;
use crate::support::{run, tools};

const CLONE: &str = env!("CARGO_MANIFEST_DIR");
const HOME: &str = "/srv";

/// Runs a line in the project's directory on a pseudo-terminal, with `keys` typed. Returns whether it succeeded, and the screen.
fn on_terminal(machine: &Machine, line: &str, keys: &str) -> (bool, String) {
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

/// `step` is a command, followed by the lines that the page shows of its output.
fn follow(machine: &Machine, step: &str) {
    let (line, shown) = step.split_once('\n').unwrap_or((step, ""));
    let keys = if line.contains("undo") { "y\n" } else { "" };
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
}

#[test]
fn the_first_tutorial_works_as_it_is_written() {
    let machine = Machine::new("tutorial");
    machine.shell(&format!("mount -t tmpfs home {HOME} && mount -t tmpfs usb /mnt && mkdir /mnt/usb && echo 10.97.0.1 notes.local >>/etc/hosts"));
    machine.fake("sudo", r#"SUDO_USER=root exec "$@""#);
    run(&mut machine.install(&["server", "--node-name=pi1", "--data-dir", &machine.data_dir]));

    let page = std::fs::read_to_string(format!("{CLONE}/docs/tutorial.md")).unwrap();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", lines) => drop(machine.shell(&format!(
                "cd {CLONE}; export BUSYBOX={}/busybox/bin/busybox; {lines}",
                tools().display()
            ))),
            ("yaml", text) => drop(machine.shell(&format!(
                "cat >{HOME}/notes/compose.yaml <<'END'\n{text}END"
            ))),
            ("console", steps) => steps["$ ".len()..]
                .split("\n$ ")
                .for_each(|step| follow(&machine, step)),
            (language, _) => panic!("a block in {language:?} is not followed"),
        }
    }

    command_line::reports_have_json_and_colour(&machine);
    command_line::previews_and_refusals_change_nothing(&machine);
    command_line::a_question_without_an_answer_goes_on(&machine);
    let (has_succeeded, screen) = on_terminal(&machine, "sampan uninstall", "");
    assert!(
        has_succeeded && screen.contains("kept: ") && screen.lines().count() < 10,
        "{screen}"
    );
}
