//! Arguments of the API server under upstream's names: one row each, for those that have an effect here.
//!
//! The rows of an area stand with its settings in a file of their own; [`TABLES`] lists the areas. What an argument does
//! is the API server's; here its value gets its meaning, so that `--check` finds what cannot be.

use std::path::PathBuf;
use std::str::FromStr;

use crate::settings::Settings;
use crate::values::non_empty;

pub mod access;
pub mod admission;
pub mod audit;
pub mod encryption;
mod features;
pub mod identity;
pub mod limits;

pub use access::Access;
pub use admission::Admission;
pub use audit::Audit;
pub use encryption::Encryption;
pub use identity::Identity;
pub use limits::Limits;

/// What the arguments say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Arguments {
    pub access: Access,
    pub admission: Admission,
    pub audit: Audit,
    pub encryption: Encryption,
    /// Feature gates that are switched on.
    pub features: Vec<&'static str>,
    pub identity: Identity,
    pub limits: Limits,
}

pub struct Row {
    pub name: &'static str,
    /// How the value is called in the reference.
    pub value: &'static str,
    pub default: Option<&'static str>,
    pub meaning: &'static str,
    /// Gives the value its meaning; the error says what was expected. The last value of an argument wins.
    pub apply: fn(&mut Arguments, &str) -> Result<(), String>,
}

/// The rows of all areas.
const TABLES: &[&[Row]] = &[
    features::ROWS,
    identity::ROWS,
    access::ROWS,
    admission::ROWS,
    limits::ROWS,
    audit::ROWS,
    encryption::ROWS,
];

pub fn rows() -> impl Iterator<Item = &'static Row> {
    TABLES.iter().copied().flatten()
}

/// Arguments of upstream's that are asked for elsewhere here, or that need no asking.
const ELSEWHERE: &[(&str, &str)] = &[
    ("advertise-address", "use --advertise-address"),
    ("bind-address", "use --bind-address"),
    ("secure-port", "use --https-listen-port"),
    ("service-cluster-ip-range", "use --service-cidr"),
    ("service-node-port-range", "use --service-node-port-range"),
    (
        "etcd-servers",
        "there is no etcd; the store is SQLite under --data-dir",
    ),
    (
        "audit-webhook-batch-initial-backoff",
        "use audit-webhook-initial-backoff",
    ),
    (
        "allow-privileged",
        "privileged containers are allowed always; leave it out",
    ),
    ("v", "use --debug"),
];

/// Takes one argument into the settings.
pub(crate) fn apply(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    let row = rows()
        .find(|row| row.name == name)
        .ok_or_else(|| unknown(name))?;
    (row.apply)(&mut settings.apiserver, value).map_err(|expected| format!("{name}: {expected}"))
}

/// What is wrong with an argument that has no row.
fn unknown(name: &str) -> String {
    let hint = ELSEWHERE.iter().find(|(known, _)| *known == name);
    let hint = hint.map(|(_, text)| format!(" ({text})"));
    let mut known: Vec<&str> = rows().map(|row| row.name).collect();
    known.sort_unstable();
    format!(
        "unsupported API server argument {name}{}; supported: {}",
        hint.unwrap_or_default(),
        known.join(", ")
    )
}

pub(crate) fn file(value: &str) -> Result<Option<PathBuf>, String> {
    Ok(Some(PathBuf::from(non_empty(value)?)))
}

/// Of the reviews that are sent to webhooks.
pub(crate) fn review_version(value: &str) -> Result<String, String> {
    match value {
        "v1" | "v1beta1" => Ok(value.to_owned()),
        _ => Err("expected v1 or v1beta1".to_owned()),
    }
}

pub(crate) fn number<T: FromStr>(value: &str) -> Result<T, String> {
    let number = value.parse();
    number.map_err(|_| "expected a non-negative integer".to_owned())
}

/// The tables as Markdown, for the README.
pub fn reference() -> String {
    let mut text = String::from("| argument | default | meaning |\n|---|---|---|\n");
    for row in rows() {
        let default = row.default.map(|text| format!("`{text}`"));
        text.push_str(&format!(
            "| `{}={}` | {} | {} |\n",
            row.name,
            row.value,
            default.unwrap_or_default(),
            row.meaning
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn the_readme_holds_the_reference() {
        let readme = include_str!("../../README.md");
        assert!(
            readme.contains(&reference()),
            "the table of the API server's arguments in README.md should be:\n{}",
            reference()
        );
    }

    #[test]
    fn names_are_unique_and_defaults_are_what_applies() {
        let mut seen = HashSet::new();
        for row in rows() {
            assert!(seen.insert(row.name), "{} twice", row.name);
            assert!(!row.meaning.ends_with('.'), "{}", row.name);
            let mut arguments = Arguments::default();
            if let Some(default) = row.default {
                (row.apply)(&mut arguments, default).unwrap();
            }
            assert_eq!(arguments, Arguments::default(), "{}", row.name);
        }
        for (name, _) in ELSEWHERE {
            assert!(!seen.contains(name), "{name} has a row");
        }
    }

    #[test]
    fn others_are_told_where_to_turn() {
        let mut settings = Settings::default();
        assert_eq!(apply(&mut settings, "token-auth-file", "/t"), Ok(()));
        assert_eq!(
            settings.apiserver.identity.token_auth_file,
            Some("/t".into())
        );
        let refused = apply(&mut settings, "service-cluster-ip-range", "").unwrap_err();
        assert!(
            refused.starts_with(
                "unsupported API server argument service-cluster-ip-range (use --service-cidr); supported: "
            ),
            "{refused}"
        );
        assert_eq!(
            apply(&mut settings, "token-auth-file", "").unwrap_err(),
            "token-auth-file: expected a value, got an empty one"
        );
    }
}
