//! The commands that `install.sh --on` prints for the user's own machine.

use std::process::Command;

use crate::support::run;

/// Pastes the command for the next board, with an `ssh` that prints the words that the board's shell would read.
const PASTE: &str = r#"
. packaging/remote.sh
call() { printf 'fact executable %s\nfact address 192.0.2.1:6443\n' "$EXECUTABLE"; }
quick=0 board=pi sudo='' password=''
line=$(print_next_steps | tail -n 1)
ssh() { shift; sh -c "printf '<%s>' $*"; }
eval "${line% ./install.sh*}"
printf '%s %s' "$SAMPAN_URL" "$SAMPAN_TOKEN"
"#;

#[test]
fn the_boards_path_stays_one_word_in_both_shells() {
    for path in [
        "/usr/local/bin/sampan",
        "/my bin/it's $(echo run); `echo run`",
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", PASTE]).env("EXECUTABLE", path);
        assert_eq!(
            run(shell.current_dir(env!("CARGO_MANIFEST_DIR"))),
            format!("https://192.0.2.1:6443 <{path}><token><create>")
        );
    }
}
