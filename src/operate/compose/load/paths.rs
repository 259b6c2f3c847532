//! Host paths: relative ones, and the meaning of `~`.

use std::path::{Component, Path, PathBuf};

use super::Result;
use super::context::Scope;
use super::node::Node;
use crate::diagnostic::Diagnostic;
use crate::model::{Project, StringMap};

pub const WINDOWS_PATH: &str = "a path with a Windows drive letter does not exist on Linux";

pub const ROOT_HOME: &str = "/root";
const HOME_FIELD: usize = 5;

/// Removes `.`, `..` and extra slashes, without following links.
pub fn clean(path: impl AsRef<Path>) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.as_ref().components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if cleaned.has_root() || cleaned.file_name().is_some() => {
                cleaned.pop();
            }
            _ => cleaned.push(component),
        }
    }
    cleaned
}

/// The directory of a file.
pub fn parent(file: &Path) -> PathBuf {
    file.parent().unwrap_or(file).to_owned()
}

/// Whether an optional file is known to be absent. One that cannot be examined must fail to be read instead.
pub fn is_absent(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

/// Whether `path` names a Git repository, a URL or an image.
pub fn is_remote(path: &str) -> bool {
    path.contains("://")
        || ["git@", "github.com/", "service:"]
            .iter()
            .any(|prefix| path.starts_with(prefix))
}

/// Whether `path` begins with a Windows drive, such as `C:\`.
pub fn has_drive(path: &str) -> bool {
    matches!(path.as_bytes(), [letter, b':', b'/' | b'\\', ..] if letter.is_ascii_alphabetic())
}

/// Makes a relative path absolute.
pub fn resolve(node: &mut Node, scope: &Scope) -> Result<()> {
    let path = node.as_text().unwrap_or_default();
    if path.is_empty() || path.starts_with('/') || is_remote(path) {
        return Ok(());
    }
    if has_drive(path) {
        return Err(node.error(WINDOWS_PATH));
    }

    let absolute = match (path.strip_prefix('~'), scope.variables.get("HOME")) {
        (None, _) => clean(scope.directory.join(path)),
        (Some(rest), Some(home)) if home.starts_with('/') => clean(format!("{home}/{rest}")),
        (Some(_), _) => return Err(node.error("the home directory for `~` is unknown; set HOME")),
    };
    node.value = absolute
        .to_str()
        .ok_or_else(|| node.error("the directory's name is not UTF-8"))?
        .into();
    Ok(())
}

/// The home directory of the person at the keyboard: under sudo, not root's.
pub fn owner_home(environment: &StringMap) -> Option<String> {
    let home = environment.get("HOME");
    match environment.get("SUDO_USER") {
        Some(user) if home.is_none_or(|home| home == ROOT_HOME) => environment
            .get("SUDO_HOME")
            .cloned()
            .or_else(|| passwd_field(user, HOME_FIELD)),
        _ => home.cloned(),
    }
}

/// A field of the user's line in `/etc/passwd`, counted from 0.
pub fn passwd_field(user: &str, field: usize) -> Option<String> {
    let passwd = std::fs::read_to_string("/etc/passwd").ok()?;
    let entry = passwd
        .lines()
        .find(|line| line.split(':').next() == Some(user))?;
    entry.split(':').nth(field).map(str::to_owned)
}

/// Warns of bind mounts whose data `sudo docker compose` may have put into root's home.
pub fn sudo_warnings(project: &Project, environment: &StringMap) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    let Some(home) = owner_home(environment).filter(|home| Some(home) != environment.get("HOME"))
    else {
        return warnings;
    };
    for (name, service) in &project.services {
        for source in service
            .volumes
            .iter()
            .filter_map(|mount| mount.source.as_ref())
        {
            if let Ok(rest) = Path::new(source).strip_prefix(&home)
                && let other = Path::new(ROOT_HOME).join(rest)
                && other.exists()
            {
                let message = format!(
                    "{name} mounts {source}; if its data is in {}, write that path",
                    other.display()
                );
                warnings.push(project.diagnostic(&["services", name, "volumes"], message));
            }
        }
    }
    warnings
}
