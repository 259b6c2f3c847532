//! containerd's `certs.d/REGISTRY/hosts.toml` files. A file that Sampan did not write is left alone.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use super::endpoint::Endpoint;
use super::{DOCKER_HUB, Registries, Tls, WILDCARD, is_docker_hub};
use crate::runtime::Error;
use crate::runtime::config::quote;
use sampan_util::disk;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

pub(super) const MARK: &str = "# Written by sampan at every start.";

impl Registries {
    /// Makes `certs.d` match the configuration.
    pub fn write(&self, certs_dir: &Path) -> Result<(), Error> {
        if self.config(WILDCARD).is_some_and(|c| c.auth.is_some()) {
            tracing::warn!(
                "ignoring auth under \"*\" in registries.yaml: it would be sent to every registry; name the host"
            );
        }
        let files = self.hosts_files();
        for directory in disk::list(certs_dir)?.unwrap_or_default() {
            let file = directory.join("hosts.toml");
            let name = directory.file_name().unwrap_or_default();
            if !files.contains_key(&*name.to_string_lossy())
                && author(&file)? == Some(Author::Sampan)
            {
                disk::remove(&file)?;
                // Even an empty directory hides `_default`. One that holds the user's certificates stays.
                fs::remove_dir(&directory).ok();
            }
        }
        for (name, text) in files {
            let directory = certs_dir.join(name);
            let file = directory.join("hosts.toml");
            if author(&file)? == Some(Author::User) {
                tracing::warn!(file = %file.display(), "keeping a hand-written hosts.toml; it overrides this registry's mirrors and TLS settings in registries.yaml");
                continue;
            }
            disk::create_dir(&directory, disk::EXECUTABLE)?;
            disk::write_volatile(&file, disk::PUBLIC, text.as_bytes())?;
        }
        Ok(())
    }

    /// The content of each file, by directory name.
    pub(super) fn hosts_files(&self) -> BTreeMap<&str, String> {
        let mirrored = self.mirrors.keys().map(|name| name.0.as_str());
        let configured = self.configs.keys().map(|name| match name.0.as_str() {
            name if is_docker_hub(name) => DOCKER_HUB,
            name => name,
        });
        mirrored
            .chain(configured)
            .filter(|name| self.has_entry(name))
            .map(|name| {
                let directory = if name == WILDCARD { "_default" } else { name };
                (directory, self.render(name))
            })
            .collect()
    }

    /// containerd tries the `[host]` tables in order, then the top-level `server`, which defaults
    /// to the registry itself.
    fn render(&self, registry: &str) -> String {
        let mut mirrors: Vec<Endpoint> = Vec::new();
        for endpoint in self.mirror_endpoints(registry) {
            // A table that appears twice is invalid TOML.
            if !mirrors.iter().any(|m| self.url(m) == self.url(&endpoint)) {
                mirrors.push(endpoint);
            }
        }
        let origin = (registry != WILDCARD).then(|| Endpoint::of_registry(registry));
        // A port speaks one protocol. A second attempt with HTTPS would only hide the registry's response.
        let is_origin = |last: &Endpoint| {
            let has_same_port =
                last.host == registry && registry.contains(':') && last.path.is_none();
            has_same_port || origin.as_ref().map(|o| self.url(o)) == Some(self.url(last))
        };
        let last = mirrors.pop_if(|last| self.mirrors_only || is_origin(last));

        let mut lines = vec![MARK.to_owned()];
        match last.or(origin) {
            Some(server) => {
                lines.push(format!("server = {}", quote(&self.url(&server))));
                lines.extend(self.settings(&server));
            }
            None => lines.extend(self.own_tls(WILDCARD).into_iter().flat_map(tls_lines)),
        }
        if mirrors.is_empty() {
            // containerd 1.6 rejects a file without this table.
            lines.push("\n[host]".to_owned());
        }
        for mirror in &mirrors {
            lines.push(format!("\n[host.{}]", quote(&self.url(mirror))));
            lines.push(r#"capabilities = ["pull", "resolve"]"#.to_owned());
            lines.extend(self.settings(mirror));
        }
        lines.join("\n") + "\n"
    }

    pub(super) fn url(&self, endpoint: &Endpoint) -> String {
        let tls = self.own_tls(&endpoint.host);
        endpoint.url(tls.is_some_and(|tls| tls.ca_file.is_some() || tls.cert_file.is_some()))
    }

    fn settings(&self, endpoint: &Endpoint) -> Vec<String> {
        let mut lines = Vec::new();
        if endpoint.path.is_some() {
            lines.push("override_path = true".to_owned());
        }
        let tls = self.own_tls(&endpoint.host).or(self.own_tls(WILDCARD));
        lines.extend(tls.into_iter().flat_map(tls_lines));
        lines
    }
}

fn tls_lines(tls: &Tls) -> Vec<String> {
    let path = |path: &Path| quote(&path.to_string_lossy());
    let mut lines = Vec::new();
    lines.extend(tls.ca_file.as_ref().map(|ca| format!("ca = {}", path(ca))));
    lines.extend(match (&tls.cert_file, &tls.key_file) {
        (Some(cert), Some(key)) => Some(format!("client = [[{}, {}]]", path(cert), path(key))),
        (Some(both), None) | (None, Some(both)) => Some(format!("client = {}", path(both))),
        (None, None) => None,
    });
    if tls.insecure_skip_verify == Some(true) {
        lines.push("skip_verify = true".to_owned());
    }
    lines
}

/// Whether the owner has written the `hosts.toml` in this directory of `certs.d`. `None` if there is none.
pub(super) fn is_hand_written(directory: &Path) -> Result<Option<bool>, disk::Error> {
    Ok(author(&directory.join("hosts.toml"))?.map(|author| author == Author::User))
}

#[derive(PartialEq, Eq)]
enum Author {
    Sampan,
    User,
}

/// `None` if there is no such file. One that a power cut has left empty or cut within the mark is ours.
fn author(file: &Path) -> Result<Option<Author>, disk::Error> {
    let content = match disk::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => None,
        content => content?,
    };
    let is_marked = |content: &[u8]| {
        content
            .iter()
            .zip(MARK.as_bytes())
            .all(|(found, expected)| found == expected)
    };
    Ok(content.map(|content| {
        if is_marked(&content) {
            Author::Sampan
        } else {
            Author::User
        }
    }))
}
