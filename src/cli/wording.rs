//! Puts the messages about apps and their data into the owner's terms: volumes get their titles, and a next step works as typed.
//!
//! Nodes and plans write many of these messages, and know neither the titles nor how this command was called.

use std::sync::LazyLock;

use parking_lot::RwLock;
use sampan_util::text::shell_word;
use sampan_volumes_backup_commands::Operator;
use sampan_volumes_backup_core::plan::titles::VolumeTitles;

/// The subcommands whose messages are adapted.
const COMMANDS: [&str; 7] = [
    "app", "volume", "backup", "compose", "undo", "restore", "replaced",
];

static WORDING: LazyLock<RwLock<Option<Wording>>> = LazyLock::new(RwLock::default);

#[derive(Default)]
struct Wording {
    is_under_sudo: bool,
    /// The flags that have chosen the Compose project, each after a space.
    project_flags: String,
    titles: VolumeTitles,
}

impl Wording {
    fn adapt(&self, text: &str) -> String {
        let text = self.titles.apply(text);
        let lines = text.split('\n').map(|line| {
            let parts = line.split('`').enumerate().map(|(index, part)| {
                // A command stands between backticks, or is an indented line.
                let indent = part.len() - part.trim_start_matches(' ').len();
                if index % 2 == 1 || (index == 0 && indent > 0) {
                    format!("{}{}", &part[..indent], self.command(&part[indent..]))
                } else {
                    part.to_owned()
                }
            });
            Vec::from_iter(parts).join("`")
        });
        Vec::from_iter(lines).join("\n")
    }

    fn command(&self, text: &str) -> String {
        let sudo = if self.is_under_sudo { "sudo " } else { "" };
        match text.strip_prefix("sampan compose ") {
            Some(rest) if !rest.starts_with('-') => {
                format!("{sudo}sampan compose{} {rest}", self.project_flags)
            }
            _ if text.starts_with("sampan ") => format!("{sudo}{text}"),
            // Plain kubectl has no kubeconfig after an installation.
            _ if text.starts_with("kubectl ") => format!("{sudo}sampan {text}"),
            _ => text.to_owned(),
        }
    }
}

/// Turns this on if `command` is one of those about apps and their data.
pub(crate) fn begin(command: &str) {
    *WORDING.write() = COMMANDS.contains(&command).then(|| Wording {
        is_under_sudo: std::env::var_os("SUDO_USER").is_some_and(|user| !user.is_empty()),
        ..Wording::default()
    });
}

/// Makes each `sampan compose` in a message repeat a flag.
pub(crate) fn add_project_flag(flag: &str, value: &str) {
    if let Some(wording) = WORDING.write().as_mut() {
        wording.project_flags += &format!(" {flag} {}", shell_word(value));
    }
}

pub(crate) fn add_titles(titles: VolumeTitles) {
    if let Some(wording) = WORDING.write().as_mut() {
        wording.titles.extend(titles);
    }
}

/// If the titles cannot be read, messages keep the names of the claims, which every command takes too.
pub(crate) async fn load_titles(operator: &Operator) {
    add_titles(operator.volume_titles().await.unwrap_or_default());
}

/// JSON stays as it is.
pub(crate) fn adapt(text: &str) -> String {
    match WORDING.read().as_ref() {
        Some(wording) if !text.starts_with(['{', '[']) => wording.adapt(text),
        _ => text.to_owned(),
    }
}

/// Adapts a table's cell, which may be a command by itself.
pub(crate) fn adapt_cell(text: &str) -> String {
    match WORDING.read().as_ref() {
        Some(wording) => wording.command(&wording.adapt(text)),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_next_step_is_called_as_this_command_was() {
        let wording = Wording {
            is_under_sudo: true,
            project_flags: " -f /srv/a.yaml".to_owned(),
            ..Wording::default()
        };
        for (text, expected) in [
            ("run `sampan backup now`", "run `sudo sampan backup now`"),
            ("`sudo sampan why` or `up`", "`sudo sampan why` or `up`"),
            ("`kubectl get pv`", "`sudo sampan kubectl get pv`"),
            (
                "`sampan compose logs`",
                "`sudo sampan compose -f /srv/a.yaml logs`",
            ),
            (
                "`sampan compose -p b undo`",
                "`sudo sampan compose -p b undo`",
            ),
            (
                "run:\n  sampan app undo a",
                "run:\n  sudo sampan app undo a",
            ),
            ("sampan is running", "sampan is running"),
        ] {
            assert_eq!(wording.adapt(text), expected);
        }
    }
}
