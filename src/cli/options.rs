//! The bridge between the option table and the command line: flags in, settings out.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command};
use sampan_config::{Arity, ConfigError, OPTIONS, OptionRow, Role, Settings, Sources};
use sampan_daemon::uninstall;
use sampan_util::file;

use crate::print;

const CONFIG: &str = "config";
const CHECK: &str = "check";
const CONFIG_ENVIRONMENT: &str = "SAMPAN_CONFIG";
const CONFIG_DEFAULT: &str = "/etc/sampan/config.yaml";
/// Role and options of the service that install.sh made, one word a line.
const SERVICE: &str = "/etc/sampan/arguments";

/// A subcommand that takes every option of its role.
pub(crate) fn command(name: &'static str, role: Role) -> Command {
    let config = Arg::new(CONFIG)
        .long(CONFIG)
        .value_name("FILE")
        .help(format!(
            "YAML configuration file with these options as keys [env: {CONFIG_ENVIRONMENT}] [default: {CONFIG_DEFAULT}]"
        ));
    Command::new(name).arg(config).args(
        OPTIONS
            .iter()
            .filter(|row| row.role.covers(role))
            .map(argument),
    )
}

/// A subcommand that looks at what runs. It takes what a server takes, so that the options of a service can be handed to it as they
/// are; its help shows those that matter to it.
pub(crate) fn looking_command(name: &'static str, own: &[&str]) -> Command {
    let shown = |argument: Arg| {
        let id = argument.get_id().as_str();
        let is_own = id == CONFIG || own.contains(&id);
        argument.hide(!is_own)
    };
    command(name, Role::Server).mut_args(shown)
}

/// `--check`: says whether the options can be, and does nothing.
pub(crate) fn check_only() -> Arg {
    Arg::new(CHECK)
        .long(CHECK)
        .action(ArgAction::SetTrue)
        .help("Validate the configuration and exit without changing anything")
}

pub(crate) fn is_check_only(matches: &ArgMatches) -> bool {
    matches.get_flag(CHECK)
}

/// Warnings do not make options wrong.
pub(crate) fn checked(result: anyhow::Result<()>) -> anyhow::Result<()> {
    for warning in sampan_daemon::environment_warnings() {
        print::warn(format_args!("warning: {warning}"));
    }
    result
}

fn argument(row: &'static OptionRow) -> Arg {
    let text = match row.name {
        "disable" => sampan_daemon::components::disable_help(),
        _ => row.help.to_owned(),
    };
    let mut help = format!("{text} [env: {}]", row.environment());
    if let Some(default) = row.default.filter(|_| row.arity != Arity::Switch) {
        help.push_str(&format!(" [default: {default}]"));
    }
    let argument = Arg::new(row.name)
        .long(row.name)
        .help(help)
        .action(ArgAction::Append);
    match row.arity {
        Arity::Switch => argument
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("true|false"),
        Arity::One | Arity::Many | Arity::List => argument.value_name(row.value),
    }
}

/// The settings of this process, from flags, environment and file.
pub(crate) fn settings(matches: &ArgMatches, role: Role) -> anyhow::Result<Settings> {
    let file = configuration_file(matches.get_one(CONFIG))?;
    let flags = flags(matches, role);
    sampan_config::resolve(role, &sources(&flags, file.as_deref())).map_err(all_of)
}

fn flags(matches: &ArgMatches, role: Role) -> Vec<(String, String)> {
    let rows = OPTIONS.iter().filter(|row| row.role.covers(role));
    let given = rows.flat_map(|row| {
        let values = matches.get_many::<String>(row.name).into_iter().flatten();
        values.map(|value| (row.name.to_owned(), value.clone()))
    });
    given.collect()
}

fn sources<'a>(flags: &'a [(String, String)], file: Option<&'a str>) -> Sources<'a> {
    Sources {
        flags,
        environment: &|name| std::env::var(name).ok(),
        file,
    }
}

fn all_of(errors: Vec<ConfigError>) -> anyhow::Error {
    let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
    anyhow::anyhow!("{}", texts.join("\nsampan: "))
}

/// Settings for a look at what is installed, and what could not be understood.
pub(crate) struct Installation {
    pub(crate) settings: Settings,
    /// Only `server` and `agent` stand or fall with what is in the file; who looks goes on without it.
    pub(crate) problems: Vec<String>,
}

