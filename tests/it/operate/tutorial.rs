//! Types the commands of `docs/tutorial.md` on a terminal, and compares the output with the page's.

mod command_line;

use crate::support::machine::Machine;
use crate::support::page::{HOME, follow, on_terminal};
use crate::support::{run, tools};

const CLONE: &str = env!("CARGO_MANIFEST_DIR");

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
            ("console", steps) => drop(follow(&machine, steps)),
            (language, _) => panic!("a block in {language:?} is not followed"),
        }
    }

    command_line::reports_have_json_and_colour(&machine);
    command_line::previews_and_refusals_change_nothing(&machine);
    command_line::a_question_waits_for_a_yes(&machine);
    let (has_succeeded, screen) = on_terminal(&machine, "sampan uninstall", "");
    assert!(
        has_succeeded && screen.contains("kept: ") && screen.lines().count() < 10,
        "{screen}"
    );
}
