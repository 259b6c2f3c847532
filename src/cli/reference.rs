//! Keeps the tables in `docs/` in line with the option tables and the commands.
//!
//! A generated table stands between `<!-- generated: NAME -->` and `<!-- end -->`; the text around it is written by hand.
//! `SAMPAN_TEST_UPDATE_DOCS=1 cargo test -p sampan-cli reference` rewrites the tables.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;

use clap::{Arg, Command};
use sampan_config::arguments::{self, ArgumentDef};
use sampan_config::k3s::{self, Rule, Verdict};
use sampan_config::{Arity, Group, OPTIONS, OptionDef, Role, apiserver, options};

use crate::examples;
use crate::options::LOCAL_HEADING;

const UPDATE: &str = "SAMPAN_TEST_UPDATE_DOCS";
/// An argument that this many commands describe alike is listed among the shared ones.
const MIN_SHARED_USES: usize = 4;
/// Options that k3s does not have.
const OURS_ONLY: &[&str] = &[
    "api-vip",
    "certificate-lifetime",
    "flannel-iface-routing",
    "lb-pool",
    "link",
    "link-allowance",
    "node-failover",
    "raft-profile",
    "renew-expired-nodes",
    "shutdown-flush-timeout",
    "witness",
];

/// The components whose arguments have rules, in the order of `arguments.md`.
const COMPONENTS: [(&str, &[Rule]); 5] = [
    ("API server", k3s::API_SERVER),
    ("kubelet", k3s::KUBELET),
    ("scheduler", k3s::SCHEDULER),
    ("controller manager", k3s::CONTROLLER_MANAGER),
    ("kube-proxy", k3s::KUBE_PROXY),
];

/// Page, marker name and content of each generated table.
#[rustfmt::skip]
fn tables() -> Vec<(&'static str, &'static str, String)> {
    let kubelet = sampan_kubelet::arguments::ARGUMENTS.iter();
    let kubelet = kubelet.map(|row| argument(row.name, row.value, row.default, row.meaning));
    let k3s_rules = rule_rows(k3s::OPTIONS.iter().map(|option| &option.rule), "--");
    vec![
        ("reference/commands.md", "commands", command_reference()),
        ("reference/options.md", "options", option_table()),
        ("reference/arguments.md", "api-server", argument_table(apiserver::definitions())),
        ("reference/arguments.md", "kubelet", table(ARGUMENT_HEADER, kubelet)),
        ("reference/arguments.md", "scheduler", argument_table(arguments::SCHEDULER)),
        ("reference/arguments.md", "controller-manager", argument_table(arguments::CONTROLLER_MANAGER)),
        ("reference/arguments.md", "kube-proxy", argument_table(arguments::KUBE_PROXY)),
        ("reference/arguments.md", "unsupported", unsupported_arguments()),
        ("reference/k3s.md", "implemented", implemented_k3s_flags()),
        ("reference/k3s.md", "unsupported", table(RULE_HEADER, k3s_rules.into_iter())),
    ]
}

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows = rows.map(|cells| format!("| {} |\n", cells.join(" | ")));
    let (header, rule) = (header.join(" | "), "---|".repeat(N));
    format!("| {header} |\n|{rule}\n{}", rows.collect::<String>())
}

fn code(text: Option<&str>) -> String {
    text.map(|text| format!("`{text}`")).unwrap_or_default()
}

fn option_table() -> String {
    let header = ["option", "role", "default", "description"];
    let section = |group: Group| {
        let heading = match group {
            Group::General => "General",
            _ => group.heading(),
        };
        format!(
            "## {heading}\n\n{}",
            table(header, group.options().map(option))
        )
    };
    Group::ALL.map(section).join("\n")
}

fn command_reference() -> String {
    let mut root = crate::command().disable_help_subcommand(true);
    root.build();
    let index = crate::help::GROUPS.iter().map(|(heading, names)| {
        let links = Vec::from_iter(names.iter().map(|name| command_link(name)));
        [(*heading).to_owned(), links.join(", ")]
    });

    let mut uses = BTreeMap::new();
    find_uses(&root, "", &mut uses);
    let shared = uses.keys().filter(|item| is_shared(item, &uses));
    let shared: String = shared.map(String::as_str).collect();

    let sections = root
        .get_subcommands()
        .map(|command| command_section(command, "", &uses));
    format!(
        "{}\n## Shared arguments\n\n{shared}{}",
        table(["area", "commands"], index),
        sections.collect::<String>()
    )
}

fn command_link(path: &str) -> String {
    format!("[`{path}`](#sampan-{})", path.replace(' ', "-"))
}

/// The commands that have an argument, in the page's order, by the argument's list item.
type ArgumentUses = BTreeMap<String, Vec<String>>;

