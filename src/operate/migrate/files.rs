//! The files that carry over: credentials, manifests, and what the options name. Sampan gets copies, because k3s's uninstaller
//! deletes the originals.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use sampan_pki::files::{PRIVATE, create_private_dir, write_atomic};
use sampan_pki::rotation::CustomKeys;
use sampan_util::{disk, encoding};

use crate::objects::is_packaged_manifest;
use crate::options::{K3S_CONFIG_DIR, Options};
use crate::report::listed;
use crate::{Error, Report};

pub(crate) const CONFIG_DIR: &str = "/etc/sampan";
const KEYS: [&str; 7] = [
    "server-ca.crt",
    "server-ca.key",
    "client-ca.crt",
    "client-ca.key",
    "request-header-ca.crt",
    "request-header-ca.key",
    "service.key",
];
/// k3s writes there, and Sampan starts anew.
const OUTPUTS: [&str; 2] = ["write-kubeconfig", "audit-log-path"];
/// Also ends a loop of symbolic links.
const MAX_DEPTH: usize = 8;

/// Sorted; none if there is no such directory.
pub(crate) fn entries(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    if !kind_of(directory)?.is_some_and(|kind| kind.is_dir()) {
        return Ok(Vec::new());
    }
    Ok(disk::list(directory)?.unwrap_or_default())
}

/// What a path leads to. k3s's directories have links that lead nowhere, which count as absent.
pub(crate) fn kind_of(path: &Path) -> Result<Option<fs::FileType>, Error> {
    match fs::metadata(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        found => Ok(Some(found.map_err(Error::file("read", path))?.file_type())),
    }
}

pub(crate) fn is_file(path: &Path) -> Result<bool, Error> {
    Ok(kind_of(path)?.is_some_and(|kind| kind.is_file()))
}

fn is_link(path: &Path) -> Result<bool, Error> {
    Ok(disk::entry(path)?.is_some_and(|entry| entry.is_symlink()))
}

