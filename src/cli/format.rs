//! `-o json` for reports and lists.

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde_json::Value;

use crate::print;

const FORMAT: &str = "output-format";
pub(crate) const WRITE_KUBECONFIG: &str = "write-kubeconfig";

/// Adds `-o json` to a command that takes the server's options. There, any other `-o` is still k3s's `--write-kubeconfig`.
pub(crate) fn with_json(command: Command) -> Command {
    let format = Arg::new(FORMAT)
        .long("output")
        .short('o')
        .value_name("FORMAT")
        .action(ArgAction::Append)
        .help("Output format: text or json");
    command
        .mut_arg(WRITE_KUBECONFIG, |argument| argument.short(None))
        .arg(format)
}

fn values(matches: &ArgMatches) -> impl Iterator<Item = &String> {
    matches
        .try_get_many(FORMAT)
        .unwrap_or_default()
        .into_iter()
        .flatten()
}

pub(crate) fn is_json(matches: &ArgMatches) -> bool {
    values(matches).any(|value| value.eq_ignore_ascii_case("json"))
}

/// The values of `-o` that name no format.
pub(crate) fn kubeconfig_paths(matches: &ArgMatches) -> impl Iterator<Item = &String> {
    values(matches).filter(|value| !["text", "json"].contains(&value.to_ascii_lowercase().as_str()))
}

/// Prints a result in the format that was asked for.
pub(crate) fn show(matches: &ArgMatches, json: &Value, lines: &[String]) {
    if is_json(matches) {
        print::say(format_args!("{json:#}"));
    } else {
        lines.iter().for_each(print::say);
    }
}
