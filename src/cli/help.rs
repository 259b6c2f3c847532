//! The first page of help, and advice for the commands that people know from other tools.

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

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

const BUILD_ADVICE: &str = "`sampan compose build` builds the images of a project, and `sampan image import` loads any other.";
const PRUNE_ADVICE: &str =
    "Nodes delete unused images when their disks fill. `sampan crictl rmi` deletes one now.";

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
        "get" | "apply" | "describe" | "delete" | "top" | "attach" | "events" => {
            format!("Run `sampan kubectl {word}`.")
        }
        "ls" | "list" | "ps" | "stats" => "Run `sampan app list`.".to_owned(),
        "system" | "df" => "For disk use, run `sampan app list`, `sampan volume list` or `sampan image list`.".to_owned(),
        "images" => "Run `sampan image list`.".to_owned(),
        "load" | "build" => BUILD_ADVICE.to_owned(),
        "rm" | "remove" => "Run `sampan compose down` in the app's directory, which keeps all volumes.".to_owned(),
        "cp" => "Run `sampan kubectl cp`.".to_owned(),
        "login" | "logout" => "Nodes pull with the credentials in their registries.yaml, or with a Pod's \
         imagePullSecrets.".to_owned(),
        "kill" | "pause" => "Run `sampan compose stop` in the app's directory.".to_owned(),
        "unpause" => "Run `sampan compose start` in the app's directory.".to_owned(),
        "create" | "wait" => format!("Run `sampan compose up` in the app's directory, or `sampan kubectl {word}`."),
        "container" | "port" => "Run `sampan app list`, or `sampan compose ps` in the app's directory.".to_owned(),
        "network" => "Each project's networks are in its Compose file. `sampan app list` shows the \
         addresses.".to_owned(),
        "info" => "Run `sampan status`.".to_owned(),
        "update" => "For apps, run `sampan app updates`. For Sampan itself, see `sampan upgrade --help`.".to_owned(),
        "rmi" | "prune" => PRUNE_ADVICE.to_owned(),
        "commit" | "export" | "history" | "push" | "save" | "search" | "tag" => format!("Use Docker itself for that. \
         {BUILD_ADVICE}"),
        "helm" => "Run Helm itself, with the kubeconfig that `sampan kubeconfig` prints.".to_owned(),
        _ => return None,
    })
}

/// Docker's subcommands. One that we lack is no typing error, so the one of ours that looks most like it is no advice.
#[rustfmt::skip]
const DOCKER_WORDS: &[&str] = &[
    "attach", "build", "commit", "cp", "create", "df", "diff", "down", "events", "exec", "export", "history", "info", "inspect",
    "kill", "load", "login", "logout", "network", "pause", "port", "prune", "ps", "pull", "push", "remove", "rename", "restart",
    "rm", "rmi", "run", "save", "search", "start", "stats", "stop", "tag", "top", "unpause", "up", "update", "wait",
];

/// What to type instead of one of Docker's words after `sampan PARENT`.
fn advice_below(parent: &str, word: &str) -> Option<&'static str> {
    Some(match (parent, word) {
        ("app", "start" | "stop" | "up" | "down" | "exec" | "run" | "pull") => {
            "`sampan compose` has that, in the app's directory. For other apps, use `sampan kubectl`."
        }
        ("app", "ps" | "stats" | "top" | "inspect") => "Run `sampan app list`.",
        ("app", "update") => {
            "`sampan app updates` looks for newer images, and prints the commands that apply them."
        }
        ("app", "rm") => "`sampan app remove` removes an app, and prints the way back.",
        ("volume", "rm" | "remove" | "prune") => {
            "A volume goes to the trash with its claim: see `sampan kubectl delete pvc`, and `sampan volume trash`."
        }
        ("volume", "inspect" | "df") => "Run `sampan volume list`.",
        ("volume", "create") => "`sampan compose up` creates the volumes of a Compose file.",
        ("image", "prune" | "rm" | "rmi" | "remove") => PRUNE_ADVICE,
        ("image", "pull") => "Run `sampan compose pull` in the app's directory.",
        ("image", "inspect") => "Run `sampan image list`, or `sampan crictl inspecti IMAGE`.",
        ("image", "load" | "build") => BUILD_ADVICE,
        _ => return None,
    })
}

/// Replaces the parser's guess at one of Docker's words with advice. `parent` is the first argument.
pub(crate) fn with_advice(error: clap::Error, parent: &str) -> clap::Error {
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    if parent == "inspect" && argument.is_some_and(|argument| !argument.starts_with('-')) {
        return clap::Error::raw(
            ErrorKind::InvalidSubcommand,
            "`sampan inspect` writes a support bundle. For an app, run `sampan why NAME` or \
             `sampan kubectl describe pod POD`.\n",
        );
    }
    let word = error
        .get(ContextKind::InvalidSubcommand)
        .map(ToString::to_string);
    let Some(word) = word.filter(|word| DOCKER_WORDS.contains(&word.as_str())) else {
        return error;
    };
    let path = if word == parent {
        "sampan".to_owned()
    } else {
        format!("sampan {parent}")
    };
    let advice =
        advice_below(parent, &word).map_or_else(|| format!("See `{path} --help`."), str::to_owned);
    clap::Error::raw(
        ErrorKind::InvalidSubcommand,
        format!("`{path}` has no `{word}`. {advice}\n"),
    )
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn refusal(line: &str) -> String {
        let arguments = Vec::from_iter(line.split_whitespace().map(OsString::from));
        let error = crate::parse(&arguments).err();
        let error = error.filter(|error| error.kind() == ErrorKind::InvalidSubcommand);
        error.map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn dockers_ordinary_commands_point_to_one_of_ours() {
        let lines = "kill web,rmi web,info,network ls,container ls,events,save web,tag a b,push web,\
                     prune,logout,update,inspect web,image pull web,image inspect web,volume create data";
        for line in lines.split(',') {
            let text = refusal(&format!("sampan {line}"));
            let has_advice =
                text.matches("`sampan ").count() > 1 || text.contains("registries.yaml");
            assert!(
                has_advice && !text.contains("See `sampan"),
                "{line}: {text}"
            );
        }
    }

    #[test]
    fn no_word_of_dockers_leads_to_a_command_that_replaces_data() {
        for parent in ["", "app", "volume", "image", "backup", "node"] {
            for word in DOCKER_WORDS {
                let text = refusal(&format!("sampan {parent} {word}"));
                for replacing in ["restore", "promote", "undo", "uninstall", "similar"] {
                    assert!(!text.contains(replacing), "{parent} {word}: {text}");
                }
            }
        }
        assert!(refusal("sampan app stop web").contains("`sampan compose` has that"));
        assert!(refusal("sampan volume rm data").contains("`sampan volume trash`"));
        assert!(refusal("sampan app restor").contains("'restore'"));
    }
}