/// Of the descriptions of one flag, only the most common is shared.
fn is_shared(item: &str, uses: &ArgumentUses) -> bool {
    let flag = item.split('`').nth(1);
    let alike = uses
        .iter()
        .filter(|(other, _)| other.split('`').nth(1) == flag);
    alike
        .max_by_key(|(_, commands)| commands.len())
        .is_some_and(|(most, commands)| most == item && commands.len() >= MIN_SHARED_USES)
}

fn find_uses(parent: &Command, parent_path: &str, uses: &mut ArgumentUses) {
    for command in parent.get_subcommands() {
        let path = examples::child_path(parent_path, command);
        for argument in listed_arguments(command, &path) {
            let commands = uses.entry(command_argument(argument)).or_default();
            commands.push(path.clone());
        }
        find_uses(command, &path, uses);
    }
}

fn is_daemon(command: &Command) -> bool {
    matches!(command.get_name(), "server" | "agent")
}

/// A command's visible arguments, except those that `options.md` or its parent describes.
fn listed_arguments<'a>(command: &'a Command, path: &str) -> Vec<&'a Arg> {
    let is_listed = |argument: &&Arg| {
        let id = argument.get_id().as_str();
        let is_local = argument.get_help_heading() == Some(LOCAL_HEADING);
        let is_in_option_table = is_daemon(command) && options::find(id).is_some();
        let is_inherited = argument.is_global_set() && path.starts_with("compose ");
        let is_described_elsewhere = is_local || is_in_option_table || is_inherited;
        !argument.is_hide_set() && id != "help" && !is_described_elsewhere
    };
    command.get_arguments().filter(is_listed).collect()
}

/// Describes the arguments that no earlier command has, and refers to the descriptions of the others.
fn argument_list(command: &Command, path: &str, uses: &ArgumentUses) -> String {
    let mut list = String::new();
    let mut references: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for argument in listed_arguments(command, path) {
        let item = command_argument(argument);
        let commands = &uses[&item];
        let place = if is_shared(&item, uses) {
            "[Shared](#shared-arguments)".to_owned()
        } else if commands[0] != path {
            format!("As in {}", command_link(&commands[0]))
        } else {
            list.push_str(&item);
            continue;
        };
        let name = match argument.get_long() {
            Some(long) => format!("`--{long}`"),
            None => format!("`{argument}`"),
        };
        references.entry(place).or_default().push(name);
    }

    for (place, names) in references {
        list.push_str(&format!("- {place}: {}\n", names.join(", ")));
    }
    list
}

/// With the sections of its subcommands.
fn command_section(command: &Command, parent: &str, uses: &ArgumentUses) -> String {
    let path = examples::child_path(parent, command);
    let level = if parent.is_empty() { "##" } else { "###" };
    let about = command
        .get_long_about()
        .or(command.get_about())
        .unwrap()
        .to_string();
    let usage = command.clone().render_usage().to_string();
    let usage = Vec::from_iter(usage.trim_start_matches("Usage:").lines().map(str::trim));
    let mut blocks = vec![
        format!("{level} sampan {path}"),
        format!("{}.", about.trim_end_matches('.')),
    ];
    // The list below has the positional arguments, but does not say which flags are required.
    if usage
        .iter()
        .any(|line| line.contains(" --") || line.contains('|'))
    {
        blocks.push(format!("```text\n{}\n```", usage.join("\n")));
    }

    let arguments = argument_list(command, &path, uses);
    if !arguments.is_empty() {
        blocks.push(arguments.trim_end().to_owned());
    }
    if is_daemon(command) {
        blocks.push("All other flags are in [Options](options.md).".to_owned());
    }

    let closing = command.get_after_help().unwrap().to_string();
    let notes = closing.split(examples::HEADING).next().unwrap().trim();
    blocks.extend((!notes.is_empty()).then(|| format!("```text\n{notes}\n```")));

    let children = command
        .get_subcommands()
        .map(|child| command_section(child, &path, uses));
    format!(
        "\n{}\n{}",
        blocks.join("\n\n"),
        children.collect::<String>()
    )
}

fn command_argument(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!(", `-{letter}`"));
    let mut help = argument
        .get_long_help()
        .or(argument.get_help())
        .unwrap()
        .to_string();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        if !values.is_empty() && !argument.is_hide_possible_values_set() {
            let names = Vec::from_iter(values.iter().map(|value| value.get_name()));
            help.push_str(&format!(" [values: {}]", names.join(", ")));
        }
        let defaults = argument.get_default_values().iter();
        help.extend(defaults.map(|value| format!(" [default: {}]", value.display())));
    }
    let (short, help) = (short.unwrap_or_default(), help.replace('\n', " "));
    format!("- `{argument}`{short}: {help}\n")
}

