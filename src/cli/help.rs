//! The first page of help, and advice for the commands that people know from other tools.

use clap::Command;

/// The commands by task, the first steps first.
#[rustfmt::skip]
pub(crate) const GROUPS: &[(&str, &[&str])] = &[
    ("First steps", &["install", "compose", "kubectl", "status"]),
    ("Apps and their data", &["app", "backup", "restore", "undo", "volume", "replaced", "image"]),
    ("Find and report problems", &["why", "check", "dashboard", "notify", "inspect"]),
    ("Machines", &["token", "node", "member", "upgrade", "migrate", "stop-all", "uninstall"]),
    ("Access and keys", &["kubeconfig", "certificate", "secrets-encrypt"]),
    ("Advanced", &["server", "agent", "scratch", "ctr", "crictl", "completion", "version"]),
];

/// Replaces the flat list of commands with the groups.
pub(crate) fn grouped(root: Command) -> Command {
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("\n{heading}:\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            list += &format!(
                "  {:16} {}\n",
                command.get_name(),
                command.get_about().unwrap_or_default()
            );
        }
    }
    root.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\nOptions:\n{{options}}{{after-help}}"
    ))
}

/// What to type instead of a word that is a command elsewhere.
pub(crate) fn advice_for(word: &str) -> Option<String> {
    Some(match word {
        "logs" => "For an app, run `sampan compose logs` or `sampan kubectl logs POD`. For Sampan itself, run `journalctl -u sampan`.".to_owned(),
        "start" | "stop" | "restart" => format!("For an app, run `sampan compose {word}`. For Sampan itself, run `sudo systemctl {word} sampan`."),
        "up" | "down" | "exec" | "run" | "pull" => format!("Run `sampan compose {word}` in the app's directory."),
        "get" | "apply" | "describe" | "delete" | "top" => format!("Run `sampan kubectl {word}`."),
        "ls" | "list" | "ps" => "Run `sampan app list`.".to_owned(),
        _ => return None,
    })
}