impl Installation {
    /// Its data directory is the installed one, if no other one is named.
    pub(crate) fn of(matches: &ArgMatches) -> anyhow::Result<Self> {
        let mut problems = Vec::new();
        let mut flags = flags(matches, Role::Server);
        let service = service(&flags);
        let config = matches.get_one(CONFIG).or(service.config.as_ref());
        let file = configuration_file(config).unwrap_or_else(|error| {
            problems.push(sampan_util::chain(&*error));
            None
        });
        let given: Vec<String> = flags.iter().map(|(name, _)| name.clone()).collect();
        let kept = service.flags.into_iter();
        flags.extend(kept.filter(|(name, _)| !given.contains(name)));
        let sources = sources(&flags, file.as_deref());
        let (mut settings, errors) = sampan_config::resolve_leniently(Role::Server, &sources);
        let (said, found): (Vec<_>, Vec<_>) = errors.into_iter().partition(ConfigError::is_of_flag);
        if !said.is_empty() {
            return Err(all_of(said));
        }
        problems.extend(found.iter().map(ToString::to_string));
        let unnamed = settings.data_dir == Path::new(uninstall::DEFAULT_DATA_DIR);
        if let Some(data_dir) = uninstall::installed_data_dir()
            && unnamed
        {
            settings.data_dir = data_dir;
        }
        Ok(Self { settings, problems })
    }
}

/// What the installed service is called with.
#[derive(Default)]
struct Service {
    config: Option<String>,
    flags: Vec<(String, String)>,
}

/// Nothing if another data directory than the service's was named: what is looked at then is not the service.
fn service(given: &[(String, String)]) -> Service {
    let named = given.iter().find(|(name, _)| name == "data-dir");
    let named = named.map(|(_, value)| value.clone());
    let named = named.or_else(|| std::env::var("SAMPAN_DATA_DIR").ok());
    let is_other = |named: String| uninstall::installed_data_dir() != Some(named.into());
    if named.is_some_and(is_other) {
        return Service::default();
    }
    let words = std::fs::read_to_string(SERVICE).unwrap_or_default();
    parse_service(&words).unwrap_or_default()
}

fn parse_service(words: &str) -> Option<Service> {
    let role = match words.lines().next()? {
        "agent" => Role::Agent,
        _ => Role::Server,
    };
    let matches = command("service", role).try_get_matches_from(words.lines());
    let matches = matches.ok()?;
    // An agent's are resolved as a server's, who has them all except those that lead to one.
    let is_known = |name: &str| {
        let row = OPTIONS.iter().find(|row| row.name == name);
        row.is_some_and(|row| row.role.covers(Role::Server))
    };
    let mut flags = flags(&matches, role);
    flags.retain(|(name, _)| is_known(name));
    Some(Service {
        config: matches.get_one(CONFIG).cloned(),
        flags,
    })
}

/// The text of the configuration file. The default one may be missing, one that was named may not.
fn configuration_file(flag: Option<&String>) -> anyhow::Result<Option<String>> {
    let named = flag
        .cloned()
        .or_else(|| std::env::var(CONFIG_ENVIRONMENT).ok());
    let path = named.as_deref().unwrap_or(CONFIG_DEFAULT);
    match file::read_text(Path::new(path)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if named.is_none() && error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(error).with_context(|| format!("cannot read the configuration file {path}"))
        }
    }
}

/// Prints what clap has to say; a flag of another distribution gets advice in place of a guess.
pub(crate) fn report(error: &clap::Error) -> ExitCode {
    if let Some(advice) = foreign_advice(error) {
        print::warn(format_args!("sampan: {advice}"));
        return ExitCode::from(2);
    }
    if error.print().is_err() {
        // Nobody listens: the exit code still tells.
        return ExitCode::from(2);
    }
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(2),
    }
}

fn foreign_advice(error: &clap::Error) -> Option<String> {
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let ContextValue::String(argument) = error.get(ContextKind::InvalidArg)? else {
        return None;
    };
    let name = argument.trim_start_matches('-').split('=').next()?;
    let advice = sampan_config::foreign::advice(name)?;
    Some(format!("unknown option --{name}: {advice}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_options_of_the_service_are_read_back() {
        let words =
            "agent\n--server=https://a:6443\n--config\n/c.yaml\n--disable\ndns\n--data-dir=/d e\n";
        let service = parse_service(words).unwrap();
        assert_eq!(service.config.as_deref(), Some("/c.yaml"));
        let expected = [("data-dir", "/d e"), ("disable", "dns")];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(service.flags, expected);
        assert!(parse_service("").is_none() && parse_service("server\n--bogus\n").is_none());
    }
}