fn option(row: &OptionDef) -> [String; 4] {
    let short = options::short(row.name).map(|letter| format!(", `-{letter}`"));
    let flag = format!("--{} {}", row.name, row.value);
    let role = match row.role {
        Role::Server => "server",
        Role::Agent => "agent",
        Role::Both => "both",
    };
    let mut help = crate::options::help(row);
    help.push_str(match row.arity {
        Arity::Many => ". Repeatable",
        Arity::List => ". Repeatable or comma-separated",
        Arity::One | Arity::Switch => "",
    });
    help.extend(row.alias.map(|alias| format!(". Also `{alias}`")));
    [
        format!("`{}`{}", flag.trim_end(), short.unwrap_or_default()),
        role.to_owned(),
        code(row.default.filter(|_| row.arity != Arity::Switch)),
        help,
    ]
}

const ARGUMENT_HEADER: [&str; 3] = ["argument", "default", "description"];

fn argument(name: &str, value: &str, default: Option<&str>, meaning: &str) -> [String; 3] {
    let usage = format!("`{name}={value}`");
    [usage, code(default), meaning.to_owned()]
}

fn argument_table<T: 'static>(rows: impl IntoIterator<Item = &'static ArgumentDef<T>>) -> String {
    let rows = rows.into_iter();
    let rows = rows.map(|row| argument(row.name, row.value, row.default, row.meaning));
    table(ARGUMENT_HEADER, rows)
}

fn implemented_k3s_flags() -> String {
    let names = OPTIONS.iter().map(|row| row.name);
    let names = names.filter(|name| !OURS_ONLY.contains(name));
    let flags: Vec<String> = names.map(|name| format!("`--{name}`")).collect();
    let lines: Vec<String> = flags.chunks(5).map(|line| line.join(", ")).collect();
    format!("{}.\n", lines.join(",\n"))
}

const RULE_HEADER: [&str; 3] = ["name", "result", "reason or remedy"];

/// A table of the rows that several components have alike, and then one of each component's other rows.
fn unsupported_arguments() -> String {
    let mut components_by_row: BTreeMap<[String; 3], Vec<&str>> = BTreeMap::new();
    for (component, rules) in COMPONENTS {
        for row in rule_rows(rules, "") {
            components_by_row.entry(row).or_default().push(component);
        }
    }

    let shared = components_by_row
        .iter()
        .filter(|(_, components)| components.len() > 1)
        .map(|(row, components)| {
            let [names, result, reason] = row.clone();
            [names, components.join(", "), result, reason]
        });
    let mut text = table(["name", "of", "result", "reason or remedy"], shared);
    for (component, rules) in COMPONENTS {
        let rows = rule_rows(rules, "").into_iter();
        let own = table(
            RULE_HEADER,
            rows.filter(|row| components_by_row[row].len() == 1),
        );
        text.push_str(&format!("\n### Others of the {component}\n\n{own}"));
    }
    text
}

/// Names with the same verdict share a row.
fn rule_rows(rules: impl IntoIterator<Item = &'static Rule>, prefix: &str) -> Vec<[String; 3]> {
    let mut lines: Vec<(String, Verdict)> = Vec::new();
    for rule in rules {
        // The page says once that a switch which is off is always accepted.
        let is_off = |value: &str| prefix == "--" && value == "false";
        let cases = rule.cases.iter().filter(|(value, _)| !is_off(value));
        let name = format!("{prefix}{}", rule.name);
        let mut all: Vec<_> = cases
            .map(|(value, verdict)| (format!("`{name}={value}`"), *verdict))
            .collect();
        let rest = if all.is_empty() {
            ""
        } else {
            " (other values)"
        };
        all.push((format!("`{name}`{rest}"), rule.otherwise));
        for (name, verdict) in all {
            match lines.iter_mut().find(|(_, other)| *other == verdict) {
                Some((names, _)) => names.push_str(&format!(", {name}")),
                None => lines.push((name, verdict)),
            }
        }
    }
    let rows = lines.into_iter().map(|(names, verdict)| match verdict {
        Verdict::Ignored(reason) => [names, "accepted".into(), reason.into()],
        Verdict::Alias(option) => [names, "works".into(), format!("sets `--{option}`")],
        Verdict::Refused(remedy) => [names, "refused".into(), remedy.into()],
    });
    rows.collect()
}

#[test]
fn generated_tables_are_current() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    for (page, name, content) in tables() {
        let path = docs.join(page);
        let text = std::fs::read_to_string(&path).unwrap();
        let begin = format!("<!-- generated: {name} -->\n");
        let (before, rest) = text.split_once(&begin).expect(page);
        let (_, after) = rest.split_once("<!-- end -->").expect(page);
        let current = format!("{before}{begin}\n{content}\n<!-- end -->{after}");
        if std::env::var_os(UPDATE).is_some() {
            std::fs::write(&path, current).unwrap();
        } else {
            assert!(
                text == current,
                "docs/{page} is out of date: run `{UPDATE}=1 cargo test -p sampan-cli reference`"
            );
        }
    }
}

#[test]
fn no_rule_hides_a_kubelet_argument() {
    for name in sampan_kubelet::arguments::names() {
        assert!(!k3s::KUBELET.iter().any(|r| r.matches(name)), "{name}");
    }
}
