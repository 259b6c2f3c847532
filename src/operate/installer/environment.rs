//! The variables of the installer and of the service.

use std::collections::BTreeMap;
use std::path::Path;

use sampan_util::disk;

use crate::environment_file::{decode, encode, warnings};
pub use crate::environment_file::{parse, update};
use crate::{Error, Report, files};

pub const ENVIRONMENT_FILE: &str = "/etc/sampan/sampan.env";

pub(crate) const URL: &str = "SAMPAN_URL";
pub(crate) const BIN_DIR: &str = "SAMPAN_BIN_DIR";
pub(crate) const SKIP_START: &str = "SAMPAN_SKIP_START";
pub(crate) const KUBECTL_BINARY: &str = "SAMPAN_KUBECTL_BINARY";
pub(crate) const CRICTL_BINARY: &str = "SAMPAN_CRICTL_BINARY";
pub(crate) const RUNTIME_ARCHIVE: &str = "SAMPAN_RUNTIME_ARCHIVE";
pub const RELEASE_KEY: &str = "SAMPAN_RELEASE_KEY";

/// Variables that control the installation and are not passed to the service.
pub(crate) const INSTALLER_VARIABLES: &[&str] = &[
    URL,
    BIN_DIR,
    SKIP_START,
    KUBECTL_BINARY,
    CRICTL_BINARY,
    RELEASE_KEY,
    RUNTIME_ARCHIVE,
    crate::k3s::SERVICE_VARIABLE,
    "SAMPAN_BINARY",
    "SAMPAN_CRICTL_URL",
    "SAMPAN_KUBECTL_URL",
    "SAMPAN_SKIP_CRICTL",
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
    Ok(parse(
        &read(Path::new(ENVIRONMENT_FILE))?.unwrap_or_default(),
    ))
}

/// The text of an environment file, or `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, disk::Error> {
    Ok(disk::read(path)?.as_deref().map(decode))
}

/// Reports the broken lines of an environment file, before [`store`] turns some of them into comments.
pub(crate) fn report_broken_lines(path: &Path, report: Report) -> Result<(), Error> {
    for warning in warnings(path, &read(path)?.unwrap_or_default()) {
        report(format!("warning: {warning}"));
    }
    Ok(())
}

pub(crate) fn non_empty<'a>(variables: &'a Variables, name: &str) -> Option<&'a str> {
    let value = variables.get(name).map(String::as_str);
    value.filter(|value| !value.is_empty())
}

/// `SAMPAN_DATA_DIR` for `data-dir`.
pub(crate) fn variable_of(option: &str) -> String {
    format!("SAMPAN_{}", option.replace('-', "_").to_uppercase())
}

pub(crate) fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Makes the file at `path` set exactly `variables`, and keeps its other lines. A new file starts as `template`.
pub(crate) fn store(path: &Path, template: &str, variables: &Variables) -> Result<(), Error> {
    let text = read(path)?;
    let mut text = update(text.as_deref().unwrap_or(template), variables);
    // An empty file would count as cut off.
    if text.is_empty() {
        text.push('\n');
    }
    files::write(path, files::PRIVATE, &encode(&text)[..])
}

#[cfg(test)]
pub(crate) fn variables(assignments: &str) -> Variables {
    parse(&assignments.replace(' ', "\n"))
}
