//! The service's environment file, in the syntax that systemd and `sh` have in common.

use std::collections::BTreeMap;

use crate::{Error, files};

pub const ENVIRONMENT_FILE: &str = "/etc/sampan/sampan.env";

pub(crate) const URL: &str = "SAMPAN_URL";
pub(crate) const BIN_DIR: &str = "SAMPAN_BIN_DIR";
pub(crate) const SKIP_START: &str = "SAMPAN_SKIP_START";
pub(crate) const KUBECTL_BINARY: &str = "SAMPAN_KUBECTL_BINARY";
pub(crate) const RUNTIME_ARCHIVE: &str = "SAMPAN_RUNTIME_ARCHIVE";
pub(crate) const RELEASE_KEY: &str = "SAMPAN_RELEASE_KEY";

/// Variables that control the installation and are not passed to the service.
pub(crate) const INSTALLER_VARIABLES: &[&str] = &[
    URL,
    BIN_DIR,
    SKIP_START,
    KUBECTL_BINARY,
    RELEASE_KEY,
    RUNTIME_ARCHIVE,
    "SAMPAN_BINARY",
    "SAMPAN_KUBECTL_URL",
    "SAMPAN_SKIP_KUBECTL",
    "SAMPAN_SKIP_RUNTIME",
];

pub type Variables = BTreeMap<String, String>;

/// The environment of this process, without variables that are not UTF-8.
pub fn current() -> Variables {
    let text = |text: std::ffi::OsString| text.into_string().ok();
    std::env::vars_os()
        .filter_map(|(name, value)| Some((text(name)?, text(value)?)))
        .collect()
}

/// The environment of the installed service; empty if there is none.
pub fn installed() -> Result<Variables, Error> {
    Ok(parse(&files::read(ENVIRONMENT_FILE)?.unwrap_or_default()))
}

/// `SAMPAN_DATA_DIR` for `data-dir`.
pub(crate) fn variable_of(option: &str) -> String {
    format!("SAMPAN_{}", option.replace('-', "_").to_uppercase())
}

pub(crate) fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

const ESCAPED: [char; 4] = ['\\', '"', '$', '`'];

/// Also reads what users add by hand: comments, `export`, single quotes or none.
pub fn parse(text: &str) -> Variables {
    let assignments = text.lines().filter_map(|line| {
        let line = line.trim();
        line.strip_prefix("export ").unwrap_or(line).split_once('=')
    });
    assignments
        .filter(|(name, _)| is_name(name))
        .map(|(name, value)| (name.to_owned(), unquote(value)))
        .collect()
}

fn unquote(value: &str) -> String {
    let within = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    let Some(quoted) = within('"') else {
        return within('\'').unwrap_or(value).to_owned();
    };
    let mut text = String::new();
    let mut rest = quoted.chars().peekable();
    while let Some(c) = rest.next() {
        let escaped = rest.next_if(|next| c == '\\' && ESCAPED.contains(next));
        text.push(escaped.unwrap_or(c));
    }
    text
}

pub fn render(variables: &Variables) -> String {
    let mut text = String::new();
    for (name, value) in variables {
        let escape = |value: String, c: &char| value.replace(*c, &format!("\\{c}"));
        let value = ESCAPED.iter().fold(value.clone(), escape);
        text.push_str(&format!("{name}=\"{value}\"\n"));
    }
    text
}

#[cfg(test)]
pub(crate) fn variables(assignments: &str) -> Variables {
    parse(&assignments.replace(' ', "\n"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_value_survives_our_parser_and_a_shell() {
        let value = r#"a "b" $HOME `id` \n 'c' \"#;
        let variables = Variables::from([("SAMPAN_TOKEN".to_owned(), value.to_owned())]);
        let text = render(&variables);
        assert_eq!(parse(&text), variables);
        let script = format!("{text}printf %s \"$SAMPAN_TOKEN\"");
        let mut shell = std::process::Command::new("sh");
        let printed = crate::programs::capture(shell.args(["-c", &script]));
        assert_eq!(printed.unwrap(), value);
    }

    #[test]
    fn hand_written_lines_are_read() {
        let parsed = parse("# A=0\r\nexport B=1\r\n\r\n C='x y'\r\nnonsense\r\n=2\r\n");
        assert_eq!(render(&parsed), "B=\"1\"\nC=\"x y\"\n");
    }
}
