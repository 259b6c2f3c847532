//! The API server's supported arguments, under upstream's names: one table entry each.
//!
//! Each area has a file with its entries and its settings; [`TABLES`] lists the areas. The API server implements the
//! arguments; their values are parsed here, so that `--check` finds invalid ones.

use std::path::PathBuf;
use std::str::FromStr;

use crate::values::non_empty;

pub mod access;
pub mod admission;
pub mod audit;
pub mod encryption;
pub(crate) mod features;
pub mod identity;
pub mod limits;

pub use access::Access;
pub use admission::Admission;
pub use audit::Audit;
pub use encryption::Encryption;
pub use identity::Identity;
pub use limits::Limits;

/// The parsed arguments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Arguments {
    pub access: Access,
    pub admission: Admission,
    pub audit: Audit,
    pub encryption: Encryption,
    /// The enabled beta versions, each as `GROUP/VERSION`.
    pub beta_apis: Vec<&'static str>,
    pub identity: Identity,
    pub limits: Limits,
}

pub type ApiServerArgument = crate::arguments::ArgumentDef<Arguments>;

/// The tables of all areas.
const TABLES: &[&[ApiServerArgument]] = &[
    features::ARGUMENTS,
    identity::ARGUMENTS,
    access::ARGUMENTS,
    admission::ARGUMENTS,
    limits::ARGUMENTS,
    audit::ARGUMENTS,
    encryption::ARGUMENTS,
];

pub fn definitions() -> impl Iterator<Item = &'static ApiServerArgument> {
    TABLES.iter().copied().flatten()
}

pub(crate) fn file(value: &str) -> Result<Option<PathBuf>, String> {
    Ok(Some(PathBuf::from(non_empty(value)?)))
}

/// Parses the API version of the reviews that are sent to webhooks.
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_are_unique_and_defaults_are_what_applies() {
        let mut seen = HashSet::new();
        for row in definitions() {
            assert!(seen.insert(row.name), "{} twice", row.name);
            assert!(!row.meaning.ends_with('.'), "{}", row.name);
            let mut arguments = Arguments::default();
            if let Some(default) = row.default {
                (row.apply)(&mut arguments, default).unwrap();
            }
            assert_eq!(arguments, Arguments::default(), "{}", row.name);
        }
    }
}
