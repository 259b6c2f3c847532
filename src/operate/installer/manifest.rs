//! The list of what was installed, which `sampan uninstall` removes.

use std::path::{Path, PathBuf};

use crate::k3s::Alias;
use crate::{Error, files};

/// One `KEY VALUE` per line. It is world-readable and holds no secrets.
pub const MANIFEST: &str = "/etc/sampan/installed";
pub const DEFAULT_DATA_DIR: &str = "/var/lib/sampan";

/// The service manager that starts and stops Sampan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    Systemd,
    OpenRc,
    /// A background process with a pid file.
    None,
}

impl Manager {
    fn name(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::OpenRc => "openrc",
            Self::None => "none",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub manager: Manager,
    pub data_dir: PathBuf,
    /// The mount point of the data directory's file system, unless that is `/`.
    pub data_mount: Option<PathBuf>,
    /// Removed in reverse order. The executable is first, so that a failed uninstall can be repeated.
    pub files: Vec<PathBuf>,
    pub directories: Vec<PathBuf>,
    pub packages: Vec<String>,
    /// The service's name in k3s mode.
    pub k3s_service: Option<String>,
    pub aliases: Vec<Alias>,
}

impl Default for Manifest {
    fn default() -> Self {
        Self {
            manager: Manager::None,
            data_dir: DEFAULT_DATA_DIR.into(),
            data_mount: None,
            files: Vec::new(),
            directories: Vec::new(),
            packages: Vec::new(),
            k3s_service: None,
            aliases: Vec::new(),
        }
    }
}

impl Manifest {
    pub fn read() -> Result<Option<Self>, Error> {
        Ok(files::read(MANIFEST)?.as_deref().map(Self::parse))
    }

    pub(crate) fn write(&self) -> Result<(), Error> {
        files::write(MANIFEST, files::PUBLIC, self.render().as_bytes())
    }

    /// Lists `directory` and those above it, as far as they do not exist yet. Directories are removed in order, so the deepest is first.
    pub(crate) fn add_missing_directories(&mut self, directory: &Path) {
        let missing = directory.ancestors().filter(|above| !above.exists());
        self.directories.extend(missing.map(Path::to_owned));
        self.directories
            .sort_by_key(|path| std::cmp::Reverse(path.components().count()));
    }

    /// The installed copies of the executable. OpenRC's files in `/etc` have the same name.
    pub(crate) fn executables(&self) -> impl Iterator<Item = &Path> {
        let files = self.files.iter().map(PathBuf::as_path);
        files.filter(|path| path.ends_with("sampan") && !path.starts_with("/etc"))
    }

    /// Unknown keys are ignored: they come from a newer version.
    fn parse(text: &str) -> Self {
        let mut manifest = Self::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once(' ')) {
            match key {
                "service" => {
                    let mut managers = [Manager::Systemd, Manager::OpenRc].into_iter();
                    let found = managers.find(|manager| manager.name() == value);
                    manifest.manager = found.unwrap_or(Manager::None);
                }
                "data-dir" => manifest.data_dir = value.into(),
                "data-mount" => manifest.data_mount = Some(value.into()),
                "file" => manifest.files.push(value.into()),
                "directory" => manifest.directories.push(value.into()),
                "package" => manifest.packages.push(value.to_owned()),
                "k3s-service" => manifest.k3s_service = Some(value.to_owned()),
                "alias" => {
                    let mut paths = value.split('\t').map(PathBuf::from);
                    manifest.aliases.push(Alias {
                        path: paths.next().unwrap_or_default(),
                        target: paths.next(),
                    });
                }
                _ => {}
            }
        }
        manifest
    }

    /// Entries that occur more than once are written once.
    fn render(&self) -> String {
        let path = |key: &str, path: &Path| format!("{key} {}\n", path.display());
        let mut lines = vec![
            format!("service {}\n", self.manager.name()),
            path("data-dir", &self.data_dir),
        ];
        lines.extend(
            self.data_mount
                .iter()
                .map(|point| path("data-mount", point)),
        );
        lines.extend(self.files.iter().map(|file| path("file", file)));
        lines.extend(self.directories.iter().map(|dir| path("directory", dir)));
        lines.extend(self.packages.iter().map(|name| format!("package {name}\n")));
        lines.extend(
            self.k3s_service
                .iter()
                .map(|name| format!("k3s-service {name}\n")),
        );
        lines.extend(self.aliases.iter().map(|alias| match &alias.target {
            Some(target) => format!("alias {}\t{}\n", alias.path.display(), target.display()),
            None => path("alias", &alias.path),
        }));
        let mut seen = std::collections::BTreeSet::new();
        lines.retain(|line| seen.insert(line.clone()));
        lines.concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_is_read_and_written_back() {
        let manifest = Manifest::parse(
            "file /opt/my bin/sampan\nfile /etc/init.d/sampan\ndirectory /etc/sampan\npackage runc\n\
             future thing\nservice openrc\ndata-dir /srv/s\ndata-mount /srv\npackage runc\n",
        );
        assert_eq!(
            manifest.render(),
            "service openrc\ndata-dir /srv/s\ndata-mount /srv\nfile /opt/my bin/sampan\nfile /etc/init.d/sampan\n\
             directory /etc/sampan\npackage runc\n"
        );
        let executables: Vec<&Path> = manifest.executables().collect();
        assert_eq!(executables, [Path::new("/opt/my bin/sampan")]);
    }

    #[test]
    fn aliases_are_read_and_written_back() {
        let text = "service none\ndata-dir /d\nk3s-service k3s\nalias /my bin/k3s\t/my bin/sampan\nalias /k3s.env\n";
        let manifest = Manifest::parse(text);
        let targets = manifest.aliases.iter().map(|alias| alias.target.as_deref());
        assert!(targets.eq([Some(Path::new("/my bin/sampan")), None]));
        assert_eq!(manifest.render(), text);
    }
}
