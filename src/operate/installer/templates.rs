//! The files that define the service, for each service manager.

use std::path::Path;

use crate::Manager;
use crate::arguments::{Arguments, role_name};
use crate::files::{EXECUTABLE, PRIVATE};

pub(crate) const SYSTEMD_UNIT: &str = "/etc/systemd/system/sampan.service";
/// A transient unit, which ends the containers at shutdown if the service is stopped then.
pub const SHUTDOWN_UNIT: &str = "sampan-containers";

pub(crate) struct ServiceFile {
    pub(crate) path: &'static str,
    pub(crate) mode: u32,
    pub(crate) text: String,
}

pub(crate) fn render(
    manager: Manager,
    executable: &Path,
    arguments: &Arguments,
) -> Vec<ServiceFile> {
    let file = |path, mode, text| ServiceFile { path, mode, text };
    match manager {
        Manager::Systemd => vec![file(
            SYSTEMD_UNIT,
            PRIVATE,
            systemd_unit(executable, arguments),
        )],
        Manager::OpenRc => {
            let script = include_str!("../../../packaging/sampan.openrc");
            // Quoted twice: OpenRC sources this file, then evaluates the options.
            let settings = format!(
                "SAMPAN_BIN={}\nSAMPAN_ROLE={}\nSAMPAN_OPTIONS={}\n",
                shell_quote(&executable.to_string_lossy()),
                role_name(arguments.role),
                shell_quote(&options(arguments, shell_quote))
            );
            vec![
                file("/etc/init.d/sampan", EXECUTABLE, script.to_owned()),
                file("/etc/conf.d/sampan", PRIVATE, settings),
            ]
        }
        Manager::None => Vec::new(),
    }
}

/// Its last section is `[Install]`.
pub(crate) fn systemd_unit(executable: &Path, arguments: &Arguments) -> String {
    let command = format!(
        "{} {}{}",
        systemd_quote(&executable.to_string_lossy()),
        role_name(arguments.role),
        options(arguments, systemd_quote)
    );
    include_str!("../../../packaging/sampan.service").replace("@COMMAND@", &command)
}

/// The flags, each after a space.
fn options(arguments: &Arguments, quote: fn(&str) -> String) -> String {
    let words = arguments.flags.iter().map(|flag| quote(&flag.to_string()));
    words.map(|word| format!(" {word}")).collect()
}

pub(crate) fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn systemd_quote(word: &str) -> String {
    let escaped = word.replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('%', "%%").replace('$', "$$"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const ODD: &str = r#"--node-label=a"b $HOME %n 'c' \"#;

    fn rendered(manager: Manager) -> Vec<ServiceFile> {
        let arguments = Arguments::parse(&format!("agent\n--debug\n{ODD}\n")).unwrap();
        render(manager, Path::new("/opt/my bin/sampan"), &arguments)
    }

    #[test]
    fn systemd_expands_nothing_in_an_option() {
        let expected = r#"ExecStart="/opt/my bin/sampan" agent "--debug" "--node-label=a\"b $$HOME %%n 'c' \\""#;
        let unit = &rendered(Manager::Systemd)[0].text;
        assert!(unit.lines().any(|line| line == expected), "{unit}");
    }

    #[test]
    fn openrc_expands_nothing_in_an_option() {
        let settings = &rendered(Manager::OpenRc)[1].text;
        let script = format!(
            "{settings}eval \"set -- $SAMPAN_OPTIONS\"; printf '%s\\n' \"$SAMPAN_BIN\" \"$@\""
        );
        let mut shell = std::process::Command::new("sh");
        let printed = crate::programs::capture(shell.args(["-c", &script])).unwrap();
        assert_eq!(printed, format!("/opt/my bin/sampan\n--debug\n{ODD}"));
    }

    #[test]
    fn openrc_ends_the_containers_at_every_shutdown_and_at_no_restart() {
        let service = &rendered(Manager::OpenRc)[0].text;
        for (is_going_down, expected) in [("YES", "/run/sampan-end-containers"), ("", "")] {
            // This `ln` names the program and fails, so that nothing is made or run.
            let script = format!(
                r#"{service}yesno() {{ [ "$1" = YES ]; }}; ln() {{ echo "$3"; false; }}; RC_GOINGDOWN={is_going_down}; stop_post"#
            );
            let mut shell = std::process::Command::new("sh");
            let printed = crate::programs::capture(shell.args(["-c", &script])).unwrap();
            assert_eq!(printed, expected);
        }
    }
}