pub(crate) fn name_of(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

pub(crate) fn read_required(path: &Path) -> Result<Vec<u8>, Error> {
    disk::read(path)?.ok_or_else(|| Error::file("read", path)(rustix::io::Errno::NOENT.into()))
}

/// Empty if there is no such file.
pub(crate) fn read_optional(path: &Path) -> Result<String, Error> {
    match sampan_util::file::read_bytes(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => {
            let bytes = read.map_err(Error::file("read", path))?;
            Ok(encoding::utf8_lossy(&bytes))
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Copy(PathBuf),
    Text(String),
    /// To a file or directory of the user's that is outside k3s's directories.
    Link(PathBuf),
}

pub(crate) struct Files {
    /// k3s's configuration and data directories, each with Sampan's.
    directories: [(PathBuf, PathBuf); 2],
    /// By their paths in Sampan's directories.
    pub(crate) planned: BTreeMap<PathBuf, Content>,
}

impl Files {
    pub(crate) fn new(k3s_data_dir: &Path, data_dir: &Path) -> Self {
        Self {
            directories: [
                (K3S_CONFIG_DIR.into(), CONFIG_DIR.into()),
                (k3s_data_dir.into(), data_dir.into()),
            ],
            planned: BTreeMap::new(),
        }
    }

    fn k3s_path(&self, below: &str) -> PathBuf {
        self.directories[1].0.join(below)
    }

    /// Where Sampan has a path of k3s's directories.
    fn counterpart(&self, path: &Path) -> Option<PathBuf> {
        let mut directories = self.directories.iter();
        directories.find_map(|(theirs, ours)| Some(ours.join(path.strip_prefix(theirs).ok()?)))
    }

    fn copy(&mut self, path: &Path) {
        if let Some(target) = self.counterpart(path) {
            self.planned.insert(target, Content::Copy(path.to_owned()));
        }
    }

    /// Copies a configuration file, and the files of k3s's directories that it names, like the certificates of a registry.
    fn copy_with_references(&mut self, path: &Path) -> Result<(), Error> {
        let target = match self.counterpart(path) {
            Some(target) if !self.planned.contains_key(&target) && is_file(path)? => target,
            _ => return Ok(()),
        };
        self.copy(path);
        let text = match sampan_util::file::read_text(path) {
            // What is no text names no files.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                return Ok(());
            }
            text => text.map_err(Error::file("read", path))?,
        };
        let is_separator = |letter: char| letter.is_whitespace() || "\"',[]{}".contains(letter);
        let mut rewritten = String::new();
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            match self.counterpart(Path::new(word)) {
                Some(ours) => {
                    self.copy_with_references(Path::new(word))?;
                    rewritten.extend([&ours.to_string_lossy(), &piece[word.len()..]]);
                }
                None => rewritten += piece,
            }
        }
        if rewritten != text {
            self.planned.insert(target, Content::Text(rewritten));
        }
        Ok(())
    }

    /// Points the options at Sampan's directories, and copies the files that they name.
    pub(crate) fn relocate(&mut self, options: &mut Options) -> Result<(), Error> {
        for (name, values) in &mut options.0 {
            for value in values {
                let argument = value.split_once('=').filter(|_| name.ends_with("-arg"));
                let (key, path) = argument.unwrap_or((name, value));
                let Some(ours) = self.counterpart(Path::new(path)) else {
                    continue;
                };
                if !OUTPUTS.contains(&key.trim_start_matches('-')) {
                    self.copy_with_references(Path::new(path))?;
                }
                *value = format!("{}{}", &value[..value.len() - path.len()], ours.display());
            }
        }
        Ok(())
    }

    /// Returns the relative paths of what it copies.
    fn copy_tree(
        &mut self,
        below: &str,
        is_wanted: fn(&str) -> bool,
    ) -> Result<Vec<String>, Error> {
        let root = self.k3s_path(below);
        // The data directory itself may be a link to another disk.
        let theirs = Vec::from_iter(
            self.directories
                .iter()
                .filter_map(|(theirs, _)| theirs.canonicalize().ok()),
        );
        let (mut open, mut copied) = (vec![(root.clone(), 0)], Vec::new());
        while let Some((directory, depth)) = open.pop() {
            for path in entries(&directory)? {
                let relative = path
                    .strip_prefix(&root)
                    .unwrap_or(&path)
                    .to_string_lossy()
                    .into_owned();
                if name_of(&path).starts_with('.') || !is_wanted(&relative) {
                    continue;
                }
                let is_link = is_link(&path)?;
                let outside = path
                    .canonicalize()
                    .ok()
                    .filter(|real| is_link && !theirs.iter().any(|one| real.starts_with(one)));
                if let Some((real, target)) = outside.zip(self.counterpart(&path)) {
                    self.planned.insert(target, Content::Link(real));
                } else if is_file(&path)? {
                    self.copy(&path);
                } else {
                    open.extend((depth < MAX_DEPTH).then_some((path, depth + 1)));
                    continue;
                }
                copied.push(relative);
            }
        }
        Ok(copied)
    }

    /// What the first server takes over.
    pub(crate) fn add_cluster(&mut self, report: &mut Report) -> Result<(), Error> {
        let tls = self.k3s_path("server/tls");
        let mut missing = Vec::new();
        for name in KEYS {
            if !is_file(&tls.join(name))? {
                missing.push(name.to_owned());
            }
        }
        match CustomKeys::read(&tls, SystemTime::now()) {
            _ if !missing.is_empty() => report.block(format!("{} lacks {}: restore that from a backup of k3s", tls.display(), listed(&missing))),
            Err(error) => report.block(format!("{}; replace it with `k3s certificate rotate-ca`", sampan_util::chain(&error))),
            Ok(_) => report.carry("the CAs, the ServiceAccount key and the join token: kubeconfigs and tokens keep working"),
        }
        KEYS.iter().for_each(|name| self.copy(&tls.join(name)));
        if read_optional(&tls.join("service.key"))?
            .matches("-----END")
            .count()
            > 1
        {
            report.warn("the older keys in service.key: ServiceAccount tokens from before k3s's key rotation must be created again");
        }
        let token = self.k3s_path("server/token");
        if is_file(&token)? {
            self.copy(&token);
        }
        let manifests = self.copy_tree("server/manifests", |path| {
            !is_packaged_manifest(path.trim_end_matches(".skip"))
        })?;
        if !manifests.is_empty() {
            report.carry(format!(
                "your manifests {}; unlike in k3s, removing one removes its objects",
                listed(&manifests)
            ));
        }
        let is_own = |path: &str| {
            !["charts/traefik-", "charts/gateway-api-crd-"]
                .iter()
                .any(|packaged| path.starts_with(packaged))
        };
        let charts = self.copy_tree("server/static", is_own)?;
        if !charts.is_empty() {
            report.carry(format!(
                "your static files {}, for HelmCharts",
                listed(&charts)
            ));
        }
        Ok(())
    }

    /// What every node takes over.
    pub(crate) fn add_node(&mut self, report: &mut Report) -> Result<(), Error> {
        let pods = self.copy_tree("agent/pod-manifests", |_| true)?;
        if !pods.is_empty() {
            report.carry(format!("the static Pods {}", listed(&pods)));
        }
        let shown = |below: &str, is_own: fn(&str) -> bool| -> Result<Vec<String>, Error> {
            let own = entries(&self.k3s_path(below))?
                .into_iter()
                .filter(|path| is_own(&name_of(path)));
            Ok(own.map(|path| path.display().to_string()).collect())
        };
        let templates = shown("agent/etc/containerd", |name| {
            name.ends_with(".tmpl") || name.ends_with(".toml.d")
        })?;
        report.warn_of(
            "containerd's settings in",
            &templates,
            "Sampan has no template; run your own containerd if you need them (docs/nodes.md)",
        );
        let drop_ins = shown("agent/etc/kubelet.conf.d", |name| {
            !["00-k3s-defaults.conf", "10-cli-config.conf"].contains(&name)
        })?;
        report.warn_of(
            "the kubelet's settings in",
            &drop_ins,
            "put them in one file, and add config=FILE to kubelet-arg in /etc/sampan/config.yaml",
        );
        Ok(())
    }

    /// The packaged manifests that k3s is configured to skip, without their extensions.
    pub(crate) fn skipped_manifests(&self) -> Result<Vec<String>, Error> {
        let names = entries(&self.k3s_path("server/manifests"))?
            .into_iter()
            .map(|path| name_of(&path));
        let skipped = names.filter_map(|name| name.strip_suffix(".yaml.skip").map(str::to_owned));
        Ok(skipped
            .filter(|name| is_packaged_manifest(&format!("{name}.yaml")))
            .collect())
    }
}

impl Content {
    /// What is at `target` and differs is moved aside; returns where to.
    pub(crate) fn write(&self, target: &Path) -> Result<Option<PathBuf>, Error> {
        let bytes = match self {
            Self::Copy(source) => read_required(source)?,
            Self::Text(text) => text.clone().into_bytes(),
            Self::Link(real) if fs::read_link(target).is_ok_and(|found| found == *real) => {
                return Ok(None);
            }
            Self::Link(real) => {
                let aside = move_aside(target)?;
                create_private_dir(target.parent().unwrap_or(target))?;
                return symlink(real, target)
                    .map(|()| aside)
                    .map_err(Error::file("create", target));
            }
        };
        // A link may lead to k3s's file, which must not be written through.
        let is_same = !is_link(target)?
            && disk::read(target).is_ok_and(|found| found.as_ref() == Some(&bytes));
        let aside = if is_same { None } else { move_aside(target)? };
        write_atomic(target, &bytes, PRIVATE)?;
        Ok(aside)
    }
}

/// Returns the new name, if there was something to move. Its extension is none that a server reads.
pub(crate) fn move_aside(path: &Path) -> Result<Option<PathBuf>, Error> {
    if disk::entry(path)?.is_none() {
        return Ok(None);
    }
    let mut number = 1;
    loop {
        let aside = path.with_added_extension(format!("replaced-{number}"));
        if disk::entry(&aside)?.is_none() {
            fs::rename(path, &aside).map_err(Error::file("move", path))?;
            return Ok(Some(aside));
        }
        number += 1;
    }
}

#[cfg(test)]
pub(crate) mod testing {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A temporary directory.
    pub(crate) struct Tree(pub(crate) PathBuf);

    impl Tree {
        pub(crate) fn new(name: &str) -> Self {
            let path =
                std::env::temp_dir().join(format!("sampan-migrate-{name}-{}", std::process::id()));
            fs::create_dir_all(&path).unwrap();
            Self(path.canonicalize().unwrap())
        }

        fn with_parent(&self, name: &str) -> PathBuf {
            let path = self.0.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        pub(crate) fn write(&self, name: &str, text: &str) {
            fs::write(self.with_parent(name), text).unwrap();
        }

        pub(crate) fn link(&self, name: &str, target: impl AsRef<Path>) {
            symlink(target, self.with_parent(name)).unwrap();
        }
    }

    impl Drop for Tree {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::testing::Tree;
    use super::*;

    fn names(files: &Files) -> String {
        let names = files.planned.keys().map(|path| path.display().to_string());
        Vec::from_iter(names.filter(|name| !name.contains("/tls/"))).join(" ")
    }

    #[test]
    fn options_and_the_files_they_name_leave_k3s_s_directories() {
        let tree = Tree::new("relocate");
        let k3s = tree.0.display();
        tree.write("registries.yaml", &format!("tls: {{ca_file: \"{k3s}/certs/ca.pem\", key_file: /etc/own.pem}}\n# {k3s}/registries.yaml\n"));
        for name in ["certs/ca.pem", "server/psa.yaml", "server/logs/audit.log"] {
            tree.write(name, "x");
        }
        let mut options = Options::default();
        options.set("private-registry", [format!("{k3s}/registries.yaml")]);
        let arguments = [
            format!("admission-control-config-file={k3s}/server/psa.yaml"),
            format!("--audit-log-path={k3s}/server/logs/audit.log"),
            format!("x={k3s}2/y"),
        ];
        options.set("kube-apiserver-arg", arguments.clone());
        let mut files = Files::new(&tree.0, Path::new("/s"));
        files.relocate(&mut options).unwrap();
        assert_eq!(
            names(&files),
            "/s/certs/ca.pem /s/registries.yaml /s/server/psa.yaml"
        );
        let expected = [
            "admission-control-config-file=/s/server/psa.yaml",
            "--audit-log-path=/s/server/logs/audit.log",
            &arguments[2],
        ];
        assert_eq!(options.0["kube-apiserver-arg"], expected);
        let text =
            "tls: {ca_file: \"/s/certs/ca.pem\", key_file: /etc/own.pem}\n# /s/registries.yaml\n";
        assert_eq!(
            files.planned[Path::new("/s/registries.yaml")],
            Content::Text(text.to_owned())
        );
    }

    #[test]
    fn only_the_user_s_manifests_are_copied() {
        let tree = Tree::new("manifests");
        for name in "coredns.yaml traefik.yaml.skip traefik-config.yaml metrics-server/auth-reader.yaml apps/a.yaml apps/a.yaml.skip .git/x".split(' ') {
            tree.write(&format!("k3s/server/manifests/{name}"), "x");
        }
        tree.write("home/repo/b.yaml", "x");
        tree.link("k3s/server/manifests/repo", "../../../home/repo");
        tree.write("k3s/server/static/charts/traefik-34.2.1.tgz", "x");
        tree.write("k3s/server/static/charts/own-1.tgz", "x");
        let (mut files, mut report) = (
            Files::new(&tree.0.join("k3s"), Path::new("/s")),
            Report::default(),
        );
        files.add_cluster(&mut report).unwrap();
        let expected = "manifests/apps/a.yaml manifests/apps/a.yaml.skip manifests/repo manifests/traefik-config.yaml static/charts/own-1.tgz";
        assert_eq!(names(&files).replace("/s/server/", ""), expected);
        assert_eq!(
            files.planned[Path::new("/s/server/manifests/repo")],
            Content::Link(tree.0.join("home/repo"))
        );
        assert_eq!(files.skipped_manifests().unwrap(), ["traefik"]);
        assert!(
            report.blockers[0].contains("lacks server-ca.crt"),
            "{report}"
        );
    }

    #[test]
    fn nothing_is_overwritten_or_written_through_a_link() {
        let tree = Tree::new("aside");
        tree.write("k3s.yaml", "theirs");
        tree.link("config.yaml", "k3s.yaml");
        let write = |text: &str| {
            Content::Text(text.to_owned())
                .write(&tree.0.join("config.yaml"))
                .unwrap()
                .map(|path| name_of(&path))
        };
        assert_eq!(write("first").unwrap(), "config.yaml.replaced-1");
        assert_eq!(write("first"), None);
        assert_eq!(write("second").unwrap(), "config.yaml.replaced-2");
        for (name, text) in [
            ("k3s.yaml", "theirs"),
            ("config.yaml.replaced-2", "first"),
            ("config.yaml", "second"),
        ] {
            assert_eq!(fs::read_to_string(tree.0.join(name)).unwrap(), text);
        }
    }
}
