//! Makes `FROM caddy` mean Docker Hub for Podman and Buildah, as it does for Docker. Debian names no registry to search.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::Command;

const VARIABLE: &str = "CONTAINERS_REGISTRIES_CONF";
const SYSTEM_FILE: &str = "/etc/containers/registries.conf";
const USER_FILE: &str = ".config/containers/registries.conf";
const SEARCH_KEY: &str = "unqualified-search-registries";

/// A copy of the builder's `registries.conf` with Docker Hub to search. It is removed when dropped.
///
/// The builder still reads `registries.conf.d` afterwards, so a choice that the owner has made there wins.
pub(super) struct SearchConfig(PathBuf);

impl SearchConfig {
    /// Has the command read such a copy, unless the file says itself where to search.
    pub(super) fn give_to(command: &mut Command) -> io::Result<Option<Self>> {
        let own = std::env::home_dir().map(|home| home.join(USER_FILE));
        let path = std::env::var_os(VARIABLE)
            .map(PathBuf::from)
            .or(own.filter(|path| path.is_file()))
            .unwrap_or_else(|| SYSTEM_FILE.into());
        let original = sampan_util::disk::read_text(&path).map_err(io::Error::other)?;
        let Some(text) = with_docker_hub(&original.unwrap_or_default()) else {
            return Ok(None);
        };

        let name = format!("sampan-registries-{:016x}.conf", rand::random::<u64>());
        let path = std::env::temp_dir().join(name);
        let mut options = fs::OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        let copy = Self(path);
        file.write_all(text.as_bytes())?;
        command.env(VARIABLE, &copy.0);
        Ok(Some(copy))
    }
}

impl Drop for SearchConfig {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns `None` if the file has the key, or the tables of the first format, which cannot be mixed with it.
fn with_docker_hub(original: &str) -> Option<String> {
    let mut lines = original.lines().map(str::trim_start);
    let has_choice =
        lines.any(|line| line.starts_with(SEARCH_KEY) || line.starts_with("[registries"));
    (!has_choice).then(|| format!("{SEARCH_KEY} = [\"docker.io\"]\n{original}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owners_settings_stay() {
        let blocked = "# unqualified-search-registries = []\n[[registry]]\nblocked = true\n";
        let expected = format!("unqualified-search-registries = [\"docker.io\"]\n{blocked}");
        assert_eq!(with_docker_hub(blocked), Some(expected));
        assert_eq!(with_docker_hub("unqualified-search-registries = []"), None);
        assert_eq!(with_docker_hub("[registries.search]"), None);
    }
}
